"""The table of how each series trained: its batch size, optimizer, learning rate and epochs."""

from collections.abc import Callable, Sequence

from manyhands.report import numbers
from manyhands.report.document import Table
from manyhands.report.results import length
from manyhands.report.results.quantities import BY_KEY
from manyhands.report.results.series import Series
from manyhands.report.results.settings import learning_rate
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView


def speed_table(series: Sequence[Series]) -> Table:
    """For the series of one task."""
    columns: dict[str, Callable[[Series], str]] = {
        "Strategy": lambda one: one.name,
        "Workers": lambda one: f"{one.workers:,}",
        "Batch per worker": lambda one: _batch(one.runs[0]),
        "Optimizer": lambda one: _optimizer(one.runs[0]),
        "Learning rate": lambda one: learning_rate(one.runs[0]),
        "Rounds": lambda one: numbers.general(BY_KEY["rounds"].estimate(one)),
        "Epochs": lambda one: numbers.general(one.estimate(length.epochs)),
        "Timing": lambda one: one.timing,
    }
    if not any(one.has_rounds for one in series):
        del columns["Rounds"]
    words = (
        "The learning rate is the one that the optimizer used: after --lr-scaling, and before any warm-up or schedule."
    )
    rows = [[text(one) for text in columns.values()] for one in series]
    return Table(key="speed", title="Settings", words=words, header=list(columns), rows=rows)


def _optimizer(run: RunView) -> str:
    """The task's own optimizer goes by its class."""
    used = run.record.get("understood", {}).get("optimizer") or {}
    optimizer = used if used.get("own") else run.specification.get("optimizer")
    return str(optimizer.get("name", "–")) if isinstance(optimizer, dict) else "–"


def _batch(run: RunView) -> str:
    size, batches = (finite(run.specification.get(name)) for name in ("batch_size", "accumulate"))
    return numbers.exact(size) + (f" × {batches:g} accumulated" if batches and batches > 1 else "")
