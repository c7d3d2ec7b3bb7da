"""A script's defaults of torch hold for its own code, wherever a run calls it, and never for the package's tensors.

The package names the type and the device of each tensor that it makes; ``tests/utils/pytorch/test_defaults.py`` checks
that. torch keeps the default type for a process, but the default device, the gradient mode and autocast for a thread.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, Self

import torch
from torch.overrides import TorchFunctionMode, has_torch_function

from manyhands.utils.pytorch.device import CPU


@dataclass(frozen=True, kw_only=True)
class ScriptDefaults:
    """What a script has set, for another process that runs its code."""

    dtype: torch.dtype
    device_type: str
    """without an index, because each process selects its own GPU"""
    deterministic_mode: int
    matmul_precision: str | None
    """None if the script uses torch's newer settings for each backend"""

    @classmethod
    def current(cls) -> Self:
        """Those of this thread."""
        try:
            matmul_precision = torch.get_float32_matmul_precision()
        except RuntimeError:
            matmul_precision = None
        return cls(
            dtype=torch.get_default_dtype(),
            device_type=default_device().type,
            deterministic_mode=torch.get_deterministic_debug_mode(),
            matmul_precision=matmul_precision,
        )

    def adopt(self) -> None:
        """Give this process all of them but the device."""
        torch.set_default_dtype(self.dtype)
        torch.set_deterministic_debug_mode(self.deterministic_mode)
        if self.matmul_precision not in (None, self.current().matmul_precision):
            torch.set_float32_matmul_precision(self.matmul_precision)

    def on_device(self) -> AbstractContextManager[Any]:
        """The context with the default device."""
        return _as_default(torch.device(self.device_type))


def default_device() -> torch.device:
    """``torch.get_default_device``, which takes as long as several small operations even if there is none."""
    return torch.get_default_device() if has_torch_function((None,)) else CPU


def _as_default(device: torch.device) -> AbstractContextManager[Any]:
    """``with device``, unless it is the default already: that block slows down every operation."""
    return nullcontext() if device == default_device() else device


def with_default_device[**P, T](work: Callable[P, T]) -> Callable[P, T]:
    """A function for another thread that has the default device of this one."""
    device = default_device()

    def call(*arguments: P.args, **options: P.kwargs) -> T:
        with device:
            return work(*arguments, **options)

    return work if device == CPU else call


def replacing_default_gpu(device: torch.device) -> AbstractContextManager[Any]:
    """If the default device is a GPU, it is ``device`` inside the ``with`` block."""
    return nullcontext() if default_device().type in ("cpu", "meta") else _as_default(device)


@contextmanager
def plain_modes() -> Iterator[None]:
    """Compute as a new thread or process does: with gradients, without autocast, and not on the device "meta".

    So a run does not depend on the block in which a script starts it. This is also a decorator.
    """
    with ExitStack() as modes:
        if torch.is_inference_mode_enabled():
            modes.enter_context(torch.inference_mode(False))
        modes.enter_context(torch.enable_grad())
        for device_type in filter(torch.is_autocast_enabled, ("cpu", "cuda", "mps")):
            modes.enter_context(torch.autocast(device_type, enabled=False))
        device = torch.empty(0, dtype=None, device=None).device  # this also follows set_default_tensor_type
        modes.enter_context(_as_default(CPU if device.type == "meta" else device))
        yield


@contextmanager
def exact_products() -> Iterator[None]:
    """Multiply matrices in full float32, even if the script allows bf16, which only some processors would use."""
    allowed = ScriptDefaults.current().matmul_precision
    with ExitStack() as restore:
        if allowed not in (None, "highest"):
            restore.callback(torch.set_float32_matmul_precision, allowed)
            torch.set_float32_matmul_precision("highest")
        yield


@contextmanager
def built_in_layers() -> Iterator[None]:
    """Make torch's layers in float32, and not on a GPU, so that a seed always gives a built-in model the same weights.

    This is also a decorator.
    """
    is_float32 = torch.get_default_dtype() == torch.float32
    with replacing_default_gpu(CPU), nullcontext() if is_float32 else _Float32():
        yield


class _Float32(TorchFunctionMode):
    """Gives a type to the tensors that layers make. ``set_default_dtype`` would also change those of other threads."""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        options = options or {}
        if function in (torch.empty, torch.zeros, torch.ones) and options.get("dtype") is None:
            options = options | {"dtype": torch.float32}
        return function(*arguments, **options)
