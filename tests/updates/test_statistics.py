"""Statistics are only ever averaged, whatever happens to the updates of the parameters."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from manyhands import RunView, Specification, Task, lab
from manyhands.learner.lora import Lora
from manyhands.nodes.faults import FAULTS
from manyhands.nodes.weighting import Weighting
from manyhands.strategies import parse_strategy
from manyhands.updates.aggregation import AGGREGATIONS
from manyhands.updates.compression import Coder, TopK
from manyhands.updates.privacy import Reply, SecureAggregation
from manyhands.updates.statistics import attach, detach
from manyhands.utils.errors import UserError

STATISTICS = 5


class Measuring(nn.Module):
    """Its statistics depend only on the inputs: variances of very different sizes, and a counter of steps."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))
        self.register_buffer("variance", torch.ones(4))
        self.register_buffer("steps", torch.zeros(1))

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            self.variance.lerp_(inputs.var(0) * inputs.new_tensor([1e-2, 1, 1e3, 1e10]), 0.5)
            self.steps += 1
        return self.layers(inputs)  # type: ignore[no-any-return]


def task(model: Any = Measuring) -> Task:
    inputs = torch.randn(128, 4, generator=torch.Generator().manual_seed(0))
    samples = inputs, (inputs[:, 0] > 0).long()
    return Task(model=model, train=samples, test=samples)


def specify(strategy: str, *faults: str, **options: Any) -> Specification:
    given = {"workers": 4, "epochs": 2, "batch_size": 8, "faults": tuple(map(FAULTS.parse, faults))}
    return Specification(strategy=parse_strategy(strategy), **given | options)


def statistics_of(specification: Specification, out: Path) -> Tensor:
    saved = load_file(lab.train(specification, task=task(), out=out) / "model.safetensors")
    return torch.cat([saved["variance"], saved["steps"]])


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Tensor]:
    """The statistics of a strategy without options."""
    return cache(lambda strategy: statistics_of(specify(strategy), tmp_path_factory.mktemp("plain")))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "option"),
    [
        *((name, "compression=top-k:0.1") for name in ("local-sgd", "post-local-sgd", "slow-momentum", "gossip")),
        *((name, "compression=int8") for name in ("noloco", "push-sum", "fedper", "fednova")),
        *((name, "compression=sign") for name in ("fedavg", "scaffold", "fedsgd", "ditto")),
        *(("fedavg", f"compression={text}") for text in ("bf16", "random-k:3", "powersgd:1", "qsgd:3")),
        *(("gossip:order=adapt-then-combine", "compression=sign"), ("local-sgd", "compression=powersgd:1")),
        *((name, "aggregation=clipped:0.001") for name in ("fedavg", "scaffold", "fedper", "fedasync", "fedbuff")),
        *(("fedavg", "secure=true"), ("scaffold", "secure=true")),
    ],
)
def test_an_option_for_updates_leaves_them_as_they_are(
    strategy: str, option: str, plain: Callable[[str], Tensor], tmp_path: Path
) -> None:
    specification = specify(f"{strategy}{',' if ':' in strategy else ':'}{option}")
    torch.testing.assert_close(statistics_of(specification, tmp_path / "run"), plain(strategy), rtol=1e-5, atol=0)
    last, dry = RunView.read(tmp_path / "run").history[-1], lab.dry_run(specification, task=task())
    assert tuple(dry.rows[-1]) == (last["completed"], last["seconds"], last["bytes"])


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ad-psgd", "elastic-averaging:period=1", "fedasync", "fedbuff"])
def test_a_huge_variance_does_not_round_away_the_parameters(strategy: str, tmp_path: Path) -> None:
    """int8 scales by the largest number. The order of messages depends on their size, so the runs differ a little."""
    option = f"{',' if ':' in strategy else ':'}compression=int8"
    runs = [
        lab.train(specify(text, epochs=4, lr=0.3), task=task(), out=tmp_path / str(place))
        for place, text in enumerate((strategy, strategy + option))
    ]
    plain, compressed = (RunView.read(run).history[-1]["test_loss"] for run in runs)
    assert compressed == pytest.approx(plain, abs=0.03)
    assert 1e-3 < load_file(runs[1] / "model.safetensors")["variance"][0] < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["sign-flip:0.25", "gaussian:0.25", "scaled-update:0.25"])
def test_attacks_are_on_updates(fault: str, plain: Callable[[str], Tensor], tmp_path: Path) -> None:
    assert torch.equal(statistics_of(specify("fedavg", fault), tmp_path / "run"), plain("fedavg"))


@pytest.mark.parametrize("aggregation", ["krum:1", "multi-krum:1,3", "geometric-median"])
def test_a_robust_aggregation_compares_updates_and_takes_the_statistics_of_the_same_clients(aggregation: str) -> None:
    class Server:
        vector_bytes, seed = 0, 0
        average = Weighting(storage=SimpleNamespace(meter=SimpleNamespace(vector_bytes=0))).average

    # The attacker has the most usual statistic.
    replies = [[torch.tensor(pair)] for pair in ([1.0, 1e6], [1.0, 2e6], [1.0, 3e6], [1.0, 9e6], [-50.0, 2.5e6])]
    (found,) = AGGREGATIONS.parse(aggregation).combine_updates(replies, 1, [1.0] * 5, Server())  # type: ignore[arg-type]
    expected = {"krum:1": 1e6, "multi-krum:1,3": 2e6, "geometric-median": 3.75e6}[aggregation]
    assert found.tolist() == pytest.approx([1.0, expected], rel=1e-3)


@pytest.mark.slow
def test_late_replies_keep_them_among_those_of_the_clients(tmp_path: Path) -> None:
    """Eight clients start from a variance of 1 and each reports that it has fallen by 0.74."""
    variance = statistics_of(specify("fedbuff:buffer=2,staleness=constant", workers=8, epochs=1), tmp_path / "run")[0]
    assert variance == pytest.approx(0.25 + 0.75 * 1e-2, abs=0.01)  # two steps of each client


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["fedavg", "local-sgd", "gossip"])
def test_they_take_four_bytes_each(strategy: str, tmp_path: Path) -> None:
    run = lab.train(specify(f"{strategy}:compression=top-k:3", workers=2, epochs=1), task=task(), out=tmp_path / "run")
    messages = 8 if strategy == "gossip" else 1
    sent = [node["bytes_sent"] for node in RunView.read(run).ledger["nodes"]]
    assert sum(sent[:2]) == 2 * messages * (8 * 3 + 4 * STATISTICS)


def normed() -> nn.Module:
    return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))


@pytest.mark.slow
def test_exact_adapters_with_statistics_and_compression(tmp_path: Path) -> None:
    plain = specify("fedavg", lora=Lora(2, exact=True), lr=0.5)
    compressed = replace(plain, strategy=parse_strategy("fedavg:compression=bf16"))
    ours, theirs = (
        load_file(lab.train(one, task=task(normed), out=tmp_path / str(place)) / "model.safetensors")
        for place, one in enumerate((compressed, plain))
    )
    assert torch.equal(ours["0.running_var"], theirs["0.running_var"])
    assert not torch.equal(ours["1.weight"], theirs["1.weight"])
    torch.testing.assert_close(ours["1.weight"], theirs["1.weight"], atol=1e-2, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["fedavg", "fedper", "ditto", "fedbn"])
def test_differential_privacy_refuses_them_unless_they_stay_with_the_clients(strategy: str, tmp_path: Path) -> None:
    pytest.importorskip("dp_accounting")
    specification = specify(f"{strategy}:privacy=dp:1,1")
    with pytest.raises(UserError, match="cannot protect the 5 statistics"):
        lab.train(specification, task=task(), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()
    if strategy == "fedbn":
        saved = load_file(lab.train(specification, task=task(normed), out=tmp_path / "run") / "model.safetensors")
        assert torch.equal(saved["0.running_var"], torch.ones(4))


def test_masked_statistics_can_be_large_and_small() -> None:
    masks, values = SecureAggregation(0, 0, (0, 1)), torch.tensor([0.5, 1e-7, -3e12, 1001.0])
    replies = [
        Reply(rank, masks.mask(rank, [values * (1 + 2 * rank)], 5e4, 3), masks.secrets(rank, masks.participants()))
        for rank in (0, 1)
    ]
    torch.testing.assert_close(SecureAggregation.unmask(replies, [4], 3)[0], 2 * values, rtol=1e-6, atol=0)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.int32, torch.float64])
@pytest.mark.parametrize("length", [0, 3])
def test_they_travel_behind_a_payload_of_any_type(dtype: torch.dtype, length: int) -> None:
    payload, statistics = torch.arange(length).to(dtype), torch.tensor([1e-30, 16777215.0, -0.1])
    found = detach(attach(payload, statistics), 3)
    assert torch.equal(found[0], payload)
    assert torch.equal(found[1], statistics)


def test_an_old_checkpoint_has_errors_of_statistics_which_are_dropped() -> None:
    state = {"update/residual": torch.tensor([1.0, 0.0, 9.0])}
    Coder(TopK(1), ((2,),), state, "update", seed=0, rank=0).encode(torch.tensor([1.0, 0.5]))
    assert state["update/residual"].tolist() == [0.0, 0.5]
