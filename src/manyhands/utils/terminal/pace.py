"""Forecasts how long some work will still take, but only once its speed is steady."""

from typing import NamedTuple

BEGINNING = 0.1
"""the share of the work in which a slow start can still mislead by much"""
STEADY_AT_FIRST, STEADY_LATER = 1.25, 1.5
"""the most by which the speeds of two stretches may differ, within the `BEGINNING` and after it"""
MOST_HELD_UP = 0.4
"""the share of the time, within the `BEGINNING`, that may go to things that become rarer"""
FEWEST_MARKS = 8
"""within the `BEGINNING`; the first few steps can all be slow"""
MARK_SPACING = 1.02
"""between the progress of two marks that are kept, so that days of work need only a few hundred"""


class _ProgressMark(NamedTuple):
    done: float
    """since the first mark"""
    seconds: float
    held_up: float
    """seconds so far"""


class Pace:
    """The speed of some work, from looks at its progress.

    The speed is that of the second half of what is done. It counts only if the quarter before it had about the same.
    So the first quarter, with its imports, compiling and cold caches, has no effect. Evaluations that become rarer in
    proportion to the progress make the two speeds differ, until they no longer matter.
    """

    def __init__(self) -> None:
        self._marks: list[_ProgressMark] = []
        self._begun = self._looked = self._held_up = 0.0

    def see(self, completed: float, now: float, *, is_held_up: bool = False) -> None:
        """Note the progress at a time, in seconds. ``is_held_up``: by something that may become rarer."""
        marks = self._marks
        if not marks:
            self._begun = completed
        elif is_held_up:
            self._held_up += now - self._looked
        self._looked = now
        mark = _ProgressMark(completed - self._begun, now, self._held_up)
        if marks and mark.done <= marks[-1].done:
            return
        if len(marks) > 1 and marks[-1].done < MARK_SPACING * marks[-2].done:
            marks[-1] = mark
        else:
            marks.append(mark)

    @property
    def watched(self) -> float:
        """The seconds from the first look to the last progress."""
        return self._marks[-1].seconds - self._marks[0].seconds if self._marks else 0.0

    def steady_rate(self, total: float) -> float | None:
        """Units per second, if the work has this ``total``; None as long as the speed is not steady."""
        if len(self._marks) < 3:
            return None
        last = self._marks[-1]
        half = self._halfway_to(last)
        quarter = self._halfway_to(half)
        if not quarter.seconds < half.seconds < last.seconds:
            return None
        earlier, rate = _rate(quarter, half), _rate(half, last)
        unevenness = max(earlier, rate) / min(earlier, rate)
        if last.done >= BEGINNING * (total - self._begun):
            return rate if unevenness <= STEADY_LATER else None
        held_up = (last.held_up - quarter.held_up) / (last.seconds - quarter.seconds)
        is_typical = len(self._marks) >= FEWEST_MARKS and held_up <= MOST_HELD_UP
        return rate if is_typical and unevenness <= STEADY_AT_FIRST else None

    def _halfway_to(self, end: _ProgressMark) -> _ProgressMark:
        return next(mark for mark in reversed(self._marks) if mark.done <= end.done / 2)


def _rate(start: _ProgressMark, end: _ProgressMark) -> float:
    return (end.done - start.done) / (end.seconds - start.seconds)
