"""One machine, an exact plan or DiLoCo between machines: their times."""

import pytest
from tests.advice.plan.jobs import SLOW_RATE, job_of

from manyhands.advice.plan.methods import among_machines
from manyhands.advice.plan.transformer import SHAPES
from manyhands.advice.plan.ways import ways_of
from manyhands.learner.lora import Lora
from manyhands.strategies import parse_strategy
from manyhands.studies.networks import on_named_network
from manyhands.trainer.options.networks import network_options, parse_network, window_warning
from manyhands.utils.config.units import bytes_per_second
from manyhands.utils.errors import UserError

GPT2 = SHAPES["gpt2"].model("gpt2", 1024)
DILOCO = parse_strategy("diloco:period=50,compression=bf16")


@pytest.mark.slow
def test_one_copy_of_a_sharded_model_crosses_the_link():
    model = SHAPES["llama-3.1-8b"].model("llama", 2048)
    slow, fast = (
        among_machines(job_of(model, per_host=8, network=network, batch=64), DILOCO)
        for network in ("100Mbit/s", "3200Gbit/s")
    )
    assert slow.layout.zero == 3
    assert slow.seconds - fast.seconds == pytest.approx(2 * model.parameters / SLOW_RATE / 50, rel=0.01)
    assert not slow.offloaded
    offloaded = among_machines(job_of(model, per_host=2, batch=64), DILOCO).offloaded
    assert offloaded == pytest.approx(12 * model.parameters / 2)
    with pytest.raises(UserError, match="no room"):
        among_machines(job_of(model, per_host=1, batch=64), DILOCO)


@pytest.mark.slow
def test_a_slow_gpu_holds_up_the_other_machine():
    even, uneven = (among_machines(job_of(GPT2, slow=slow), DILOCO) for slow in ({}, {5: 2.0}))
    assert uneven.seconds == pytest.approx(2 * even.seconds, rel=0.1)
    assert uneven.time.data == pytest.approx(even.time.data, rel=0.1)


@pytest.mark.slow
def test_the_times_follow_the_bandwidth():
    ways = ways_of(job_of(GPT2, per_host=2, network="1Gbit/s", batch=256))
    slow, fast = ways.at(100_000), ways.at(10**12)
    assert slow.alone.seconds < slow.local.seconds
    assert max(fast.exact.seconds, ways.local.seconds) < ways.alone.seconds < ways.exact.seconds
    assert (ways.local.workers, ways.local.ranks_per_worker, ways.alone.job.machines.size) == (2, 2, 2)
    searched = ways_of(job_of(GPT2, per_host=2, network="1000Gbit/s", batch=256))
    assert fast.exact.seconds == pytest.approx(searched.exact.seconds)


def test_fine_tuning_is_no_pretraining():
    assert job_of(GPT2).pretrains_language
    assert not job_of(SHAPES["gpt2"].model("gpt2", 1024, Lora(rank=4))).pretrains_language


@pytest.mark.parametrize(("ping_ms", "mbit_s"), [(103.11, 210), (176.19, 120), (271.98, 70)])
def test_one_connection_between_continents(ping_ms, mbit_s):
    """Measured by Erben et al. 2024, between hosts that reach 7 Gbit/s within a region."""
    network = parse_network(f"7Gbit/s,{ping_ms / 2}ms")
    assert bytes_per_second(network.reached(1, stalls=True).bandwidth) == pytest.approx(mbit_s * 1e6 / 8, rel=0.1)
    advised = parse_network(window_warning(network).split()[-1])
    assert advised.reached(1, stalls=False) is advised
    assert not window_warning(advised)
    assert network_options(advised.name, simulated=True)["bandwidth"] == "7Gbit/s"


def test_a_training_does_not_ignore_a_small_window():
    with pytest.raises(UserError, match="use the network '80Mbit/s,50ms'"):
        network_options("1Gbit/s,50ms,window=1MB", simulated=True)
    with pytest.raises(UserError, match="use the network '80Mbit/s,50ms'"):
        on_named_network([], ["1G", "1Gbit/s,50ms,window=1MB"])
