"""All that can differ between the workers of a script, as tensors and plain values that ``torch.load`` accepts."""

import random
from collections.abc import Mapping
from copy import deepcopy
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from manyhands.learner.state import checksum
from manyhands.nodes.trace import NodeTrace
from manyhands.own_loop.steps import ScriptSteps
from manyhands.own_loop.weights import SharedWeights, crc_of
from manyhands.utils.errors import UserError
from manyhands.utils.system.tensors import same_bits

State = dict[str, Any]


def state_of(steps: ScriptSteps, weights: list[Tensor]) -> State:
    """A copy of a worker's state at the end of an epoch. ``weights``: its own, from `SharedWeights.copy`."""
    node = steps.node
    state = {
        "numbers": node.saved_numbers() | {"sampler": {"passes": steps.done, "offset": 1, "drawn": steps.done}},
        "trace": node.account.trace.state(),
        "kept": {name: tensor for name, tensor in node.saved_tensors().items() if name != "weights"},
        "initial": node.initial_weights,
        "buffers": steps.weights.others(),
        "frozen": _frozen(steps.weights),
        "optimizer": steps.optimizer.state_dict(),
        "scaler": steps.scaler.state_dict() if steps.scaler else None,
        "random": _generators(node.weights.device),
    }
    state = tree_map_only(np.generic, lambda number: number.item(), state)  # such as a rate that NumPy has computed
    return {"weights": weights, **tree_map_only(Tensor, lambda one: one.detach().to("cpu", copy=True), state)}


def restore(steps: ScriptSteps, state: Mapping[str, Any]) -> None:
    """Put the training back into a state that `state_of` has saved."""
    node = steps.node
    _restore_frozen(steps.weights, state["frozen"])
    node.restore(deepcopy(state["numbers"]), state["kept"])
    node.account.trace = NodeTrace(node.account.trace.limit)
    node.account.trace.omitted = state["trace"]["omitted"]
    for span in state["trace"]["spans"]:
        node.account.trace.add(*span)
    node.initial_weights.copy_(state["initial"])
    steps.done = node.steps_done
    steps.weights.put(state["weights"])
    for buffer, value in zip(steps.weights.others(), state["buffers"], strict=True):
        buffer.copy_(value)
    steps.optimizer.load_state_dict(deepcopy(state["optimizer"]))  # it would change the tensors in place
    if steps.scaler:
        steps.scaler.load_state_dict(state["scaler"])
    _set_generators(state["random"], node.weights.device)


def fingerprint(steps: ScriptSteps, *, buffers: bool) -> list[object]:
    """A value that changes if the script loads another worker's weights or optimizer."""
    steps.weights.read()
    state = [one for one in tree_leaves(list(steps.optimizer.state.values())) if isinstance(one, Tensor)]
    return [checksum(one) for one in (steps.node.weights if buffers else steps.node.parameters, *state)]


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
            parameter.data.copy_(value)
        elif crc_of(parameter) != value:
            raise UserError(
                f"the frozen parameter '{name}' had other values when the checkpoint was saved: "
                "load the model's own state_dict() before run.load_state_dict()"
            )
    weights.frozen_at_first = [None if isinstance(value, Tensor) else value for value in saved]


def _generators(device: torch.device) -> State:
    """The states of the random generators from which dropout and augmentation draw."""
    return {
        "python": random.getstate(),
        "numpy": tree_map_only(np.ndarray, np.ndarray.tolist, np.random.get_state(legacy=False)),
        "cpu": torch.get_rng_state(),
        **({} if device.type == "cpu" else {device.type: torch.get_device_module(device).get_rng_state(device)}),
    }


def _set_generators(states: State, device: torch.device) -> None:
    random.setstate(states["python"])
    np.random.set_state(states["numpy"])
    torch.set_rng_state(states["cpu"].cpu())
    if device.type != "cpu" and device.type in states:
        torch.get_device_module(device).set_rng_state(states[device.type].cpu(), device)
