"""Counts how often the code of an option has run, so that a run can tell whether a strategy has ignored the option."""

from collections import Counter
from contextvars import ContextVar

EFFECTS: ContextVar[Counter[str] | None] = ContextVar("effects", default=None)
"""the counts of the run in this thread, if `manyhands.nodes.guards.duties.Duties` watch its strategy"""


def note_effect(*effects: str) -> None:
    """Record that the code of an option runs now."""
    if (counts := EFFECTS.get()) is not None:
        counts.update(effects)
