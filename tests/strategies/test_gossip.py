"""Gossip with compressed messages."""

from pathlib import Path
from textwrap import dedent

import pytest

from manyhands import Simulated, Specification, train
from manyhands.nodes import node
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("compression", "order"),
    [
        *((compression, "adapt-with-combine") for compression in ("powersgd:1", "random-k:0.05", "sign")),
        *((compression, "adapt-then-combine") for compression in ("top-k:0.01", "qsgd:1")),
    ],
)
def test_strong_compression_does_not_diverge(compression: str, order: str, tmp_path: Path) -> None:
    """With a consensus step of 1, the training loss rises to between 2 and 100."""
    strategy = parse_strategy(f"gossip:order={order},compression={compression}")
    specification = Specification(
        task="mnist-mini/logistic", strategy=strategy, cluster=Simulated(threads=1), workers=8, epochs=3
    )
    losses = [row["train_loss"] for row in RunFolder(train(specification, out=tmp_path / "run")).read_history()[1:]]
    assert losses == sorted(losses, reverse=True)
    assert losses[-1] < 0.5


def test_the_example_at_the_top_of_the_nodes_module_is_gossip(tmp_path: Path) -> None:
    lines = [line for line in str(node.__doc__).splitlines() if line.startswith("    ")]
    (tmp_path / "ring.py").write_text(dedent("\n".join(lines)))
    losses = []
    for strategy in (f"{tmp_path / 'ring.py'}:Ring", "gossip:order=adapt-then-combine"):
        specification = Specification(
            task="mnist-mini/logistic", strategy=strategy, workers=4, epochs=1, samples=256, lr=0.1
        )
        losses.append(train(specification, out=tmp_path / str(len(losses)), quiet=True).history[-1]["test_loss"])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
