"""The table of how each series trained, and how fast: batch size, learning rate and images per second."""

from collections.abc import Callable, Sequence
from functools import partial

from manyhands.report import numbers
from manyhands.report.series import Series
from manyhands.report.settings import learning_rate
from manyhands.report.tables import Table, samples_per_second
from manyhands.runs import reading
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView


def speed_table(series: Sequence[Series]) -> Table:
    """For the series of one task."""
    first = series[0].runs[0]
    what = "Environment steps" if first.acts else "Images" if _has_images(first) else "Samples"
    columns: dict[str, Callable[[Series], str]] = {
        "Strategy": lambda one: one.name,
        "Workers": lambda one: f"{one.workers:,}",
        "Batch per worker": lambda one: _batch(one.runs[0]),
        "Optimizer": lambda one: _optimizer(one.runs[0]),
        "Learning rate": lambda one: learning_rate(one.runs[0]),
        "Epochs": lambda one: numbers.general(one.estimate(partial(reading.final, quantity="epoch"))),
        "Timing": lambda one: one.timing,
        "Time to the end": lambda one: numbers.duration(one.estimate(reading.seconds)),
        "Speedup per epoch": lambda one: numbers.times(one.against_baseline(reading.throughput)),
        f"{what} per second": lambda one: numbers.plain(one.estimate(samples_per_second)),
    }
    words = (
        "The learning rate is the one that the optimizer used: after --lr-scaling, and before any warm-up or schedule. "
        f"{what} per second are those of all workers together. Evaluations do not count as time."
    )
    if len({one.clock for one in series}) > 1:
        words += " Do not compare the speed of simulated and measured rows."
    rows = [[text(one) for text in columns.values()] for one in series]
    return Table(key="speed", title="Settings and speed", words=words, header=list(columns), rows=rows)


def _has_images(run: RunView) -> bool:
    """Whether the run took its inputs for pixels."""
    return bool((run.record.get("understood", {}).get("scaling") or {}).get("divided_by_255"))


def _optimizer(run: RunView) -> str:
    """The task's own optimizer goes by its class."""
    used = run.record.get("understood", {}).get("optimizer") or {}
    optimizer = used if used.get("own") else run.specification.get("optimizer")
    return str(optimizer.get("name", "–")) if isinstance(optimizer, dict) else "–"


def _batch(run: RunView) -> str:
    size, batches = (finite(run.specification.get(name)) for name in ("batch_size", "accumulate"))
    return numbers.exact(size) + (f" × {batches:g} accumulated" if batches and batches > 1 else "")
