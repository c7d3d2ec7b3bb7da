import random
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.clusters.simulated.clock import Clock


def nothing() -> None:
    pass


def test_the_clock_starts_at_zero_and_advances() -> None:
    clock = Clock()
    assert clock.now == 0
    clock.advance(5)
    clock.advance(5)
    assert clock.now == 5


def test_time_cannot_go_backwards() -> None:
    clock = Clock()
    clock.advance(10)
    with pytest.raises(AssertionError, match="backwards"):
        clock.advance(9)
    assert clock.now == 10


def test_events_come_by_time_then_order() -> None:
    clock, happened = Clock(), list[int]()
    for number, time in enumerate([2, 1, 1, 2, 1]):
        clock.push(time, happened.append, number)
    clock.run()
    assert happened == [1, 2, 4, 0, 3]


def test_a_cancelled_event_does_not_move_the_clock() -> None:
    clock = Clock()
    clock.cancel(clock.push(1, nothing))
    clock.run()
    assert clock.now == 0


def test_run_carries_out_each_event_at_its_time_until_none_is_left() -> None:
    clock, times = Clock(), list[int]()

    def tick() -> None:
        times.append(clock.now)
        if clock.now < 30:
            clock.push(clock.now + 10, tick)

    clock.push(5, tick)
    clock.run()
    assert times == [5, 15, 25, 35]
    assert clock.now == 35


def test_cancelling_what_has_happened_changes_nothing() -> None:
    clock = Clock()
    clock.push(2, clock.cancel, clock.push(1, nothing))
    clock.push(3, nothing)
    clock.run()
    assert clock.now == 3


def test_cancelled_events_do_not_pile_up() -> None:
    clock = Clock()
    clock.push(10**9, nothing)
    for time in range(10_000):
        clock.cancel(clock.push(2 * 10**9 + time, nothing))
    assert len(clock._pending) == 1
    assert len(clock._heap) < 100
    clock.run()
    assert clock.now == 10**9


@pytest.mark.slow
@settings(derandomize=True, deadline=None)
@given(st.data())
def test_the_queue_is_a_sorted_list_without_the_cancelled(data: st.DataObject) -> None:
    clock, pending, happened = Clock(), list[tuple[int, int, int]](), list[int]()
    for order in range(data.draw(st.integers(0, 60))):
        if pending and data.draw(st.integers(0, 3)) == 0:
            *_, event = pending.pop(data.draw(st.integers(0, len(pending) - 1)))
            clock.cancel(event)
        else:
            time = data.draw(st.integers(0, 5))
            pending.append((time, order, clock.push(time, happened.append, order)))
        assert len(clock._pending) == len(pending)
    clock.run()
    assert happened == [order for _, order, _ in sorted(pending)]


def test_the_same_program_gives_the_same_trace() -> None:
    def trace() -> list[tuple[int, int]]:
        rng, clock, happened = random.Random(3), Clock(), list[tuple[int, int]]()

        def happen(number: int) -> None:
            happened.append((clock.now, number))
            for child in range(rng.randrange(3)):
                time = clock.now + rng.randrange(3)
                event = clock.push(time, partial(happen, 10 * number + child))
                if rng.random() < 0.3:
                    clock.cancel(event)

        for number in range(1, 30):
            clock.push(rng.randrange(4), partial(happen, number))
        clock.run()
        return happened

    first = trace()
    assert len(first) > 50
    assert all(trace() == first for _ in range(9))
