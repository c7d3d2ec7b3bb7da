"""Layers without tensors that a task's function does not make anew, but puts into each model."""

from typing import Any

from torch import nn

from manyhands.learner.inspection.model_factory import ModelFactory
from manyhands.learner.known_layers import is_stateless


class ReusedLayers:
    """Watches them during the trial steps. They stay the user's own, unless the run must copy the whole model."""

    def __init__(self, factory: ModelFactory, model: nn.Module) -> None:
        earlier = set(factory.outline.modules())
        self._shared = {
            path: layer for path, layer in model.named_modules() if layer in earlier and not is_stateless(layer)
        }
        self._originals = [(path, layer, _numbers_of(layer)) for path, layer in factory.originals]

    @property
    def share_state(self) -> bool:
        """Whether the models share a mode or another state, so that threads must take turns."""
        return bool(self._shared)

    def notes(self) -> list[str]:
        """After the trial steps: what the run would do differently than the user expects."""
        notes = []
        if evaluating := [path for path, layer in self._shared.items() if not layer.training]:
            notes.append(
                f"all models share the layer '{evaluating[0]}', which stays in evaluation mode, perhaps since eval() "
                "or load_model: if its mode matters, make it inside the model's function"
            )
        if changed := [path for path, layer, numbers in self._originals if _numbers_of(layer) != numbers]:
            notes.append(
                f"your code changes the original layer '{changed[0]}', but the run trains copies of it: "
                f"in your step, change model.get_submodule('{changed[0]}') instead"
            )
        return notes


def _numbers_of(layer: nn.Module) -> dict[str, Any]:
    """A layer's numeric attributes, except ``training``, which a step may set on a teacher."""
    return {name: value for name, value in vars(layer).items() if isinstance(value, int | float) and name != "training"}
