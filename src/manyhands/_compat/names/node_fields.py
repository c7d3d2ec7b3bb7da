"""``Node(...)`` with the keywords that are fields of its parts now."""

from collections.abc import Iterator
from copy import copy
from dataclasses import MISSING
from functools import cache, wraps
from inspect import getattr_static, signature
from typing import Any

from manyhands._compat.names.members import Function
from manyhands._compat.names.warning import warn
from manyhands.nodes.batch_source import BatchSource
from manyhands.nodes.compressor import Compressor
from manyhands.nodes.meter import WorkMeter
from manyhands.nodes.node import Node
from manyhands.nodes.node_setup import NodeSetup
from manyhands.nodes.storage import Storage
from manyhands.nodes.timeline import Timeline
from manyhands.nodes.weighting import Weighting

PARTS = ("setup", "timeline", "batch_source", "storage", "compressor", "weighting", "meter")
REQUIRED = ("rank", "workers", "seed", "layout", "initial_weights", "plan", "sampler", "samples_per_worker")
OF_MODEL_PART = ("ties", "weighing", "counted", "recomputed_bytes")
"""They have no effect on a node with the whole model, and the trainer sets them for any other."""
GIVEN = (
    "account accumulated activations compression decay_mask evaluates_after faults global_mean has_own_code "
    "initial_weights keeps_weights layout own_update plan reads_ahead sampler samples_per_worker scales_loss shard "
    "sums tester uses_all weigh_batch wire"
)
"""the old fields that the trainer has passed to each node, so that their defaults did not count"""


def accept_old_fields(kind: Any) -> None:
    """Let a user's subclass take them. ``@dataclass`` has yet to write its ``__init__``, so a call wraps that."""
    usual = kind.__new__

    def new(cls: Any, /, *args: Any, **fields: Any) -> Any:
        _wrap_init(kind)
        return usual(cls) if usual is object.__new__ else usual(cls, *args, **fields)

    kind.__new__ = staticmethod(new)


@cache
def _wrap_init(kind: Any) -> None:
    usual: Function | None = vars(kind).get("__init__")
    if usual and signature(usual).parameters.keys() >= set(PARTS):

        @wraps(usual)
        def init(self: Node, /, *args: Any, **fields: Any) -> None:
            fields = current_fields(kind, fields)
            usual(self, *args, **dict(_declared_again(kind, fields)) | fields)

        kind.__init__ = init


def _declared_again(kind: Any, fields: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the old fields that a subclass declares itself and that need a value, each with that of its part."""
    for link in getattr(kind, "_links_of_parts", ()):
        field, part = kind.__dataclass_fields__.get(link.name), fields.get(link.part)
        if field and field.init and part and link.name not in Node.__dataclass_fields__:
            has_default = field.default is not MISSING or field.default_factory is not MISSING
            is_inherited = field.default is getattr_static(Node, link.name)
            if link.name in GIVEN.split() or is_inherited or not has_default:
                yield link.name, getattr(part, link.new)


def current_fields(kind: Any, fields: dict[str, Any]) -> dict[str, Any]:
    """Return the keywords of a call with the old ones moved into the parts."""
    unknown = [name for name in fields if name not in kind.__dataclass_fields__]
    old = [name for name in unknown if hasattr(getattr_static(Node, name, None), "__set__")]
    if not old:
        return fields
    warn(f"Node({old[0]}=)", "Runtime.make_nodes, and change the node that it makes")
    parts = _copied_parts(fields) if fields.keys() >= set(PARTS) else _new_parts(fields)
    holder = object.__new__(Node)  # type: ignore[type-abstract]
    vars(holder).update(parts)
    for name in old:
        if name not in OF_MODEL_PART:
            setattr(holder, name, fields[name])
    holder.storage.keeps_weights_if_read, holder.compressor.learner = holder.setup.has_own_code, holder.setup.tester
    return {name: value for name, value in fields.items() if name not in old} | parts


def _copied_parts(fields: dict[str, Any]) -> dict[str, Any]:
    """After ``dataclasses.replace``, the given ones belong to another node."""
    parts = {name: copy(fields[name]) for name in PARTS}
    for part in parts.values():
        vars(part).update({name: parts[name] for name in PARTS if name in vars(part)})
    return parts


def _new_parts(fields: dict[str, Any]) -> dict[str, Any]:
    if missing := [name for name in REQUIRED if name not in fields]:
        raise TypeError(f"Node() lacks the keyword arguments {', '.join(missing)}")
    rank, timeline = fields["rank"], Timeline(plan=fields["plan"])
    meter = WorkMeter(rank=rank, timeline=timeline)
    storage = Storage(meter=meter, layout=fields["layout"], initial_weights=fields["initial_weights"])
    compressor = Compressor(storage=storage, meter=meter, rank=rank, workers=fields["workers"], seed=fields["seed"])
    compressor.is_lead = rank in fields.get("coordinators", ())[:1]
    return {
        "setup": NodeSetup(samples_per_worker=fields["samples_per_worker"]),
        "timeline": timeline,
        "batch_source": BatchSource(timeline=timeline, sampler=fields["sampler"]),
        "storage": storage,
        "compressor": compressor,
        "weighting": Weighting(storage=storage),
        "meter": meter,
    }
