"""Runs a study: several runs in one folder, of which only those are computed that are not there yet."""

import json
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Protocol

from manyhands.runs.folder import RunFolder, disk_errors, read_record
from manyhands.runs.format import StudyRecord, timestamp
from manyhands.runs.migrations import NewerFormatError, stamped
from manyhands.runs.reading import RunView
from manyhands.runs.shorter import copy_state
from manyhands.strategies import Single
from manyhands.studies.baselines import lacking_baselines
from manyhands.studies.grid import StudyPlan, factors, labels
from manyhands.studies.jobs import count_jobs, side_by_side
from manyhands.studies.kept import KeptRuns, Match
from manyhands.studies.left_out import mark_left_out, other_options
from manyhands.studies.planned import PlannedRun, TaskOfRuns
from manyhands.tasks.names import is_fine_tuning
from manyhands.tasks.partition import Iid, Partition
from manyhands.tasks.registry import load_task, outline_task, recorded_task
from manyhands.tasks.task import Task
from manyhands.trainer.callback import Observer
from manyhands.trainer.checks.checks import check_compared
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.recognition.data import forget_readings
from manyhands.trainer.recognition.snapshot import CodeSnapshot
from manyhands.trainer.recognition.stored import StoredRun
from manyhands.trainer.results.run_record import describe_copy
from manyhands.trainer.stored.growth import Growth
from manyhands.trainer.trainer import Trainer, describe_failure
from manyhands.utils.errors import BusyError, RunError, UserError
from manyhands.utils.grouping import group_by
from manyhands.utils.machine.capacity import most_processes
from manyhands.utils.terminal import terminal

Retime = Callable[[RunFolder, Simulated, Task, Path], None]
"""writes a finished run, with its times on the network of a cluster, into a new folder; may raise UserError"""


class Display(Protocol):
    """Shows the progress of several runs."""

    def run(self, label: str, specification: Specification) -> AbstractContextManager[Observer | None]:
        """Show one run, while the context lasts."""


class StudyTasks:
    """The tasks of a study and its trials. Each is loaded and examined once; a given ``task`` replaces all others."""

    def __init__(
        self,
        task: Task | None = None,
        data_dir: Path | None = None,
        target: float | None = None,
        snapshot: CodeSnapshot | None = None,
    ) -> None:
        self._snapshot = snapshot or CodeSnapshot()
        self._task, self._data_dir, self._target = task, data_dir, target
        self._known: dict[tuple[object, ...], TaskOfRuns] = {}
        self.warned: set[str] = set()
        """the warnings about kept runs that have been printed"""

    def of(self, run: Specification, out: Path) -> TaskOfRuns:
        """What prepares a run in the folder ``out`` of a study."""
        key = run.task, run.augment, out if is_fine_tuning(run.task) else None
        if key not in self._known:
            task = self._task or _load(run.task, run.augment, self._data_dir, out)
            if self._target is not None:
                task = replace(task, study_target=self._target)
            forget_readings(task)
            self._known[key] = TaskOfRuns(task, self._snapshot)
        return self._known[key]

    def prepare(self, run: Specification, out: Path) -> Experiment:
        """The experiment of such a run; raises UserError if it is impossible."""
        return self.of(run, out).prepare(run)


def run_study(
    study: StudyPlan,
    out: Path,
    *,
    command: str = "",
    tasks: StudyTasks,
    jobs: int | None = 1,
    watching: Callable[[int], AbstractContextManager[Display]],
    tell: Callable[[str], None] = lambda line: None,
    retime: Retime | None = None,
    when_idle: Callable[[], None] = lambda: None,
    unchanged: bool = False,
) -> RunFolder:
    """Make the folder ``out`` contain a finished run of each specification of the study; compute only what is missing.

    Several commands can do this at the same time, also on several machines that share the folder. Each computes runs on
    which no other command is working. If one is killed, the others take over its runs.

    A run is known by its content: its options, its data and your code (`manyhands.trainer.recognition`). Finished
    runs in the folder stay as they are, and an interrupted one continues from its last checkpoint. A run is trained
    again if a fix of manyhands may concern it (`manyhands.runs.corrections`). Runs that no longer belong to the study
    stay in the folder, but reports leave them out. So do damaged runs, which are trained again in a new folder.

    With ``unchanged``, runs are also kept if your code or a file that it reads has changed.

    ``jobs``: simulated runs to compute side by side; None chooses. Runs on real processes come last, one after another,
    because their times are measured. ``when_idle`` is called if the last runs side by side leave a core free.

    ``watching`` shows the progress of so many runs; ``tell`` gets a line for each run that is repeated, and why.

    If the folder has a run with fewer epochs or rounds, a copy of it goes on (`manyhands.trainer.stored.growth`).

    With ``retime``, a run is not trained if the folder has it on another network, where it learns the same.

    A run that has computed in another way than its ``single`` gets a further one (`manyhands.studies.baselines`).

    If a run fails, its folder says so, and the next run starts.

    Reports show the ``command`` that repeats the study. Raises UserError, before anything is written, if a
    specification is impossible.
    """
    planned = _plan(study, tasks, out)
    _warn_of_namesakes(planned)
    folder, has_trials = RunFolder(out), study.scored_on != "test"
    begun = folder.is_begun("study")
    find = partial(KeptRuns, out, unchanged=unchanged, trials=has_trials)

    def with_lacking(known: list[PlannedRun], folders: Mapping[PlannedRun, RunFolder]) -> list[PlannedRun]:
        asked_for = {} if has_trials else {one: folders[one] for one in planned if one in folders}
        return [*known, *_lacking_baselines(asked_for, known, study, tasks, out)]

    def begin(wanted: list[PlannedRun], kept: KeptRuns) -> list[_Run]:
        runs = _runs_of(wanted, kept)
        _write_record(folder, study, command, runs)
        _reuse(runs, kept, retime)
        return runs

    def train(runs: list[_Run], kept: KeptRuns) -> None:
        _accept_kept(runs, tasks.warned)
        for run in runs:
            run.planned.preparations.findings.loaded.clear()
        while left := [run for run in runs if run.is_free() and not kept.has_ended(run.folder)]:
            with watching(len(left)) as display:
                _train_all(left, jobs and min(jobs, most_processes()), display, when_idle)
        for run in runs:
            run.check_if_of_others()

    kept = find(planned)
    wanted = with_lacking(planned, {one: match.run.folder for one, match in kept.matches.items()})
    if len(wanted) > len(planned):
        kept = find(wanted)
    if begun:
        _keep_if_damaged(folder, tell)
    runs = begin(wanted, kept)
    for line in _news(kept, runs):
        tell(line)
    train(runs, kept)
    if len(more := with_lacking(wanted, {run.planned: run.folder for run in runs})) > len(wanted):
        tell("a speedup needs equal kernels, precision and threads, so the study adds one worker that has them")
        runs = begin(more, kept := find(more))
        train(runs[len(wanted) :], kept)
    if busy := sum(run.folder.is_busy() for run in runs):
        some = "1 run" if busy == 1 else f"{busy} runs"
        tell(f"other commands are working on {some}: run this one again when they have finished")
    return folder


def task_to_time(name: str, partition: Partition, data_dir: Path | None) -> Task:
    """A task for dry runs. Its data are only read if the partition depends on them."""
    return outline_task(name) if isinstance(partition, Iid) else load_task(name, data_dir)


def _plan(study: StudyPlan, tasks: StudyTasks, out: Path) -> list[PlannedRun]:
    """The distinct runs of a study; raises UserError if one is impossible."""
    forget_readings(None, *study.specifications)
    wanted = [PlannedRun.of(one, tasks.of(one, out)) for one in study.specifications]
    check_compared([(one.specification, one.task) for one in wanted])
    for one in wanted:
        one.fingerprint.warn_if_outdated()
        one.task.metrics[0].check_target(study.target, "--target")
    chosen = [one for one in wanted if one.specification.strategy.name == "auto"]  # their runs say why they are chosen
    return list({(one.series, one.content["seed"]): one for one in [*wanted, *chosen]}.values())


def _lacking_baselines(
    folders: Mapping[PlannedRun, RunFolder], known: Sequence[PlannedRun], study: StudyPlan, tasks: StudyTasks, out: Path
) -> list[PlannedRun]:
    """Plan the baselines that the finished runs in these ``folders`` need, and that are not ``known`` yet."""
    finished = {}
    if any(isinstance(one.specification.strategy, Single) for one in folders):
        for one, folder in folders.items():
            with suppress(UserError):  # the report names a damaged run
                if folder.is_finished():
                    finished[one.with_true_workers] = RunView.read(folder.path)
    lacking = []
    for baseline in lacking_baselines(finished):
        with suppress(UserError):  # one worker cannot compute like that, which the report then says
            lacking += _plan(replace(study, specifications=(baseline,)), tasks, out)
    contents = [one.content for one in known]
    return [one for one in lacking if one.content not in contents]


def _runs_of(planned: Sequence[PlannedRun], kept: KeptRuns) -> "list[_Run]":
    """Give each planned run its folder and its label."""
    named = zip(planned, labels([one.with_true_workers for one in planned]), strict=True)
    runs = [_Run(one, kept.folder_for(one), name, kept.matches.get(one)) for one, name in named]
    _find_twins(runs)
    return runs


def _reuse(runs: "Sequence[_Run]", kept: KeptRuns, retime: Retime | None) -> None:
    """Make the missing runs from the same ones on another network, or from shorter ones, if the folder has any."""
    for run in runs:
        if retime and not run.folder.path.exists() and (other := kept.on_other_network(run.planned)):
            run.take_over(other, retime)
    for run in runs:
        if not run.folder.path.exists() and (shorter := kept.shorter(run.planned)):
            run.grow_from(shorter)


def _load(name: str, augment: bool, data_dir: Path | None, out: Path) -> Task:
    """The task with this name. A model of the hub keeps the revision that the runs in the folder ``out`` have."""
    if is_fine_tuning(name) and not augment:
        for file in sorted(out.glob("*/run.json")):
            try:
                record = RunFolder(file.parent).read_run()
            except UserError:  # the study reports damaged runs later
                continue
            if task := recorded_task(record, name, data_dir):
                return task
    return load_task(name, data_dir, augment=augment)


def _warn_of_namesakes(planned: Sequence[PlannedRun]) -> None:
    """Say so if runs have the same options, and differ only in their code or in the attributes of an object."""
    first: dict[str, PlannedRun] = {}
    again = [one for one in planned if first.setdefault(json.dumps(one.content, sort_keys=True), one) is not one]
    terminal.warn(
        [
            f"runs of {name} differ, but not in their options, so the report calls them {name}, {name} (2) and so on: "
            "write what differs as a field, with @dataclass(frozen=True, kw_only=True) above the class"
            for name in dict.fromkeys(one.specification.strategy.name for one in again)
        ]
    )


def _scratch_for_growth(shorter: RunFolder) -> TemporaryDirectory[str]:
    """Return a hidden folder beside a run that this command has locked. Remove those that a killed command has left."""
    study, prefix = shorter.path.parent, f".{shorter.path.name}.growing-"
    for left in study.iterdir():
        if left.name.startswith(prefix):
            shutil.rmtree(left, ignore_errors=True)
    return TemporaryDirectory(prefix=prefix, dir=study)


def _in_series(runs: "Sequence[_Run]") -> "list[list[_Run]]":
    """Group the runs that differ only in their seed."""
    return list(group_by(runs, lambda run: run.planned.series).values())


def _find_twins(runs: "Sequence[_Run]") -> None:
    """Tell each run the folders of those that differ from it only in their seed."""
    for series in _in_series(runs):
        for run in series:
            run.twins = [other.folder for other in series if other is not run]


def _write_record(folder: RunFolder, study: StudyPlan, command: str, runs: "Sequence[_Run]") -> None:
    """Write ``study.json``. If that fails, no new folder is left behind."""
    record: dict[str, Any] = {
        "name": study.name,
        "created": timestamp(),
        "command": command,
        "factors": factors(study.specifications),
        "target": study.target,
        "networks": list(study.networks),
        "about": study.about,
        "trials": study.trials,
        "planned": len(runs),
        "runs": [run.folder.path.name for run in runs],
        "marks_left_out": True,
        "series": [
            {
                "specification": series[0].planned.content,
                "seeds": {run.folder.path.name: run.planned.content["seed"] for run in series},
                "metrics": [metric.to_json() for metric in series[0].planned.task.metrics],
            }
            for series in _in_series(runs)
        ],
    }
    if study.solutions:
        record["solutions"] = study.solutions
    new = not folder.path.exists()
    with disk_errors(folder.path):
        folder.path.mkdir(parents=True, exist_ok=True)
    try:
        mark_left_out(folder.path, record["runs"])
        folder.write_json("study.json", stamped(record))
    except UserError, RunError:
        if new:
            with suppress(OSError):  # other commands may have begun in it
                folder.path.rmdir()
        raise


def _train_all(runs: "list[_Run]", jobs: int | None, display: Display, when_idle: Callable[[], None]) -> None:
    """Train the simulated runs side by side, if there is room for several, and all others one after another."""
    simulated = [run for run in runs if run.planned.specification.cluster.clock == "simulated"]
    jobs = count_jobs(len(simulated), jobs)
    if jobs >= 2:
        shown = [partial(run.shown, display) for run in simulated]
        side_by_side([run.train for run in simulated], jobs, shown, when_idle)
        runs = [run for run in runs if run not in simulated]
    for run in runs:
        with run.shown(display) as observer:
            run.train(observer)


def _keep_if_damaged(folder: RunFolder, tell: Callable[[str], None]) -> None:
    """Set ``study.json`` aside if it cannot be read. Raises UserError if it has a newer format."""
    file = folder.path / "study.json"
    try:
        read_record(file, "study", StudyRecord)
    except NewerFormatError:
        raise
    except UserError:
        tell(f"{file} is damaged: the study writes a new one, and keeps it as {folder.set_aside(file).name}")


def _accept_kept(runs: "Sequence[_Run]", warned: set[str]) -> None:
    """Let the runs that are kept be known by today's fingerprints too, and say which change you have overruled."""
    names: defaultdict[str, list[str]] = defaultdict(list)
    for run in runs:
        if run.match and run.folder.is_begun():
            StoredRun(run.folder).accept(run.planned.fingerprint, is_declared=bool(run.match.overruled))
            if run.match.overruled:
                names[run.match.overruled].append(run.planned.specification.strategy.name)
    lines = [
        f"the runs of {', '.join(dict.fromkeys(methods))} are kept as unchanged, although {change}"
        for change, methods in names.items()
    ]
    terminal.warn([line for line in lines if line not in warned], always=True)
    warned.update(lines)


def _news(kept: KeptRuns, runs: "Sequence[_Run]") -> Iterator[str]:
    """Yield lines about what is there already, what is trained again, and what the report leaves out."""
    missing = [run for run in runs if not kept.has_ended(run.folder)]
    if finished := len(runs) - len(missing):
        yield f"{finished} of {len(runs)} runs are already in {kept.out}"
    if grown := sum(run.has_grown for run in runs):
        yield f"{grown} of {len(runs)} runs continue from shorter ones in {kept.out}"
    yield from kept.damaged.values()
    for run in missing:
        if run.why_not_grown:
            yield f"{run.label}: from the start; {run.why_not_grown}"
        elif not run.has_grown and (reason := kept.why_again(run.planned)):
            yield f"{run.label}: again, because {reason}"
    if any(verdict.part == "code" for run in missing if not run.match and (verdict := kept.changes.get(run.planned))):
        yield "the earlier runs stay; if they are still right, stop, and keep them with unchanged=True or --unchanged"
    known = {run.folder.path for run in runs}
    if others := [stored.record["specification"] for stored in kept.stored if stored.folder.path not in known]:
        some = "1 other run" if len(others) == 1 else f"{len(others)} other runs"
        options = other_options(others, [run.planned.content for run in runs])
        yield f"the report does not show {some} in {kept.out}, with {options or 'earlier code or data'}"


@dataclass(eq=False)
class _Run:
    """A planned run in its folder."""

    planned: PlannedRun
    folder: RunFolder
    label: str
    match: Match | None
    """the stored run that it is, or that it is made from"""
    tried: bool = False
    twins: Sequence[RunFolder] = ()
    has_grown: bool = False
    """whether it continues from a shorter run"""
    why_not_grown: str = ""

    def is_free(self) -> bool:
        """Whether the run is missing, and no command has tried it or is working on it."""
        return not (self.tried or self.folder.is_finished() or self.folder.is_busy())

    def train(self, observer: Observer | None) -> None:
        """Train, or continue from the last checkpoint. A run that fails says so in its folder."""
        shared, today = self.planned.preparations, self.planned.fingerprint
        is_declared = bool(self.match and self.match.overruled)
        trainer = Trainer(self.folder.path, observer=observer, quiet=True, unchanged=is_declared, fingerprint=today)
        try:
            trainer.run(trainer.prepare(self.planned.specification, shared.task, shared=shared), twins=self.twins)
        except Exception as error:
            if not (self.folder.is_begun() and self.folder.read_run().get("error") == describe_failure(error)):
                raise  # it has not come from the training, or the disk is too full to record it

    def check_if_of_others(self) -> None:
        """Raise UserError if another command has begun this run meanwhile, with a task that behaves differently."""
        if self.tried or self.match or not self.folder.is_begun():
            return
        if change := self.planned.why_not(StoredRun(self.folder)):
            raise UserError(f"another command has begun {self.folder.path}, but {change}: run this one again")

    def take_over(self, other: Match, retime: Retime) -> None:
        """Make this run from the same one on another network. If that is impossible, it is left to be trained."""
        path, cluster = self.folder.path, self.planned.specification.cluster.require(Simulated)
        with suppress(UserError, OSError), TemporaryDirectory(prefix=".", dir=path.parent) as scratch:
            retime(other.run.folder, cluster, self.planned.preparations.task, Path(scratch, path.name))
            Path(scratch, path.name).rename(path)  # commands that share the study must not see half of it
            self.match = other

    def grow_from(self, match: Match) -> None:
        """Make this run a stopped one, from a copy of a shorter run. If that is impossible, note why."""
        path, shared, today = self.folder.path, self.planned.preparations, self.planned.fingerprint
        shorter, is_declared = match.run.folder, bool(match.overruled)
        try:
            trainer = Trainer(shorter.path, unchanged=is_declared, fingerprint=today)
            prepared = trainer.prepare(self.planned.specification, shared.task, shared=shared)
            with shorter.locked(), disk_errors(path), _scratch_for_growth(shorter) as scratch:
                if not (growth := Growth.of(shorter, prepared, match.run.options_for(today))):
                    return
                copy = Path(scratch, path.name)
                copy_state(shorter, copy, describe_copy(shorter.read_run(), path))
                growth.apply(RunFolder(copy))
                with suppress(OSError):  # another command that shares the study was faster
                    copy.rename(path)
            self.match, self.has_grown = match, bool(growth.checkpoint)
        except UserError as error:
            self.why_not_grown = error.problem

    @contextmanager
    def shown(self, display: Display) -> Iterator[Observer | None]:
        """Show the run while it trains, here or in another process."""
        self.tried = True
        try:
            with display.run(self.label, self.planned.specification) as observer:
                yield observer
                if (record := self.folder.read_run())["status"] == "failed":
                    raise RunError(record["error"])  # or the display would show its last evaluation as its result
        except BusyError:
            self.tried = False  # if the other command is killed, this one takes over
        except RunError as error:  # if the process of the run has died, its folder does not say so yet
            if not self.folder.is_begun():
                raise
            with suppress(BusyError), self.folder.locked():  # another command may have taken over
                if not self.folder.is_finished():
                    self.folder.update_run(status="failed", error=str(error))
