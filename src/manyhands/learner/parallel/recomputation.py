"""Lets the blocks of a model keep only their inputs, and compute their forward pass again during the backward pass.

This is torch's activation checkpointing (Chen et al. 2016, https://arxiv.org/abs/1604.06174). The second pass sees the
random numbers, statistics and attributes of the first, and changes nothing. So the gradient keeps its bits.
"""

import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.tasks.layers.protocols import may_recompute
from manyhands.tasks.profile import ForwardPass, ForwardProgress
from manyhands.tasks.samples.batches import tensors_in
from manyhands.tasks.shapes import blocks_of
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.tensors import count_parameters, statistics_of

_COUNTER = "num_batches_tracked"
_FLOPS = "_manyhands_recomputed"
"""attribute of a block that is recomputed: the operations of its forward pass for one sample"""


class BlockCost(NamedTuple):
    """What the forward pass of a block needs for one sample."""

    flops: int = 0
    inside: int = 0
    """bytes that its backward pass needs besides its inputs"""
    freed: int = 0
    """how many fewer bytes it keeps until then if it is recomputed"""


@dataclass(frozen=True, kw_only=True)
class Recomputation:
    """The blocks of a task's model that are recomputed, and what that costs and saves."""

    blocks: Mapping[str, BlockCost]
    """by their names in the model"""
    share: float
    """of the operations of the forward pass, those in these blocks"""
    saved: int
    """bytes of the activations of a sample that are still saved"""
    draws: bool
    """see `Traits.draws`"""

    @classmethod
    def of(cls, model: nn.Module, forward: ForwardPass, *, draws: bool, flat: bool = False) -> "Recomputation":
        """From a forward pass of a model.

        ``flat``: whether workers call the `blocks_of` the model themselves, and not the sequences around them.
        """
        chosen = set(blocks_to_recompute(nn.Sequential(*blocks_of(model)) if flat else model))
        costs: dict[str, BlockCost] = {}
        outside: dict[int, int] = {}  # bytes by storage: what is saved outside the blocks, and their inputs
        last, samples = ForwardProgress(), forward.samples
        for call in forward.calls({name for name, block in model.named_modules() if block in chosen}):
            outside |= forward.saved_between(last, call.start)
            saved, last = forward.saved_between(call.start, call.end), call.end
            added = sum(size for storage, size in call.inputs.items() if storage not in outside | saved)
            outside |= call.inputs
            inside = sum(size for storage, size in saved.items() if storage not in outside)
            before = costs.get(call.name, BlockCost())  # a model may call a block several times
            costs[call.name] = BlockCost(
                before.flops + call.flops // samples,
                max(before.inside, inside // samples),
                before.freed + (inside - added) // samples,
            )
        outside |= forward.saved_between(last, forward.outputs)
        share = sum(cost.flops for cost in costs.values()) * samples / max(1, forward.outputs.flops)
        return cls(blocks=costs, share=share, saved=sum(outside.values()) // samples, draws=draws)

    @property
    def largest(self) -> int:
        """The bytes for each sample that a backward pass needs while it is in the largest block."""
        return max((cost.inside for cost in self.blocks.values()), default=0)

    def apply(self, model: nn.Module) -> nn.Module:
        """Change a model of the task so that it recomputes the blocks, and return it. Its copies do so, too."""
        for name, cost in self.blocks.items():
            block = model.get_submodule(name)
            if _FLOPS not in vars(block):
                kind: type = type(block)
                block.__class__ = _recomputing(kind, self.draws)
                setattr(block, _FLOPS, cost.flops)
        return model


def recomputed_flops(module: nn.Module) -> int:
    """The operations for one sample that the backward pass of a module repeats."""
    return sum(vars(block).get(_FLOPS, 0) for block in module.modules())


def blocks_to_recompute(model: nn.Module) -> list[nn.Module]:
    """The outermost members of a model's lists that consist of several layers.

    A single layer keeps little more than its inputs anyway. Embeddings and heads opt out: see `may_recompute`.
    """
    half = count_parameters(model) / 2

    def find(module: nn.Module) -> Iterator[nn.Module]:
        for child in module.children():
            if hasattr(child, "_orig_mod") or not may_recompute(child):  # compiled code does not call its blocks
                continue
            is_block = _is_list(module) and count_parameters(child) and list(child.children())
            if not is_block or isinstance(child, nn.ModuleList | nn.ModuleDict):
                yield from find(child)
            elif _is_list(child) or count_parameters(child) > half:  # a ResNet's stage, or an inner encoder
                yield from list(find(child)) or [child]
            else:
                yield child

    return list(dict.fromkeys(find(model)))


def _is_list(module: nn.Module) -> bool:
    return isinstance(module, nn.ModuleList | nn.ModuleDict | nn.Sequential)


@cache
def _recomputing(kind: Any, draws: bool) -> type[nn.Module]:
    """A subclass whose forward pass is a checkpoint. The model keeps its modules, and its tensors their names."""

    @wraps(kind.forward)
    def forward(block: nn.Module, /, *arguments: Any, **options: Any) -> Any:
        if not (block.training and torch.is_grad_enabled()):
            return kind.forward(block, *arguments, **options)
        from torch.utils.checkpoint import checkpoint

        given = [_without_cache(one) for one in (*arguments, *options.values())]
        snapshot = BlockSnapshot(block, tensors_in(given), draws)

        def run(*values: Any) -> Any:
            with snapshot.again() if snapshot.has_passed else nullcontext():
                snapshot.has_passed = True
                named = dict(zip(options, values[len(arguments) :], strict=True))
                return kind.forward(block, *values[: len(arguments)], **named)

        return checkpoint(run, *given, use_reentrant=False, preserve_rng_state=draws)

    return type(kind.__name__, (kind,), {"forward": forward, "__module__": kind.__module__})


def _without_cache(value: Any) -> Any:
    """None for the cache of keys and values of transformers, to which the second pass would add them again."""
    return None if hasattr(value, "get_seq_length") else value


def _without_graph(value: Any) -> Any:
    """A tensor that a layer has kept from an earlier step would hold on to that step, and so to all before it."""
    return value.detach().requires_grad_() if isinstance(value, Tensor) and value.grad_fn else value


class BlockSnapshot:
    """All that a pass through a block depends on besides its weights and the random numbers of torch, before it."""

    def __init__(self, block: nn.Module, inputs: Sequence[Tensor], draws: bool) -> None:
        self.has_passed = False
        self._name = type(block).__name__
        self._versions = [(tensor.detach(), tensor._version) for tensor in inputs]
        counters = [(layer, _COUNTER) for layer in block.modules() if layer._buffers.get(_COUNTER) is not None]
        places = dict.fromkeys([*((layer, name) for layer, name, _ in statistics_of(block)), *counters])
        self._statistics = {(layer, name): getattr(layer, name).detach().clone() for layer, name in places}
        self._attributes = {
            layer: {name: _without_graph(one) for name, one in vars(layer).items()} for layer in block.modules()
        }
        """such as the seed of a dropout, a count of steps, or a cache"""
        self._generators = (random.getstate(), np.random.get_state()) if draws else None

    @contextmanager
    def again(self) -> Iterator[None]:
        """Go back to this moment; afterwards, everything is as it is now."""
        if any(tensor._version != version for tensor, version in self._versions):
            raise RunError(
                f"the model changes the inputs of its block {self._name} in place, so they cannot be computed again: "
                "remove inplace=True or +=, or use --recompute none"
            )
        with ExitStack() as stack:
            for layer, attributes in self._attributes.items():
                stack.callback(setattr, layer, "__dict__", vars(layer))
                layer.__dict__ = dict(attributes)
            for (layer, name), values in self._statistics.items():
                now = getattr(layer, name)
                stack.callback(setattr, layer, name, now)
                earlier = values.clone()
                setattr(layer, name, nn.Parameter(earlier, False) if isinstance(now, nn.Parameter) else earlier)
            if self._generators:
                stack.callback(random.setstate, random.getstate())
                stack.callback(np.random.set_state, np.random.get_state())
                random.setstate(self._generators[0])
                np.random.set_state(self._generators[1])
            yield
