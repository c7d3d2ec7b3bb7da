"""What the integrations have in common."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from itertools import compress
from math import inf
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from manyhands.scripts.distribute.checkpoints.checkpointer import Checkpointer
from manyhands.scripts.distribute.checkpoints.library_files import RUN_FOLDER
from manyhands.scripts.distribute.checkpoints.store import CheckpointStore, RankSnapshot
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.hints import in_script
from manyhands.scripts.distribute.job import ScriptJob, watch_exit
from manyhands.scripts.distribute.run import DistributedRun, hooks_of
from manyhands.scripts.distribute.start import checks, grid_checks
from manyhands.scripts.distribute.start.admission import require_alike
from manyhands.scripts.distribute.start.startup import RunOptions, start_run
from manyhands.scripts.distribute.start.suitability import Usage, check_usage
from manyhands.scripts.distribute.steps.weights import crc_of
from manyhands.strategies import Strategy
from manyhands.utils.errors import UserError
from manyhands.utils.processes import launcher

GIVE_LOADERS = "give each host its share as `weight`, and a data loader of your own with that share of the total batch"


def read_strategy(given: Strategy | str) -> Strategy:
    """Raises UserError unless it can run in a library's loop, which counts steps."""
    watch_exit()
    try:
        return checks.read_strategy(given, "steps")
    except UserError as error:
        raise UserError(in_script(error), option=error.option) from None


def refuse(features: Mapping[str, object]) -> None:
    """Raise UserError if one of a library's features, by name, is switched on."""
    for name, is_on in features.items():
        if is_on:
            raise UserError(f"manyhands cannot train with {name}: switch it off, or use the library without manyhands")


def check_processes(library: str, known: int, *, cpu_option: str) -> None:
    """Raise UserError if a library knows of fewer processes than run the script. It would not divide the data."""
    launcher.adopt_slurm()
    started = 1
    if dist.is_initialized():
        started = dist.get_world_size()
    elif launcher.is_launched():
        started = launcher.number("WORLD_SIZE", range(1, 2**31))
    if known < started:
        raise UserError(
            f"{library} does not know that {started} processes run this script, so all would train on the same "
            f"batches: start the script with manyhands launch, and on CPUs, {cpu_option}"
        )


def agree_on_grid(job: ScriptJob, options: RunOptions, *, shard: bool) -> RankGrid:
    """The workers, for a library that needs them before its run begins. Raises UserError if the ranks disagree."""
    grid_checks.check_arguments(options.ranks_per_worker, options.weight)
    told = job.gather("distribute()", {"ranks_per_worker": str(options.ranks_per_worker), "shard": shard})
    require_alike(job, told)
    return grid_checks.read_grid(job, options.ranks_per_worker)


class LibraryRun:
    """A run in which the library calls the model itself, and says where its passes are.

    ``run`` has the public calls. This class adds what several libraries need beyond those of the ``worker``.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        options: RunOptions,
        store: CheckpointStore,
        *,
        steps: int | None,
        folder: Path | str,
        scaler: GradScaler | None,
        intervals: Iterable[int],
    ) -> None:
        """``folder``: the library's own. ``intervals``: the steps between its evaluations, and between its saves."""
        while isinstance(inner := getattr(optimizer, "optimizer", None), Optimizer):  # the library's wrappers
            optimizer = inner
        out = options.out or Path(folder, RUN_FOLDER)
        intervals = tuple(interval for interval in intervals if 0 < interval < (steps or inf))
        options = replace(options, steps=steps, out=out, scaler=scaler, intervals=intervals)
        self.worker, logger = start_run(model, optimizer, options)
        self.run, self._checkpointer = DistributedRun(self.worker, logger), Checkpointer(self.worker, logger, store)
        self._final: list[int] = []
        """the checksums of the workers' last mean, if they had different weights"""
        self._hooks = hooks_of(self.run)
        self.worker.may_end_early = True  # the library has counted the steps

    @property
    def is_finished(self) -> bool:
        return not self.worker.is_running

    @property
    def is_terminating(self) -> bool:
        """Whether to save and end, because SIGTERM has come. After its last step, a training ends as usual."""
        return self.worker.should_save and self.worker.done != self.worker.node.plan.steps

    def finish(self) -> None:
        """For a library whose callbacks run afterwards. Call `average_swapped_weights` when they have."""
        self.run.finish()
        if self.worker.may_differ:
            self._final = self._checksums()

    def _checksums(self) -> list[int]:
        return list(map(crc_of, self.worker.weights.tensors()))

    def average_swapped_weights(self) -> None:
        """Average again if callbacks have replaced the final mean at all ranks. All ranks must call this.

        A refusal would cost the whole training. The run has disconnected, so this uses the library's process group.
        """
        if not self._final:
            return
        node, own = self.worker.node, self._checksums()
        numbers = torch.tensor([own != self._final, *own], dtype=torch.int64, device=self.worker.weights.device)
        told = [torch.empty_like(numbers) for _ in range(node.grid.world)]
        dist.all_gather(told, numbers)
        have_changed, *checksums = torch.stack(told, dim=1).tolist()
        differs = [node.grid.differ_between_workers(by_rank) for by_rank in checksums]
        if not (any(have_changed) and any(differs)):
            return
        remedy = "each rank keeps its own: average them, or use all-reduce"
        if all(have_changed) and not self.worker.weights.is_sharded:
            remedy = "the model gets the mean of these, but callbacks have seen one worker's"
            for tensor in compress(self.worker.weights.tensors(), differs):
                dist.all_reduce(total := tensor.detach().double().contiguous() * node.weighting.factor)
                tensor.detach().copy_(total / node.grid.world)
        self.warn(
            "a callback has replaced the workers' mean at the end of the training with weights that differ between "
            f"the workers, such as a moving average, so {remedy}"
        )

    def require_mean(self, tensors: Mapping[str, Tensor], purpose: str) -> None:
        """Raise UserError if callbacks have made these weights differ between the ranks. All ranks must call this."""
        if not self.worker.may_differ:
            return
        trained = [name for name, weight in self.worker.weights.model.named_parameters() if weight.requires_grad]
        own = tuple(crc_of(tensors[name]) for name in trained if name in tensors)
        with self.worker.calling():
            told = self.worker.job.gather("run.averaged()", own)
        if len(set(told)) > 1:
            raise UserError(
                f"a callback or hook has replaced the workers' mean in a {purpose} with a second copy of the weights, "
                f"such as a moving average, which {self.run.strategy.name} does not exchange: remove it, or use "
                "all-reduce"
            )

    def leave(self, error: BaseException) -> None:
        """Release the model and the folder, because an exception has ended the library's loop."""
        if not self.is_finished:
            self.worker.job.leave(error)

    def require_equal_replicas(self, problem: str, remedy: str) -> None:
        """Raise UserError if the workers have their own weights. ``auto`` chooses all-reduce instead."""
        node = self.worker.node
        if self.worker.chooser:
            self.worker.chooser.keep_replicas_equal(problem)
        if len(node.workers) > 1:
            for doubt in check_usage(node.strategy, Usage(needs_equal_replicas=(problem, remedy))):
                self.warn(doubt)

    def note_equal_batches(self, loader: str) -> None:
        """This ``loader`` of the library gives all ranks equally many samples, whatever their ``weight``s."""
        if self.worker.node.weighting.factor != 1:
            self.worker.warn(
                f"`weight` changes only the workers' mean, and not their batches, because {loader} divides the samples "
                f"equally: {GIVE_LOADERS}"
            )

    def before_forward(self) -> None:
        """A forward pass of the training follows."""
        self._hooks.before_forward()

    @contextmanager
    def backward_pass(self, *, is_last: bool) -> Iterator[Callable[[Tensor], None]]:
        """The library runs one in this block. Yields a function to call with its loss, without a scaler's factor."""
        step, scaler = self.worker.step, self.worker.scaler

        def note_loss(loss: Tensor) -> None:
            step.note_loss(scaler.scale(loss.detach()) if scaler else loss.detach())

        with self._hooks.announced_pass(is_last=is_last):
            yield note_loss

    def averaged(self) -> AbstractContextManager[None]:
        return nullcontext() if self.is_finished else self.worker.averaged(is_hidden=True)

    def averaged_for_checkpoint(self) -> AbstractContextManager[None]:
        """After SIGTERM, there may be no time to exchange weights. The workers' own states are enough to resume."""
        return nullcontext() if self.is_terminating else self.averaged()

    def warn(self, warning: str) -> None:
        self.worker.warn.for_all(warning)

    def log_scores(self, scores: Mapping[str, Any], *, loss: str, accuracy: str) -> None:
        """Record an evaluation. ``loss`` and ``accuracy``: the library's names for them."""
        if loss in scores:
            self.run.log(test_loss=scores[loss])
        if accuracy in scores and 0 <= scores[accuracy] <= 1:
            self.run.log(test_accuracy=scores[accuracy])

    def snapshot(self, step: int) -> AbstractContextManager[RankSnapshot]:
        """This worker's state, for `CheckpointStore.saving`. ``step``: as the library counts."""
        return self._checkpointer.snapshot({"step": step})

    def save(self, folder: Path, step: int) -> int:
        """Write only this worker's state, for a checkpoint that the library commits in its own way.

        Returns the number by which `load` finds this state, even if the folder has a later one by then.
        """
        return self._checkpointer.save(folder, {"step": step})

    def load(self, folder: Path, step: int | None = None, number: int | None = None) -> int:
        """Continue from the rank files of a checkpoint, which the library must have loaded already.

        Returns the step that was saved, which must be this ``step``, if the library knows one.
        """
        saved = {"step": 0}
        is_found = self._checkpointer.load(folder, saved, number, is_chosen=True)
        if not is_found or step not in (None, saved["step"]):
            raise UserError(
                f"{folder} lacks the workers' own states of this checkpoint: resume from another one, or load only "
                "its weights and start a new training"
            )
        return saved["step"]
