"""How a specification becomes a plan."""

import pytest

from manyhands import Specification, lab
from manyhands.strategies import parse_strategy
from manyhands.utils.errors import UserError


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "steps"), [("all-reduce", 24), ("fedavg", 1)])
def test_the_first_step_of_a_warm_up_counts(strategy: str, steps: int) -> None:
    """The rate rises in equal parts, from that of the first step, as with torch's LinearLR."""
    options = {"task": "mnist-mini/logistic", "workers": 8, "samples": 6000, "lr": 0.1, "warm_up": 2}
    plan = lab.prepare(Specification(strategy=parse_strategy(strategy), **options)).plan
    rises = 2 * steps
    assert plan.lr_at(0) == pytest.approx(0.1 / rises)
    assert plan.lr_at(1 / plan.total) == pytest.approx(0.1 * (1 / rises + (1 - 1 / rises) / 2))
    assert plan.lr_at(2 / plan.total) == 0.1


@pytest.mark.fast_cases("gossip-8", "parameter-server:consistency=ssp:2-8")
@pytest.mark.parametrize(
    ("strategy", "factor"),
    [
        *[("all-reduce", 8), ("gossip", 8), ("parameter-server:consistency=ssp:2", 8)],
        *[("local-sgd:period=1", 8), ("local-sgd:period=2", 1), ("diloco", 1)],
        *[("parameter-server:consistency=async", 1), ("ad-psgd", 1), ("elastic-averaging", 1), ("fedasync", 1)],
        *[("fedavg", 1), ("fedsgd", 8), ("fedsgd:fraction=0.25", 2), ("fedsgd:fraction=0.1", 1)],
    ],
)
def test_the_rate_grows_with_the_workers_only_if_their_steps_count_together(strategy: str, factor: int) -> None:
    options = {"task": "mnist-mini/logistic", "workers": 8, "accumulate": 3, "lr": 0.1, "lr_scaling": "linear"}
    assert lab.prepare(Specification(strategy=parse_strategy(strategy), **options)).plan.lr == pytest.approx(
        0.1 * 3 * factor
    )


@pytest.mark.slow
def test_a_warm_up_also_counts_if_scaling_changes_nothing() -> None:
    """AD-PSGD uses the steps of each worker by itself, so its rate is not scaled."""
    options = {"task": "mnist-mini/logistic", "strategy": parse_strategy("ad-psgd"), "workers": 8, "warm_up": 2}
    plain, scaled = (lab.prepare(Specification(lr_scaling=rule, **options)).plan for rule in ("none", "linear"))
    assert scaled == plain
    assert scaled.lr_at(0) < scaled.lr / 10


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["zero", "pipeline", "tensor-parallel"])
def test_what_is_not_compressed_cannot_be_asked_to_be(strategy: str) -> None:
    with pytest.raises(UserError, match=r"--strategy\.compression"):
        lab.prepare(Specification(task="mnist-mini/lenet5", strategy=f"{strategy}:compression=int8", workers=4))
