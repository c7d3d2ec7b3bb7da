"""Old members of `Node`."""

from collections.abc import Iterable, Mapping, Sequence
from functools import wraps
from types import ModuleType
from typing import TYPE_CHECKING, Any

from manyhands._compat.names.imports import after_import, renamed
from manyhands._compat.names.members import OldMembers, find, inherited

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.batch_source import BatchSource
    from manyhands.nodes.node import Node
    from manyhands.nodes.trace import Kind
    from manyhands.tasks.sampler import Batch

renamed(
    "nodes.node", SHARED_WEIGHTS="nodes.storage.SHARED_WEIGHTS", without_residuals="nodes.storage.without_residuals"
)

node = OldMembers("nodes.node.Node", listed=False)
node.renamed(
    add_up="_add_up",
    claim="next_shared_step",
    conductors="coordinators",
    figures="account.figures",
    ledger="account.ledger",
    loss_samples="account.loss_samples",
    loss_sum="account.loss_sum",
    numbers="saved_numbers",
    samples="account.samples",
    tensors="saved_tensors",
    trace="account.trace",
)
node.renamed(use="all_gather", all_combine="_all_combine", start_all_gather="_start_all_gather")
node.renamed(
    use="the method of model_part",
    add_up_positions="_add_up_positions",
    gather_positions="_gather_positions",
    start_reduce_scatter="_start_reduce_scatter",
)
node.moved(
    "setup",
    "nodes.node_setup.NodeSetup",
    "accumulated decay_mask duties everybody faults groups has_own_code own_update samples_per_worker synced tester "
    "uses_all",
)
node.moved(
    "timeline",
    "nodes.timeline.Timeline",
    "advance begun changes_at evaluates_after job marked_steps over restored steps_done steps_per_epoch take_snapshot",
)
node.moved("batch_source", "nodes.batch_source.BatchSource", "reads_ahead sampler")
node.moved(
    "storage",
    "nodes.storage.Storage",
    "activations exact_parameters forget holds_weights keeps_weights mean_started model_bytes note_memory offloads "
    "optimizer_state posted scaler scales_loss shard shared_weights sliced_parameters sliced_weights spill "
    "state_device takes_outer_steps works_in_chunks",
    travelling="pending_mean",
)
node.moved("compressor", "nodes.compressor.Compressor", "compression encode rounded wire")
node.moved(
    "weighting", "nodes.weighting.Weighting", "by_weight global_mean loss_weight relative sums", mean_factor="factor"
)
node.moved(
    "meter",
    "nodes.meter.WorkMeter",
    "arithmetic coding compressing compressions count_staleness lap matrix_flops note_loss read_losses "
    "repeats_batches weigh_batch",
    record="note_loss",
)
node.moved(
    "model_part",
    "nodes.model_part.ModelPart",
    "add_up_norms backward blocks by_chunk collect compare forward free_weights gather_weights hold "
    "inputs_and_targets micro_batches no_gradient prefetch_weights set_aside share take_up weigh",
    without_part={"correction": 1.0, "counted": None, "recomputed_bytes": 0, "ties": (), "weighing": None}
    | {"chunks": (), "held": None, "part_gradient": None},
    held="stage",
    part_gradient="gradient",
)

FUNCTIONS = {
    "average_in_place": "nodes.collectives.average_in_place",
    "draw": "updates.replay.draw_places",
    "number": "strategies.push_sum.number",
    "post": "nodes.progress_stream.post",
    "reach": "strategies.fednova.reach",
    "shards": "strategies.parameter_server.shards",
    "statistics_aside": "strategies.gossip.statistics_aside",
    "stay_away": "trainer.membership.stay_away",
}
"""the old methods that are functions now, each of which dispatches on the class of its node"""
IN_PARTS = {
    **{name: f"storage.{name}" for name in ("buffers", "initial_weights", "layout", "parameters", "weights", "zeros")},
    **{name: f"timeline.{name}" for name in ("completed", "plan", "progress", "round_number")},
    **{name: f"meter.{name}" for name in ("account", "count", "vector_bytes")},
    **{name: f"compressor.{name} model_part.{name}" for name in ("place", "seed", "workers")},
    "average": "weighting.average",
    "optimizer": "model_part.optimizer",
    "state": "storage.kept",
}
"""the members that `Node` still has, and what its parts use in their place"""
node.adapted_by("_compat.names.node_fields.accept_old_fields")
node.adapted_by("_compat.names.node_overrides.serve_overrides")


@after_import("nodes.node")
def _take_old_fields(module: ModuleType) -> None:
    """Built-in clusters do not pass here, because each has an ``__init__`` of its own."""
    usual, current = module.Node.__init__, module.Node.__dataclass_fields__.keys()

    @wraps(usual)
    def init(self: "Node", /, **fields: Any) -> None:
        if fields.keys() - current:
            fields = find("_compat.names.node_fields.current_fields")(module.Node, fields)
        usual(self, **fields)

    module.Node.__init__ = init


def _usual(name: str) -> Any:
    """Return one of the `FUNCTIONS` as it is for a node without overrides."""
    return find(FUNCTIONS[name]).dispatch(object)


@node.method("clip", use="model_part.clip")
async def _clip(self: "Node", gradient: "Tensor") -> "Tensor":
    return await inherited(self.model_part, "clip").clip(gradient) if self.setup.groups else gradient


@node.method("average_in_place", use="mean_in_chunks")
async def _average_in_place(self: "Node", vector: Any) -> None:
    await _usual("average_in_place")(self, vector)


@node.method("post", use="broadcast and gather")
async def _post(self: "Node", step: int, part: slice, message: "Tensor") -> None:
    await _usual("post")(self, step, part, message)


@node.method("reach", use="optimizer.reach(steps, lr * pull)")
def _reach(self: "Node", steps: int, pull: float = 0.0) -> float:
    return float(_usual("reach")(self, steps, pull))


@node.method("draw", use="choose")
def _draw(self: "Node", size: int, shares: "Tensor", *purpose: int | str) -> Any:
    return _usual("draw")(self, size, shares, *purpose)


@node.method("number", use="torch.tensor([value], dtype=torch.float64)")
def _number(self: "Node", value: float) -> Any:
    return _usual("number")(self, value)


@node.method("shards", use="layout.shard")
def _shards(self: "Node", vector: "Tensor") -> Any:
    return _usual("shards")(self, vector)


@node.method("statistics_aside", use="manyhands.strategies.gossip.statistics_aside(node)")
def _statistics_aside(self: "Node") -> Any:
    return _usual("statistics_aside")(self)


@node.method("stay_away", use="manyhands.trainer.membership.stay_away(node)")
async def _stay_away(self: "Node") -> None:
    await _usual("stay_away")(self)


@node.method("book", use="account.book")
def _book(self: "Node", kind: "Kind", start: int, end: int, name: str = "") -> None:
    self.account.book(kind, start, end, name)


@node.attribute("collapses", use="all_reduce, which knows how the cluster does it")
def _collapses(self: Any) -> bool:
    return bool(hasattr(self, "loop") and self.loop.collapses)


@node.attribute("compression_bytes", use="the context meter.compressing")
def _compression_bytes(self: "Node") -> int:
    """The part of ``vector_bytes`` that compression has moved: none, since its time is measured separately."""
    return 0


@node.method("batch_of", use="batch_source.batch_of")
def _batch_of(self: "Node", tensors: "Sequence[Tensor]", number: int) -> "Batch":
    return _own_source(self).batch_of(tensors, number)


@node.signature("batch_of", use="batch_source.batch_of((inputs, targets), number)")
def _batch_of_pair(self: "Node", inputs: "Tensor", targets: "Tensor", number: int) -> "Batch":
    return _own_source(self).batch_of((inputs, targets), number)


def _own_source(self: "Node") -> "BatchSource":
    source: BatchSource = inherited(self.batch_source, "batch_of")
    return source


@node.signature("mix", use="broadcast, gather and average")
async def _mix(self: "Node", mixing: Mapping[int, float], to: Iterable[int] | None = None) -> "Tensor":
    others = [rank for rank in mixing if rank != self.rank]
    await self.broadcast(others if to is None else to, self.weights)
    received = {message.source: message.tensors[0] for message in await self.gather(others)}
    received[self.rank] = self.weights
    return self.average([received[rank] for rank in mixing], list(mixing.values()))


node.watched("add_up add_up_positions all_combine batch_of clip gather_positions start_all_gather start_reduce_scatter")
node.added("batch_source compressor meter model_part setup storage timeline weighting")
