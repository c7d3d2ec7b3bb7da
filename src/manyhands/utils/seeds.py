"""Independent random streams, one for each (seed, node, purpose)."""

import hashlib
import pickle
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
from numpy.random.bit_generator import ISeedSequence
from numpy.typing import NDArray

if TYPE_CHECKING:
    import torch


def entropy(*keys: int | str) -> int:
    """A 128-bit number that depends on all keys and their order; it is the same on every machine."""
    text = "\x1f".join([f"{type(key).__name__}:{key}" for key in keys])
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=16).digest(), "little")


def stream(*keys: int | str) -> np.random.Generator:
    """The random generator for these keys, e.g. ``stream(seed, rank, "order", 3)``."""
    return np.random.Generator(np.random.Philox(_Key(entropy(*keys))))  # type: ignore[arg-type]


def permutation(values: np.ndarray, *keys: int | str) -> np.ndarray:
    """Shuffle a copy of the values exactly as ``stream(*keys).permutation(values)`` does.

    This reuses a generator, because making one takes longer than a short permutation.
    """
    generator = _REUSED.generator
    generator.bit_generator.state = _REUSED.unused | {"state": {"counter": (0,) * 4, "key": _words(entropy(*keys))}}
    generator.shuffle(shuffled := values.copy())
    return shuffled


class _Reused(threading.local):
    """A generator for each thread, and its state before any use."""

    def __init__(self) -> None:
        self.generator = np.random.Generator(np.random.Philox(0))
        self.unused = dict(self.generator.bit_generator.state)


_REUSED = _Reused()


def _words(key: int) -> tuple[int, int]:
    """A key of Philox as two words of 64 bits."""
    return key & (2**64 - 1), key >> 64


def normal(like: "torch.Tensor", *keys: int | str, std: float = 1.0) -> "torch.Tensor":
    """Normal random numbers with a tensor's shape and device. For the same keys, they are the same on any device."""
    import torch

    if like.is_meta:
        return torch.empty_like(like)
    generator = torch.Generator().manual_seed(entropy(*keys) >> 65)
    return (torch.randn(like.shape, generator=generator, dtype=torch.float32, device="cpu") * std).to(like.device)


def of_weights(seed: int) -> int:
    """The seed of the global generators while the model of a run is made."""
    return entropy(seed, "weights") % 2**63


def of_sample(seed: int, place: int) -> int:
    """The seed of the global generators for the sample at a ``place``, from the ``seed`` of its batch."""
    return entropy(seed, "sample", place) % 2**63


class _Key(ISeedSequence):
    """Passes the key to Philox. ``Philox(key=…)`` takes twice as long, because it also reads a seed from the system."""

    def __init__(self, key: int) -> None:
        self._key = key

    def generate_state(self, n_words: int, dtype: object = np.uint32) -> NDArray[np.uint64]:  # type: ignore[override]
        return np.array(_words(self._key), dtype=np.uint64)


GLOBAL = threading.RLock()
"""to be held while the global generators of torch, NumPy and Python are in use"""


@contextmanager
def seeded(seed: int, device: "torch.device | None" = None) -> Iterator[None]:
    """Seed the global generators of torch, NumPy and Python, and keep other threads from using them.

    Afterwards, those of the processor go on where they were. ``seed`` is below 2⁶³.
    """
    import torch

    with GLOBAL:
        before = torch.default_generator.get_state(), np.random.get_state(legacy=False), random.getstate()
        torch.default_generator.manual_seed(seed)  # torch.manual_seed takes as long as a small step
        np.random.seed(seed % 2**32)
        random.seed(seed)
        device_types = {torch.get_default_device().type, device and device.type}  # a script's code draws on both
        if "cuda" in device_types:
            torch.cuda.manual_seed_all(seed)  # this GPU need not be the current one
        elif "mps" in device_types:
            torch.mps.manual_seed(seed)
        try:
            yield
        finally:
            torch.default_generator.set_state(before[0])
            np.random.set_state(before[1])
            random.setstate(before[2])


def global_state() -> bytes:
    """Return bytes that change whenever the global generator of torch, NumPy or Python draws on the processor."""
    import torch

    return pickle.dumps((torch.default_generator.get_state().numpy(), np.random.get_state(), random.getstate()))
