"""The time and memory of one layout: against formulas from papers, and against dry runs of the whole strategies."""

from dataclasses import replace

import pytest
from tests.advice.plan.jobs import LLAMA, SLOW_RATE, job_of

from manyhands import Specification, lab
from manyhands.advice.plan.commands import train_options
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.pipeline import PassCosts, StageChain
from manyhands.advice.plan.search import PredictedPlan
from manyhands.advice.plan.stages import stages_of
from manyhands.advice.plan.step import StepModel
from manyhands.advice.plan.tracing import model_of_task
from manyhands.advice.plan.transformer import gpt
from manyhands.cli.parser.flags import parse
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.clusters.simulated.hardware.network import Network
from manyhands.strategies.pipeline_schedules import Interleaved, OneForwardOneBackward
from manyhands.tasks.registry import outline_task
from manyhands.trainer.options.networks import parse_network


@pytest.mark.parametrize("chunks", [1, 2])
def test_the_bubble_of_a_pipeline(chunks: int) -> None:
    """Narayanan et al. 2021, section 2.2: (p - 1) / v micro-batches."""
    schedule = Interleaved(chunks) if chunks > 1 else OneForwardOneBackward()
    pipeline = StageChain(schedule, ((PassCosts(1 / chunks, 2 / chunks, 0),) * chunks,) * 4, Network.star(4, 1.0))
    assert max(pipeline.ends(64)) == pytest.approx(3 * (64 + 3 / chunks))


@pytest.mark.parametrize("chunks", [1, 2])
@pytest.mark.parametrize(("size", "latency"), [(0.0, 0), (0.5, 10**9), (6.0, 10**8)])
def test_a_short_step_gives_a_long_one_and_the_bound_is_lower(chunks: int, size: float, latency: int) -> None:
    schedule = Interleaved(chunks) if chunks > 1 else OneForwardOneBackward()
    loads = tuple((PassCosts(forward, 2 * forward, size),) * chunks for forward in (1.0, 1.2, 0.8))
    pipeline = StageChain(schedule, loads, Network.star(3, 1.0, latency))
    whole = pipeline.simulate(120).ends
    assert pipeline.ends(120) == pytest.approx(whole, rel=0.01)
    assert 0.6 * whole[0] < pipeline.least(120) <= whole[0] + 1e-6


@pytest.mark.parametrize(("hosts", "crossings"), [(2, 1.0), (4, 2 * 31 / 32)])
def test_only_two_hosts_average_at_the_rate_of_their_link(hosts, crossings):
    """As NCCL's authors explain in its issues 812 and 946. An all-gather is always a ring."""
    fabric = job_of(LLAMA, hosts=hosts, per_host=8, network="10Gbit/s").machines.fabric
    once, gpus = 1e9 / (0.95 * 10e9 / 8), 8 * hosts
    assert fabric.all_reduce_seconds(gpus, 1, 1e9) == pytest.approx(crossings * once, rel=0.02)
    assert fabric.gather_seconds(gpus, 1, 1e9) == pytest.approx((1 - 1 / gpus) * once, rel=0.02)


def test_two_hosts_need_not_be_full():
    full = job_of(LLAMA, hosts=2, per_host=8, network="10Gbit/s").machines
    seconds = [replace(full, size=gpus).fabric.all_reduce_seconds(gpus, 1, 1e9) for gpus in (12, 16)]
    assert seconds[0] == pytest.approx(seconds[1], rel=0.01)


def test_the_table_of_zero() -> None:
    """Rajbhandari et al. 2020, figure 1 and section 7, but with gradients in float32 as long as they are whole."""
    model = gpt(148, 2048, 16, vocabulary=1000).model("gpt", 16)
    job = job_of(model, hosts=8, per_host=8, batch=64)
    layouts = [ParallelLayout(data=64, zero=zero) for zero in (0, 1, 2, 3)]
    plans = [PredictedPlan.of(job, layout) for layout in layouts]
    assert model.parameters == pytest.approx(7.5e9, rel=0.01)
    held = [(plan.needs - plan.memory["activations"]) / 1e9 for plan in plans]
    assert held == pytest.approx([120 + 15, 31.4 + 15, 16.6 + 0.23, 1.9], abs=0.9)
    sent = [StepModel(job, layout).bytes_sent / 2 / model.parameters for layout in layouts]
    assert sent == pytest.approx([2, 2, 2, 3], rel=0.02)


def test_recomputation_trades_a_forward_pass_for_memory() -> None:
    job = job_of(gpt(24, 2048, 16, vocabulary=1000).model("gpt", 1024), hosts=1, per_host=1, batch=64)
    plain, again = (PredictedPlan.of(job, ParallelLayout(micro_batch=8, recompute=kind)) for kind in ("none", "full"))
    assert again.seconds / plain.seconds == pytest.approx(4 / 3, rel=0.01)
    assert plain.memory["activations"] == pytest.approx(34 * 8 * 1024 * 2048 * 24, rel=0.05)  # Korthikanti et al. 2022
    assert again.memory["activations"] < plain.memory["activations"] / 7


def test_a_slow_link_takes_as_long_as_its_bytes() -> None:
    """One ring through two hosts sends 2 · 7/8 of the gradient over their link; four rings of two share it."""
    ring, shared = (
        PredictedPlan.of(job_of(network="100Mbit/s"), layout).time.data
        for layout in (ParallelLayout(data=8, zero=1), ParallelLayout(data=2, tensor=4))
    )
    assert ring == pytest.approx(2 * 7 / 8 * 2 * LLAMA.parameters / SLOW_RATE, rel=0.01)
    assert shared == pytest.approx(2 * LLAMA.parameters / SLOW_RATE, rel=0.01)


def test_the_link_between_sites_limits_like_a_network() -> None:
    sites = job_of(hosts=4, network="400Gbit/s", sites=2, uplink=parse_network("1Gbit/s,20ms"))
    hosts = job_of(hosts=2, per_host=8, network="1Gbit/s,20ms")
    rings = ParallelLayout(data=16, zero=1)
    assert PredictedPlan.of(sites, rings).seconds == pytest.approx(PredictedPlan.of(hosts, rings).seconds)


@pytest.mark.parametrize(
    "layout", [ParallelLayout(data=8), ParallelLayout(data=8, zero=3), ParallelLayout(data=2, tensor=4)], ids=str
)
def test_all_wait_for_a_straggler(layout: ParallelLayout) -> None:
    """It computes twice as long, but its links are as fast as the others."""
    layout, fast = replace(layout, micro_batch=8), job_of(hosts=1, per_host=8)
    slow = replace(fast, machines=replace(fast.machines, slow={5: 2.0}))
    usual = PredictedPlan.of(fast, layout)
    assert PredictedPlan.of(slow, layout).seconds == pytest.approx(usual.seconds + usual.time.compute, rel=0.03)


TASK = "shakespeare/llama:layers=6,width=2048,heads=16,vocabulary=16384,context=2048,tied=true"
CASES = [
    (2, "50Gbit/s", ParallelLayout(data=8, micro_batch=2, recompute="full")),
    (2, "50Gbit/s", ParallelLayout(data=8, zero=1, micro_batch=2)),
    (2, "50Gbit/s", ParallelLayout(data=8, zero=2, micro_batch=2)),
    (2, "50Gbit/s", ParallelLayout(data=8, zero=3, micro_batch=4)),
    (2, "50Gbit/s", ParallelLayout(data=2, tensor=4, micro_batch=16)),
    (2, "50Gbit/s,10ms", ParallelLayout(data=4, pipeline=2, micro_batch=2)),
    (2, "50Gbit/s,10ms", ParallelLayout(data=2, tensor=4, zero=1, micro_batch=16)),
    (1, "50Gbit/s", ParallelLayout(data=2, tensor=4, micro_batch=2)),  # the processor sets the pace
    (2, "1Gbit/s", ParallelLayout(tensor=4, pipeline=2, micro_batch=8)),
    (4, "2Gbit/s", ParallelLayout(pipeline=8)),
    (4, "2Gbit/s", ParallelLayout(data=2, pipeline=4)),
]


@pytest.mark.slow
def test_a_step_takes_as_long_as_in_a_dry_run_of_the_advised_command() -> None:
    task = outline_task(TASK)
    model = model_of_task(task)
    for hosts, network, layout in CASES:
        job = job_of(model, hosts, 8 // hosts, network, batch=32)
        run = parse(Specification, ["--workers", "8", *train_options(job, layout)], "train", "")
        outline = lab.outline(replace(run, samples=32, epochs=1, cluster=job.machines.simulated(1)), task)
        simulated = dry_run(replace(outline, counts_activations=False), job.machines.profile)
        assert PredictedPlan.of(job, layout).seconds == pytest.approx(simulated.seconds, rel=0.04), layout


@pytest.mark.parametrize(
    ("layout", "hosts", "messages"),
    [
        (ParallelLayout(pipeline=8), 4, 2),
        (ParallelLayout(pipeline=4, chunks=2), 2, 3),
        (ParallelLayout(data=2, pipeline=3), 3, 2),
    ],
    ids=["a host in the middle", "interleaved", "a host with parts of two copies"],
)
def test_activations_and_gradients_share_the_link_of_a_host(layout: ParallelLayout, hosts: int, messages: int) -> None:
    model = replace(gpt(16, 2048, 16, vocabulary=1000), tied=False).model("gpt", 2048)
    time = StepModel(job_of(model, hosts, 2, "100Mbit/s", batch=240 * layout.data), layout).time()
    assert time.pipeline == pytest.approx(240 * messages * 2 * 2048 * 2048 / SLOW_RATE, rel=0.02)


def test_a_bucket_of_ddp_can_end_within_a_block() -> None:
    """Blocks of 3.1 million parameters: two of them are just short of a bucket, but need not wait for the first."""
    ((chunk,),) = stages_of(
        job_of(gpt(3, 512, 8, vocabulary=100, positions=16).model("gpt", 16)), ParallelLayout(data=2)
    )
    assert sum(map(sum, chunk.buckets)) == pytest.approx(chunk.parameters)
    assert sum(chunk.buckets[0]) < chunk.blocks[1].parameters
