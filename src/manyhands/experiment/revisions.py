"""Revisions of behaviour: the fixes of this package that have changed results, and the runs that each concerns.

A run records the numbers of those that concerned it when it began. If there are more today, its results may be wrong: a
study trains it again, and a stopped run continues with a warning. No other change of the package matters to a run.

If a fix changes the weights, times or bytes of any run, append a revision, and give the golden histories that change
their new values under its number. Never remove or renumber one, and do not change which runs it concerns.
"""

import dis
import inspect
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any

import numpy as np

from manyhands.errors import UserError
from manyhands.experiment.specification import Specification
from manyhands.strategies.fedbuff import FedBuff
from manyhands.strategies.federated import Federated
from manyhands.system.terminal import silenced
from manyhands.tasks.partition.features import Groups, read_groups
from manyhands.updates.compression import Uncompressed

if TYPE_CHECKING:
    from torch import nn

    from manyhands.tasks.task import Task


@dataclass(frozen=True)
class Revision:
    """A fix that has changed results."""

    change: str
    """what is different, to follow the words "manyhands now" """
    concerns: Callable[[Specification, "Task", "nn.Module"], bool]
    """whether the results of a run may be different; the model can be on any device, also on "meta" """


_COMPRESS_ONLY_PARAMETERS = (
    *("single", "all-reduce", "data-parallel", "parameter-server", "peer-gradients", "demo", "dd-ppo"),
    *("diloco", "decoupled-diloco", "eager-diloco", "streaming-diloco", "sparse-loco"),
    *("pipeline", "tensor-parallel", "zero"),
)


def _changed_statistics(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands.nodes.layout import Layout

    strategy, layout = specification.strategy, Layout.of(model)
    compresses = not isinstance(strategy.compression, Uncompressed)
    if not isinstance(strategy, Federated):
        return compresses and layout.buffers > 0 and strategy.name not in _COMPRESS_ONLY_PARAMETERS
    attacked = any(fault.touches == "reply" for fault in specification.faults)
    options = strategy.secure or not strategy.aggregation.coordinatewise or isinstance(strategy, FedBuff)
    return strategy.shared_statistics(layout) > 0 and (compresses or attacked or options)


_COUNTED_RIGHT = ("Linear", "Conv1d", "Conv2d", "Conv3d", "Embedding", "Factor")
_PRODUCTS = {"@", "@=", "matmul", "mm", "bmm", "addmm", "baddbmm", "mv", "einsum", "tensordot", "linear", "spmm"}
_PRODUCTS |= {"scaled_dot_product_attention", "conv1d", "conv2d", "conv3d", "conv_transpose1d", "conv_transpose2d"}


def _miscounted_operations(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Simulated times were right for models whose only products are those of dense and convolutional layers."""
    if specification.cluster.clock != "simulated":
        return False
    layers = [layer for layer in model.modules() if type(layer).__name__ not in _COUNTED_RIGHT]
    if any(parameter.dim() > 1 for layer in layers for parameter in layer.parameters(recurse=False)):
        return True
    if len(list(model.parameters())) < len(list(model.named_parameters(remove_duplicate=False))):
        return True  # tied weights were sent twice
    kinds = {kind for layer in layers for kind in type(layer).__mro__ if not kind.__module__.startswith("torch.")}
    children = {name for layer in layers for name, _ in layer.named_children()}  # self.linear is no product
    return not _names_in(method for kind in kinds for method in vars(kind).values()).isdisjoint(_PRODUCTS - children)


def _names_in(functions: Iterable[object]) -> set[str]:
    """The attributes, global names and operators that functions use, and the functions that they call by name."""
    names: set[str] = set()
    left, seen = list(functions), set()
    while left:
        function = inspect.unwrap(found) if isinstance(found := left.pop(), FunctionType | staticmethod) else None
        if not isinstance(function, FunctionType) or function in seen or str(function.__module__).startswith("torch."):
            continue
        seen.add(function)
        codes = [function.__code__]
        for code in codes:
            codes += [inner for inner in code.co_consts if isinstance(inner, CodeType)]
            names |= {*code.co_names, *(one.argrepr for one in dis.get_instructions(code) if one.opname == "BINARY_OP")}
            left += [function.__globals__.get(name) for name in code.co_names]
    return names


def _differed_from_a_plain_loop(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from torch import nn

    from manyhands.system.tensors import CALLED, floating
    from manyhands.tasks.sources import Items
    from manyhands.training.adoption import WAS_EVALUATING

    if isinstance(task.train, Items) and task.train.is_random:
        return True
    buffers = [id(buffer) for buffer in model.buffers() if buffer.is_floating_point()]
    if hasattr(model, WAS_EVALUATING) or buffers != list(map(id, floating(model))):
        return True
    if task.traits and task.traits.scales_bytes:
        return True
    if specification.strategy.name in ("moon", "fedper", "fedrep") and any(
        CALLED in vars(one) for one in model.modules()
    ):
        return True
    if task.traits is None or task.traits.regular:
        return False
    seeded = any(isinstance(layer, nn.modules.dropout._DropoutNd) for layer in model.modules())
    return not (seeded and task.traits.only_draws)


def _was_one_block(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands.tasks.models.shapes import blocks_of
    from manyhands.training.blocks import lists_of

    return specification.strategy.shares_weights and blocks_of(model) == [model] and bool(lists_of(model))


def _misread_groups(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Each line of a file of groups was a name, with any byte-order mark, quotes or other cells."""
    partition = specification.partition.assigning
    if not isinstance(partition, Groups) or not partition.file or Path(partition.file).suffix.lower() == ".npy":
        return False
    try:
        lines = [line.strip() for line in Path(partition.file).read_text(encoding="utf-8").rstrip().splitlines()]
    except (OSError, ValueError):
        return False  # no run could read it
    names: list[Any] = lines
    with suppress(ValueError):
        names = list(map(int, lines))
    with suppress(UserError), silenced():
        return not np.array_equal(
            np.unique(names, return_inverse=True)[1], read_groups(Path(partition.file), len(names))
        )
    return False  # the run had other samples, or the file is refused now


def _split_changed_layers(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Shares lacked the hooks of parameters, and all changes to the blocks of ``gpt``."""
    from manyhands.tasks.models.shapes import blocks_of
    from manyhands.training.splitting import Shareable, can_split
    from manyhands.training.traits import hooks_of

    mesh = specification.mesh
    if not (mesh.tensor > 1 if mesh else specification.strategy.divided_axis == "tensor"):
        return False
    blocks = [block for block in blocks_of(model) if isinstance(getattr(block, "inner", block), Shareable)]
    return not all(map(can_split, blocks)) or any(map(hooks_of, model.parameters()))


IN_BLOCKS = 4
"""a run that began before this revision goes on with one block, because the shares in its checkpoints are of that"""

REVISIONS: dict[int, Revision] = {
    1: Revision("only averages statistics, such as those of batch norm", _changed_statistics),
    2: Revision("simulates the time of attention, recurrent and other layers correctly", _miscounted_operations),
    3: Revision("treats modes, buffers, random numbers and Datasets as a plain loop does", _differed_from_a_plain_loop),
    IN_BLOCKS: Revision("divides a model with a forward pass of its own at its blocks", _was_one_block),
    5: Revision("reads files of groups as spreadsheets write them", _misread_groups),
    6: Revision("does not split layers that have hooks or another forward pass", _split_changed_layers),
}


def revisions_of(specification: Specification, task: "Task", model: "nn.Module") -> list[int]:
    """The numbers of the revisions that concern a run."""
    return [number for number, revision in REVISIONS.items() if revision.concerns(specification, task, model)]


def revised(record: Mapping[str, Any], now: Iterable[int]) -> str:
    """What has changed for the run of this ``run.json``, which the revisions ``now`` concern; empty if nothing has.

    A run from before the first revision has the words of earlier fixes in its record (`manyhands.runs.migrations`).
    """
    before = set(record.get("source", {}).get("revisions", ()))
    if before - REVISIONS.keys():
        return "a later version of manyhands began it"
    changes = [*record.get("corrections", ()), *(REVISIONS[number].change for number in sorted({*now} - before))]
    return f"manyhands now {', and '.join(changes)}" if changes else ""
