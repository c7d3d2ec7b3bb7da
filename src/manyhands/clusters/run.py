"""Carries out a run in its folder: from the beginning, or what is left of it."""

import json
import shlex
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands.clusters.simulated.executor import choose_executor
from manyhands.config.json_files import flatten
from manyhands.errors import RunError, UserError
from manyhands.experiment.checks import check_device
from manyhands.experiment.cluster import Processes, Simulated
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.hardware import choose_hardware
from manyhands.experiment.recorder import Checkpoint, Observer, Recorder, Starter
from manyhands.experiment.records import partition_json
from manyhands.experiment.revisions import IN_BLOCKS, REVISIONS
from manyhands.experiment.source import new_behaviour, own_changes, source_of, stored_options, updated
from manyhands.experiment.specification import Specification, own_code, with_defaults
from manyhands.experiment.stability import warnings
from manyhands.nodes.layout import Layout
from manyhands.runs.environment import hardware, revision, versions
from manyhands.runs.folder import RunFolder, Stage, new_run_path
from manyhands.runs.reading import OWN_MODELS
from manyhands.system import terminal
from manyhands.system.cores import available_cores
from manyhands.system.device import repeatable
from manyhands.training.rehearsal import unmark

if TYPE_CHECKING:
    from manyhands.clusters.processes.pool import ProcessPool


def carry_out(
    experiment: Experiment,
    path: Path | None,
    observer: Observer | None,
    orders: Sequence[Mapping[int, Sequence[int]]] | None = None,
    repeated: int | None = None,
    pool: "ProcessPool | None" = None,
) -> Path:
    """Do what is left of a run. If torchrun has started several processes, only the lead has the folder."""
    specification, place = experiment.specification, None
    if isinstance(specification.cluster, Processes):
        from manyhands.clusters.processes import launch
        from manyhands.clusters.processes.worker_process import ProcessRank

        if place := ProcessRank.of_torchrun():
            launch.check_world(specification, place.world)
            if place.rank != experiment.coordinators[0]:
                launch.join(experiment, place, observer)
                return Path()

    folder = RunFolder(path or new_run_path(Path("runs"), specification.strategy.name))
    with folder.locked():
        experiment = _as_begun(folder, experiment)
        stage = _stage(folder, experiment)
        if stage != "new":
            _warn_of_revisions(folder, experiment, stage)
        if stage == "finished":
            if place:  # the other processes wait for this one
                launch.join(experiment, place, observer, folder, stage)
            return folder.path
        resume, begun = stage == "stopped", folder.is_begun()
        if resume:
            experiment = replace(experiment, specification=as_chosen(folder, specification))
        if isinstance(specification.cluster, Simulated):
            choose_hardware(
                experiment, at_once=min(specification.cluster.threads or available_cores(), specification.size)
            )
            choose_executor(experiment)
        if not resume:
            files = {"run.json": _description(experiment, folder.path), "partition.json": partition_json(experiment)}
            folder.fill(files)
            if observer is None:  # which would show them
                terminal.warn(experiment.task.notes)
        with _outcome(folder, resume, begun, observer):
            if place:
                launch.join(experiment, place, observer, folder, stage)
            elif isinstance(specification.cluster, Simulated):
                _simulate(experiment, folder, resume, observer, orders, repeated)
            elif pool:
                pool.run(experiment, folder, observer, resume=resume)
            else:
                launch.launch(experiment, folder, observer, resume=resume)
    return folder.path


def _simulate(
    experiment: Experiment,
    folder: RunFolder,
    resume: bool,
    observer: Observer | None,
    orders: Sequence[Mapping[int, Sequence[int]]] | None,
    repeated: int | None,
) -> None:
    from manyhands.clusters.simulated.simulation import Simulation

    recorder = Recorder(folder, experiment.specification, experiment.task.epoch_length, "simulated", observer, repeated)
    checkpoint = Checkpoint.load(folder) if resume else None
    if checkpoint:
        experiment.note_device(folder)
        recorder.go_on_from(checkpoint)
    with repeatable(experiment.device):
        Simulation(experiment, recorder, orders).run(checkpoint)


def _as_begun(folder: RunFolder, experiment: Experiment) -> Experiment:
    """The experiment with the vectors of weights that the run has.

    In version 0.1.0, they included constant buffers, and ZeRO divided only an nn.Sequential into blocks.
    """
    if not folder.is_begun():
        return experiment
    record, model = folder.read_run(), experiment.meta_module()
    began_with = (record.get("source") or {}).get("revisions", ())
    if IN_BLOCKS not in began_with and REVISIONS[IN_BLOCKS].concerns(experiment.specification, experiment.task, model):
        experiment = replace(experiment, one_block=True)
    buffers = record.get("model", {}).get("buffers")
    if buffers in (None, Layout.of(experiment.meta_module()).buffers):
        return experiment
    earlier = replace(experiment, task=experiment.task.with_model(unmark))
    return earlier if Layout.of(earlier.meta_module()).buffers == buffers else experiment


def _stage(folder: RunFolder, experiment: Experiment) -> Stage:
    """How far the run is. Raises UserError, and changes nothing, if it has made progress but cannot go on."""
    if not folder.is_begun():
        return "new"
    if folder.is_finished():
        return "finished"
    if not folder.has_progress():
        return "new"
    checkpoint = Checkpoint.load(folder)
    layout, division = Layout.of(experiment.meta_module()), experiment.division
    whole, nodes = layout.parameters + layout.buffers, range(experiment.specification.nodes)
    checkpoint.check([len(division.all_places(rank)) if division else whole for rank in nodes])
    for path in folder.checkpoints():
        if int(path.name) > checkpoint.completed:
            kept = folder.set_aside(path)
            terminal.warn([f"{path} is damaged: the run continues from the one before, and keeps it as {kept.name}"])
    return "stopped"


def _warn_of_revisions(folder: RunFolder, experiment: Experiment, stage: Stage) -> None:
    """Say so if manyhands would not give the stored results of a run any more. A run that continues keeps the line."""
    record = folder.read_run()
    if not (change := new_behaviour(record, _source(experiment))):
        return
    if stage == "finished":
        terminal.warn([f"{folder.path} has finished, but {change}: a new run may give other results"])
        return
    warning = f"continued although {change}: a new run may give other results"
    terminal.warn([f"{folder.path} is {warning}"])
    folder.update_run(warnings=list(dict.fromkeys([*record.get("warnings", ()), f"this run was {warning}"])))


def _source(experiment: Experiment) -> dict[str, Any]:
    return source_of(experiment.specification, experiment.task, experiment.meta_module())


def _description(experiment: Experiment, path: Path) -> dict[str, Any]:
    """The content of ``run.json``."""
    specification = experiment.specification
    source = _source(experiment)
    learner = experiment.make_learner()
    layout = Layout.of(learner.module)
    samples = [len(part) for part in experiment.parts]
    workers = [{"rank": rank, "role": "worker", "samples": samples[rank]} for rank in experiment.workers]
    servers = [{"rank": rank, "role": "server", "samples": 0} for rank in experiment.servers]
    with repeatable(experiment.device):
        warned = warnings(specification, experiment.plan, learner)
    tested = {"tested": OWN_MODELS} if specification.strategy.personal(layout) is not None else {}
    learning = {"algorithm": experiment.task.acting.algorithm.name} if experiment.task.acting else {}
    arranged = {"mesh": str(experiment.mesh)} if experiment.mesh.holders > 1 else {}
    record = {
        "name": path.name,
        "status": "running",
        "error": None,
        "reached": None,
        "created": datetime.now(UTC).isoformat(timespec="seconds"),
        "host": socket.gethostname(),
        "command": None,
        "specification": specification.to_json(),
        "versions": versions(),
        "hardware": hardware(),
        "revision": revision(),
        **experiment.hardware_json(),
        "executor": choose_executor(experiment).to_json() if isinstance(specification.cluster, Simulated) else None,
        "model": layout.to_json(),
        "metrics": [metric.to_json() for metric in experiment.task.metrics],
        "source": source,
        "nodes": workers + servers,
        "method": specification.strategy.method(),
        "facts": specification.strategy.facts(specification.size, specification.total) | tested | arranged | learning,
        "warnings": [*experiment.task.notes, *warned],
    }
    if all(name.endswith(".py") or " " in name for name in source["files"]) and not specification.task.startswith(
        "custom/"
    ):
        record["command"] = command_for(record, "--from", path / "run.json")  # nothing was typed into a notebook
    return record


def command_for(record: Mapping[str, Any], option: str, value: Path | str) -> str:
    """The command that repeats a run with the code of this record."""
    return shlex.join(["manyhands", "train", option, str(value), *(["--trust"] if own_code(record) else [])])


@contextmanager
def _outcome(folder: RunFolder, resume: bool, begun: bool, observer: Observer | None) -> Iterator[None]:
    """Record how the run ended; if it could not even start, delete its folder, unless it was ``begun`` before."""
    if resume:
        folder.update_run(status="running", error=None, resumed=True, host=socket.gethostname())
    if isinstance(observer, Starter):
        observer.start(folder.read_run(), resumed=resume)
    try:
        yield
    except KeyboardInterrupt:
        folder.update_run(status="stopped", error="interrupted")
        raise KeyboardInterrupt(str(folder.path)) from None
    except Exception as error:  # also defects: a run that has ended must not look as if it were running
        if not begun and isinstance(error, UserError) and not folder.read_history():
            folder.discard()
        else:
            with suppress(UserError, RunError):  # the disk may be the reason for the failure
                folder.update_run(status="failed", error=str(error) or type(error).__name__)
        raise
    folder.update_run(status="finished", error=None)


def check_same(folder: Path, experiment: Experiment) -> None:
    """Raise UserError if the folder has another run."""
    wanted = experiment.specification.to_json()
    saved = with_defaults(stored_options(RunFolder(folder).read_run(), wanted))
    before, now = (flatten(json.loads(json.dumps(each))) for each in (saved, wanted))
    if different := [name for name in now | before if before.get(name) != now.get(name)]:
        names = ", ".join(f"--{name.replace('_', '-')}" for name in different[:3])
        raise UserError(f"{folder} has a run with other options ({names}): choose another --out")
    check_source(folder, experiment)


def check_source(folder: Path, experiment: Experiment) -> None:
    """Raise UserError if the run in the folder has begun with other data, or with other code of yours."""
    now = _source(experiment)
    before = updated(RunFolder(folder).read_run().get("source"), now, experiment.task)
    if before and (changes := own_changes(before, now)):
        raise UserError(f"{folder} cannot continue, because {changes}: start again with --from {folder}")


def as_chosen(run: RunFolder, specification: Specification) -> Specification:
    """The specification with the precision and kernels that were chosen for the run, and the device if it is here.

    With them, the results are the same as before.
    """
    record = run.read_run()
    chosen: dict[str, Any] = {part: record[part]["chosen"] for part in ("device", "precision") if part in record}
    if record.get("kernels", {}).get("chosen", "torch") == "torch":
        chosen["kernels"] = "torch"
    if specification.device != "auto":
        chosen.pop("device", None)
    specification = replace(specification, **chosen)
    try:
        check_device(specification)
    except UserError:
        return replace(specification, device="auto", kernels="auto")
    return specification
