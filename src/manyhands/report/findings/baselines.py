"""The command for the baseline that is missing where a report has both simulated and measured times."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count
from math import ceil
from pathlib import Path

from manyhands.report import numbers
from manyhands.report.document import Command
from manyhands.report.results.series import UNDISTURBED, Series
from manyhands.report.results.settings import trust_for, written_out
from manyhands.runs import reading
from manyhands.runs.files import finite
from manyhands.runs.reading import BASELINE, RunView
from manyhands.utils.processes import shell


def missing_baselines(series: Sequence[Series]) -> tuple[Command, ...]:
    """For the series of one task: one for each clock that has distributed runs without a baseline."""
    if len({one.clock for one in series}) < 2:
        return ()
    singles = [one.runs[0] for one in series if one.is_baseline]
    lacking: dict[str, list[Series]] = {}
    for one in series:
        run = one.runs[0]
        can_be_repeated = run.record.get("command") and not run.sites and _start(run, ())
        if one.finished and one.workers > 1 and not any(one.baselines) and can_be_repeated:
            lacking.setdefault(one.clock, []).append(one)
    return tuple(_missing(own[0], next(iter(singles), None)) for own in lacking.values())


def _missing(series: Series, single: RunView | None) -> Command:
    run = series.runs[0]
    options = dict([*_alone(run), *_cluster(run), *(_like(single, run) if single else ())])
    words = [word for name, value in options.items() for word in (f"--{name.replace('_', '-')}", value)]
    where = " on the same machine" if series.timing == "measured" else ""
    return Command(
        words=f"Simulated and measured times cannot be compared, so {series.name.in_text} has no speedup. For a "
        f"{series.timing} baseline, run this{where}, and add its folder to the report:",
        text=shell.join(["manyhands", "train", *_start(run, options), *words, "--out", str(_folder(run))]),
    )


def _start(run: RunView, options: Iterable[str]) -> list[str]:
    """The words for all that the ``options`` do not change; nothing if there are none that work."""
    if not run.faults:
        return ["--from", str(run.folder), *trust_for(run)]
    return written_out(run, without=["faults", *options])  # no option removes the faults of --from


def _alone(run: RunView) -> Iterator[tuple[str, str]]:
    """The options that give the work of a run to one worker."""
    specification = run.specification
    yield from {"strategy": BASELINE, "workers": "1"}.items()
    if run.partition_text != UNDISTURBED:
        yield "partition", UNDISTURBED
    for name in ("mesh", "micro_batch", "rounds"):
        if specification.get(name):
            yield name, "none"
    if specification.get("rounds"):
        yield "epochs", str(ceil(reading.final(run, "epoch") or 1))


def _cluster(run: RunView) -> Iterator[tuple[str, str]]:
    """The options that give one worker what each of the run's workers had. By default, it would take all cores."""
    cluster, cores = run.specification["cluster"], finite(run.record.get("hardware", {}).get("cores")) or 1
    if run.stragglers:
        yield "cluster.slow", "none"
    if hosts := finite(cluster.get("hosts")):
        share = finite(cluster.get("cpus")) or min(1.0, cores / hosts)
        yield from {"cluster.hosts": "1", "cluster.cpus": f"{share:g}"}.items()
    elif cluster["name"] == "processes" and not cluster.get("threads"):
        yield "cluster.threads", str(max(1, int(cores) // max(run.workers, len(run.nodes))))


def _like(single: RunView, run: RunView) -> Iterator[tuple[str, str]]:
    """The batch size and learning rate that the user chose for one worker on the other clock."""
    same_optimizer = single.specification.get("optimizer") == run.specification.get("optimizer")
    for name in ("batch_size", "total_batch", "lr") if same_optimizer else ("batch_size", "total_batch"):
        value = single.given_options.get(name)
        if finite(value) and value != run.given_options.get(name):
            yield name, str(value)


def _folder(run: RunView) -> Path:
    """A new one next to the run, or next to its study, which reads only its own runs."""
    parent = run.folder.parent if run.folder.name not in ("", "..") else run.folder.resolve().parent
    if (parent / "study.json").exists():
        parent = parent.parent if parent.name else Path("..")
    name = f"{BASELINE}-{numbers.timing(run.clock)}"
    names = chain([name], (f"{name}-{number}" for number in count(2)))
    return next(parent / one for one in names if not (parent / one).exists())
