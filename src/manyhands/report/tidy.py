"""Tidy tables for programs: a row for each run, evaluation, node or class, with plain numbers in SI units.

Each row begins with the strategy, the workers, the seed, and all options in which the runs differ, by their names on
the command line.
"""

from collections.abc import Callable, Iterable, Sequence

from manyhands.report.tables import Row, baseline_of
from manyhands.runs import reading
from manyhands.runs.quantities import noted
from manyhands.runs.reading import RunView
from manyhands.runs.targets import crossing
from manyhands.trainer.specification import with_defaults
from manyhands.utils.config.json_files import Json, flatten

_ALWAYS = ("strategy", "workers", "seed")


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
    """The results of a run, which is in one of the ``rows``, with the last value of everything that it has logged."""
    target = next((row.target for row in rows if any(one.folder == run.folder for one in row.series.runs)), None)
    time = None if target is None else crossing(run, target)
    baseline = baseline_of(run, rows)
    return {
        run.headline.name: reading.final(run, run.headline.key),
        **({} if run.acts else {"loss": reading.final(run, "test_loss")}),
        "seconds": reading.seconds(run),
        "bytes_per_worker": reading.bytes_per_worker(run),
        "target": target,
        "seconds_to_target": time and time.value,
        "seconds_to_target_low": time and time.low,
        "seconds_to_target_high": time and time.high,
        "status": run.status,
        "folder": str(run.folder),
        "speedup_per_epoch": baseline and reading.throughput(run, baseline),
        "efficiency": baseline and reading.efficiency(run, baseline),
        "samples_per_second": reading.samples_per_second(run),
        **{name: value for row in run.history for name, value in noted(row, "logged").items()},
    }


def flat(row: Json) -> Json:
    """A row of the history with a column for each logged value, and without the counters."""
    return {key: value for key, value in row.items() if key not in ("figures", "logged")} | noted(row, "logged")


def evaluations(run: RunView) -> list[Json]:
    """All evaluations, also those within epochs, with logged values and counters."""
    return [{"run": run.name} | flat(row) | noted(row, "figures") for row in run.evaluations]


def nodes(run: RunView) -> list[Json]:
    """The seconds, bytes and memory of each node."""
    return [
        {"run": run.name, "rank": node["rank"], "role": node["role"]}
        | {f"{part}_seconds": seconds for part, seconds in node["seconds"].items()}
        | {name: node.get(name) for name in ("bytes_sent", "bytes_received", "messages_sent")}
        | {f"{part}_bytes": size for part, size in (node.get("memory") or {}).items()}
        for node in (run.ledger["nodes"] if run.ledger else [])
    ]
