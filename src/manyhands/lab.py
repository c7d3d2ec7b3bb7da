"""Train a specification, and resume, replay or predict a run. `Trainer` does the work."""

from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.clusters.simulated import dry_run as dry_runs
from manyhands.clusters.simulated.backend import SimulatedBackend
from manyhands.clusters.simulated.outline import Outline
from manyhands.runs.folder import RunFolder
from manyhands.runs.reading import RunPath
from manyhands.tasks.task import Task
from manyhands.trainer.backend import Backend
from manyhands.trainer.callback import Observer
from manyhands.trainer.checks.own_strategy import runs_own_code
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.preparation import prepare as prepare
from manyhands.trainer.preparation import prepare_as
from manyhands.trainer.results.evaluating import evaluate as evaluate
from manyhands.trainer.results.run_record import stored_specification
from manyhands.trainer.stored.replay import Replay
from manyhands.trainer.trainer import Trainer
from manyhands.utils.config.keywords import explaining_keywords
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.defaults import plain_modes
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.clusters.processes.start.pool import ProcessPool


@explaining_keywords
def train(
    specification: Specification,
    *,
    task: Task | None = None,
    out: Path | str | None = None,
    data_dir: Path | str | None = None,
    observer: Observer | None = None,
    pool: "ProcessPool | None" = None,
    quiet: bool = False,
) -> RunPath:
    """Train as the specification says, and return the folder of the run.

    If the folder ``out`` already contains this run, the training continues from its last checkpoint. A finished run is
    left as it is. So after an interruption, you can repeat the call. By default, ``out`` is a new folder in ``runs/``.

    ``task`` replaces the task that the specification names. If you give a ``pool`` of processes, the run uses these
    processes instead of starting new ones.

    The ``observer`` is a `Callback`, or a function that gets each new row of the history. Without an observer, the run
    prints its summary and progress. ``quiet`` hides everything but the warnings.

    Raises UserError before anything is written if the specification is impossible, or if ``out`` contains something
    else. Raises RunError if the run has to stop early.
    """
    check_arguments(specification, task)
    trainer = Trainer(out, backend=_backend_with(pool, specification), observer=observer, quiet=quiet)
    return trainer.run(trainer.prepare(specification, task, data_dir))


@explaining_keywords
def resume(
    folder: Path | str,
    *,
    task: Task | None = None,
    data_dir: Path | str | None = None,
    observer: Observer | None = None,
    trust: bool = False,
    memory: str = "",
    unchanged: bool = False,
    quiet: bool = False,
) -> RunPath:
    """Continue the run in a folder, with its stored specification.

    If the run's task was a Python object, pass it again as ``task``. ``trust=True`` allows manyhands to execute the
    Python files that the run folder refers to. ``memory`` gives a simulation a new memory budget, such as "8GB". Raises
    UserError if the data have changed, or your code, or a file that it reads. With ``unchanged=True``, you
    declare that the code and its files still give the same training.
    """
    specification = stored_specification(RunFolder(Path(folder)), trust=trust)
    if memory:
        cluster = replace(specification.cluster.require(Simulated, "--memory"), memory=memory)
        specification = replace(specification, cluster=cluster)
    trainer = Trainer(Path(folder), observer=observer, quiet=quiet, unchanged=unchanged)
    return trainer.run(trainer.prepare(specification, task, data_dir, is_stored=True))


@explaining_keywords
@plain_modes()
def replay(
    folder: Path | str,
    *,
    task: Task | None = None,
    out: Path | str | None = None,
    data_dir: Path | str | None = None,
    observer: Observer | None = None,
    trust: bool = False,
    quiet: bool = False,
) -> RunPath:
    """Repeat a real run in simulation, with its recorded order of messages, crashes and absences.

    Use it to reproduce a result that depends on timing. It returns the folder of a new run. That run has simulated
    times, and ends with the same weights except for rounding errors. A run that stopped early is repeated up to its
    last evaluation.

    To replay a run of ``--cluster sites``, pass a ``task`` with the data of all sites. Its training data must be a dict
    that maps each site's name to its dataset. But if the sites split one dataset with ``--part``, use that whole
    dataset. ``trust`` works as in `resume`.

    Raises UserError if the run has no recorded order, or if the model differs. A run with asynchronous servers cannot
    be replayed if it was resumed.
    """
    if out and RunFolder(Path(out)).is_begun():
        raise UserError(f"{out} has a run already: choose another --out")
    replayed = Replay.prepare(RunFolder(Path(folder)), task, Path(data_dir) if data_dir else None, trust=trust)
    trainer = Trainer(out, backend=SimulatedBackend(replayed.orders), observer=observer, quiet=quiet)
    path = trainer.run(replayed.experiment, repeated=replayed.completed)
    replayed.note_origin(RunFolder(path))
    return path


@plain_modes()
def dry_run(specification: Specification, *, task: Task | None = None, data_dir: Path | None = None) -> dry_runs.DryRun:
    """Predict the time of a simulated run, and the time and bytes of each node, without training.

    The same simulation runs the strategy's own code on tensors without values. Nothing is written. Raises UserError if
    the specification is impossible, and RunError if the strategy needs the values of tensors.
    """
    specification.cluster.require(Simulated, "a dry run")
    return dry_runs.dry_run(outline(specification, task, data_dir))


def outline(specification: Specification, task: Task | None = None, data_dir: Path | None = None) -> Outline:
    """The experiment for a dry run, which knows how many samples each worker has, but not which ones."""
    warn_of_dry_run(specification)
    return prepare_as(Outline, specification, task, data_dir, is_dry_run=True)


def warn_of_dry_run(specification: Specification) -> None:
    """Say what a dry run of your own code can get wrong, if there is no simulated run to check it against."""
    if runs_own_code(specification.strategy):
        _warn_once(
            f"the times of {specification.strategy.name} come from tensors without values. They are wrong if it "
            "selects numbers with a mask, or computes much by itself: check them with a simulated training"
        )


@cache
def _warn_once(warning: str) -> None:
    terminal.warn([warning])


def check_arguments(specification: object, task: object) -> None:
    """Raise UserError unless these are a `Specification`, and a `Task` or None."""
    if not isinstance(specification, Specification):
        given = type(specification).__name__
        raise UserError(f'a run must be a Specification, such as Specification(strategy="fedavg"), not a {given}')
    if isinstance(task, str):
        raise UserError(f'the name of a task belongs to the run: write Specification(task="{task}")')
    if not isinstance(task, Task | None):
        raise UserError(f"task must be a Task, such as Task(model=…, train=…, test=…), not a {type(task).__name__}")


def _backend_with(pool: "ProcessPool | None", specification: Specification) -> Backend | None:
    """The backend that uses the processes of a pool; None if the run has no use for one."""
    if not (pool and isinstance(specification.cluster, Processes)):
        return None
    from manyhands.clusters.processes.backend import process_backend

    return process_backend(pool)
