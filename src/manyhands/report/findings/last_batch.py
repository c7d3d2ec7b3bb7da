"""What a report says about runs whose epochs end with a very small batch."""

from collections.abc import Iterable

from manyhands.report import numbers
from manyhands.report.results.series import Series
from manyhands.runs.format import SHORT_LAST_BATCH
from manyhands.runs.reading import RunView


def doubt_from_last_batch(series: Series) -> str:
    """A sentence for the headline if the series or its baseline has warned of its last batch; else empty."""
    is_own = any(map(_has_warned, series.runs))
    is_of_baseline = series.workers > 1 and any(run and _has_warned(run) for run in series.baselines)
    if is_own and is_of_baseline:
        return "Also, both end each epoch with a tiny batch, which can spoil their results: add --drop-last."
    if not (is_own or is_of_baseline):
        return ""
    start = f"Also, {series.variant.in_text}" if is_own else "But one worker"
    return f"{start} ends each epoch with a tiny batch, which can spoil its result: add --drop-last."


def about_short_batches(series: Iterable[Series]) -> str:
    """A note that names all series that have warned of their last batch; empty if there are none."""
    names = [one.label.in_text for one in series if any(map(_has_warned, one.runs))]
    if not names:
        return ""
    return (
        f"With {numbers.listed(names)}, each epoch ends with a tiny batch. Its noisy step comes directly before the "
        "evaluation, and can spoil the result. To skip that batch, add --drop-last."
    )


def _has_warned(run: RunView) -> bool:
    return any(warning.startswith(SHORT_LAST_BATCH) for warning in run.warnings)
