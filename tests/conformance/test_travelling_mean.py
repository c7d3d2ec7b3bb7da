"""A mean that travels while the workers compute."""

from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from table import specify, train
from toys import toy

from manyhands import Node, Simulated, Strategy

pytestmark = pytest.mark.slow

FOUND: dict[int, list[torch.Tensor]] = {}


@dataclass(frozen=True, kw_only=True)
class Travelling(Strategy):
    """Workers average vectors of their own, of 11 numbers, every three steps."""

    steps: int = 3

    async def worker(self, node: Node) -> None:
        async for batch in node.batches():
            if batch.step % 3 == 0 and node.storage.pending_mean:
                FOUND[node.rank].append((await node.finish_mean())[1])
            if batch.step % 3 == 0:
                await node.start_mean(torch.arange(11.0) * 2**node.rank + batch.step, self.steps)
            node.step(await node.gradient(batch))


@pytest.mark.parametrize("compression", ["none", "int8"])
@pytest.mark.parametrize("steps", [1, 3])
def test_all_workers_get_the_same_mean(steps: int, compression: str, tmp_path: Path) -> None:
    FOUND.update({rank: [] for rank in range(4)})
    strategy = Travelling(
        steps=steps, compression=specify(f"all-reduce:compression={compression}", 4).strategy.compression
    )
    train(specify(strategy, 4), toy(), tmp_path / "run")
    assert len(FOUND[0]) > 3
    for number, mean in enumerate(FOUND[0]):
        assert all(torch.equal(mean, FOUND[rank][number]) for rank in range(4))
        expected = torch.arange(11.0) * 15 / 4 + 3 * number
        level = sum(10 * 2**rank + 3 * number for rank in range(4)) / 4 / 127  # the mean of the workers' levels
        # Each number is rounded to one of the nearest two levels, after the error of the last mean was added.
        torch.testing.assert_close(mean, expected, rtol=0, atol=0.0 if compression == "none" else 2 * level)


def test_workers_wait_only_if_it_travels_too_long(tmp_path: Path) -> None:
    waited = []
    for latency in ("1us", "10ms"):
        FOUND.update({rank: [] for rank in range(4)})
        cluster = Simulated(threads=1, latency=latency)
        run = train(specify(Travelling(), 4, cluster=cluster), toy(), tmp_path / latency)
        waited.append(run.ledger["nodes"][0]["seconds"]["exposed_communication"])
    assert waited[0] < 1e-5
    assert waited[1] > 0.05
