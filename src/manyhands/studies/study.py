"""Runs a study: several runs in one folder, of which only those are computed that are not there yet."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from manyhands import lab
from manyhands.errors import BusyError, RunError, UserError
from manyhands.experiment.cluster import Processes, Simulated
from manyhands.experiment.recorder import Observer
from manyhands.experiment.source import identity, new_behaviour, own_changes, source_of, stored_options, updated
from manyhands.experiment.specification import Specification, with_defaults
from manyhands.runs.folder import RunFolder, disk_errors, free_path, read_record
from manyhands.runs.format import StudyRecord
from manyhands.runs.migrations import NewerFormatError, stamped
from manyhands.studies.grid import StudyPlan, factors, label
from manyhands.studies.jobs import side_by_side, usual_jobs
from manyhands.tasks.registry import load_task, plain_name
from manyhands.tasks.task import Task


class Display(Protocol):
    """Shows the progress of several runs."""

    def run(self, label: str, specification: Specification) -> AbstractContextManager[Observer | None]:
        """Show one run, while the context lasts."""


def run_study(
    study: StudyPlan,
    out: Path,
    *,
    command: str = "",
    task: Task | None = None,
    data_dir: Path | None = None,
    jobs: int | None = 1,
    watching: Callable[[int], AbstractContextManager[Display]],
    tell: Callable[[str], None] = lambda line: None,
) -> RunFolder:
    """Make the folder ``out`` contain a finished run of each specification of the study; compute only what is missing.

    Several commands can do this at the same time, also on several machines that share the folder. Each computes runs on
    which no other command is working. If one is killed, the others take over its runs.

    A run is known by its content: its specification, and its data and code (`manyhands.experiment.source`). Finished
    runs in the folder stay as they are, and an interrupted one continues from its last checkpoint. A run is trained
    again if a fix of manyhands concerns it (`manyhands.experiment.revisions`). Runs that no longer belong to the study
    stay in the folder, but reports leave them out. So do damaged runs, which are trained again in a new folder.

    ``jobs``: simulated runs to compute side by side; None chooses. Runs on real processes come last, one after another,
    because their times are measured.

    ``watching`` shows the progress of so many runs; ``tell`` gets a line for each run that is repeated, and why.

    If a run fails, its folder says so, and the next run starts.

    Reports show the ``command`` that repeats the study. Raises UserError, before anything is written, if a
    specification is impossible.
    """
    tasks = _load_tasks(study.specifications, task, data_dir)
    wanted = [_Planned.of(specification, tasks[_data(specification)]) for specification in study.specifications]
    for one in wanted:
        one.task.metrics[0].check_target(study.target, "--target")
    planned = list({one.identity: one for one in wanted}.values())
    folder, differ = RunFolder(out), factors(study.specifications)
    begun = folder.is_begun("study")
    kept = _Kept.read(out, planned)
    if begun:
        _keep_if_damaged(folder, tell)
    pairs = [(one, kept.runs.get(one.identity) or kept.new_folder(out / one.name)) for one in planned]
    record: dict[str, Any] = {
        "name": study.name,
        "created": datetime.now(UTC).isoformat(timespec="seconds"),
        "command": command,
        "factors": differ,
        "target": study.target,
        "about": study.about,
        "trials": study.trials,
        "planned": len(planned),
        "runs": [run.path.name for _, run in pairs],
    }
    new = not out.exists()
    with disk_errors(out):
        out.mkdir(parents=True, exist_ok=True)
    try:
        folder.write_json("study.json", stamped(record))
    except (UserError, RunError):
        if new:
            folder.discard()
        raise
    missing = [one for one, run in pairs if not run.is_finished()]
    if finished := len(planned) - len(missing):
        tell(f"{finished} of {len(planned)} runs are already in {out}")
    for problem in kept.damaged.values():
        tell(problem)
    for one in missing:
        if reason := kept.why_again(one):
            tell(f"{label(one.specification, differ)}: again, because {reason}")
    known = {*(run.path for _, run in pairs), *kept.damaged}
    if others := len({file.parent for file in out.glob("*/run.json")} - known):
        some = "1 other run" if others == 1 else f"{others} other runs"
        tell(f"the report does not show {some} in {out} (other options or earlier code)")

    tried: set[Path] = set()

    @contextmanager
    def shown(watcher: Display, one: _Planned, run: RunFolder) -> Iterator[Observer | None]:
        tried.add(run.path)
        try:
            with watcher.run(label(one.specification, differ), one.specification) as observer:
                yield observer
        except BusyError:
            tried.remove(run.path)  # if the other command is killed, this one takes over
        except RunError as error:  # the process of the run has died
            if not run.is_begun():
                raise
            run.update_run(status="failed", error=str(error))

    def carry_out(one: _Planned, run: RunFolder, observer: Observer | None) -> None:
        _carry_out(one.specification, run, tasks[_data(one.specification)], observer)

    def free(run: RunFolder) -> bool:
        return run.path not in tried and not run.is_finished() and not run.is_busy()

    while left := [(one, run) for one, run in pairs if free(run)]:
        simulated = [pair for pair in left if isinstance(pair[0].specification.cluster, Simulated)]
        many = usual_jobs(len(simulated)) if jobs is None else min(jobs, len(simulated))
        alone = [pair for pair in left if many < 2 or not isinstance(pair[0].specification.cluster, Simulated)]
        with watching(len(left)) as watcher:
            if many >= 2:
                observers = [partial(shown, watcher, *pair) for pair in simulated]
                side_by_side([partial(carry_out, *pair) for pair in simulated], many, observers)
            for pair in alone:
                with shown(watcher, *pair) as observer:
                    carry_out(*pair, observer)
    if busy := sum(run.is_busy() for _, run in pairs):
        some = "1 run" if busy == 1 else f"{busy} runs"
        tell(f"other commands are working on {some}: run this one again when they have finished")
    return folder


def _keep_if_damaged(folder: RunFolder, tell: Callable[[str], None]) -> None:
    """Set ``study.json`` aside if it cannot be read. Raises UserError if it has a newer format."""
    file = folder.path / "study.json"
    try:
        read_record(file, "study", StudyRecord)
    except NewerFormatError:
        raise
    except UserError:
        tell(f"{file} is damaged: the study writes a new one, and keeps it as {folder.set_aside(file).name}")


@dataclass(frozen=True, kw_only=True)
class _Planned:
    """A run that belongs to the study."""

    specification: Specification
    content: dict[str, Any]
    """the specification as ``run.json`` has it"""
    source: dict[str, Any]
    task: Task
    """as the run uses it"""

    @classmethod
    def of(cls, specification: Specification, task: Task) -> "_Planned":
        """Raises UserError if the specification is impossible."""
        experiment = lab.prepare(specification, task)
        source = source_of(experiment.specification, experiment.task, experiment.meta_module())
        content = json.loads(json.dumps(experiment.specification.to_json()))
        used = replace(experiment.task, model=task.model)  # a model that was loaded need not stay in memory
        return cls(specification=specification, content=content, source=source, task=used)

    @property
    def identity(self) -> str:
        return identity(self.content, self.source)

    def has_options_of(self, record: dict[str, Any]) -> bool:
        return stored_options(record, self.content) == self.content

    def why_not(self, record: dict[str, Any]) -> str:
        """Why a stored run with the same options is not this one: ``mine.py changed``; empty if it is."""
        before = updated(record.get("source"), self.source, self.task)
        return (before and own_changes(before, self.source)) or new_behaviour(record, self.source)

    @property
    def name(self) -> str:
        """The name of a new folder: ``gossip-topology=complete-x8-seed0-3f2a9c``."""
        one = self.specification
        real = "-real" if isinstance(one.cluster, Processes) else ""
        return f"{plain_name(str(one.strategy))[:60]}{real}-x{one.size}-seed{one.seed}-{self.identity[:6]}"


@dataclass(frozen=True, kw_only=True)
class _Kept:
    """The runs that are already in the folder of a study, by identity."""

    runs: Mapping[str, RunFolder]
    records: Sequence[dict[str, Any]]
    """their ``run.json``, the latest last"""
    damaged: Mapping[Path, str]
    """the folders of runs that cannot be read or cannot continue, each with a line that says so"""

    @classmethod
    def read(cls, out: Path, planned: Sequence[_Planned]) -> "_Kept":
        """Raises UserError if a run has a newer format."""
        runs, records, damaged = {}, [], {}
        for file in sorted(out.glob("*/run.json"), key=lambda file: file.stat().st_mtime_ns):
            run = RunFolder(file.parent)
            try:
                record = run.read_run()
                if not run.is_finished() and not run.is_busy() and run.has_progress():
                    run.read_last_checkpoint()
            except NewerFormatError:
                raise
            except UserError as error:
                damaged[run.path] = f"{str(error).partition(': ')[0]}: the study leaves that folder as it is"
                continue
            record["specification"] = with_defaults(record["specification"])
            for one in planned:
                if one.has_options_of(record) and not one.why_not(record):
                    runs[one.identity] = run
            records.append(record)
        return cls(runs=runs, records=records, damaged=damaged)

    def new_folder(self, path: Path) -> RunFolder:
        """For a run that is not there yet. All commands that share the study choose the same."""

        def is_free(path: Path) -> bool:
            try:
                RunFolder(path).is_begun()
            except UserError:  # what is left of a run without its run.json
                return False
            return path not in self.damaged

        return RunFolder(free_path(path, is_free))

    def why_again(self, planned: _Planned) -> str:
        """Why a run is repeated that the folder has already; empty if it is new, or continues."""
        if run := self.runs.get(planned.identity):
            return "it failed" if run.read_run().get("status") == "failed" else ""
        same = list(filter(planned.has_options_of, self.records))
        return planned.why_not(same[-1]) if same else ""


def _carry_out(specification: Specification, run: RunFolder, task: Task, observer: Observer | None) -> None:
    """Train, or continue from the last checkpoint. A run that fails says so in its folder."""
    try:
        lab.train(specification, task=task, out=run.path, observer=observer)
    except RunError:
        if not (run.path / "run.json").exists():
            raise


def _data(specification: Specification) -> tuple[str, bool]:
    """The options that determine which data a run needs."""
    return specification.task, specification.augment


def _load_tasks(
    specifications: Sequence[Specification], task: Task | None, data_dir: Path | None
) -> dict[tuple[str, bool], Task]:
    kinds = dict.fromkeys(map(_data, specifications))
    return {(name, augment): task or load_task(name, data_dir, augment=augment) for name, augment in kinds}
