"""Hooks for a script's GradScaler, which offers none."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Literal

from torch.amp.grad_scaler import GradScaler


class _Hooked:
    """Stands for a method of one scaler, and calls a hook with the same arguments first."""

    def __init__(self, method: Callable[..., Any], hook: Callable[..., None]) -> None:
        self.method = method
        self.hook: Callable[..., None] | None = hook

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        if self.hook:
            self.hook(*arguments, **named)
        return self.method(*arguments, **named)

    def __getstate__(self) -> dict[str, Any]:
        """A copy of the scaler is no part of the run."""
        return vars(self) | {"hook": None}


@contextmanager
def pre_hook(scaler: GradScaler, name: Literal["step", "update"], hook: Callable[..., None]) -> Iterator[None]:
    """In this block, call ``hook`` before a method of this scaler. The runs of several models may share it."""
    is_of_class = name not in vars(scaler)
    hooked = vars(scaler)[name] = _Hooked(getattr(scaler, name), hook)
    try:
        yield
    finally:
        hooked.hook = None
        if vars(scaler)[name] is hooked:
            vars(scaler)[name] = hooked.method
            if is_of_class:
                del vars(scaler)[name]
