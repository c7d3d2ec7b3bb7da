"""All that can differ between the workers of a script, as tensors and plain values that ``torch.load`` accepts."""

from collections.abc import Mapping, MutableMapping
from copy import deepcopy
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands.learner.state import checksum
from manyhands.nodes.accounts.trace import NodeTrace
from manyhands.nodes.storage import without_residuals
from manyhands.scripts.distribute.checkpoints.generators import as_generator, global_generators
from manyhands.scripts.distribute.checkpoints.replicas import State
from manyhands.scripts.distribute.start.checks import is_zero_redundancy
from manyhands.scripts.distribute.steps.shards import is_sharded, with_dtensors, without_dtensors
from manyhands.scripts.distribute.steps.weights import SharedWeights, crc_of
from manyhands.scripts.distribute.torch_private import local, tree_leaves, tree_map_only
from manyhands.scripts.distribute.worker import Worker
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import same_bits


def state_of(worker: Worker) -> State:
    """A worker's state, with the very tensors that it trains with."""
    node = worker.node
    completed, begun = divmod(worker.done, node.plan.steps_per_epoch)
    sampler = {"passes": worker.done, "offset": 1, "drawn": worker.done}
    state = worker.state_dict() | {
        "numbers": node.saved_numbers() | {"completed": completed, "begun": begun, "sampler": sampler},
        "trace": node.account.trace.state(),
        "anchors": sorted(node.anchors),
        "weights": worker.own_weights(),
        "initial": node.first_weights,
        "buffers": worker.weights.others(),
        "frozen": _frozen(worker.weights),
        "optimizer": _optimizer_state(worker.optimizer),
        "random": states_of(global_generators(worker.weights.device)),
    }
    return dict(tree_map_only(Tensor, Tensor.detach, without_dtensors(_without_numpy(state))))


def copied(state: Any) -> Any:
    """A nested state with copies of its tensors in the host's memory."""
    return tree_map_only(Tensor, lambda tensor: tensor.to("cpu", copy=True), state)


def _optimizer_state(optimizer: Any) -> State:
    """Of a ZeroRedundancyOptimizer, this rank's part. Its own ``state_dict`` needs all parts at one rank."""
    if not is_zero_redundancy(optimizer):
        return dict(optimizer.state_dict())
    part = {"part": optimizer.optim.state_dict(), "place": [optimizer.rank, optimizer.world_size]}
    return Optimizer.state_dict(optimizer) | part


def _restore_optimizer(optimizer: Any, saved: State, weights: SharedWeights) -> None:
    place = [optimizer.rank, optimizer.world_size] if is_zero_redundancy(optimizer) else None
    if saved.get("place") != place:
        raise UserError(
            "with ZeroRedundancyOptimizer, each rank saves only its part of the optimizer's state: resume with the "
            "same kind of optimizer, the same number of ranks, and the files of all of them"
        )
    if place:
        Optimizer.load_state_dict(optimizer, deepcopy(saved | {"part": None}))
        optimizer, saved = optimizer.optim, saved["part"]
    groups = [len(group["params"]) for group in saved.get("param_groups", ())]
    if "state" not in saved or groups != [len(group["params"]) for group in optimizer.param_groups]:
        optimizer.load_state_dict(with_dtensors(deepcopy(saved), weights.model))
        return

    def moved(tensor: Tensor) -> Tensor:
        """A copy, because the optimizer changes it in place. It chooses the device of counters itself."""
        return tensor.to(weights.device if tensor.dim() else tensor.device, copy=True)

    optimizer.state.clear()  # or the device would need room for two states
    state = tree_map_only(Tensor, moved, saved["state"])
    optimizer.load_state_dict(with_dtensors(deepcopy(saved | {"state": None}) | {"state": state}, weights.model))


def _without_numpy(state: Any) -> Any:
    """``torch.load`` refuses NumPy's numbers, such as a rate that it has computed."""
    return tree_map_only(np.generic, lambda number: number.item(), state)


def restore(worker: Worker, state: Mapping[str, Any]) -> None:
    """Put back what `state_of` has saved, except for `Worker.state_dict`.

    The state must have its DTensors, except for those of the optimizer, which first frees its own.
    """
    node = worker.node
    _restore_frozen(worker.weights, state["frozen"])
    node.restore(deepcopy(state["numbers"]), state["kept"])
    node.account.trace = NodeTrace(node.account.trace.limit)
    node.account.trace.omitted = state["trace"]["omitted"]
    for span in state["trace"]["spans"]:
        node.account.trace.add(*span)
    node.anchors = set(state.get("anchors", ["anchor"]))
    node.restore_first_weights(state["initial"])
    worker.weights.put(state["weights"])
    for buffer, value in zip(worker.weights.others(), state["buffers"], strict=True):
        if buffer.shape == value.shape:  # see `extra_entries`
            buffer.copy_(value)
    _restore_optimizer(worker.optimizer, state["optimizer"], worker.weights)
    for name, generator in global_generators(worker.weights.device).items():
        if name in state["random"]:
            generator.load_state_dict(state["random"][name])


def regrouped(worker: Worker, state: Mapping[str, Any], *, is_copy: bool) -> State:
    """A state for other workers than those that have saved it. ``is_copy``: whether another rank loads it too."""
    node = worker.node
    saved = without_residuals(state["numbers"], state["kept"]) if is_copy else state["kept"]
    kept = {name.removeprefix("state/"): tensor for name, tensor in saved.items()}
    by_rank = {rank: kept if rank == node.rank else {} for rank in node.workers}
    node.strategy.regroup(by_rank, node.workers, node.setup.samples_per_worker)
    return {**state, "kept": {f"state/{name}": tensor for name, tensor in by_rank[node.rank].items()}}


# ---- the script's own objects


def check_objects(call: str, objects: object) -> None:
    """Raise UserError unless each value has a state, or is a plain one."""
    if not isinstance(objects, MutableMapping):
        raise UserError(f"{call} takes a dict such as {{'scheduler': scheduler}}, not this {type(objects).__name__}")
    for name, value in objects.items():
        if not (_has_state(value) or as_generator(value) or isinstance(value, int | float | str | None)):
            raise UserError(
                f"{call} takes numbers, texts, random generators, and objects with state_dict() and load_state_dict(), "
                f"but {name!r} is a {type(value).__name__}: give it the object that has this state, or convert it to a "
                "number or a text"
            )


def states_of(objects: Mapping[str, Any]) -> State:
    return {name: _state_of_object(as_generator(value) or value) for name, value in objects.items()}


def _state_of_object(value: Any) -> Any:
    if isinstance(value, nn.Module):  # a copy of its dict would lack the versions of the layers
        state = value.state_dict()
        return without_dtensors(state) if any(map(is_sharded, state.values())) else state
    return without_dtensors(_without_numpy(value.state_dict() if _has_state(value) else value))


def restore_objects(objects: MutableMapping[str, Any], states: Mapping[str, Any], model: nn.Module) -> None:
    """Raises UserError unless the states are of objects with the same names."""
    if objects.keys() != states.keys():
        raise UserError(
            f"the checkpoint has the states of {list(states)}, but run.load() was given {list(objects)}: "
            "give it the same dict as run.save()"
        )
    for name, state in states.items():
        if _has_state(target := as_generator(objects[name]) or objects[name]):
            own = state if isinstance(target, nn.Module) else deepcopy(state)  # it may keep the file's tensors
            target.load_state_dict(with_dtensors(own, model))
        else:
            objects[name] = state


def _has_state(value: object) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


# ---- comparisons and frozen weights


def fingerprint(worker: Worker, *, buffers: bool) -> list[object]:
    """A value that changes if the script loads another worker's weights or optimizer."""
    state = [local(one) for one in tree_leaves(list(worker.optimizer.state.values())) if isinstance(one, Tensor)]
    of_parameters, of_buffers = worker.weights.checksums()
    return [of_parameters, of_buffers if buffers else None, *map(checksum, state)]


def sharing(state: Any, first: Any) -> Any:
    """A state with the very tensors of the ``first`` wherever they are equal, so that a file has them only once."""
    if isinstance(state, Tensor) and isinstance(first, Tensor):
        return first if same_bits(state, first) else state
    if isinstance(state, dict) and isinstance(first, dict):
        return {key: sharing(value, first.get(key)) for key, value in state.items()}
    if isinstance(state, list) and isinstance(first, list) and len(state) == len(first):
        return list(map(sharing, state, first))
    return state


def _frozen(weights: SharedWeights) -> list[Tensor | int]:
    """The frozen parameters that the script has changed. The others may be huge, so they have only their checksums."""
    pairs = zip(weights.frozen.values(), weights.frozen_at_first, strict=True)
    return [crc if (crc := crc_of(parameter)) == first else parameter for parameter, first in pairs]


def _restore_frozen(weights: SharedWeights, saved: list[Tensor | int]) -> None:
    for (name, parameter), value in zip(weights.frozen.items(), saved, strict=True):
        if isinstance(value, Tensor):
            local(parameter).data.copy_(local(value))
        elif crc_of(parameter) != value:
            raise UserError(
                f"the frozen parameter '{name}' had other values when the checkpoint was saved: "
                "load the model's own state_dict() before the state of the run, or make the model with the same seed"
            )
    weights.frozen_at_first = [None if isinstance(value, Tensor) else value for value in saved]
