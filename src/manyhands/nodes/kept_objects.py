"""The modules and optimizers of `Node.kept`. Checkpoints have them as named tensors."""

from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands.learner.optimizers.optimizer_state import OptimizerState, groups_of, settings_of
from manyhands.utils import seeds
from manyhands.utils.errors import RunError

_MODES = ".training"
"""among the tensors of a module: which of its layers are in training mode. No ``state_dict`` has such a key"""


class KeptObjects:
    """A node's modules and optimizers.

    Only the strategy can make them. So after a resume, their saved tensors wait among the node's kept ones, under the
    names NAME::KEY, until the strategy asks for the object again.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, nn.Module | Optimizer] = {}
        self._readers: dict[str, Callable[[], Mapping[str, Tensor]]] = {}

    def add(self, name: str, initial: Any, kept: dict[str, Tensor], seed: int, device: torch.device) -> None:
        """Make an object from ``initial``, and give it its saved tensors from ``kept``, if there are any."""
        made = initial
        if isinstance(initial, nn.Module):
            made = deepcopy(initial)
        elif callable(initial):
            with seeds.seeded(seeds.entropy(seed, "kept", name) % 2**63, device):
                made = initial()
        prefix = f"{name}::"
        saved = {key.removeprefix(prefix): kept.pop(key) for key in list(kept) if key.startswith(prefix)}
        if isinstance(made, nn.Module):
            self._add_module(name, made.to(device), saved)
        elif isinstance(made, Optimizer):
            self._add_optimizer(name, made, saved, kept)
        else:
            got = f"a function that returns {type(made).__name__}" if callable(initial) else type(made).__name__
            raise RunError(
                f"node.kept({name!r}, …) takes a tensor, such as torch.zeros(()), or a function that makes a module or "
                f"an optimizer, but it got {got}"
            )
        self.by_name[name] = made

    def _add_module(self, name: str, module: nn.Module, saved: dict[str, Tensor]) -> None:
        def read() -> dict[str, Tensor]:
            modes = torch.tensor([layer.training for layer in module.modules()], dtype=torch.bool, device="cpu")
            return {**module.state_dict(), _MODES: modes}

        if saved:
            for layer, training in zip(module.modules(), saved.pop(_MODES).tolist(), strict=True):
                layer.training = training
            module.load_state_dict(saved)
        self._readers[name] = read

    def _add_optimizer(
        self, name: str, optimizer: Optimizer, saved: dict[str, Tensor], kept: Mapping[str, Tensor]
    ) -> None:
        parameters = [parameter for group in groups_of([optimizer]) for parameter in group["params"]]
        modules = nn.ModuleList(one for one in self.by_name.values() if isinstance(one, nn.Module))
        if not {*parameters} <= {*modules.parameters(), *kept.values()}:
            raise RunError(
                f"the optimizer in node.kept({name!r}, …) would outlive its parameters: get its module from node.kept"
            )
        state = OptimizerState([optimizer], parameters)
        if saved:
            state.write(saved, settings_of([optimizer]))
        self._readers[name] = state.read

    def tensors(self) -> dict[str, Tensor]:
        """Return the state of all objects, without copying it."""
        return {f"{name}::{key}": tensor for name, read in self._readers.items() for key, tensor in read().items()}
