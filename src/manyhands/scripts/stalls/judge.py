"""Decides when a job has stalled, and whether that is news to the user."""

from collections.abc import Sequence
from dataclasses import dataclass

from manyhands.scripts.stalls.state import RankState

PATIENCE = 60.0
"""seconds without progress until a notice"""
SILENCE = 20.0
"""seconds without a new state after which a rank counts as silent"""
LONGER = 3
"""where a rank has stood still before, and then has gone on, only a stall that is so many times longer is news"""


@dataclass
class _Stay:
    """The time for which a rank has had no progress, at one position."""

    state: RankState
    seconds: float = 0.0
    silence: float = 0.0
    is_told: bool = False


def _progress(state: RankState) -> tuple[object, ...]:
    return state.pid, state.step, state.operations, state.position


class StallJudge:
    """A job has stalled if no rank takes a step, and one of them neither leaves its line nor begins an operation.

    So a job without an optimizer, or in an evaluation, has not stalled while all its ranks move.
    """

    def __init__(self) -> None:
        self._seconds_without_step = 0.0
        self._stays: dict[int, _Stay] = {}
        """by rank"""
        self._longest: dict[int, float] = {}
        """for each position, the seconds of the longest stall there that has ended by itself"""
        self._longest_since_step = 0.0
        """the same for all positions together, since the last step"""
        self._was_deadlock = False

    @property
    def states(self) -> list[RankState]:
        return [
            stay.state._replace(condition="silent")
            if stay.silence > SILENCE and stay.state.condition == "runs"
            else stay.state
            for stay in self._stays.values()
        ]

    def look(self, states: Sequence[RankState], seconds: float) -> float:
        """Take each rank's state, so many seconds after the last ones. Return how long a new stall is; 0 if none."""
        self._seconds_without_step += seconds
        self._stays = {state.rank: self._follow(state, seconds) for state in states}
        living = [stay for stay in self._stays.values() if stay.state.condition != "ended"]
        standing = [stay for stay in living if stay.seconds >= PATIENCE]
        if not standing or self._seconds_without_step < PATIENCE:
            return 0.0
        is_deadlock = len(standing) == len(living) and all(stay.state.may_wait for stay in living)
        is_same_stall = any(stay.is_told for stay in living) and (self._was_deadlock or not is_deadlock)
        if not is_same_stall and not self._is_unusual(standing):
            return 0.0
        for stay in living:
            stay.is_told |= stay.seconds >= PATIENCE / 2  # the ranks do not come to a halt at the same moment
        if is_same_stall:
            return 0.0
        self._was_deadlock = is_deadlock
        return max(stay.seconds for stay in standing)

    def _is_unusual(self, standing: Sequence[_Stay]) -> bool:
        """While no rank waits, the stalls between two steps are probably parts of one download, evaluation or save."""
        usual = 0.0 if any(stay.state.may_wait for stay in standing) else self._longest_since_step
        return any(stay.seconds > LONGER * max(usual, self._longest.get(stay.state.position, 0)) for stay in standing)

    def _follow(self, state: RankState, seconds: float) -> _Stay:
        if not (stay := self._stays.get(state.rank)):
            return _Stay(state)
        last = stay.state
        if _progress(state) == _progress(last):
            silence = stay.silence + seconds if state.beat == last.beat else 0.0
            return _Stay(state, stay.seconds + seconds, silence, stay.is_told)
        if state.pid == last.pid and stay.seconds >= PATIENCE / 2:
            self._longest[last.position] = max(stay.seconds, self._longest.get(last.position, 0.0))
            self._longest_since_step = max(stay.seconds, self._longest_since_step)
        if state.step != last.step:
            self._seconds_without_step = self._longest_since_step = 0.0
        return _Stay(state)
