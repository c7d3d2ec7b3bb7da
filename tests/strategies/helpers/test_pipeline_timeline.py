"""The timeline of a pipeline: its idle time as the papers have it, and what is wrong with a schedule."""

from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise

import pytest

from manyhands.strategies.helpers.pipeline_timeline import Durations, PipelineTimeline, timeline
from manyhands.strategies.pipeline_schedules import (
    PIPELINE_SCHEDULES,
    GPipe,
    Interleaved,
    Move,
    OneForwardOneBackward,
    PipelineSchedule,
    ZeroBubble,
)
from manyhands.utils.errors import UserError

SIZES = [(p, m) for p in (1, 2, 3, 4, 8) for m in (1, 2, 3, 4, 7, 8, 9, 16)]
USUAL = Durations()
"""F = 1, B = 2, or B = 1 and W = 1"""


@pytest.mark.parametrize(("p", "m"), SIZES)
def test_idle_time_and_activations_are_as_in_the_papers(p: int, m: int) -> None:
    all_forward, alternating = timeline(GPipe(), p, m, USUAL), timeline(OneForwardOneBackward(), p, m, USUAL)
    assert all_forward.bubble == alternating.bubble == pytest.approx((p - 1) / m)
    assert all_forward.held == [m] * p
    assert alternating.held == [min(m, p - stage) for stage in range(p)]
    for v in (1, 2, 3):
        interleaved = timeline(Interleaved(v), p, m, USUAL)
        if m % p == 0:
            assert interleaved.bubble == pytest.approx((p - 1) / (v * m))
        elif v > 1:
            assert interleaved.bubble <= alternating.bubble + 1e-9
    delayed = timeline(ZeroBubble(), p, m, USUAL)
    assert delayed.held == [min(m, p)] * p  # the first worker holds as many with 1f1b
    if m >= p:
        assert delayed.bubble == pytest.approx((p - 1) / (3 * m))


@pytest.mark.parametrize("schedule", [kind() for kind in PIPELINE_SCHEDULES.values()], ids=str)
def test_each_move_follows_those_that_it_needs(schedule: PipelineSchedule) -> None:
    stages, parts = 3, 5
    durations = Durations(forward=2, backward=3, weight_gradient=2, send=0.5)
    drawn = timeline(schedule, stages, parts, durations)
    times = {(stage, one.move): one for stage, moves in enumerate(drawn.stages) for one in moves}
    last = stages * schedule.chunks - 1
    for (stage, move), (_, start, end) in times.items():
        assert end - start == pytest.approx(durations.by_kind(schedule)[move.kind])
        place = move.chunk * stages + stage
        if move.kind == "F" and place > 0:
            assert times[(place - 1) % stages, move._replace(chunk=(place - 1) // stages)].end + 0.5 <= start
        if move.kind == "B" and place < last:
            assert times[(place + 1) % stages, move._replace(chunk=(place + 1) // stages)].end + 0.5 <= start
        if move.kind != "F":
            assert times[stage, move._replace(kind="F" if move.kind == "B" else "B")].end <= start
    for moves in drawn.stages:
        assert all(first.end <= second.start for first, second in pairwise(moves))


def test_the_time_to_send_delays_the_next_worker() -> None:
    assert timeline(GPipe(), 2, 1, USUAL).total == 6
    assert timeline(GPipe(), 2, 1, Durations(send=0.25)).total == 6.5
    assert timeline(Interleaved(), 1, 1, Durations(send=0.25)).total == 3  # a worker need not send to itself


F0, F1, B0, B1 = Move("F", 0), Move("F", 1), Move("B", 0), Move("B", 1)


@pytest.mark.parametrize(
    ("moves", "message"),
    [
        ([F0, F1, B0], "stage 0 never does B1"),
        ([F0, F1, B0, B0], "stage 0 does B0 twice"),
        ([F0, B1, F1, B0], "stage 0 does B1 before F1"),
        ([F0, F1, Move("F", 2)], "stage 0 does F2, but the moves are F0 to F1 and B0 to B1"),
        ([F0, Move("F", 0, 1)], "stage 0 does F0.1, but"),
        ([F0, Move("W", 0)], "stage 0 does W0, but"),
        ([F0, None], "stage 0 does None, but"),
        (None, "TypeError"),
    ],
)
def test_a_mistake_in_an_order_names_the_worker_and_the_move(moves: Iterable[Move] | None, message: str) -> None:
    with pytest.raises(UserError, match=message) as caught:
        draw(lambda stage: moves)
    assert "\n" not in str(caught.value)


def test_workers_that_wait_for_each_other() -> None:
    message = "has a deadlock: stage 0 waits for B0 of stage 1, stage 1 waits for F1 of stage 0$"
    with pytest.raises(UserError, match=message):
        draw(lambda stage: [F0, F1, B0, B1] if stage else [F0, B0, F1, B1])


def test_a_schedule_without_an_end() -> None:
    def forever(stage: int) -> Iterator[Move]:
        while True:
            yield F0

    with pytest.raises(UserError, match="stage 0 does F0 twice"):
        draw(forever)


@pytest.mark.parametrize(("stages", "parts", "chunks"), [(10**9, 1, 1), (1, 10**9, 1), (2, 2, 10**9)])
def test_huge_numbers_end_at_once(stages: int, parts: int, chunks: int) -> None:
    with pytest.raises(UserError, match="are too many: choose fewer"):
        timeline(Interleaved(chunks), stages, parts, USUAL)


def draw(moves: Callable[[int], Iterable[Move] | None]) -> PipelineTimeline:
    """The timeline of two workers and two micro-batches with these moves, by stage."""

    class Mine(PipelineSchedule):
        def moves(self, stage: int, stages: int, parts: int) -> Iterator[Move]:
            return moves(stage)  # type: ignore[return-value]

    return timeline(Mine(), 2, 2, USUAL)
