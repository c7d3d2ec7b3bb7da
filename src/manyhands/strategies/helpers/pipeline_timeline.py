"""The timeline of a pipeline schedule: when each worker computes. It also finds mistakes in your own schedules."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Annotated, NamedTuple

from manyhands.strategies.pipeline_schedules import Move, PipelineSchedule
from manyhands.utils.bounds import Bounds, check_bounds
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import errors_name_the_line

MOST = 100_000
"""limit for the forward passes of all workers together; this many take about two seconds"""

Time = Annotated[float, Bounds(least=1e-6, most=1e6)]
"""of a pass, in any unit"""


@dataclass(frozen=True, kw_only=True)
class Durations:
    """How long a worker takes for one micro-batch, in any unit. Each of several chunks takes an equal share."""

    forward: Time = 1.0
    """time of a forward pass"""
    backward: Time = 2.0
    """time of a backward pass"""
    weight_gradient: Time | None = None
    """time of the weight gradients, a part of --backward that zero-bubble delays; default: half"""
    send: Annotated[float, Bounds(least=0, most=1e6)] = 0.0
    """time until a result reaches the next worker; both can compute meanwhile"""

    def __post_init__(self) -> None:
        check_bounds(self, "--")
        if self.weight_gradient is not None and self.weight_gradient >= self.backward:
            raise UserError(f"--weight-gradient must be below --backward, which is {self.backward:g}")

    def by_kind(self, schedule: PipelineSchedule) -> dict[str, float]:
        """The time of one move of each kind that the schedule has."""
        delayed = self.backward / 2 if self.weight_gradient is None else self.weight_gradient
        backward = self.backward - delayed if schedule.splits_backward else self.backward
        times = {"F": self.forward, "B": backward, "W": delayed}
        return {kind: times[kind] / schedule.chunks for kind in schedule.kinds}


class Computed(NamedTuple):
    """A move with its time."""

    move: Move
    start: float
    end: float


@dataclass(frozen=True, kw_only=True)
class PipelineTimeline:
    """What the workers of a pipeline do in one step."""

    schedule: PipelineSchedule
    durations: Durations
    stages: Sequence[Sequence[Computed]]
    """for each worker, its moves in order"""

    @property
    def total(self) -> float:
        """The time until all workers have finished."""
        return max(moves[-1].end for moves in self.stages)

    @property
    def bubble(self) -> float:
        """The time in which workers are idle, divided by the time in which they compute."""
        times = self.durations.by_kind(self.schedule)
        busy = sum(times[one.move.kind] for moves in self.stages for one in moves)
        return max(0.0, len(self.stages) * self.total / busy - 1)

    @property
    def held(self) -> list[float]:
        """For each worker, the largest number of micro-batches whose activations it holds at the same time.

        A worker needs the activations from the forward pass until it has computed the gradients of the weights. Each of
        v chunks counts as 1/v.
        """
        most = []
        for moves in self.stages:
            held = [0]
            for move, _, _ in moves:
                held.append(held[-1] + (move.kind == "F") - (move.kind == self.schedule.kinds[-1]))
            most.append(max(held) / self.schedule.chunks)
        return most


def timeline(schedule: PipelineSchedule, stages: int, parts: int, durations: Durations) -> PipelineTimeline:
    """When ``stages`` workers compute the ``parts`` micro-batches of a step.

    A forward pass waits for the forward pass of the previous chunk, and a backward pass for the backward pass of the
    next chunk. Each worker follows the order of the schedule, and starts each move as soon as possible.

    Raises UserError if a worker's order has a mistake, or if there is a deadlock. The message names the worker and the
    move.
    """
    if stages * max(stages, parts) * schedule.chunks > MOST:
        raise UserError(f"{stages:,} stages and {parts:,} micro-batches with {schedule} are too many: choose fewer")
    orders = [order_of(schedule, stage, stages, parts) for stage in range(stages)]
    times = durations.by_kind(schedule)
    done: list[list[Computed]] = [[] for _ in orders]
    ends: dict[tuple[int, Move], float] = {}

    def work(stage: int) -> Iterator[tuple[int, Move]]:
        """Compute as far as possible, then yield the stage and the move that this worker waits for."""
        now = 0.0
        for move in orders[stage]:
            if needed := _needed(stage, move, stages, schedule.chunks):
                while needed not in ends:
                    yield needed
                now = max(now, ends[needed] + (durations.send if needed[0] != stage else 0))
            done[stage].append(Computed(move, now, now + times[move.kind]))
            now = ends[stage, move] = now + times[move.kind]

    workers, before = [work(stage) for stage in range(stages)], -1
    while before < len(ends):
        before = len(ends)
        waiting = [next(worker, None) for worker in workers]
    if waits := {stage: needed for stage, needed in enumerate(waiting) if needed}:
        raise UserError(f"schedule {schedule} has a deadlock: {_circle(waits)}")
    return PipelineTimeline(schedule=schedule, durations=durations, stages=done)


@cache
def check_schedule(schedule: PipelineSchedule, stages: int, parts: int) -> None:
    """Raise UserError if a schedule has a mistake, see `timeline`."""
    timeline(schedule, stages, parts, Durations())


def order_of(schedule: PipelineSchedule, stage: int, stages: int, parts: int) -> list[Move]:
    """The moves of one worker; raises UserError for a move that is missing, repeated, unknown or too early."""
    kinds, chunks = schedule.kinds, schedule.chunks
    number = len(kinds) * parts * chunks
    with errors_name_the_line(Path(schedule.moves.__code__.co_filename)):
        moves = list(islice(schedule.moves(stage, stages, parts), number + 1))  # it could go on forever
    done: set[Move] = set()
    for move in moves:
        if not isinstance(move, Move) or not _exists(move, schedule, parts):
            known = " and ".join(f"{one}0 to {Move(one, parts - 1, chunks - 1)}" for one in kinds)
            raise UserError(f"schedule {schedule}: stage {stage} does {move}, but the moves are {known}")
        if move in done:
            raise UserError(f"schedule {schedule}: stage {stage} does {move} twice")
        if move.kind != "F" and (first := move._replace(kind=kinds[kinds.index(move.kind) - 1])) not in done:
            raise UserError(f"schedule {schedule}: stage {stage} does {move} before {first}")
        done.add(move)
    if len(done) < number:
        wanted = (Move(kind, part, chunk) for kind in kinds for part in range(parts) for chunk in range(chunks))
        missing = next(one for one in wanted if one not in done)
        raise UserError(f"schedule {schedule}: stage {stage} never does {missing}")
    return moves


def _exists(move: Move, schedule: PipelineSchedule, parts: int) -> bool:
    return move.kind in schedule.kinds and move.part in range(parts) and move.chunk in range(schedule.chunks)


def _needed(stage: int, move: Move, stages: int, chunks: int) -> tuple[int, Move] | None:
    """The stage and the move that must end first: the same pass through the previous or the next chunk."""
    place = move.chunk * stages + stage + {"F": -1, "B": 1, "W": 0}[move.kind]
    if move.kind == "W" or not 0 <= place < stages * chunks:
        return None
    return place % stages, move._replace(chunk=place // stages)


def _circle(waits: dict[int, tuple[int, Move]]) -> str:
    """Which stages wait for each other. ``waits``: the stage and the move that each one waits for."""
    stage, seen = min(waits), list[int]()
    while stage not in seen:
        seen.append(stage)
        stage = waits[stage][0]
    circle = seen[seen.index(stage) :]
    return ", ".join(f"stage {one} waits for {waits[one][1]} of stage {waits[one][0]}" for one in circle[:3])
