"""The mean gradient of all workers, from DistributedDataParallel: it averages a bucket while it computes the next."""

import warnings
import weakref
from collections.abc import Callable, Sequence
from functools import cached_property, lru_cache, partial
from itertools import filterfalse
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import GradBucket
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from manyhands.clusters.processes.account import Timer, Timestamp, Transfer
from manyhands.clusters.processes.exchanges import expecting, future_sum
from manyhands.clusters.processes.heartbeat import waiting
from manyhands.clusters.processes.means.code_exchange import HostGroups
from manyhands.clusters.processes.means.coded_mean import CodedMean
from manyhands.clusters.processes.means.spare_threads import SpareThreads
from manyhands.clusters.processes.memory import trim_heap
from manyhands.learner.learner import Learner
from manyhands.learner.mesh import Ranks
from manyhands.nodes.accounts.coded_traffic import as_collective
from manyhands.nodes.collectives import ALL_GATHER, NATIVE, HalfRing, Native, Share, Slices
from manyhands.nodes.compressor import CODED_STEPS
from manyhands.nodes.node import Node
from manyhands.tasks.profile import Feature
from manyhands.tasks.sampler import Batch
from manyhands.updates.codes.eden import bits_in_buckets, coded_bucket_bytes
from manyhands.updates.codes.eden_coder import Part
from manyhands.updates.compression import next_count
from manyhands.utils.machine.machine_memory import freeing_at_once
from manyhands.utils.pytorch.tensors import trainable

Counted = Native | HalfRing | Slices


def data_parallel(
    module: torch.nn.Module,
    group: dist.ProcessGroup | None,
    hook: "GradientHook | None",
    *,
    unused: bool,
    as_views: bool = False,
) -> DistributedDataParallel:
    """All ranks of the group must have the same module. Its weights stay as they are.

    ``unused``: whether a loss may not depend on all parameters. ``as_views``: gradients become views of buckets.
    """
    coded_bucket = coded_bucket_bytes(sum(parameter.nbytes for parameter in trainable(module)))
    with warnings.catch_warnings():
        # The replacement for broadcast_buffers overwrites the batch statistics of a resumed run.
        warnings.simplefilter("ignore", FutureWarning)
        parallel = _pytorchs_class()(
            module,
            process_group=group,
            broadcast_buffers=False,
            find_unused_parameters=unused,
            gradient_as_bucket_view=as_views,
            init_sync=False,
            bucket_cap_mb=coded_bucket / 2**20 if hook and hook.is_coded else None,
        )
    if hook:
        hook.attach(parallel, trainable(module))
    return parallel


class GradientHook:
    """Averages the buckets of a DistributedDataParallel for a node, exactly or with eden, and counts their bytes.

    With a ``timer``, it also books their time, and applies the node's `Weighting.factor`. Without one, the DDP is a
    script's own. ``may_accumulate``: whether a gradient may still hold the last mean, see `Accumulation`.
    """

    def __init__(self, node: Node, groups: HostGroups, timer: Timer | None, *, may_accumulate: bool = True) -> None:
        self.node, self.groups, self.timer, self._may_accumulate = node, groups, timer, may_accumulate
        self.is_attached = False
        self.is_counting = True
        """False in a pass that is no part of the training"""
        self.replacement: Callable[[GradBucket], Future[Tensor]] | None = None
        """a hook that the script has registered later. PyTorch takes only one"""
        self.at_end_of_pass: Callable[[Callable[[], None]], None] | None = None
        """if set, the hook leaves all waiting to a callback that it registers with this"""
        self.coded_bytes = 0
        """of this host's messages in the latest pass with eden"""
        self._parameters: Sequence[Tensor] = ()
        self._parameters_seen = self._step = 0
        self._futures: list[Future[Tensor]] = []
        self._threads = SpareThreads()
        self._starts: list[Timestamp] = []
        """when the backward pass finished each bucket"""
        self._ends: dict[int, Timestamp] = {}
        """when the mean of each bucket was there"""

    @property
    def is_coded(self) -> bool:
        """Whether the node's compression is eden. All ranks must change that between the same two passes."""
        return bool(bits_in_buckets(self.node.compressor.compression))

    def attach(self, parallel: DistributedDataParallel, parameters: Sequence[Tensor]) -> None:
        """Take over the averaging of its buckets, which hold these parameters."""
        self.is_attached, self._parameters = True, parameters
        # The wrapper holds a reference that the garbage collector cannot see, so it must be a weak one.
        _pytorchs_class().register_comm_hook(parallel, weakref.proxy(self), GradientHook._average)

    def begin(self) -> None:
        """Before a backward pass."""
        self._starts, self._ends = [], {}

    def book(self) -> None:
        """After it."""
        assert self.timer
        timer, starts, ends, end = self.timer, self._starts, self._ends, self.timer.timestamp()

        def book(now: Timestamp) -> None:
            transfers = [
                Transfer(f"bucket {number}", start.before(now), ends.get(number, start).before(now))
                for number, start in enumerate(starts)
            ]
            # The computation ends with the last bucket. What comes after it is exposed communication.
            timer.operate(transfers[-1].start, transfers, end.before(now), "gradient")

        timer.later(book)

    def _average(self, bucket: GradBucket) -> Future[Tensor]:
        if self.replacement:
            return self.replacement(bucket)
        gradient, on_arrival = bucket.buffer(), self._begin_transfer()
        factor = self.node.weighting.factor if self.timer else 1.0
        if scaler := self.node.storage.scaler:  # before the mean, because workers may have different scales
            gradient.div_(scaler.scale)
        if not self.is_coded:
            return self._exact_mean(gradient, factor, on_arrival)
        if not self._parameters_seen:
            self._step, self.coded_bytes = next_count(self.node.state, CODED_STEPS) if self.is_counting else 0, 0
        mean = self._coded_mean
        if gradient.is_sparse:
            future = self._exact_mean(gradient, factor, on_arrival)
        else:
            parts = mean.start(gradient, bucket.parameters(), self._step, factor, on_arrival)
            self.coded_bytes += sum(part.payload_bytes for part in parts)
            if self.is_counting:
                count_coded(self.node, parts, self.groups.ranks_per_host)
            self._futures.append(arrival := Future[Tensor]())
            mean.then(partial(arrival.set_result, gradient))
            future = arrival.then(lambda done: done.value())  # only so does an exception reach PyTorch as one
        self._parameters_seen += len(bucket.parameters())  # is_last() is wrong in the first step of a static graph
        if self._parameters_seen == len(self._parameters):
            self._parameters_seen = 0
            if self.at_end_of_pass:
                self.at_end_of_pass(self._end_pass)  # before the callback in which DDP waits
            else:
                self._end_pass()
        return future

    def _end_pass(self) -> None:
        futures, self._futures = self._futures, []
        complete = partial(_complete, self._coded_mean.end_pass(), futures)
        if self._coded_mean.is_in_background:
            self._threads.submit(complete)  # PyTorch copies the first buckets, while the last one travels
        else:
            complete()

    def _begin_transfer(self) -> Callable[[], None]:
        """Note that a bucket is ready, and return a function that notes the arrival of its mean."""
        if not (timer := self.timer):
            return lambda: None
        number, ends = len(self._starts), self._ends
        self._starts.append(timer.timestamp())
        return lambda: ends.update({number: timer.timestamp()})

    @cached_property
    def _coded_mean(self) -> CodedMean:
        mean = CodedMean(self.node, self._parameters, self.groups, may_wait=not self.at_end_of_pass)
        if self._may_accumulate:
            mean.accumulation.watch()
        return mean

    def _exact_mean(self, exact: Tensor, factor: float, on_arrival: Callable[[], None]) -> Future[Tensor]:
        group, ranks = self.groups.everybody, self.groups.ranks_per_host
        buffer = self.node.compressor.rounded(exact).div_(dist.get_world_size(group) / factor)
        if self.is_counting and buffer.is_sparse:
            count_gathered(self.node, sparse_bytes(buffer))
        elif self.is_counting:
            count_numbers(self.node, buffer.numel() // ranks, buffer.itemsize, self.node.workers, NATIVE)

        def conclude(done: Future[list[Tensor]]) -> Tensor:
            on_arrival()
            done.value()  # raises the error of the operation
            return exact if buffer is exact else exact.copy_(buffer)

        return future_sum(buffer, group).then(conclude)


def _complete(complete: Callable[[], None], futures: list[Future[Any]]) -> None:
    try:
        complete()
    except Exception as error:
        for future in filterfalse(Future.done, futures):
            future.set_exception(error)


class DdpGradient:
    """The mean gradient for a worker's learner; ``group``: all workers."""

    def __init__(self, learner: Learner, node: Node, timer: Timer, group: dist.ProcessGroup | None) -> None:
        self.learner, self.node, self.timer, self.group = learner, node, timer, group
        self.module: DistributedDataParallel | None = None
        self.gradient: Tensor | None = None
        """kept from one step to the next"""
        self._hook = GradientHook(node, HostGroups(group), timer, may_accumulate=False)

    def mean_gradient(self, batch: Batch) -> Tensor:
        """The mean gradient, float32 [T]; the next call overwrites it."""
        node = self.node
        self.learner.bind(node.weights)
        if self.gradient is None:
            self.gradient = torch.zeros_like(node.parameters)
        self.learner.collect(self.gradient)
        if self.module is None:
            self.timer.arithmetic()
            with self.timer.paused("preparing"), waiting(group=self.group), freeing_at_once():
                self.module = self._wrap(batch)
                trim_heap(node.layout)
        self.learner.clear(self.gradient)
        self._hook.begin()
        with expecting(), waiting(group=self.group):  # it computes too, but cannot end before all have begun
            loss = self.learner.autograd(batch, node.rank, self.module)
        self._hook.book()
        node.meter.note_loss(loss, len(batch), batch.number)
        return self.gradient

    def _wrap(self, batch: Batch) -> DistributedDataParallel:
        buffers, stepping = self.node.buffers.clone(), self.learner.stepping
        if unused := self._may_leave_unused(batch):  # torch warns at length if the first step uses all parameters
            stepping.nothing = torch.nn.Parameter(buffers.new_empty(0))
        parallel = data_parallel(stepping, self.group, self._hook, unused=unused)
        # The first backward pass rearranges the buckets, which changes the order of sums. We do it here and ignore its
        # result, so that resumed and uninterrupted runs give the same sums.
        self._hook.is_counting = False
        with expecting():
            self.learner.autograd(self.learner.loader.micro_batches(batch)[0], self.node.rank, parallel)
        self._hook.is_counting, self.node.buffers = True, buffers
        return parallel

    def _may_leave_unused(self, batch: Batch) -> bool:
        """Whether the loss of some batch may not depend on all parameters; changes the batch statistics."""
        traits = self.learner.traits
        if traits.known:
            return self.learner.leaves_unused(batch, self.node.rank)
        return traits.draws or Feature.UNUSED in traits.features  # a model that may change counts as drawing


def count(node: Node, tensor: Tensor, ranks: Ranks, collective: Native | HalfRing = NATIVE) -> None:
    """Count the bytes of a collective operation by the backend among these nodes."""
    count_numbers(node, tensor.numel(), tensor.itemsize, ranks, collective)


def count_numbers(node: Node, numbers: int, itemsize: int, ranks: Ranks, collective: Counted) -> None:
    """`count` for a tensor that does not exist as a whole."""
    node.account.ledger.note_collective(*_traffic(node.rank, numbers, itemsize, ranks, collective))


def count_gathered(node: Node, size: int) -> None:
    """Count a message of so many bytes that each worker sends to all others."""
    count_numbers(node, len(node.workers) * size, 1, node.workers, ALL_GATHER)


def count_coded(node: Node, parts: Sequence[Part], ranks_per_host: int = 1) -> None:
    """Count this rank's share of its host's messages for these parts."""
    collective, size = as_collective(parts, len(node.workers))
    count_numbers(node, size // ranks_per_host, 1, node.workers, collective)


def sparse_bytes(gradient: Tensor) -> int:
    """Return the size of the message that Gloo makes of a sparse gradient."""
    gradient = gradient.coalesce()
    return gradient.indices().nbytes + gradient.values().nbytes


@lru_cache(maxsize=1024)
def _traffic(rank: int, numbers: int, itemsize: int, ranks: Ranks, collective: Counted) -> Share:
    return collective.traffic(len(ranks), numbers)[ranks.index(rank)].in_bytes(ranks, itemsize)


def _pytorchs_class() -> type[DistributedDataParallel]:
    """``launch --strategy`` puts a subclass in its place."""
    return next(kind for kind in DistributedDataParallel.__mro__ if not kind.__module__.startswith("manyhands."))
