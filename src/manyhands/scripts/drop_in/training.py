"""Turns the passes of an unchanged DDP script into the steps of a run.

Under DDP, each backward pass outside of ``no_sync`` is a collective operation. So all ranks have the same number of
them, whereas a rank may skip its optimizer's step, or have several optimizers. The run therefore has one step for each
such pass, and ranks meet only at the end of one, where DDP could hang too.
"""

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import LBFGS, Optimizer

from manyhands.clusters.processes.exchanges import must_take_turns
from manyhands.clusters.processes.means.ddp import GradientHook, count_gathered, count_numbers, sparse_bytes
from manyhands.nodes.collectives import NATIVE
from manyhands.nodes.layout import NORMS
from manyhands.scripts.distribute.run_logger import RunLogger
from manyhands.scripts.distribute.safety import COMPARES_GRADIENTS
from manyhands.scripts.distribute.start.checks import parameters_of
from manyhands.scripts.distribute.steps.hooks import Arguments, LoopHooks, uncompiled
from manyhands.scripts.distribute.steps.shared_reducer import SharedProcessGroup
from manyhands.scripts.distribute.steps.states import StepEvent
from manyhands.scripts.distribute.torch_private import count_collectives
from manyhands.scripts.distribute.watchers.second_copies import optimizers_of
from manyhands.scripts.distribute.worker import Worker
from manyhands.scripts.drop_in.balance.balancer import Balancer
from manyhands.scripts.drop_in.buffers import LARGE, EarlyStatistics, EqualBuffers
from manyhands.scripts.drop_in.snapshots import LoadedWeights
from manyhands.scripts.drop_in.states import Phase
from manyhands.scripts.drop_in.worker import AveragedStep
from manyhands.updates.compression import Uncompressed
from manyhands.utils.config.units import format_seconds, format_size
from manyhands.utils.pytorch.device import is_recording
from manyhands.utils.pytorch.tensors import acts_as
from manyhands.utils.terminal.notices import inform_on_host

LARGE_BUFFERS = (
    "the model's buffers differ between the ranks, so DDP sends them in each step. They are larger than the compressed "
    "gradient: if each rank may keep its own, give DDP broadcast_buffers=False"
)
EVALUATION_SENDS = (
    "with all-reduce, this pass without gradients sends the model's buffers, as in PyTorch's DDP, so all ranks must "
    "make it: to evaluate at one rank only, call the wrapper's .module"
)


def say_unused(reason: str) -> None:
    inform_on_host(f"did nothing for this model, because {reason}: PyTorch's DistributedDataParallel trains it")


class DropInTraining(LoopHooks):
    """Keeps the accounts of one `DistributedDataParallel`, whose gradients PyTorch averages."""

    running: ClassVar[list["DropInTraining"]] = []

    def __init__(self, worker: Worker, logger: RunLogger | None, share_buffers: Callable[[], None]) -> None:
        super().__init__(worker)
        self._node, self._weights, self._logger = worker.node, worker.weights, logger
        self._loaded, self._share_buffers = LoadedWeights(worker), weakref.WeakMethod(share_buffers)
        self.group = dist.group.WORLD
        self._parameters = set(self._weights.parameters)
        self._optimizers = weakref.WeakSet[Optimizer]()
        self._dense_bytes = sum(parameter.nbytes for parameter in self._parameters)
        self._sparse_bytes: dict[Tensor, int] = {}
        """the size of each sparse gradient in the latest pass. Its parameter does not count as dense"""
        self._ddp_bytes = 0.0
        """that PyTorch's class would have sent from this host"""
        self._itemsize = max(self._weights.parameters, key=Tensor.numel).itemsize
        self._phase = Phase.WRAPPED
        self._is_in_forward = False
        self._collectives_before_gradients = 0
        self._broadcast_bytes = 0
        """of the buffers in this step"""
        self._has_saved_bytes = False
        """whether any step has sent less than DDP would"""
        self.hook: GradientHook | None = None
        """if the gradients may travel compressed"""
        self.statistics: EarlyStatistics | None = None
        """if they travel beside compressed gradients"""
        self.reads_statistics = False
        """whether the first pass has normalised with the batch statistics at any rank, as with frozen batch norm"""
        self._equal_buffers: EqualBuffers | None = None
        self.bucket_bytes: float | None = None
        """None if PyTorch's buckets suit"""
        self.balancer: Balancer | None = None
        worker.give_way = self._give_way
        self.running.append(self)

    @property
    def is_dropped(self) -> bool:
        """Whether the wrapper is gone."""
        return self._share_buffers() is None

    @property
    def is_recorded(self) -> bool:
        """Whether the script is recording a CUDA graph."""
        return is_recording(self._weights.device)

    @property
    def compresses(self) -> bool:
        return bool(self.hook and self.hook.is_coded)

    def share_memory(self, parallel: DistributedDataParallel) -> SharedProcessGroup | None:
        """Let the wrapper's reducer use shared memory, if all ranks have it."""
        return SharedProcessGroup.serve(parallel, self._node.links.groups[range(self._node.grid.world)])

    def kinds_of_buffers(self) -> tuple[bool, bool]:
        """Whether the model has batch statistics, and whether it has other buffers."""
        layers = [layer for layer in self._weights.model.modules() if list(layer.buffers(recurse=False))]
        are_norms = [acts_as(layer, NORMS) for layer in layers]
        return any(are_norms), not all(are_norms)

    def send_statistics_early(self, group: dist.ProcessGroup) -> None:
        takes_turns = self._node.grid.ranks_per_worker > 1 and must_take_turns(group)
        self.statistics = EarlyStatistics(self._weights.model, group, takes_turns=takes_turns)

    @property
    def buffers_have_differed(self) -> bool:
        return bool(self._equal_buffers and self._equal_buffers.have_differed)

    def awaited_buffers(self, buffers: Sequence[Tensor]) -> list[Tensor]:
        """Return those that a pass with compressed gradients may have to wait for. All ranks must call this."""
        early = set(self.statistics.buffers() if self.statistics and not self.reads_statistics else ())
        others = [buffer for buffer in buffers if buffer not in early]
        self._equal_buffers = self._equal_buffers or EqualBuffers(self._node.group_of_all)
        return others if self._equal_buffers.differ(others) else []

    # ---- forward passes

    @staticmethod
    @uncompiled
    def call_uncompiled(function: Callable[[], None]) -> None:
        """For the wrapper, whose module must not import torch's compiler."""
        function()

    @uncompiled
    def follows_forward(self) -> bool:
        """Whether the coming forward pass is a matter for the run, and not for PyTorch alone."""
        if torch.is_grad_enabled() and self.worker.is_running and self._phase is Phase.WRAPPED:
            self._phase = Phase.AVERAGING
            self._note_optimizers(optimizers := optimizers_of(self._parameters))
            if self.balancer:
                self.balancer.optimizers.update(optimizers)
        return self.worker.is_running

    def _note_optimizers(self, optimizers: list[Optimizer]) -> None:
        """The first gradient comes before any step hook."""
        self.worker.guard.optimizers_at_start = [optimizer for optimizer in optimizers if self._follows(optimizer)]

    @uncompiled
    def enter_forward(self, inputs: object, *, is_synced: bool) -> bool:
        """Return whether PyTorch must stay out of this pass. ``is_synced``: whether it is outside of ``no_sync``."""
        if not torch.is_grad_enabled():
            return True
        self._is_last, self._is_in_forward = is_synced, True
        if not self.worker.has_started:
            with self.worker.calling():
                self._loaded.share()
        self.worker.guard.before_forward()
        if self.worker.is_paused:
            self.worker.unpause(is_forward=True)
        return False

    @uncompiled
    def warn_of_sent_buffers(self) -> None:
        """Say that a pass without gradients waits for the other ranks."""
        if self._node.grid.world > 1:
            self.worker.warn.for_all(EVALUATION_SENDS)

    @uncompiled
    def leave_forward(self, outputs: object) -> None:
        if self._is_in_forward:
            self._is_in_forward = False
            self.after_forward(outputs)

    # ---- backward passes

    def _note_gradient(self, parameter: Tensor) -> None:
        is_first = not self._has_begun_pass
        if is_first:
            self._collectives_before_gradients = count_collectives()
        if parameter.grad is not None and parameter.grad.is_sparse:
            self._dense_bytes -= 0 if parameter in self._sparse_bytes else parameter.nbytes
            self._sparse_bytes[parameter] = sparse_bytes(parameter.grad)
        super()._note_gradient(parameter)
        if is_first and self._has_begun_pass and self._is_last and self.statistics and self.compresses:
            self.statistics.start()

    def _end_plain_pass(self) -> None:
        has_gradient, is_synced = self._has_begun_pass, self._is_last
        super()._end_plain_pass()
        if has_gradient and is_synced:
            # With Lightning's manual optimization, further backward passes may follow within the forward pass.
            self._is_last = True if self._is_in_forward else None
            with self.worker.calling():
                if not self._node.done:
                    self._meet_after_first_pass()
                if self.balancer:
                    if self._node.grid.workers == 1:  # the ledger of a single host has no waits between its ranks
                        self.balancer.clock.note_wait(self._node.timer, cast(AveragedStep, self._step).last_gradient)
                    self.balancer.after_backward(self.worker)
                self._after_synced_pass()
                self._node.updates.start()

    def _meet_after_first_pass(self) -> None:
        are_read = bool(self.statistics and self.statistics.are_read)
        with self._node.waiting_for_all("gradient"):
            self.reads_statistics = any(self.worker.job.gather("its first step", are_read, may_take_long=True))

    def _after_synced_pass(self) -> None:
        self._node.booked_collectives += count_collectives() - self._collectives_before_gradients
        if share_buffers := self._share_buffers():
            share_buffers()
        self._count_bytes()
        self._end_step()

    @contextmanager
    def broadcasting(self, buffers: Sequence[Tensor]) -> Iterator[None]:
        """Book the time and the bytes of a block in which rank 0 sends these to all hosts."""
        node, size = self._node, sum(buffer.numel() * buffer.itemsize for buffer in buffers)
        if not (self.worker.is_running and self.worker.has_started and node.grid.workers > 1):
            yield
            return
        node.timer.lap("compute", "between steps")
        collectives = count_collectives()
        yield
        node.booked_collectives += count_collectives() - collectives
        node.timer.lap("exposed", "buffers")
        self._broadcast_bytes += size
        for rank in node.workers[1:] if node.rank == 0 else ():
            node.account.ledger.note_sent(size, rank)

    def _count_bytes(self) -> None:
        """Book this rank's share of what its host has sent, unless the hook has."""
        node = self._node
        if self.hook and self.compresses:
            self._has_saved_bytes = True
            if self._broadcast_bytes > max(LARGE, self.hook.coded_bytes):
                self.worker.warn.for_all(LARGE_BUFFERS)
        elif len(node.workers) > 1 and not (self.hook and self.hook.is_attached):
            sparse_numbers = sum(map(Tensor.numel, self._sparse_bytes)) // node.grid.ranks_per_worker
            count_numbers(node, max(0, node.layout.parameters - sparse_numbers), self._itemsize, node.workers, NATIVE)
            if self._sparse_bytes:
                count_gathered(node, sum(self._sparse_bytes.values()))

    def _end_step(self) -> None:
        grid = self._node.grid
        sparse = grid.ranks_per_worker * sum(self._sparse_bytes.values())
        self._ddp_bytes += (grid.workers - 1) * (2 * self._dense_bytes / grid.workers + sparse)
        self._step.handle(StepEvent.OPTIMIZER_STEP)
        self._step.handle(StepEvent.OPTIMIZER_END)
        self._broadcast_bytes = 0

    # ---- the script's optimizers

    def _follows(self, optimizer: Optimizer) -> bool:
        """Whether this optimizer is one of the run's. A new one may end the run."""
        if optimizer in self._optimizers:
            return True
        if not self.worker.is_running or self._parameters.isdisjoint(parameters_of(optimizer)):
            return False
        if obstacle := self._obstacle_in(optimizer):
            self.step_aside(f"the script trains with {obstacle}")
            return False
        if not self._optimizers:
            self._note_first_optimizer(optimizer)
        self._optimizers.add(optimizer)
        return True

    def _obstacle_in(self, optimizer: Optimizer) -> str:
        """Return why the strategy does not suit this optimizer; empty if it does."""
        return COMPARES_GRADIENTS if self.hook and isinstance(optimizer, LBFGS) else ""

    def _note_first_optimizer(self, optimizer: Optimizer) -> None:
        if self._logger:
            self._logger.note_optimizer(optimizer)

    def before_optimizer(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> Arguments | None:
        """The step pre-hook, for any optimizer of the process."""
        if self._follows(optimizer) and self.worker.is_running and not self._node.updates.is_running:
            self._node.updates.start()
        return None

    def after_optimizer(self, optimizer: Optimizer) -> None:
        """The step post-hook, for any optimizer of the process."""
        if self.worker.is_running:
            self._node.updates.stop()
            self.worker.guard.after_update(optimizer)

    # ---- the end

    def step_aside(self, reason: str) -> None:
        """Leave the model to PyTorch."""
        self._node.compressor.compression = Uncompressed()
        if self.worker.is_running and self._has_saved_bytes:
            inform_on_host(f"the compression ends here, because {reason}")
        elif self.worker.is_running and self._node.done:
            inform_on_host(f"PyTorch's DistributedDataParallel trains alone from here on, because {reason}")
        elif self.worker.is_running:
            say_unused(reason)
        if self.balancer:
            self.balancer.lose_run(reason)
        self.end()

    def _give_way(self) -> None:
        if not self._node.done:
            inform_on_host("did nothing for a DDP model, because the script gives manyhands a strategy of its own")
        self.end()

    def end(self) -> None:
        """Complete the run's folder. This is no meeting, for the other ranks may have work left, or none."""
        if self not in self.running:
            return
        self.running.remove(self)
        worker, node = self.worker, self._node
        if not worker.is_running:
            return
        node.timer.catch_up()
        if self._logger:
            self._record(self._logger)
        links = worker.release()
        worker.clock.close()
        worker.job.trainings.remove(worker)
        if dist.group.WORLD is self.group and not self.is_recorded:  # NCCL would wait for the GPU
            links.drop()
        if node.done and node.grid.workers > 1:
            inform_on_host(self._summary())
        worker.guard.remind()

    def _record(self, logger: RunLogger) -> None:
        node = self._node
        if node.done:
            seconds = node.account.ledger.wall / 1e9 - node.account.ledger.evaluation / 1e9
            logger.record(node.done, seconds, [node.account], {}, estimates={"bytes": self.worker.estimate_bytes()})
            logger.record_accounts(seconds, [node.account], traced=True)
        logger.close("finished", None, self.worker.warn.shown)

    def _summary(self) -> str:
        node, ledger = self._node, self._node.account.ledger
        sent = format_size((ledger.bytes_sent - ledger.overhead_bytes) * node.grid.ranks_per_worker)
        waited = format_seconds((ledger.exposed + ledger.waiting) / 1e9)
        way = ", with the all-reduce of PyTorch's DDP"
        if self._has_saved_bytes:
            way = f"; DDP would have sent {format_size(self._ddp_bytes)}"
        return f"in {node.done:,} steps, this host has sent {sent} and waited {waited}{way}"
