"""The rule of auto, on a model of a million weights whose step takes 0.1 s."""

import re
from dataclasses import replace
from itertools import product
from statistics import geometric_mean

import pytest

from manyhands.strategies import AllReduce, DiLoCo, LocalSGD, StreamingSGD, auto, parse_strategy
from manyhands.strategies.auto import (
    CHOICES,
    DdpConditions,
    TrainingConditions,
    choose,
    expected_efficiency,
    nearest_period,
    pack_buckets,
    short_run_warning,
)
from manyhands.updates.compression import COMPRESSIONS


def chosen(link, **options):
    """``link``: the steps that an exchange of gradients takes between two workers."""
    usual = {"workers": 2, "step_seconds": 0.1, "weights": 10**6, "gradient_bytes": 4 * 10**6, "steps": 1000}
    return choose(TrainingConditions(bandwidth=4e7 / link, **usual | options))


def strategy(link, **options):
    return parse_strategy(chosen(link, **options).strategy)


def diloco(link, **options):
    return strategy(link, allowed=frozenset({"diloco"}), **options)


def test_all_reduce_stays_while_it_loses_less_than_a_tenth():
    assert chosen(0.11).strategy == chosen(0.5, overlap_seconds=0.04).strategy == "all-reduce"
    assert chosen(0.11).worth == pytest.approx(2 / 1.11)
    assert chosen(1000, workers=1).strategy == "all-reduce"
    assert strategy(0.5).name == strategy(0.01, latency=0.05).name == "streaming-sgd"


@pytest.mark.parametrize(("workers", "link", "period"), [(2, 10, 1), (2, 50, 3), (4, 7, 1), (4, 33, 5)])
def test_slices_are_small_enough_to_arrive_within_a_step(workers, link, period):
    found = strategy(link, workers=workers)
    assert (found.name, found.period, found.overlap) == ("streaming-sgd", period, 1)
    assert chosen(link, workers=workers).seconds_per_step == pytest.approx(0.1, rel=0.05)


@pytest.mark.parametrize("link", [1, 10, 100])
@pytest.mark.parametrize("latency", [0, 0.04, 0.2])
def test_no_step_waits_for_the_link(link, latency):
    found = strategy(link, latency=latency, allowed=frozenset({"streaming-sgd"}))
    sending = 10**6 * 34 / 256 / found.period / (4e7 / link)
    assert sending < 0.09
    assert found.overlap * 0.1 > 2 * latency + sending + 0.01


def unchanged(link, last_share=1 / 8, is_busy=False, **options):
    """The choice for a DDP script whose backward pass takes two thirds of a step."""
    sizes, leads = [last_share, *[(1 - last_share) / 7] * 7], [layer / 120 for layer in range(8)]
    ddp = DdpConditions(buckets=pack_buckets(sizes, leads, 0.01), is_processor_busy=is_busy)
    return chosen(link, ddp=ddp, allowed=CHOICES - {"diloco"}, eden_seconds=1e-3, **options).strategy


def test_an_unchanged_script_streams_only_if_compressed_gradients_are_clearly_worse():
    assert unchanged(0.5) == "all-reduce"
    assert unchanged(2).endswith("eden:4")
    assert unchanged(10).endswith("eden:2")
    assert unchanged(30).startswith("streaming-sgd")
    assert unchanged(10, is_busy=True).startswith("streaming-sgd")
    assert unchanged(10, last_share=0.8).startswith("streaming-sgd")  # nothing hides a large embedding


@pytest.mark.parametrize(
    ("workers", "expected"),
    [(8, ["eden:4", "eden:2,back=4", "eden:2"]), (16, ["eden:4", "eden:2"]), (64, ["eden:4", "eden:2"])],
)
def test_many_hosts_take_slices_and_spend_a_spare_link_on_more_bits(workers, expected):
    choices = dict.fromkeys(unchanged(link / 4, workers=workers).partition("=")[2] for link in range(4, 17))
    assert list(choices) == expected


@pytest.mark.parametrize(("workers", "step", "bandwidth"), [(4, 0.336, 3.9e6), (8, 0.625, 2.57e6)])
def test_four_bits_are_not_taken_on_a_link_that_they_would_nearly_fill(workers, step, bandwidth):
    """Emulated hosts measured these. With four bits, they then had a sixth less throughput than with two."""
    buckets = pack_buckets([1] * 8, [layer * step / 12 for layer in range(8)], full=1)
    conditions = TrainingConditions(
        workers=workers,
        step_seconds=step,
        bandwidth=bandwidth,
        weights=10**6,
        gradient_bytes=4 * 10**6,
        eden_seconds=5e-3,
        ddp=DdpConditions(buckets=buckets),
    )
    assert choose(conditions).strategy.endswith("eden:2")
    assert choose(replace(conditions, bandwidth=2 * bandwidth)).strategy.endswith("eden:4")


def test_the_rule_counts_the_second_rounding_and_the_second_trip():
    shares = [
        expected_efficiency(AllReduce(compression=f"eden:2{way}"), 8) for way in ("", ",back=4", ",reduce=gather")
    ]
    assert shares == pytest.approx([0.94, 0.966, 0.969], abs=0.005)
    assert "gather" not in unchanged(3, workers=4)
    options = {"workers": 4, "latency": 0.03, "eden_seconds": 1e-3, "allowed": frozenset({"eden"})}
    assert "gather" in chosen(1, **options).strategy


@pytest.mark.parametrize(
    ("text", "measured"),
    [
        ("streaming-sgd:period=2", {4: 0.87, 8: 0.77, 16: 0.59, 32: 0.44}),
        ("streaming-sgd:period=5", {4: 0.81, 8: 0.69, 16: 0.47, 32: 0.29}),
        ("diloco:period=16,outer_momentum=0.5", {4: 0.77, 8: 0.57, 16: 0.34, 32: 0.24}),
    ],
)
def test_many_workers_learn_as_little_as_in_the_search(text, measured):
    """The figures are from ``benchmarks/worth_search.md``, for four jobs with AdamW and three with SGD."""
    for workers, share in measured.items():
        jobs = [expected_efficiency(parse_strategy(text), workers, is_adaptive=job < 4) for job in range(7)]
        assert geometric_mean(jobs) == pytest.approx(share, abs=0.075)


@pytest.mark.parametrize(("text", "measured"), [("eden:2", 0.52), ("eden:1,back=2", 0.505)])
def test_the_last_tile_limits_the_step_of_a_small_model(text, measured):
    """The steps are those of the GPT of ``benchmarks/worth_script.py``, on its eight hosts."""
    sizes = [20608, 16384, 16448, 16448, 16384, 16448, 6272]
    buckets = pack_buckets(sizes, [0.208, 0.178, 0.119, 0.089, 0.059, 0.001, 0], full=1)
    conditions = TrainingConditions(
        workers=8,
        step_seconds=0.41,
        bandwidth=272e3,
        weights=sum(sizes),
        gradient_bytes=4 * sum(sizes),
        eden_seconds=3e-3,
        eden_bytes={1: 21_800, 2: 35_400},
        ddp=DdpConditions(buckets=buckets),
    )
    choice = auto._compressed(conditions, COMPRESSIONS.parse(text))
    assert choice.seconds_per_step == pytest.approx(measured, rel=0.04)


def test_two_far_hosts_keep_one_set_of_weights():
    assert "eden" in unchanged(10, latency=0.06, step_seconds=0.25)
    assert "streaming" in unchanged(10, latency=0.15, step_seconds=0.25)


def test_an_unchanged_script_needs_thirteen_bytes_per_weight_to_stream():
    assert unchanged(30, free_memory=14e6).startswith("streaming-sgd")
    assert unchanged(30, free_memory=12e6).endswith("eden:1")


def test_changing_buffers_lengthen_the_period_and_are_named():
    options = {"buffer_bytes": 2 * 10**6, "allowed": frozenset({"streaming-sgd"})}
    assert strategy(10, **options).period >= 6  # they take five steps
    assert "2 MB of buffers" in chosen(10, **options).reason


def test_a_link_that_is_a_little_too_slow_gets_compressed_gradients():
    assert chosen(0.2, eden_seconds=1e-3).strategy == "all-reduce:compression=eden:4"
    assert chosen(0.2, eden_seconds=1e-3, ranks_per_worker=2).strategy == "all-reduce:compression=eden:4"


def test_the_backward_pass_hides_compressed_gradients_under_distribute_too():
    backward = DdpConditions(buckets=pack_buckets([1] * 8, [layer / 120 for layer in range(8)], 1))
    assert strategy(5, eden_seconds=1e-3).name == "streaming-sgd"
    assert "eden" in chosen(5, eden_seconds=1e-3, backward=backward).strategy
    with_many_scales = dict.fromkeys((1, 2, 4), 10**6)
    assert strategy(5, eden_seconds=1e-3, backward=backward, eden_bytes=with_many_scales).name == "streaming-sgd"


def test_only_a_very_slow_encoder_gets_smaller_slices():
    assert strategy(10, compression_seconds=0.025).period == 1
    assert strategy(10, compression_seconds=0.1).period > 1


def test_a_longer_period_is_not_taken_for_a_marginal_gain():
    assert strategy(7, workers=4, compression_seconds=0.042).period == 1  # a period of 5 saves a tenth of a step


def test_only_adaptive_optimizers_get_a_larger_outer_rate():
    assert strategy(5, workers=4).outer_lr > strategy(5, workers=4, optimizer_is_adaptive=False).outer_lr == 1


def test_few_workers_with_plain_sgd_get_diloco_if_that_is_allowed():
    plain = {"optimizer_is_adaptive": False, "optimizer_is_plain": True}
    assert strategy(10, **plain).name == "diloco"
    assert strategy(10, workers=4, **plain).name == "streaming-sgd"
    assert strategy(10, allowed=frozenset({"all-reduce", "streaming-sgd"}), **plain).name == "streaming-sgd"


def test_only_allowed_strategies_are_chosen_unless_none_can_run():
    only = frozenset({"streaming-sgd"})
    assert strategy(0.01, allowed=only).name == strategy(1e6, allowed=only).name == "streaming-sgd"
    assert strategy(10, allowed=only, free_memory=0) == AllReduce()


def test_the_expected_efficiency_is_that_of_the_choice():
    for options in ({}, {"allowed": frozenset({"diloco"})}, {"free_memory": 0}):
        choice = chosen(10, **options)
        share = expected_efficiency(parse_strategy(choice.strategy), 2)
        assert share * 0.2 / choice.seconds_per_step == pytest.approx(choice.worth)
    assert expected_efficiency(AllReduce(), 8) == expected_efficiency(StreamingSGD(), 1) == 1
    for text in ("gossip", "local-sgd", "diloco:period=50"):
        assert expected_efficiency(parse_strategy(text), 2) is None


def test_slower_links_get_longer_periods():
    first, second, third = (diloco(link).period for link in (1, 10, 50))
    assert first < second < third


def test_exchanges_are_compressed_if_that_saves_time():
    assert str(diloco(10).compression) == "e3m0"
    assert diloco(10, workers=8).compression.by_slices
    assert diloco(10, compression_seconds=2).compression.lossless


def test_sgd_gets_less_outer_momentum():
    assert diloco(10, optimizer_is_adaptive=False).outer_momentum < diloco(10).outer_momentum


@pytest.mark.parametrize("intervals", [(500,), (30, 90), (13,), (94, 0)])
def test_the_period_divides_the_intervals(intervals):
    assert not any(interval % diloco(10, intervals=intervals).period for interval in intervals)


def test_an_interval_without_a_near_divisor_does_not_decide_the_period():
    assert diloco(10, intervals=(997,), steps=10_000) == diloco(10, steps=10_000)


@pytest.mark.parametrize(
    ("options", "name", "compression", "offload"),
    [
        ({"free_memory": 12e6, "can_offload": True}, "diloco", "e3m0", False),
        ({"free_memory": 3e6, "ranks_per_worker": 4}, "diloco", "e3m0", False),
        ({"free_memory": 11e6, "can_offload": True}, "diloco", "e3m0", True),
        ({"free_memory": 0, "can_offload": True, "free_host_memory": 12e6}, "diloco", "e3m0", True),
        ({"free_memory": 0, "can_offload": True, "free_host_memory": 11e6}, "diloco", "none", True),
        ({"free_memory": 11e6, "can_offload": True, "free_host_memory": 0}, "diloco", "none", False),
        ({"free_memory": 7e6, "can_offload": True, "free_host_memory": 7e6}, "local-sgd", "none", False),
        ({"free_memory": 11e6}, "diloco", "none", False),
        ({"free_memory": 7e6}, "local-sgd", "none", False),
    ],
)
def test_the_state_of_diloco_fits_into_the_memory(options, name, compression, offload):
    options = options | {"allowed": frozenset({"diloco"})}
    found = strategy(10, **options)
    assert (found.name, found.compression.name, chosen(10, **options).offload) == (name, compression, offload)


def test_streaming_needs_room_on_the_device():
    assert strategy(10, free_memory=6e6).name == strategy(10, free_memory=3e6, ranks_per_worker=2).name
    assert strategy(10, free_memory=6e6).name == "streaming-sgd"
    assert strategy(10, free_memory=4e6, allowed=CHOICES - {"eden"}).name == "local-sgd"
    assert strategy(10, free_memory=4e6, can_offload=True).name == "diloco"


def test_it_says_if_one_host_is_faster():
    assert "faster" not in str(chosen(50))
    assert "One machine alone would be faster" in str(chosen(50_000))
    unequal = str(chosen(0.01, alone_seconds=0.07))
    assert "One machine alone would be faster" in unequal
    assert "batch" not in unequal  # none would help


def test_it_names_a_batch_that_pays_for_bert():
    """The times are those of 4 × 128 tokens on each of eight RTX 3060, with gigabit Ethernet."""

    def choice(factor, allowed):
        passes = 0.019 * factor
        conditions = TrainingConditions(
            workers=8,
            step_seconds=0.011 + passes,
            alone_seconds=0.011 + 8 * passes,
            update_seconds=0.011,
            bandwidth=118e6,
            weights=110 * 10**6,
            gradient_bytes=440 * 10**6,
            eden_seconds=0.04,
            compression_seconds=0.055,
            ddp=DdpConditions(buckets=((0.8, 0.006), (0.2, 0.0))),
            allowed=frozenset(allowed),
        )
        return choose(conditions)

    synchronous = {"all-reduce", "eden"}
    line = str(choice(1, synchronous))
    assert "ne machine alone would be faster" in line
    factor, worth = re.search(
        r"a batch (\d+) times as large, that would give a speedup of up to (\d\.\d)", line
    ).groups()
    assert choice(int(factor), synchronous).worth == pytest.approx(float(worth), abs=0.05)
    assert choice(int(factor) // 2, synchronous).worth < 8**0.5 <= float(worth)


def test_an_update_that_was_timed_longer_than_the_step_leaves_no_batch_that_pays():
    conditions = TrainingConditions(
        workers=2,
        step_seconds=0.01,
        update_seconds=0.04,
        bandwidth=1e6,
        weights=10**8,
        gradient_bytes=4 * 10**8,
        allowed=frozenset({"all-reduce"}),
    )
    choice = choose(conditions)
    assert choice.worth < 1
    assert not choice.remark


def test_an_expected_gain_comes_with_its_condition():
    assert "a speedup of at most 1.8, and only if you use the same total batch" in str(chosen(10))
    assert "speedup" not in str(chosen(10, workers=1))


def test_every_choice_can_be_pasted_and_has_several_exchanges():
    for link, workers, steps in product((1e-6, 3, 1e6), (3, 1000), (1, 9, 10**9, None)):
        period = getattr(strategy(link, workers=workers, steps=steps), "period", 0)
        assert 4 * period <= (steps or 2000)


def test_the_nearest_period():
    assert [nearest_period(30, intervals) for intervals in ([], [500], [60, 90], [7], [9, 10])] == [30, 25, 30, 7, 1]


def test_only_short_runs_with_the_default_outer_step_are_warned():
    assert 'only 20. Use the strategy "auto"' in short_run_warning(DiLoCo(period=50), 1000)
    assert "only 10." in short_run_warning(DiLoCo(), 1000, steps_per_epoch=100)
    assert not short_run_warning(DiLoCo(period=50), 10_000)
    assert not short_run_warning(DiLoCo(period=50), None)
    assert not short_run_warning(DiLoCo(period=50, outer_momentum=0.5), 1000)
    assert not short_run_warning(LocalSGD(period=50), 1000)


@pytest.mark.parametrize(("steps", "ramp"), [(80, 8), (5000, 50), (None, 50)])
def test_the_outer_rate_of_streaming_rises_over_the_first_steps(steps, ramp):
    assert strategy(10, steps=steps).ramp == ramp
    assert strategy(10, steps=steps, optimizer_is_adaptive=False) == StreamingSGD()
