"""Finds what a report is about: the runs in some folders, those that are only planned, and those that it skips."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

from manyhands.report.builders.advice import ADVICE
from manyhands.report.builders.bench import RESULT
from manyhands.report.builders.plan import PLAN
from manyhands.report.builders.prediction import PREDICTION
from manyhands.report.cells import Label
from manyhands.runs.folder import TUNING
from manyhands.runs.reading import DAMAGED, NOT_BEGUN, RunView, StudyView, find_runs
from manyhands.trainer.options.specification import with_defaults
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.grouping import group_by
from manyhands.utils.measures import LOSS

_OF_RUNS = ("run.json", "study.json")
_OWN_RUNS = ("runs", "study")
"""the folders in which a benchmark and an advice keep the runs that they have made"""
_OF_THE_RUN = ("seed", "epochs", "rounds")
"""options that a run does not take from its series. It may have grown since"""
_OF_SERIES = ("specification", "source", "corrections", "metrics", "clock")
"""the fields of ``run.json`` that decide to which series a run belongs"""


def read_run(folder: Path) -> RunView:
    """A run as reports need it, see `with_later_options`. Only a finished one has a final evaluation."""
    run = with_later_options(RunView.read(folder))
    return run if run.finished else replace(run, evaluation=None, scores_without_matrix=None)


def with_later_options(run: RunView) -> RunView:
    """A run with the defaults of options that were added since it was stored, so that it compares with new runs."""
    if run.is_script:  # our defaults say nothing about it
        return run
    return replace(run, record=run.record | {"specification": with_defaults(run.specification)})


def named_apart(runs: Sequence[RunView]) -> tuple[RunView, ...]:
    """Runs that share a name get the end of their path instead, as long as it takes to tell them apart."""
    renamed = {}
    for group in group_by(runs, lambda run: run.name).values():
        if len(group) > 1:
            for run, name in zip(group, _distinct_ends([run.folder for run in group]), strict=True):
                renamed[run.folder] = replace(run, record=run.record | {"name": name})
    return tuple(renamed.get(run.folder, run) for run in runs)


def _distinct_ends(folders: Sequence[Path]) -> list[str]:
    """``one/run`` and ``two/run`` for ``runs/one/run`` and ``runs/two/run``."""
    paths = [folder.resolve().parts for folder in folders]
    length = next(length for length in count(1) if len({parts[-length:] for parts in paths}) == len(paths))
    return [Path(*parts[-length:]).as_posix() for parts in paths]


def find_folders(path: Path) -> tuple[list[Path], list[Path]]:
    """The folders of runs, and of benchmarks or predictions, at a path or below, without the latter's own runs."""
    sheets = _sheets(path)
    has_runs = (path / "study.json").exists() or any(path.rglob("run.json"))
    runs = find_runs(path, with_copied=True) if has_runs or not sheets else []
    return _outside_of(sheets, runs), sheets


def _sheets(path: Path) -> list[Path]:
    folders = {file.parent for file in path.rglob("*.json") if file.name in (RESULT, PREDICTION, PLAN, ADVICE)}
    return sorted(folder for folder in folders if not any((folder / name).exists() for name in _OF_RUNS))


def _outside_of(sheets: Sequence[Path], runs: Iterable[Path]) -> list[Path]:
    theirs = {sheet / name for sheet in sheets for name in _OWN_RUNS}
    return [run for run in runs if theirs.isdisjoint(run.parents)]


def skipped_runs(paths: Sequence[Path], found: Iterable[Path], sheets: Sequence[Path]) -> tuple[Path, ...]:
    """List the runs below the paths that are not among those ``found``, nor trials of a tuning or a benchmark."""
    known = {folder.resolve() for folder in found}
    skipped = {}
    for path in paths:
        for folder in _outside_of(sheets, sorted(file.parent for file in path.rglob("run.json"))):
            is_hidden = any(part.startswith(".") for part in folder.relative_to(path).parts)  # still being written
            if folder.resolve() not in known and path / TUNING not in folder.parents and not is_hidden:
                skipped[folder.resolve()] = folder
    return tuple(skipped.values())


# ---- planned runs


def studies_at(paths: Iterable[Path], runs: Sequence[RunView]) -> list[StudyView]:
    """Read the studies at the paths or below that have some of the runs. A damaged one is left out."""
    parents = {run.folder.resolve().parent for run in runs}
    folders = {file.parent.resolve(): file.parent for path in paths for file in path.rglob("study.json")}
    studies = []
    for resolved, folder in folders.items():
        if resolved in parents:
            with suppress(UserError):
                studies.append(StudyView.read(folder))
    return studies


def as_recognised(studies: Iterable[StudyView], runs: Sequence[RunView]) -> list[RunView]:
    """Give all seeds of a study's series one fingerprint, and the names and options with which it has planned them.

    A study keeps a run if only a name has changed, or if an earlier release has given its fingerprint another form.
    """
    views = {run.folder.resolve(): run for run in runs}
    for study in studies:
        planned = study.record.get("series", ())
        for place, series in enumerate(planned):
            seeds = [folder for name in series["seeds"] if (folder := (study.folder / name).resolve()) in views]
            sources = [views[folder].record["source"] for folder in seeds if "source" in views[folder].record]
            shared = {"source": sources[0]} if sources else {}
            if sources and any(other["specification"] == series["specification"] for other in planned[:place]):
                shared["source"] = sources[0] | {"variant": f"namesake {place}"}
            for folder in seeds:
                views[folder] = replace(views[folder], record=_as_planned(views[folder].record, series) | shared)
    return [views[run.folder.resolve()] for run in runs]


def _as_planned(record: Json, series: Json) -> Json:
    if "metrics" not in series:  # an earlier release has kept only runs with the same options
        return record
    stored = record["specification"]
    record = record | {"specification": series["specification"] | {key: stored.get(key) for key in _OF_THE_RUN}}
    measured = {LOSS.name, *(metric["name"] for metric in record.get("metrics", ()))}
    if all(metric["name"] in measured for metric in series["metrics"]):
        return record | {"metrics": series["metrics"]}
    return record


def absent_runs(studies: Iterable[StudyView], runs: Sequence[RunView]) -> tuple[list[RunView], list[Label]]:
    """Find the planned runs that are not among the ``runs``, because they have not begun or cannot be read.

    Returns a view of each whose series the study has recorded, and only a name for the others.
    """
    present = {run.folder.resolve(): run for run in runs}
    views, names = [], []
    for study in studies:
        records = dict(_planned_records(study, present))
        for folder in study.planned:
            if folder.resolve() in present:
                continue
            status = DAMAGED if (folder / "run.json").exists() else NOT_BEGUN
            if folder in records:
                views.append(with_later_options(RunView.without_results(folder, records[folder] | {"status": status})))
            else:
                names.append(Label(folder.name, status=status))
    return views, names


def _planned_records(study: StudyView, present: Mapping[Path, RunView]) -> Iterator[tuple[Path, Json]]:
    """Yield the folder of each planned run, and a record that puts it into the series of its other seeds."""
    metrics = {run.specification["task"]: run.record.get("metrics") for run in present.values()}
    for series in study.record.get("series", ()):
        seeds = {study.folder / name: seed for name, seed in series["seeds"].items()}
        record = {"specification": series["specification"], "metrics": metrics.get(series["specification"]["task"])}
        if twins := [present[folder.resolve()] for folder in seeds if folder.resolve() in present]:
            record = {key: value for key, value in twins[0].record.items() if key in _OF_SERIES}
        for folder, seed in seeds.items():
            yield folder, record | {"specification": record["specification"] | {"seed": seed}}
