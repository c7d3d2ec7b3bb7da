"""`Trainer`: the life of a run, on any cluster."""

import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path

from manyhands.runs.corrections import corrections_in_words
from manyhands.runs.folder import SHORTER, RunFolder, Stage, first_weights, new_run_path, require_task
from manyhands.runs.guessing import POOR_RESULT
from manyhands.runs.reading import RunPath
from manyhands.runs.run_summary import RunSummary
from manyhands.runs.shorter import forget_shorter_checkpoints, keep_shorter
from manyhands.tasks.task import Task
from manyhands.trainer.backend import Backend, backend_of
from manyhands.trainer.callback import Observer, as_callback, check_observer
from manyhands.trainer.checks import checks
from manyhands.trainer.checks.chosen_layers import layer_warnings
from manyhands.trainer.checks.own_strategy import privacy_warnings
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.preparation import Preparations, prepare
from manyhands.trainer.recognition import files
from manyhands.trainer.recognition.data import forget_readings
from manyhands.trainer.recognition.fingerprint import Findings, Fingerprint
from manyhands.trainer.recognition.going_on import check_same_run, note_going_on
from manyhands.trainer.recognition.snapshot import CodeSnapshot
from manyhands.trainer.recognition.stored import StoredRun
from manyhands.trainer.recognition.verdict import RunVerdict
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.results.display import RunBar, SummaryCallback
from manyhands.trainer.results.run_record import (
    changed_options,
    describe_copy,
    describe_run,
    pretrained_warnings,
    with_chosen_hardware,
    with_earlier_choice,
)
from manyhands.trainer.results.understood import understood
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.stored.growth import Growth, complete_growth, length_in_words, refusal, with_stored_length
from manyhands.trainer.stored.stored_task import as_stored, load_as_stored, with_stored_defaults, with_stored_overrides
from manyhands.trainer.writer import Run
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import LateChange, RunError, UserError
from manyhands.utils.processes import launcher
from manyhands.utils.processes.signals import no_interrupt_lost
from manyhands.utils.pytorch.defaults import plain_modes
from manyhands.utils.pytorch.device import protect_forks
from manyhands.utils.pytorch.paging import paged
from manyhands.utils.terminal import jupyter, terminal
from manyhands.utils.user_code.own_code import in_one_line


class Trainer:
    """Takes one run through its four phases.

    1. `prepare` loads and profiles the task, and checks that the run is possible. It writes nothing.
    2. `run` opens the folder: it locks it, and finds out whether the run is new, stopped or finished. A run that
       is asked for more epochs or rounds than it has becomes a stopped one of that length (`Growth`).
    3. It has the cluster's `Backend` train what is left. The backend reports each epoch or round to a `RunWriter`,
       which evaluates the model, writes a checkpoint, and saves the results after the last one.
    4. It finishes the run: ``run.json`` says how it has ended, also after an error or an interrupt.

    ``out`` is the folder of the run; the default is a new one in ``runs/``. A ``backend`` trains in place of
    the usual one of the cluster, which still checks the run. Without an ``observer``, the run shows its summary and
    progress, unless it is ``quiet``. With ``unchanged``, a stored run goes on even if its code has changed.
    A study gives the ``fingerprint`` by which it has chosen the folder.
    """

    def __init__(
        self,
        out: Path | str | None = None,
        *,
        backend: Backend | None = None,
        observer: Observer | None = None,
        quiet: bool = False,
        unchanged: bool = False,
        fingerprint: Fingerprint | None = None,
    ) -> None:
        check_observer(observer)
        self._out = Path(out) if out else None
        self._backend = backend
        self._observer = observer
        self._quiet = quiet
        self._unchanged = unchanged
        self._given_fingerprint = fingerprint
        self._snapshot = CodeSnapshot(self._out)
        self._findings: Findings | None = None
        self._fingerprints: dict[Experiment, Fingerprint] = {}
        self._verdict: tuple[Fingerprint, RunVerdict] | None = None
        """on the run that `prepare` has found in the folder"""
        protect_forks()

    # ---- 1. prepare

    @plain_modes()
    def prepare(
        self,
        specification: Specification,
        task: Task | None = None,
        data_dir: Path | str | None = None,
        *,
        is_stored: bool = False,
        shared: Preparations | None = None,
    ) -> Experiment:
        """Make the experiment. If the folder has a run, it must be this one, or this one with a smaller length.

        ``is_stored``: whether the specification was read from that folder, so that its options need no check.
        ``shared``: those of the ``task``, if the run is compared with others. Raises UserError if the specification is
        impossible, or if the folder has something else.
        """
        data_dir = Path(data_dir) if data_dir else None
        folder = RunFolder(self._out) if self._out else None
        if not shared:
            forget_readings(task, specification)
        record = folder.read_run() if folder and folder.is_begun() else None  # first: it refuses other files
        if not self._given_fingerprint:
            self._snapshot.of_methods(specification)
        if folder and record:
            require_task(record, folder.path)
            specification = with_stored_defaults(specification, record)
            specification = replace(specification, pretrained=first_weights(specification.pretrained, record))
            task = task or load_as_stored(record, specification, data_dir)

        def when_loaded(loaded: Task) -> Task:
            if not self._given_fingerprint:
                self._findings = Findings(loaded, self._snapshot)
            return as_stored(record, specification, loaded) if record else loaded

        if shared and task:
            restored = when_loaded(task)
            experiment = (shared if restored is shared.task else Preparations(restored)).prepare(specification)
        else:
            experiment = prepare(specification, task, data_dir, when_loaded=when_loaded)
        if folder and folder.is_begun():
            stored = StoredRun(folder)  # another command may have begun the run meanwhile
            require_task(stored.record, folder.path)
            today = self._fingerprint_of(backend_of(specification.cluster).as_stored(experiment, folder))
            if not is_stored:
                options = stored.options_for(today)
                if as_begun := with_earlier_choice(experiment, options, stored.record):
                    return self.prepare(as_begun, task, data_dir, shared=shared)
                _check_options(folder, options, experiment)
            self._verdict = today, check_same_run(stored, today, unchanged=self._unchanged)
        else:
            checks.check_schema_is_public(experiment)
        return experiment

    def _fingerprint_of(self, experiment: Experiment) -> Fingerprint:
        if self._given_fingerprint:
            return self._given_fingerprint
        if experiment not in self._fingerprints:
            self._findings = self._findings or Findings(experiment.task, self._snapshot)
            self._fingerprints[experiment] = Fingerprint(experiment, self._findings)
            self._fingerprints[experiment].warn_if_outdated()
        return self._fingerprints[experiment]

    @plain_modes()
    def run(self, experiment: Experiment, *, repeated: int | None = None, twins: Sequence[RunFolder] = ()) -> RunPath:
        """Do what is left of the run, and return its folder; an empty path if another process has the folder.

        ``repeated``: in a replay, the number of epochs or rounds that the original had. ``twins``: the folders of runs
        that differ only in their seed.
        """
        backend = self._backend or backend_of(experiment.specification.cluster)
        if backend.follow(experiment):  # under torchrun, all ranks get here, and only one goes on
            return RunPath()

        folder = RunFolder(self._out or new_run_path(Path("runs"), experiment.specification.strategy.name))
        with (
            self._snapshot.running(),
            self._displayed(experiment, can_resume=repeated is None) as observer,
            folder.locked(),
            backend.opened(experiment, folder) as prepared,
        ):
            stage, experiment = self._open(folder, prepared)
            if stage == "finished":
                backend.dismiss(experiment)
            else:
                run = Run(folder, observer, resume=stage == "stopped", repeated=repeated, twins=twins)
                self._train(backend, run, experiment, prepared)
                forget_shorter_checkpoints(folder)
            for warning in folder.read_run().get("warnings", ()):
                if warning.startswith(POOR_RESULT):
                    as_callback(observer).on_poor_result(warning)
        return RunPath(folder.path)

    # ---- 2. open the folder

    def _open(self, folder: RunFolder, prepared: Experiment) -> tuple[Stage, Experiment]:
        """How far the run in the locked folder is, and the experiment with the overrides that it needs to go on.

        Raises UserError, and changes nothing, if the run has made progress but cannot go on.
        """
        if folder.is_begun():
            complete_growth(folder)
            self._grow(folder, prepared)
        if not (folder.is_begun() and (folder.is_finished() or folder.has_progress())):
            return "new", prepared

        if self._verdict and not self._given_fingerprint:
            note_going_on(StoredRun(folder), *self._verdict, unchanged=self._unchanged)
        experiment = with_stored_overrides(prepared, folder.read_run())
        stage = "finished" if folder.is_finished() else _stage_at_checkpoint(folder, experiment)
        _warn_of_other_version(folder, stage)
        return stage, experiment

    def _grow(self, folder: RunFolder, prepared: Experiment) -> None:
        """Give a shorter run in the folder the length of the experiment. Its results move to a folder of their own."""
        options = StoredRun(folder).options_for(self._fingerprint_of(prepared))
        if not (growth := Growth.of(folder, prepared, options)):
            return
        news = f"{folder.path} {growth}"
        if folder.is_finished():
            length = length_in_words(growth.shorter.specification)
            kept = _place_of_shorter(folder, growth.shorter.specification)
            keep_shorter(folder, kept, describe_copy(folder.read_run(), kept))
            news += f"; its results after {length} are in {kept}"
        growth.apply(folder)
        if not self._quiet:
            terminal.tell(news)

    # ---- 3. train

    def _train(self, backend: Backend, run: Run, experiment: Experiment, prepared: Experiment) -> None:
        """Train to the end, and begin again if the model changes a buffer that its profile took for constant.

        ``prepared`` is the ``experiment`` without its overrides.
        """
        was_begun = run.folder.is_begun()
        warns = not run.resume and self._observer is None and not self._shows_bar  # those find them in the record
        if warns:
            terminal.warn([*experiment.task.notes, *privacy_warnings(experiment.specification.strategy)])
            terminal.warn(layer_warnings(experiment))
        while True:
            try:
                runtime = self._start(backend, run, experiment, prepared)
                if warns:
                    terminal.warn(pretrained_warnings(experiment, run.folder.read_run()))
                today = self._fingerprint_of(prepared)
                with (
                    self._finishing(run.folder, keeps_folder=was_begun),
                    no_interrupt_lost(),
                    files.listing(run.folder, today.expected_files()) if today.may_read_files else nullcontext(),
                    runtime.hardware.in_use(),
                ):
                    run.callback.on_start(run.folder.read_run(), resumed=run.resume)
                    backend.run(runtime, run)
                return
            except LateChange as change:
                if not backend.begins_again or run.repeated is not None:
                    raise
                experiment = _with_changed_buffers(prepared, experiment, change)
                run = replace(run, resume=False)
                run.folder.forget_checkpoints()

    def _start(self, backend: Backend, run: Run, experiment: Experiment, prepared: Experiment) -> Runtime:
        """Choose the hardware, and write ``run.json``."""
        folder = run.folder
        if run.resume:
            record = folder.read_run()
            if "understood" not in record:  # the first releases did not record it
                folder.update_run(understood=understood(experiment))
            experiment = replace(experiment, specification=with_chosen_hardware(experiment.specification, record))

        runtime = Runtime(experiment, backend.choose_hardware(experiment))
        backend_entries = backend.describe(runtime)
        if run.resume:
            folder.update_run(status="running", error=None, resumed=True, host=socket.gethostname())
        else:
            record = describe_run(runtime, self._fingerprint_of(prepared).source, backend_entries, folder.path)
            folder.fill({"run.json": record, "partition.json": backend.describe_data(experiment)})
        return runtime

    # ---- 4. finish

    @contextmanager
    def _finishing(self, folder: RunFolder, *, keeps_folder: bool) -> Iterator[None]:
        """Record how the training ends. A run that is refused before its first row leaves no new folder behind."""
        try:
            yield
        except KeyboardInterrupt:
            folder.update_run(status="stopped", error="interrupted")
            raise KeyboardInterrupt(str(folder.path)) from None
        except Exception as error:  # also defects: a run that has ended must not look as if it were running
            if isinstance(error, UserError) and not keeps_folder and not folder.read_history():
                folder.discard()
            else:
                with suppress(UserError, RunError):  # the disk may be the reason for the failure
                    folder.update_run(status="failed", error=describe_failure(error))
                if (kept := folder.shorter_runs()) and not self._quiet:
                    terminal.tell(f"the results from before {folder.path} grew are in {kept[-1]}")
            raise
        folder.update_run(status="finished", error=None)

    # ---- what the user sees meanwhile

    @property
    def _shows_bar(self) -> bool:
        return self._observer is None and not self._quiet and terminal.is_watched() and not launcher.is_launched()

    @contextmanager
    def _displayed(self, experiment: Experiment, *, can_resume: bool) -> Iterator[Observer | None]:
        """Yield the observer of the run. If a notebook's cell is interrupted meanwhile, say how to continue."""

        def advice(folder: str) -> str:
            if not (folder and can_resume):
                return ""
            argument = "" if self._out else f" with out={folder!r}"
            return f"To continue from the last checkpoint, run the cell again{argument}."

        with jupyter.interruptible(advice):
            if self._shows_bar:
                strategy = experiment.specification.strategy
                with terminal.bar(strategy.name, experiment.specification.total, f"{strategy.unit}s") as line:
                    yield RunBar(line, strategy.name, warns=True, summary=RunSummary())
            elif self._observer is not None or self._quiet:
                yield self._observer
            else:
                yield SummaryCallback()


def describe_failure(error: Exception) -> str:
    """Return the ``error`` of ``run.json``. That of an unexpected exception names the line of your code."""
    return str(error) if isinstance(error, UserError | RunError) else in_one_line(error)


def _place_of_shorter(folder: RunFolder, shorter: Specification) -> Path:
    return folder.path / SHORTER / length_in_words(shorter).replace(" ", "-")


def _check_options(folder: RunFolder, options: Json, experiment: Experiment) -> None:
    """Raise UserError if the run in the folder has other ``options``, apart from a length that can grow."""
    specification, wanted = experiment.specification, experiment.specification.to_json()
    if not (changed := changed_options(options, wanted)):
        return
    stored = with_stored_length(specification, options)
    if stored and stored.total < specification.total:
        if reason := backend_of(specification.cluster).why_runs_cannot_grow:  # before the cluster is opened
            raise refusal(folder, specification, reason)
        return

    problem, advice = f"has a run with other options ({', '.join(changed[:3])})", "choose another --out"
    if stored:
        problem += f", which has {length_in_words(stored)} already"
    elif experiment.choice and any(option.startswith("--strategy") for option in changed):
        problem += f", because auto now chooses {specification.strategy}"
    if stored and (kept := _place_of_shorter(folder, specification)).exists():
        advice = f"its results after {length_in_words(specification)} are in {kept}"
    elif folder.has_diverged():
        problem += ", and has diverged"
    elif not folder.is_finished():
        advice += f", or continue that run with --resume {folder.path}"
    elif not stored:
        advice += f", and add --pretrained {folder.path} to start from its weights"
    raise UserError(f"{folder.path} {problem}: {advice}")


def _stage_at_checkpoint(folder: RunFolder, experiment: Experiment) -> Stage:
    """Check the newest readable checkpoint, set newer ones aside, and say whether anything is left to train."""
    checkpoint = Checkpoint.load(folder)
    layout, parallel_plan = experiment.layout, experiment.placement.parallel_plan
    whole, ranks = layout.parameters + layout.buffers, range(experiment.specification.nodes)
    with paged(experiment.architecture.pages):
        checkpoint.check([parallel_plan.size_of(rank) if parallel_plan else whole for rank in ranks])
    for path in folder.checkpoints():
        if int(path.name) > checkpoint.completed:
            kept = folder.set_aside(path)
            terminal.warn([f"{path} is damaged: the run continues from the one before, and keeps it as {kept.name}"])
    is_last = any(numbers.get("over") for numbers in checkpoint.nodes.values())
    if is_last and experiment.specification.strategy.evaluates_while_training:
        folder.update_run(status="finished", error=None)  # its results are written; workers would wait for work forever
        return "finished"
    return "stopped"


def _warn_of_other_version(folder: RunFolder, stage: Stage) -> None:
    """Say that another version of manyhands has begun the run. One that goes on says so once, and keeps the warning."""
    record = folder.read_run()
    corrections = corrections_in_words(record)
    if stage == "finished":
        if corrections:
            terminal.warn([f"{folder.path} has finished, but {corrections}: a new run may give other results"])
    elif corrections or "earlier_rules" in record:
        warning = "was begun by another version of manyhands, and goes on with today's behaviour"
        if corrections:
            warning += f". A new run may give other results, because {corrections}"
        if folder.keep_warning(f"this run {warning}"):
            terminal.warn([f"{folder.path} {warning}"], always=True)


def _with_changed_buffers(prepared: Experiment, failed: Experiment, change: LateChange) -> Experiment:
    """The experiment in which each worker has its own copy of the buffers that the model has changed."""
    assert failed.task.profile
    if any(failed.task.profile.state.changes.get(name, True) for name in change.args):
        raise change  # a part of a divided model has its own names
    statistics = (*failed.beginning.statistics, *change.args)
    experiment = prepared.with_overrides(replace(prepared.beginning, statistics=statistics))
    checks.check_task(experiment)
    with paged(experiment.architecture.pages):
        checks.check_strategy(experiment)
    advice = f"to avoid this, give the task statistics={statistics!r}"
    terminal.warn([f"the run begins again, because the model has changed '{change.args[0]}'; {advice}"], always=True)
    return experiment
