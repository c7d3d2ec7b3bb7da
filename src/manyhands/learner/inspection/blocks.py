"""Finds the blocks of any model, and takes control whenever a forward or backward pass reaches one.

The blocks divide a pass into sections. Section 0 is everything before the first block. Section k begins when block k is
called, counted from 1, and lasts until the next block is called; the last section includes the loss.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn


class BlockCall(NamedTuple):
    """A call of a block that has not been carried out yet."""

    section: int
    function: Callable[..., Any]
    arguments: list[Any]
    options: dict[str, Any]

    def run(self) -> Any:
        return self.function(*self.arguments, **self.options)

    @property
    def hidden(self) -> Tensor | None:
        """The hidden state: the first tensor that the block gets."""
        return next((value for value in (*self.arguments, *self.options.values()) if isinstance(value, Tensor)), None)

    def with_hidden(self, new: Tensor) -> "BlockCall":
        """A copy of this call with another hidden state."""
        old = self.hidden
        return self._replace(
            arguments=[new if value is old else value for value in self.arguments],
            options={name: new if value is old else value for name, value in self.options.items()},
        )


def lists_of(model: nn.Module) -> list[list[str]]:
    """The names of the blocks in each outermost nn.ModuleList or nn.Sequential of a model."""
    names = {module: name for name, module in model.named_modules()}
    return [[names[block] for block in dict.fromkeys(blocks)] for blocks in _lists(model)]


def _lists(module: nn.Module) -> Iterator[list[nn.Module]]:
    if hasattr(module, "_orig_mod"):
        return  # compiled code does not call its blocks
    if isinstance(module, nn.ModuleList | nn.Sequential):
        members = list(_members(module))
        if sum(any(True for _ in member.parameters()) for member in members) > 1:
            yield members
            return
    for child in module.children():
        yield from _lists(child)


def _members(container: nn.Module) -> Iterator[nn.Module]:
    for child in container.children():
        if isinstance(child, nn.ModuleList | nn.ModuleDict) or type(child) is type(container) is nn.Sequential:
            yield from _members(child)
        else:
            yield child


class Gates:
    """Hands each call of some blocks to ``handle``, which carries it out, or does something else.

    Hooks would not do: they cannot skip a block, and transformers runs them inside its activation checkpoints. So each
    block gets a class of its own; use this only on a private copy of a model.
    """

    def __init__(self, model: nn.Module, blocks: Sequence[str]) -> None:
        self.handle: Callable[[BlockCall], Any] = BlockCall.run
        self._classes = {(block := model.get_submodule(name)): type(block) for name in blocks}
        for section, (block, kind) in enumerate(self._classes.items(), 1):
            block.__class__ = type(kind.__name__, (kind,), {"__call__": self._gate(block, kind, section)})

    def _gate(self, block: nn.Module, kind: type[nn.Module], section: int) -> Callable[..., Any]:
        def call(module: nn.Module, /, *arguments: Any, **options: Any) -> Any:
            made = BlockCall(section, partial(kind.__call__, module), list(arguments), options)
            return self.handle(made) if module is block else made.run()  # a slice of an nn.Sequential has its class

        return call

    def remove(self) -> None:
        for block, kind in self._classes.items():
            block.__class__ = kind


def mark(reached: Callable[[], object]) -> Tensor:
    """Mark this moment of a forward pass: `backward` calls ``reached`` when it has done everything that came later.

    In a single thread, autograd goes through the operations in exactly the reverse of the order that made them.
    """

    def hook(_: Tensor) -> None:
        reached()

    with torch.enable_grad():
        marker = torch.zeros((), dtype=torch.float32, device="cpu", requires_grad=True).clone()
    marker.register_hook(hook)  # type: ignore[no-untyped-call]
    return marker


def backward(loss: Tensor, marks: Sequence[Tensor]) -> None:
    """The backward pass of a loss, in this thread also on a GPU, past these marks."""
    with torch.autograd.set_multithreading_enabled(False):
        torch.autograd.backward([loss, *marks] if loss.requires_grad else marks)
