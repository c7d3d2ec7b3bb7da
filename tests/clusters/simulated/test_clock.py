import random
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.clusters.simulated.clock import Clock, EventQueue


def nothing() -> None:
    pass


def test_the_clock_starts_at_zero_and_advances() -> None:
    clock = Clock()
    assert clock.now == 0
    clock.advance(5)
    clock.advance(5)
    assert clock.now == 5


def test_time_cannot_go_backwards() -> None:
    clock = Clock(10)
    with pytest.raises(AssertionError, match="backwards"):
        clock.advance(9)
    assert clock.now == 10


def test_events_come_by_time_then_priority_then_order() -> None:
    queue, happened = EventQueue(), list[int]()
    for number, (time, priority) in enumerate([(2, 0), (1, 1), (1, 0), (2, -1), (1, 0)]):
        queue.push(time, happened.append, number, priority=priority)
    queue.run(Clock())
    assert happened == [2, 4, 1, 3, 0]


def test_a_cancelled_event_does_not_move_the_clock() -> None:
    clock, queue = Clock(), EventQueue()
    queue.cancel(queue.push(1, nothing))
    assert not queue
    queue.run(clock)
    assert clock.now == 0


def test_run_carries_out_each_event_at_its_time_until_none_is_left() -> None:
    clock, queue, times = Clock(), EventQueue(), list[int]()

    def tick() -> None:
        times.append(clock.now)
        if clock.now < 30:
            queue.push(clock.now + 10, tick)

    queue.push(5, tick)
    queue.run(clock)
    assert times == [5, 15, 25, 35]
    assert clock.now == 35


def test_cancelling_what_has_happened_changes_nothing() -> None:
    clock, queue = Clock(), EventQueue()
    queue.push(2, queue.cancel, queue.push(1, nothing))
    queue.push(3, nothing)
    queue.run(clock)
    assert clock.now == 3


def test_cancelled_events_do_not_pile_up() -> None:
    clock, queue = Clock(), EventQueue()
    queue.push(10**9, nothing)
    for time in range(10_000):
        queue.cancel(queue.push(2 * 10**9 + time, nothing))
    assert len(queue) == 1
    assert len(queue._heap) < 100
    queue.run(clock)
    assert clock.now == 10**9


@pytest.mark.slow
@settings(derandomize=True, deadline=None)
@given(st.data())
def test_the_queue_is_a_sorted_list_without_the_cancelled(data: st.DataObject) -> None:
    queue, pending, happened = EventQueue(), list[tuple[int, int, int, int]](), list[int]()
    for order in range(data.draw(st.integers(0, 60))):
        if pending and data.draw(st.integers(0, 3)) == 0:
            *_, event = pending.pop(data.draw(st.integers(0, len(pending) - 1)))
            queue.cancel(event)
        else:
            time, priority = data.draw(st.integers(0, 5)), data.draw(st.integers(-1, 1))
            pending.append((time, priority, order, queue.push(time, happened.append, order, priority=priority)))
        assert len(queue) == len(pending)
    queue.run(Clock())
    assert happened == [order for _, _, order, _ in sorted(pending)]


def test_the_same_program_gives_the_same_trace() -> None:
    def trace() -> list[tuple[int, int]]:
        rng, clock, queue, happened = random.Random(3), Clock(), EventQueue(), list[tuple[int, int]]()

        def happen(number: int) -> None:
            happened.append((clock.now, number))
            for child in range(rng.randrange(3)):
                time = clock.now + rng.randrange(3)
                event = queue.push(time, partial(happen, 10 * number + child), priority=child)
                if rng.random() < 0.3:
                    queue.cancel(event)

        for number in range(1, 30):
            queue.push(rng.randrange(4), partial(happen, number))
        queue.run(clock)
        return happened

    first = trace()
    assert len(first) > 50
    assert all(trace() == first for _ in range(9))
