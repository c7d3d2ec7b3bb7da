"""Tidy tables for programs: a row for each run, evaluation, node or class, with plain numbers in SI units.

Each row begins with the strategy, the workers, the seed, and all options in which the runs differ, by their names on
the command line.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from itertools import chain

from manyhands.report.document import Table
from manyhands.report.results.columns import RowColumn, columns_of, table_of
from manyhands.report.results.quantities import BY_KEY, Quantity
from manyhands.report.results.rows import Row, baseline_of
from manyhands.runs.quantities import noted
from manyhands.runs.reading import RunView, node_accounts
from manyhands.runs.statistics import Estimate, Interval
from manyhands.runs.targets import crossing
from manyhands.trainer.options.specification import with_defaults
from manyhands.utils.config.json_files import Json, flatten

_ALWAYS = ("strategy", "workers", "seed")
# Programs may count on the order of these columns. Any other exported quantity follows them.
_OF_RUN = ("{metric}", "loss", "seconds", "bytes_per_worker"), ("speedup_per_epoch", "efficiency", "samples_per_second")
_OF_SERIES = (
    "seconds_to_target", "speedup", "bytes_to_target", "{metric}", "loss", "seconds", "throughput", "efficiency",
    "bytes_per_worker", "in_communication", "{metric}_at_target",
), ("speedup_per_epoch", "samples_per_second", "speedup_to_target")  # fmt: skip
_FURTHER = [key for key, quantity in BY_KEY.items() if quantity.is_exported and key not in chain(*_OF_SERIES)]


def with_options(runs: Sequence[RunView], rows_of: Callable[[RunView], Iterable[Json]]) -> list[Json]:
    """The rows of all runs, each after the options of its run."""
    options = [
        {name: " ".join(map(str, one)) if isinstance(one, list) else one for name, one in flatten(own).items()}
        for own in (run.specification if run.is_script else with_defaults(run.specification) for run in runs)
    ]
    names = dict.fromkeys([*_ALWAYS, *(name for one in options for name in one)])
    shown = [name for name in names if name in _ALWAYS or len({str(one.get(name)) for one in options}) > 1]
    return [
        {name: one.get(name) for name in shown} | row
        for run, one in zip(runs, options, strict=True)
        for row in rows_of(run)
    ]


def results(run: RunView, rows: Sequence[Row]) -> Json:
    """The results of a run, which is in one of the ``rows``, with the last value of everything that it has logged.

    A run that has not finished has no results.
    """
    target = next((row.target for row in rows if any(one.folder == run.folder for one in row.series.planned)), None)
    time = None if target is None or not run.finished else crossing(run, target)
    baseline = baseline_of(run, rows)
    logged = {name: value for row in run.history for name, value in noted(row, "logged").items()}

    def values(keys: Iterable[str]) -> Json:
        return {name: quantity.of_run(run, baseline, target) for name, quantity in _by_name(keys, run).items()}

    return {
        **values(_OF_RUN[0]),
        "target": target,
        **values(["seconds_to_target"]),
        "seconds_to_target_low": time and time.low,
        "seconds_to_target_high": time and time.high,
        "status": run.status,
        "folder": str(run.folder),
        **values([*_OF_RUN[1], *_FURTHER]),
        **(logged if run.finished else dict.fromkeys(logged)),
        **({} if run.finished else {"outcome": run.outcome, "error": run.record.get("error")}),
    }


def _by_name(keys: Iterable[str], run: RunView) -> dict[str, Quantity]:
    return {key.format(metric=run.headline.name): BY_KEY[key] for key in keys if not (run.acts and key == "loss")}


def _estimates(keys: Iterable[str], row: Row) -> dict[str, Estimate | None]:
    named = _by_name(keys, row.series.runs[0])
    return {name: quantity.estimate(row.series, row.target) for name, quantity in named.items()}


def _intervals(row: Row) -> dict[str, Interval | None]:
    """Between which evaluations the target was reached, and the least and most speedup of a seed."""
    traffic = row.needed("bytes_to_target")
    return {
        "seconds_to_target_between": row.time.between if row.time else None,
        "bytes_to_target_between": traffic.between if traffic else None,
        "speedup_range": Interval(min(row.speedups), max(row.speedups)) if row.speedups else None,
    }


def of_series(row: Row) -> Json:
    """Each quantity as {"mean", "half", "n"}, and each interval as {"low", "high"}; None if it is unknown."""
    values = _estimates(_OF_SERIES[0], row) | _intervals(row) | _estimates([*_OF_SERIES[1], *_FURTHER], row)
    return {name: value and asdict(value) for name, value in values.items()}


def summary_table(rows: Sequence[Row]) -> Table:
    """The summary for files. For programs, each quantity has three columns: mean, half of its 95 % interval, seeds."""
    name, *others = columns_of(rows)
    columns = [name, RowColumn("Details", lambda row: ", ".join(row.series.details)), *others]
    table = table_of(rows, columns, key="performance_comparison", title="Performance comparison")
    pieces = [_pieces_of_line(row) for row in rows]
    header = list(dict.fromkeys(key for of_all_rows in zip(*pieces, strict=True) for key in chain(*of_all_rows)))
    lines = [list(map((first | rest).get, header)) for first, rest in pieces]
    return replace(table, plain=(header, lines))


def _pieces_of_line(row: Row) -> tuple[Json, Json]:
    """The keys of the first piece depend on the task."""
    run = row.series.runs[0]
    names = {
        "strategy": run.strategy,
        "label": row.series.label.replace("·", "/"),  # a CSV file of ASCII needs no byte order mark; see `csv_bytes`
        "task": row.series.task,
        "clock": run.clock,
        "workers": run.workers,
        "partition": run.partition_text,
        "stragglers": run.stragglers,
        "faults": run.faults,
        "target": row.target,
    }
    first, later = _estimates(_OF_SERIES[0], row), _estimates([*_OF_SERIES[1], *_FURTHER], row)
    of_estimate, of_interval = {"": "mean", "_half": "half", "_n": "n"}, {"_low": "low", "_high": "high"}
    rest = _spread_out(_intervals(row), of_interval) | _spread_out(later, of_estimate)
    baseline = {"baseline": (row.series.baseline_label or "").replace("·", "/")}
    return names | _spread_out(first, of_estimate), rest | baseline | {"status": row.series.status or "finished"}


def _spread_out(values: Mapping[str, object], fields: Mapping[str, str]) -> Json:
    """A column for each field of each value. ``fields``: by the ending of their column."""
    return {name + end: getattr(value, field, None) for name, value in values.items() for end, field in fields.items()}


def flat(row: Json) -> Json:
    """A row of the history with a column for each logged value, and without the counters."""
    return {key: value for key, value in row.items() if key not in ("figures", "logged")} | noted(row, "logged")


def status(run: RunView) -> Json:
    """The last column of the rows of a run that has not finished, so that nobody takes its last row for a result."""
    return {} if run.finished else {"status": run.status}


def evaluations(run: RunView) -> list[Json]:
    """All evaluations, also those within epochs, with logged values and counters."""
    return [{"run": run.name} | flat(row) | noted(row, "figures") | status(run) for row in run.evaluations]


def nodes(run: RunView) -> list[Json]:
    """The seconds, bytes and memory of each node."""
    return [
        {"run": run.name, "rank": node["rank"], "role": node["role"]}
        | {f"{part}_seconds": seconds for part, seconds in node["seconds"].items()}
        | {name: node.get(name) for name in ("bytes_sent", "bytes_received", "messages_sent")}
        | {f"{part}_bytes": size for part, size in (node.get("memory") or {}).items()}
        | status(run)
        for node in node_accounts(run)
    ]
