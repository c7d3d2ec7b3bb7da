"""What a script calls."""

from collections.abc import Mapping, MutableMapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Literal, Self

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from manyhands.scripts.distribute.checkpoints import checkpoint
from manyhands.scripts.distribute.checkpoints.checkpointer import Checkpointer
from manyhands.scripts.distribute.classes import Batches, evaluate_classes
from manyhands.scripts.distribute.job import watch_exit
from manyhands.scripts.distribute.run_logger import RunLogger
from manyhands.scripts.distribute.start import checks
from manyhands.scripts.distribute.start.startup import RunOptions, start_run
from manyhands.scripts.distribute.steps.hooks import DistributedModel, LoopHooks
from manyhands.scripts.distribute.worker import Worker, finite_only
from manyhands.strategies import Strategy
from manyhands.utils.config.keywords import explaining_keywords
from manyhands.utils.config.values import accept
from manyhands.utils.errors import UserError
from manyhands.utils.machine.plain import Transport


@explaining_keywords
def distribute(
    model: nn.Module,
    optimizer: Optimizer,
    strategy: Strategy | str = "all-reduce",
    *,
    steps: int | None = None,
    epochs: int | None = None,
    steps_per_epoch: int | None = None,
    out: Path | str | None = None,
    scaler: GradScaler | None = None,
    ranks_per_worker: int | Literal["host"] = 1,
    weight: float = 1.0,
    batch_size: int | None = None,
    seed: int = 0,
    timeout: float = 120.0,
    grace: float | None = None,
    offload: bool = False,
    intervals: int | Sequence[int] = (),
    transport: Transport = "auto",
) -> "DistributedRun":
    """Train a model in your own loop, together with the other ranks. All ranks begin with the weights of rank 0.

    Call this function on every rank, after the model is on its device. It uses your process group, or creates one under
    torchrun or srun. If you start the script with plain ``python``, there is a single worker.

    With ``"auto"``, the run measures the link and its first steps, and then chooses a strategy. If you give the
    ``intervals``, in steps, at which you call `DistributedRun.averaged`, it prefers a period that divides them.

    ``steps`` is the total number of optimizer steps in the training, including those that your ``scaler`` skips. Most
    strategies do not need this number. If the strategy communicates once per epoch, give ``epochs`` and
    ``steps_per_epoch`` instead of ``steps``.

    Each worker consists of ``ranks_per_worker`` consecutive ranks. With ``ranks_per_worker="host"``, each machine is
    one worker. Within a worker, DDP averages the gradients. If you have sharded the model, FSDP2 averages them instead.
    The strategy handles only the exchange between workers, in which each rank sends its own part of the model. When the
    strategy averages over workers, each worker counts in proportion to its ``weight``.

    With ``offload``, the state of DiLoCo or local SGD stays in the host's memory, and passes through the GPU in chunks.

    CPU processes of one machine exchange through shared memory. With ``transport="gloo"``, they use Gloo's sockets.

    Rank 0 writes a run folder to ``out``. If you give the ``batch_size`` of one rank, reports show samples per
    second. ``seed`` is for the strategy's own random choices. A rank counts as lost after ``timeout`` seconds without
    a heartbeat.

    With ``grace``, SIGTERM on any host sets `DistributedRun.should_save`, and your script has that many seconds to
    save. Without it, signals keep their usual effect.

    Raises UserError if the strategy or the model cannot be used, or if the ranks disagree. A UserError or RunError
    that you do not catch stops all ranks, and prints one line instead of a traceback.
    """
    watch_exit()
    options = RunOptions(
        strategy=strategy,
        steps=steps,
        epochs=epochs,
        steps_per_epoch=steps_per_epoch,
        out=out,
        scaler=scaler,
        ranks_per_worker=ranks_per_worker,
        weight=weight,
        batch_size=batch_size,
        seed=seed,
        timeout=timeout,
        grace=grace,
        offload=offload,
        intervals=checks.read_intervals(intervals),
        transport=accept("`transport`", Transport, transport),
    )
    return DistributedRun(*start_run(model, optimizer, options))


class DistributedRun:
    """What `distribute` returns. Its calls raise RunError if another rank has failed.

    In ``with distribute(…) as run:``, the end of the block calls `finish`. If an exception ends the block, the run
    releases the model, the optimizer and its folder instead, so that the script can train again.
    """

    def __init__(self, worker: Worker, journal: RunLogger | None) -> None:
        self._worker: Worker | None = worker
        self._node, self._logger = worker.node, journal
        self._checkpointer = Checkpointer(worker, journal)
        self._hooks = LoopHooks(worker)
        self.model = DistributedModel(worker.weights.model, self._hooks)
        """the wrapped model. During training, call it instead of your original model"""
        self.rank = worker.node.rank
        """the number of this process, from 0"""
        self.workers = worker.node.grid.world
        """the number of processes (the world size), among which you divide the data. It does not depend on
        ``ranks_per_worker``"""

    @property
    def strategy(self) -> Strategy:
        """The strategy that is running. With ``"auto"``, this is the chosen one after the first few steps."""
        return self._node.strategy

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            self.finish()
        elif self._worker and self._worker.is_running:
            self._worker.job.leave(error)

    def _unfinished(self, call: str) -> Worker:
        if not self._worker:
            raise UserError(f"run.{call}() must come before run.finish()")
        return self._worker

    def backward(self, loss: Tensor, *, retain_graph: bool = False) -> None:
        """Call ``loss.backward()``, and record ``train_loss``. The loss need not come from `model`."""
        self._unfinished("backward")
        with self._hooks.announced_pass(is_last=self.model.require_backward_grad_sync, loss=loss):
            torch.autograd.backward(loss, retain_graph=retain_graph)

    def no_sync(self) -> AbstractContextManager[None]:
        """In this block, backward passes only accumulate gradients, as in DDP.

        The last forward and backward pass of a step must be outside of the block.
        """
        return self.model.no_sync()

    def averaged(self) -> AbstractContextManager[None]:
        """In this block, the model has the mean of the workers' weights. The block does not count as training time.

        All ranks must enter it after the same step. At its end, the run writes a row of the history, and each worker
        gets its own weights back. With ``streaming-sgd``, the shared weights take the place of the mean.
        """
        return self._worker.averaged() if self._worker else nullcontext()

    def log(self, **values: float | Tensor) -> None:
        """Record numbers. Reports compare runs by ``test_accuracy``, from 0 to 1, or else by ``test_loss``.

        ``train_loss`` and names that begin with ``test_`` or ``validation_`` are recorded for the current step. If you
        log them inside `averaged`, the history gets their mean over the ranks. Otherwise it gets the values of rank 0.
        Values with other names, such as ``lr``, are averaged over the steps between two rows of the history. This call
        never waits for other ranks.
        """
        numbers = {name: checks.logged_number(name, value) for name, value in values.items()}
        columns = [name for name in numbers if name == "train_loss" or name.startswith(("test_", "validation_"))]
        scores = {name: numbers.pop(name) for name in columns}
        if self._worker:
            self._worker.log(scores, numbers)
        elif self._logger:
            self._logger.amend(finite_only(scores), finite_only(numbers))

    def log_classes(
        self, outputs: Batches, targets: Batches, *, total: int, names: Sequence[object] | None = None
    ) -> dict[str, dict[str, float]]:
        """Record the confusion matrix, the scores of each class and ``test_accuracy``. All ranks must call this.

        ``outputs`` are this rank's scores [samples, classes] or predicted classes [samples], and ``targets`` its true
        classes. Both may be lists of batches, in the order of the loader. ``total`` is the size of the whole test set.
        The ranks can test their own parts, or all of it; samples that ``DistributedSampler`` repeats count once.

        Returns the ``precision``, ``recall``, ``f1`` and ``support`` by the ``names`` of the classes, and their means
        ``macro`` and ``weighted``. Reports show the last call. Raises UserError if samples are missing.
        """
        job = self._unfinished("log_classes").job
        with job.off_the_clock():
            evaluation = evaluate_classes(job, outputs, targets, accept("`total`", int, total), names)
            if self._logger:
                self._logger.write_evaluation(evaluation.to_json())
        self.log(test_accuracy=evaluation.accuracy)
        return evaluation.report()

    @property
    def should_save(self) -> bool:
        """Whether SIGTERM has come, in a run with ``grace``. This becomes true at all ranks after the same step.

        Once you have saved, the next pass or `finish` ends the process.
        """
        return bool(self._worker and self._worker.should_save)

    def save(self, folder: Path | str, state: MutableMapping[str, Any] | None = None) -> None:
        """Write a checkpoint. All ranks must call it after the same batch; each writes its own file.

        The file has all that `state_dict` has for this rank, the run's history, and the ``state``: objects with a
        ``state_dict``, such as a scheduler or a moving average, random generators, and numbers or texts. No weights
        cross the network. The folder keeps the previous checkpoint, too.
        """
        path, state = checks.folder_of("run.save()", folder), {} if state is None else state
        checkpoint.check_objects("run.save()", state)
        self._unfinished("save")
        self._checkpointer.save(path, state)

    def load(self, folder: Path | str, state: MutableMapping[str, Any] | None = None) -> int:
        """Load the newest checkpoint that `save` wrote. Call this on all ranks, after loading everything else.

        The number of workers may have changed, and a worker that has no file gets one from another. This loads the
        objects in ``state``, and replaces its numbers and texts. Returns the number of steps that the optimizer had
        taken, or 0 if no rank has a checkpoint. Raises UserError if it is unclear which run's checkpoints are meant.
        """
        path, state = checks.folder_of("run.load()", folder), {} if state is None else state
        checkpoint.check_objects("run.load()", state)
        worker = self._unfinished("load")
        return worker.done if self._checkpointer.load(path, state) else 0

    def state_dict(self) -> dict[str, Any]:
        """The state to save in a single file. All ranks must call it after the same batch.

        It has a worker's weights, optimizer, scaler and accumulated gradient, the global random generators, and what
        the strategy keeps. All ranks send theirs to rank 0, so it is enough to save its result. On a slow network,
        prefer `save`.
        """
        self._unfinished("state_dict")
        return self._checkpointer.state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a `state_dict`. Call this on all ranks, after loading everything else."""
        self._unfinished("load_state_dict")
        self._checkpointer.load_state(state)

    def finish(self) -> None:
        """End the training: give the model the mean of the workers' weights, and complete the run's folder.

        All ranks must call it after the same step. You may call it before the planned number of steps. With
        ``streaming-sgd``, the model gets the shared weights.
        """
        if self._worker:
            self._worker.finish()
            self._worker = self.model._hooks = None


def hooks_of(run: DistributedRun) -> LoopHooks:
    """Return a run's hooks, so that a library can announce its passes instead of calling ``run.model``."""
    return run._hooks
