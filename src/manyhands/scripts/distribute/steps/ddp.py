"""A script's backward pass under DistributedDataParallel."""

from collections.abc import Sequence, Set
from contextlib import ExitStack
from itertools import compress

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from manyhands.clusters.processes.heartbeat import waiting
from manyhands.clusters.processes.means.code_exchange import HostGroups
from manyhands.clusters.processes.means.coded_mean import CodedMean
from manyhands.clusters.processes.means.ddp import GradientHook, count_coded, data_parallel
from manyhands.nodes.compressor import CODED_STEPS
from manyhands.scripts.distribute.start.suitability import LOCAL_SGD
from manyhands.scripts.distribute.steps.flat import VectorWindow
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.shared_reducer import SharedProcessGroup
from manyhands.scripts.distribute.steps.weights import SharedWeights
from manyhands.scripts.distribute.torch_private import at_end_of_pass, current_pass, local, pass_reaches
from manyhands.updates.compression import next_count
from manyhands.utils.errors import UserError


class StandIn(nn.Module):
    """Has the parameters of a model. Its output depends on those whose gradients DDP should wait for."""

    def __init__(self, weights: SharedWeights) -> None:
        super().__init__()
        self.model = weights.model
        self.nothing = nn.Parameter(weights.parameters[0].new_empty(0))
        """it tells DDP of a pass that has ended. Other passes omit it, or torch would warn that all are used"""
        self._sums = [(get_gradient_edge(parameter).node, parameter.sum()) for parameter in weights.parameters]

    def unreached(self) -> set[int]:
        """The numbers of the parameters that the current backward pass does not reach by itself."""
        return {number for number, (node, _) in enumerate(self._sums) if not pass_reaches(node)}

    def forward(self, unreached: Set[int] | None) -> Tensor:
        """Return an output for DDP. ``unreached`` is None outside of a pass; DDP then takes the present gradients."""
        if unreached is None:
            return self.nothing.sum()
        return torch.stack([total for number, (_, total) in enumerate(self._sums) if number not in unreached])

    def use_nothing(self) -> None:
        """Give `nothing` a gradient before a pass. For a parameter without one, DDP would wait for the GPU."""
        torch.autograd.backward(self.nothing, self.nothing.detach())


class AveragingBackward:
    """Lets DDP average the gradients of a backward pass, however the script has computed the loss.

    DDP wraps a stand-in, and hears of a pass only when its first gradient is there. So it averages only the passes that
    it is told to. It always looks for unused parameters. Then it never rearranges its buckets, and a resumed script has
    the same sums.

    Reentrant activation checkpoints and cached losses run passes within a pass, which nobody can see in advance. So DDP
    overlaps with a pass only if earlier ones had none, and have not used the parameters that this one does not reach.
    Otherwise it averages after the pass. Both ways send the same buckets once, so each rank can choose for itself.
    For that, the hook must not wait within a pass: another rank may be in a collective operation of the model.

    ``over_workers``: whether it averages over all ranks, or only over those of a worker, which counts as computing.
    """

    def __init__(self, node: ScriptNode, *, over_workers: bool) -> None:
        weights, grid, self.is_over_workers = node.shared, node.grid, over_workers
        everybody, own_host, column = (
            node.links.group_for(ranks, node.zeros) for ranks in (range(grid.world), grid.row, grid.column)
        )
        self._group = everybody if over_workers else own_host
        self._hook = GradientHook(node, HostGroups(everybody, own_host, column), node.timer) if over_workers else None
        if self._hook:
            self._hook.at_end_of_pass = at_end_of_pass
        self._weights = weights
        tables = (layer for layer in weights.model.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag))
        self._sparse_tables = [table for table in tables if table.sparse]
        self._are_tables_tried = not self._sparse_tables
        self._wrap(dense_tables=[])
        self._waiting = ExitStack()
        self._unused: set[int] = set()
        """the numbers of the parameters that an earlier pass has not reached"""
        self._has_seen_a_pass = self._has_inner_passes = False
        self.reset()

    def _wrap(self, dense_tables: Sequence[nn.Embedding | nn.EmbeddingBag]) -> None:
        """DDP reads the flags of tables and parameters only once."""
        parameters = self._weights.parameters
        self._sparse = {table.weight for table in self._sparse_tables}.intersection(parameters)
        """the parameters of which DDP expects sparse gradients"""
        with ExitStack() as restoring, torch.enable_grad():
            for table in dense_tables:
                restoring.callback(setattr, table, "sparse", True)
                table.sparse = False
                self._sparse.discard(table.weight)
            for frozen in [parameter for parameter in parameters if not parameter.requires_grad]:
                restoring.callback(frozen.requires_grad_().requires_grad_, False)
            self._stand_in = StandIn(self._weights)
            self._parallel = data_parallel(self._stand_in, self._group, self._hook, unused=True, as_views=True)
        self._shared = SharedProcessGroup.serve(self._parallel, self._group)

    def _try_tables(self) -> None:
        """A sparse table has a dense gradient if its weight has another use too, as in a tied output layer."""
        self._are_tables_tried = True
        gradients = [table.weight.grad for table in self._sparse_tables]
        are_dense = [gradient is not None and not gradient.is_sparse for gradient in gradients]
        at_any_rank = torch.tensor(are_dense, dtype=torch.int32, device=self._weights.device)
        with waiting(group=self._group):
            dist.all_reduce(at_any_rank, group=self._group)
        if dense_tables := list(compress(self._sparse_tables, at_any_rank.tolist())):
            del self._parallel  # first, so that its hooks are gone
            self._wrap(dense_tables)

    def reset(self) -> None:
        """Forget the current pass."""
        self._pass: int | None = None
        """autograd's number of the pass that has given the first gradient"""
        self._overlaps = False
        self._waiting.close()

    def note_gradient(self) -> None:
        """Note that a parameter has got its gradient. At the first one, DDP begins to average if that is safe."""
        if self._pass is None:
            self._pass = current_pass()
            self._overlap_if_safe()
        elif self._pass != current_pass():
            self._has_inner_passes = True
            if self._overlaps:
                raise UserError(
                    "DDP has begun to average the gradients, but a backward pass within this one adds to them: give "
                    "activation checkpoints use_reentrant=False, or use them from the first step on"
                )

    def _overlap_if_safe(self) -> None:
        unreached = self._stand_in.unreached()
        if self._has_seen_a_pass and not self._has_inner_passes and unreached <= self._unused:
            self._overlaps = True
            self._stand_in.use_nothing()
            self._begin(unreached)
            at_end_of_pass(self._wait_for_buckets)  # before the callback in which DDP does
        self._unused |= unreached
        self._has_seen_a_pass = True

    def finish(self) -> None:
        """Complete the mean after the pass. If that has reached no parameter, this rank adds zeros."""
        if not self._overlaps:
            if not self._are_tables_tried:
                self._try_tables()
            output = self._begin(None)
            self._wait_for_buckets()
            output.backward()  # type: ignore[no-untyped-call]
        self.reset()
        if self._hook:
            self._hook.book()

    def _begin(self, unreached: Set[int] | None) -> Tensor:
        if self._hook:
            self._hook.begin()
            if self._hook.is_coded:
                self._prepare_sparse_gradients()
        with torch.enable_grad():
            output: Tensor = self._parallel(unreached)
        return output

    def _prepare_sparse_gradients(self) -> None:
        """Give unused tables an empty gradient, which DDP needs. Raise UserError if it expects another layout."""
        for table in self._sparse:
            if table.grad is None:
                rows, values = table.new_empty(1, 0, dtype=torch.int64), table.new_empty(0, table.shape[1])
                table.grad = torch.sparse_coo_tensor(
                    rows, values, table.shape, dtype=table.dtype, device=table.device, check_invariants=False
                )
        parameters = self._weights.parameters
        if any(one.grad is not None and one.grad.is_sparse != (one in self._sparse) for one in parameters):
            raise UserError(
                "eden can exchange sparse gradients only for an nn.Embedding or nn.EmbeddingBag that has them in every "
                f"step: use sparse=False, or {LOCAL_SGD}"
            )

    def _wait_for_buckets(self) -> None:
        self._waiting.enter_context(waiting(group=self._group))


class GradientMean:
    """Averages the gradients of a pass over the ranks of the worker, and if the strategy asks, over the workers."""

    def __init__(self, node: ScriptNode) -> None:
        self._weights, self._node = node.shared, node
        self._ddp: AveragingBackward | None = None
        self._of_shards: CodedMean | None = None
        self.is_averaging = False
        """whether the running pass needs `note_gradient` and `finish`"""
        self._averages_parts = False
        """whether each rank must average its part over the workers after the pass"""

    def before_backward(self) -> None:
        """Look at the gradients of a sharded model, because FSDP adds to them without autograd's hooks."""
        if self._of_shards:
            for number in range(len(self._weights.parameters)):
                self._of_shards.accumulation.note_gradient(number)

    def begin(self, *, is_last: bool, over_workers: bool) -> None:
        """Begin a backward pass. Only the last one of a step is averaged, but DDP must know what the others use."""
        weights, over_workers = self._weights, over_workers and len(self._node.workers) > 1
        can_reach_workers = weights.is_whole or (weights.is_divided and bool(self._node.compressor.gradient_coder()))
        in_ddp = over_workers and can_reach_workers
        if (weights.is_divided or in_ddp) and not (self._ddp and self._ddp.is_over_workers == in_ddp):
            self._ddp = None  # first, so that its hooks are gone
            self._ddp = AveragingBackward(self._node, over_workers=in_ddp)
        self.is_averaging = is_last and (over_workers or weights.is_divided)
        self._averages_parts = over_workers and not in_ddp

    def note_gradient(self) -> None:
        """Note that a parameter has got its gradient."""
        if self._ddp:
            self._ddp.note_gradient()

    def finish(self) -> None:
        """Wait for the mean, after the pass."""
        try:
            if self._ddp:
                self._ddp.finish()
        finally:
            self.reset()
        if self._averages_parts:
            self._node.timer.lap("compute", "gradient")
            with self._weights.changing_gradient() as gradient:
                part = VectorWindow(gradient, self._weights.own_parameters)
                if self._node.compressor.gradient_coder():
                    part[:] = self._coded_mean_of_shards(part[:])
                else:
                    self._node.average_now(part)

    def _coded_mean_of_shards(self, gradient: Tensor) -> Tensor:
        node, parameters = self._node, self._weights.parameters
        group = node.links.group_for(node.workers, gradient)
        with waiting(group=group):
            mean = self._of_shards = self._of_shards or CodedMean(node, parameters, HostGroups(group), local)
            step = next_count(node.state, CODED_STEPS)
            count_coded(node, mean.start(gradient, parameters, step, node.weighting.factor))
            mean.end_pass()()
        node.timer.lap("exposed", "gradient")
        return gradient

    def reset(self) -> None:
        """Forget the current pass."""
        self.is_averaging = False
        if self._ddp:
            self._ddp.reset()

    def close(self) -> None:
        """Free DDP's buckets."""
        self.reset()
        self._ddp = self._of_shards = None
