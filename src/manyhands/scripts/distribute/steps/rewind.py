"""Takes back what a strategy has done in an unfinished step, so that it can take that step again.

It must do so if the script drops the gradient, loads weights, or resumes from a checkpoint within the step.
"""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.step_start import WEIGHTS


def remember_state(node: ScriptNode) -> None:
    """Copy what the strategy and its compression keep, before they get a gradient."""
    node.state_before_exchange = {name: tensor.clone() for name, tensor in node.state.items()}


def undo_exchange(node: ScriptNode) -> None:
    """Let the strategy end a step that does not count, forget its gradient, and begin the step again."""
    node.take_turn("gradient")
    before, node.state_before_exchange = node.state_before_exchange, None
    if before is not None:
        for name in node.state.keys() - before.keys():
            del node.state[name]
        for name, value in before.items():
            node.state.setdefault(name, value).copy_(value)  # in place, because the strategy may hold its tensors
    node.begin_step(is_before_forward=False)


def take_back_start(node: ScriptNode) -> None:
    """Receive what the strategy has sent at the start of this step, and let it begin the step again later."""
    is_open = node.request.kind in ("local gradient", "gradient")
    if is_open and node.start.has_sent:
        own = node.shared.copy()
        node.take_turn("between steps", node.zeros.clone())
        if node.request.kind == "step":
            node.take_turn("between steps")
        node.shared.put(own)


def obstacle(node: ScriptNode, *, is_in_step: bool) -> str:
    """Return why the strategy could not resume from a checkpoint that is saved now; empty if it could."""
    name, start = node.strategy.name, node.start
    if node.loops_over_epochs and (node.done % node.plan.steps_per_epoch or is_in_step):
        return f"{name} loops over epochs, so it can only be saved between them: save after an epoch's last step"
    has_moved = start.has_sent or bool(start.changed - start.made)
    if not start.can_be_undone or (has_moved and node.request.kind == "step"):
        return f"{name} is in the middle of a step that it cannot repeat: save right after optimizer.step()"
    return ""


def state_before_step(node: ScriptNode) -> dict[str, Any]:
    """Return what the strategy kept before the current step, and the weights with which it began. Nothing is copied."""
    kept = node.saved_tensors()
    if node.state_before_exchange is not None:
        kept = {f"state/{name}": tensor for name, tensor in node.state_before_exchange.items()}
    if not node.awaits_gradient:
        return {"kept": kept, "start": None}
    before = kept | node.start.before
    return {
        "kept": {name: before[name] for name in kept if name not in node.start.made},
        "start": {"weights": before.get(WEIGHTS), "buffers": node.start.buffers},
    }


def start_again(node: ScriptNode, start: Mapping[str, Tensor | None]) -> None:
    """Let a restored strategy begin its step with the weights that it had then. The model keeps its present ones."""
    present = node.shared.copy()
    with node.part.opened():
        if (weights := start["weights"]) is not None:
            node.part[:] = weights
        if (buffers := start["buffers"]) is not None:
            node.part[node.layout.parameters :] = buffers
    node.shared.join_parts()
    node.begin_step(is_before_forward=True)
    node.shared.put(present)
