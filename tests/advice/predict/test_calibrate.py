"""From what processes saw to a profile: with numbers of which the right answer is known."""

from dataclasses import asdict
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands import lab
from manyhands.advice.predict import calibrate
from manyhands.advice.predict.calibrate import MESSAGES
from manyhands.advice.predict.probes import EmulatedLink, fit_limits, fit_line, fit_speeds
from manyhands.clusters.simulated.hardware.devices import PERIOD_NS
from manyhands.clusters.simulated.hardware.profile import DeviceProfile, TransferCosts
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import UserError
from measured import measure_cost

LINK = EmulatedLink(nominal=1.25e8, payload=1.2e8, latency=2e-5)


@pytest.mark.slow
@given(st.floats(0, 1), st.floats(1e-6, 1), st.lists(st.integers(1, 500), min_size=2, max_size=6, unique=True))
def test_a_line_is_found_again(a: float, b: float, x: list[int]) -> None:
    assert fit_line(x, [a + b * each for each in x]) == pytest.approx((a, b), rel=1e-5, abs=1e-6)


def test_a_line_has_no_negative_part() -> None:
    a, b = fit_line([1, 2, 3], [1.0, 2.5, 4.0])  # which would begin below zero
    assert a == 0.0
    assert 1.0 < b < 4 / 3


def node_steps(batches: list[int], a: float, b: float) -> list[dict[str, Any]]:
    return [
        {
            "batch": batch,
            "step": [a + b * batch] * 3,
            "forward": [1e-3] * 3,
            "backward": [3e-3] * 3,
            "optimizer": [1e-4] * 3,
            "jitter": [0.1] * 3,
            "state_bytes": 2 * 4 * 61_706,  # Adam's, for LeNet-5
        }
        for batch in batches
    ]


TRANSFER = TransferCosts(
    byte_seconds=4e-10,
    packet_seconds=2e-5,
    small_bytes=2**14,
    request_seconds=1e-4,
    thread_seconds=6e-4,
    collective_seconds=7e-4,
    notice_seconds=2e-4,
    slice_seconds=3e-3,
)


def node_talks(rate: float, per_packet: float) -> dict[str, Any]:
    """A message takes 1 ms and the wire, an all-reduce 4 ms and the wire. Processors need 0.5 and 1 ms of that."""
    segments = {LINK.nominal: 21, LINK.nominal / 10: 2}[rate]  # in a quarter of a millisecond
    messages, reduces = [], []
    for size in MESSAGES:
        wire, content = size / (0.96 * rate), 2 * size * (4e-10 + per_packet / (segments * 1448))
        cpu = 5e-4 + content + 2e-4 * (size > 2**14)
        messages.append({"bytes": size, "one_way": [1e-3 + wire] * 4, "send": [2e-4] * 4, "cpu": [cpu] * 4})
        spans = [(t, t + 4e-3 + wire) for t in range(3)]
        reduces.append({"bytes": size, "spans": spans, "cpu": [1e-3 + content], "ring": [3e-4], "notice": [2e-4]})
    return {"messages": messages, "all_reduce": reduces, "asked": [{"cpu": [2e-3]}, {"cpu": [2.6e-3]}], "small": 2**14}


def profile_of(link: EmulatedLink | None) -> DeviceProfile:
    experiment = lab.prepare(Specification(task="mnist-mini/lenet5", workers=2, cluster=Processes()))
    steps = [node_steps([16, 64], a=2e-3, b=1e-4)] * 2
    if link:
        talks = {rate: [node_talks(rate, per_packet=2e-5)] * 2 for rate in (link.nominal, link.nominal / 10)}
    else:
        talks = {0.0: [node_talks(LINK.nominal, per_packet=0.0)] * 2}
    overlaps = [{"alone": [1.0], "behind": [1.25], "reduce_alone": [2.0], "reduce_behind": [3.0]}] * 2
    return calibrate._profile(Runtime(experiment), 0.5, link, steps, talks, [2e-3, 4e-3], overlaps)


@pytest.mark.slow
def test_a_profile_gives_back_the_times_that_it_came_from() -> None:
    profile = profile_of(LINK)
    assert profile.task == "mnist-mini/lenet5"
    experiment = lab.prepare(Specification(task="mnist-mini/lenet5", workers=2))
    learner = Runtime(experiment).make_learner()
    flops = measure_cost(learner.module, learner.task.prepare(learner.task.train.inputs[:1])).forward_flops
    optimizer = profile.vector_ns(28 * learner.parameters) / 1e9
    assert optimizer == pytest.approx(1e-4, rel=1e-3)
    for batch in (16, 64, 256):
        assert profile.step_ns(flops, batch) / 1e9 + optimizer == pytest.approx(2e-3 + 1e-4 * batch, rel=1e-6)
    assert profile.backward_to_forward == pytest.approx(3.0)
    assert profile.overlap_slowdown == pytest.approx(1.25)
    assert profile.jitter_spread == pytest.approx(0.1)
    backend = profile.backend
    assert backend.rendezvous
    assert backend.efficiency == pytest.approx(0.96)
    assert backend.send_seconds == pytest.approx(2e-4)
    assert backend.receive_seconds == pytest.approx(3e-4)
    assert backend.latency_seconds == pytest.approx(1e-3 - 5e-4 - LINK.latency, rel=1e-3)
    assert asdict(backend.transfer) == pytest.approx(asdict(TRANSFER))
    assert backend.collective_slowdown == pytest.approx(1.5)
    assert backend.collective_processor_seconds == pytest.approx(3e-4 / 2)
    smallest = 4e-3 + MESSAGES[0] / LINK.payload
    assert backend.collective_seconds == pytest.approx((smallest - 1e-3) / 2 - LINK.latency)
    assert profile.network == {"bandwidth": "1Gbit/s", "latency": "20000ns"}
    assert profile.measured["steps"][0]["n"] == 6
    assert profile.measured["steps"][0]["residual"] == pytest.approx(0.0, abs=1e-9)


@pytest.mark.slow
def test_a_disturbed_stream_does_not_make_all_links_slow() -> None:
    """A frame of Ethernet with 1,514 bytes has 1,448 of payload."""
    profile = profile_of(LINK._replace(payload=0.8 * LINK.nominal))
    assert profile.backend.efficiency == pytest.approx(1448 / 1514)


@pytest.mark.slow
def test_without_emulated_hosts_the_link_is_what_messages_find() -> None:
    profile = profile_of(None)
    assert profile.backend.efficiency == 1.0
    assert profile.network["latency"] == "1ns"
    assert (profile.backend.transfer.byte_seconds, profile.backend.transfer.packet_seconds) == pytest.approx((4e-10, 0))


@pytest.mark.slow
@given(st.floats(1.0, 1.5), st.floats(0, 0.24))
def test_what_a_share_of_a_core_costs_is_found_again(slowdown: float, lost: float) -> None:
    quota = 0.5 * PERIOD_NS * 1e-9
    warm_up = lost * quota

    def seconds(share: float) -> float:
        own = share * PERIOD_NS * 1e-9
        return 2e-3 * slowdown * own / (own - warm_up) / share

    found = fit_limits(2e-3, seconds(0.5), seconds(0.25), share=0.5)
    assert found == pytest.approx((slowdown, warm_up), rel=1e-6, abs=1e-9)


def test_how_uneven_cores_are_is_found_again() -> None:
    normal = np.random.default_rng(0).normal(0, 0.1, (2, 4000))
    rounds = [[[{"batch": 32, "step": (2e-3 * np.exp(own)).tolist()}] for own in normal]]
    assert fit_speeds(rounds) == pytest.approx(0.1, rel=0.05)


@pytest.mark.parametrize("sizes", [(32,), (32, 32), (0, 32)])
def test_one_batch_size_tells_nothing(sizes: tuple[int, ...]) -> None:
    with pytest.raises(UserError, match="--batch-size needs two sizes or more"):
        calibrate.calibrate("mnist-mini/lenet5", Processes(), batch_sizes=sizes)
