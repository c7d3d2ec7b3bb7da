"""Random generators: the global ones, which each checkpoint has, and those that a script names in its ``state``."""

import random
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from manyhands.scripts.distribute.torch_private import tree_map_only

KERAS_GLOBALS, KERAS_GENERATOR = "keras.src.backend.common.global_state", "global_seed_generator"
"""where Keras keeps the generator for ``seed=None``. No public name leads to it"""


@dataclass(frozen=True)
class RandomGenerator:
    """One interface for the generators of all libraries. A state has only tensors and plain values."""

    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], object]
    seed: Callable[[int], object]
    """takes 32 bits, of which Keras keeps 31"""

    def checksum(self) -> int:
        """A number that is the same at ranks where the generator has the same state."""
        state = self.state_dict()
        if state is None:  # Keras will take its seed from Python
            state = random.getstate()
        return crc32(repr(tree_map_only(Tensor, Tensor.tolist, state)).encode())


def as_generator(value: Any) -> RandomGenerator | None:
    """Wrap a generator of torch, NumPy, Python or Keras. Returns None for any other value."""
    if hasattr(value, "load_state_dict"):  # a script's subclass, which has its own form of state
        return None
    if isinstance(value, torch.Generator):
        return RandomGenerator(value.get_state, lambda state: value.set_state(state.cpu()), value.manual_seed)
    if value is random or (isinstance(value, random.Random) and not isinstance(value, random.SystemRandom)):
        return RandomGenerator(value.getstate, value.setstate, value.seed)
    if value is np.random or isinstance(value, np.random.RandomState):
        return RandomGenerator(lambda: _without_arrays(value.get_state(legacy=False)), value.set_state, value.seed)
    if isinstance(value, np.random.Generator):
        bits = value.bit_generator
        load = partial(setattr, bits, "state")
        return RandomGenerator(lambda: _without_arrays(bits.state), load, lambda seed: load(type(bits)(seed).state))
    if KERAS_GLOBALS in sys.modules and isinstance(value, sys.modules["keras"].random.SeedGenerator):
        state = value.state
        return RandomGenerator(lambda: state.numpy().tolist(), state.assign, lambda seed: state.assign([seed // 2, 0]))
    return None


def generators_in(objects: Mapping[str, Any]) -> dict[str, RandomGenerator]:
    return {name: generator for name, value in objects.items() if (generator := as_generator(value))}


def global_generators(device: torch.device) -> dict[str, RandomGenerator]:
    """Those from which dropout and augmentation draw, by their names in a checkpoint."""
    generators = generators_in({"python": random, "numpy": np.random, "cpu": torch.default_generator})
    if device.type != "cpu":
        generators[device.type] = _of_device(device)
    if KERAS_GLOBALS in sys.modules:
        generators["keras"] = _of_keras(sys.modules["keras"], sys.modules[KERAS_GLOBALS])
    return generators


def _of_device(device: torch.device) -> RandomGenerator:
    module = torch.get_device_module(device)

    def load(state: Tensor) -> None:
        module.set_rng_state(state.cpu(), device)

    def seed(number: int) -> None:
        load(torch.Generator(device).manual_seed(number).get_state())

    return RandomGenerator(partial(module.get_rng_state, device), load, seed)


def _of_keras(keras: Any, global_state: Any) -> RandomGenerator:
    """Keras makes its global generator at the first draw. Until then, the state is None."""

    def save() -> Any:
        generator = global_state.get_global_attribute(KERAS_GENERATOR)
        return generator and generator.state.numpy().tolist()

    def load(state: list[int] | None) -> None:
        generator = None
        if state:
            generator = keras.random.SeedGenerator(0)
            generator.state.assign(state)
        global_state.set_global_attribute(KERAS_GENERATOR, generator)

    return RandomGenerator(save, load, lambda seed: load([seed // 2, 0]))


def _without_arrays(state: Any) -> Any:
    """``torch.load`` refuses NumPy's arrays."""
    return tree_map_only(np.ndarray, np.ndarray.tolist, state)
