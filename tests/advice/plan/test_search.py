"""The search finds the best layout, drops nothing silently, and lists other strategies apart."""

from dataclasses import replace
from itertools import product
from unittest.mock import Mock

import pytest
from tests.advice.plan.jobs import LLAMA, SLOW_RATE, job_of

from manyhands.advice.plan.layout import ParallelLayout, read_layout
from manyhands.advice.plan.methods import predict_methods
from manyhands.advice.plan.pipeline import StageChain
from manyhands.advice.plan.search import (
    TIGHT,
    PredictedPlan,
    best_with,
    divisors,
    search,
    tuned,
    with_room,
)
from manyhands.advice.plan.transformer import SHAPES
from manyhands.advice.plan.ways import Ways
from manyhands.strategies import parse_strategy


@pytest.mark.slow
@pytest.mark.parametrize("network", ["1Gbit/s", "400Gbit/s"])
def test_bounds_skip_nothing_better(network: str) -> None:
    job = job_of(hosts=2, per_host=2, network=network, batch=32, gpu="rtx4090")
    every = [
        PredictedPlan.of(
            job,
            ParallelLayout(data=4 // (t * p), tensor=t, pipeline=p, zero=zero, micro_batch=size, recompute=recompute),
        )
        for t, p in [(1, 1), (2, 1), (4, 1), (1, 2), (2, 2), (1, 4)]
        for zero, size, recompute in product((0, 1, 2, 3), divisors(8 * t * p), ("none", "full"))
    ]
    least = min((plan for plan in every if plan.fits), key=lambda plan: plan.seconds)
    mesh = {axis: getattr(least.layout, axis) for axis in ("data", "tensor", "pipeline", "zero", "chunks", "outer")}
    assert search(job).plans[0].seconds <= best_with(job, mesh).seconds == least.seconds


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts the simulations of pipelines."""
    counted = Mock(side_effect=StageChain.simulate)
    monkeypatch.setattr(StageChain, "simulate", lambda *arguments: counted(*arguments))
    return counted


@pytest.mark.slow
def test_the_chart_has_the_best_plan_of_each_rate_without_simulating_all(simulate: Mock) -> None:
    job = job_of(hosts=4, per_host=1, batch=8)
    layouts = [
        ParallelLayout(data=4),
        ParallelLayout(pipeline=4),
        ParallelLayout(pipeline=4, chunks=2),
        ParallelLayout(tensor=2, pipeline=2),
    ]
    ways = Ways(job, [PredictedPlan.of(job, layout) for layout in layouts])
    rates = (0.1, 0.3, 1, 3, 30, 100, 400, 3200)
    simulate.reset_mock()
    found = [ways.at(round(rate * 1e9)).exact.seconds for rate in rates]
    assert simulate.call_count < 2 * len(rates)
    for rate, best in zip(rates, found, strict=True):
        other = job_of(hosts=4, per_host=1, batch=8, network=f"{rate}Gbit/s,{job.machines.network.latency}")
        seconds = [PredictedPlan.of(other, layout).seconds for layout in layouts]
        is_own = other.machines.outer_rate == job.machines.outer_rate
        assert best == (seconds[0] if is_own else min(*seconds, tuned(other, layouts[0]).seconds))


def test_the_chart_chooses_micro_batches_again() -> None:
    """On a slow link, ZeRO 2 hides its traffic behind one large pass with recomputation. A fast link needs neither."""
    job = job_of(network="7Gbit/s")
    slow = best_with(job, job.complete({"zero": 2}))
    assert slow.layout.recompute == "full"
    assert Ways(job, [slow]).at(10**12).exact.plan.layout.recompute == "none"
    assert Ways(job, [slow], is_fixed=True).at(10**12).exact.plan.layout == slow.layout


@pytest.mark.slow
def test_the_chart_does_not_simulate_a_long_pipeline_again(simulate: Mock) -> None:
    job = job_of(SHAPES["llama-2-7b"].model("llama", 2048), hosts=8, network="100Gbit/s", batch=32)
    plan = PredictedPlan.of(job, ParallelLayout(pipeline=32))
    simulate.reset_mock()
    bound = Ways(job, [plan]).at(10**9).exact.seconds
    simulate.assert_not_called()
    exact = PredictedPlan.of(replace(job, machines=job_of(hosts=8, network="1Gbit/s").machines), plan.layout).seconds
    assert 0.75 * exact < bound <= exact


def test_the_same_pipeline_on_the_same_links_is_simulated_once(simulate: Mock) -> None:
    """Each stage has a host of its own, whichever axis is the outer one."""
    job, layout = job_of(hosts=4, per_host=2, batch=6), ParallelLayout(data=2, tensor=2, pipeline=2)
    PredictedPlan.of(job, layout)
    simulate.reset_mock()
    PredictedPlan.of(job, replace(layout, outer="pipeline"))
    simulate.assert_not_called()


@pytest.mark.slow
def test_the_plan_with_room_is_what_a_search_with_less_memory_finds() -> None:
    job = job_of(SHAPES["llama-3.1-8b"].model("llama", 2048), hosts=1, per_host=8, batch=64)
    plans = search(job).plans
    smaller = replace(job, machines=replace(job.machines, memory=TIGHT * job.machines.memory))
    assert plans[0].needs > smaller.machines.memory
    assert with_room(job, plans) == search(smaller).plans[0]


@pytest.mark.slow
def test_every_mesh_is_ranked_or_refused() -> None:
    plans, refused = search(job_of(SHAPES["gpt2"].model("gpt2", 128), hosts=2, per_host=8, batch=16))
    meshes = {(one.tensor, one.pipeline) for one in (*(plan.layout for plan in plans), *dict(refused))}
    assert meshes == {(t, p) for t in divisors(16) for p in divisors(16 // t)}
    assert dict(refused)[ParallelLayout(data=2, tensor=8)] == "12 heads cannot be divided among 8 GPUs"
    assert all(ParallelLayout(**read_layout(str(plan.layout))) == plan.layout for plan in plans)


def test_a_pipeline_crosses_a_slow_link_once() -> None:
    job = job_of(SHAPES["llama-2-7b"].model("llama", 2048), network="1Gbit/s", batch=32)
    assert best_with(job, job.complete({"pipeline": 2, "zero": 1})).layout.outer == "pipeline"


@pytest.mark.slow
def test_diloco_pays_for_one_exchange_in_a_period() -> None:
    job = job_of(network="100Mbit/s")
    ddp = best_with(job, job.complete({}))
    strategies = [
        parse_strategy(text) for text in ("diloco:period=50,compression=bf16", "fedavg", "local-sgd", "all-reduce")
    ]
    (diloco,), others = predict_methods(job, [ddp], strategies)
    assert diloco.plan.time.data == pytest.approx(2 * LLAMA.parameters / SLOW_RATE / 50, rel=0.01)
    assert diloco.plan.memory["optimizer"] >= ddp.memory["optimizer"] + 7.9 * LLAMA.parameters
    assert [strategy for strategy, _ in others] == strategies[1:]
