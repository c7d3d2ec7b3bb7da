"""Notices weights that a script loads, as in a rollback. A strategy must not take them for progress."""

import json
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from manyhands.scripts.distribute.start.checks import parameters_of
from manyhands.scripts.distribute.steps.flat import FlatVector
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.weights import SharedWeights, crc_of
from manyhands.scripts.distribute.watchers.watcher import RunWarnings, StepView, StepWatcher

PROBES = 16
"""numbers of each parameter that are compared"""
GOLDEN_CUT = 0.618
UNUSUAL = 10
"""how much larger than the script's routine changes a change must be to count as loading"""
ROUNDING = 0.05
"""the share of a change by which it may differ from a multiple of the weights, and still count as scaling"""
CHANCE = 3.3
"""standard deviations by which noise may be correlated with something else"""


class LoadWatcher(StepWatcher):
    """Finds the parameters that all ranks have replaced by the same values, outside of the optimizer.

    ``gather``: `ScriptJob.gather_if_all_come`. ``hooks``: closes when the run finishes.
    """

    def __init__(
        self,
        node: ScriptNode,
        optimizer: Optimizer,
        gather: Callable[[str, str], list[str] | None],
        warn: RunWarnings,
        hooks: ExitStack,
    ) -> None:
        self._node, self._weights = node, node.shared
        self._optimizer, self._gather, self._warn = optimizer, gather, warn
        self.probes: WeightProbes | None = None
        """None if the strategy remembers no weights, so that the script may change them freely"""
        self._changed: list[bool] | None = None
        """what `have_changed` has found at this rank"""
        self._loaded_at: int | None = None
        """the step after which the script has last called ``load_state_dict``"""
        watch_loading(self._weights, self._before_loading, hooks)

    def follow_strategy(self) -> None:
        """Make or drop the probes, as the node's present strategy needs."""
        if self._node.capabilities.keeps_replicas_equal:
            self.probes = None
        elif not self.probes:
            self.probes = WeightProbes(self._weights, parameters_of(self._optimizer))
        self.is_done = not self.probes

    def after_step(self, step: StepView) -> None:
        if self.probes and not step.has_exchanged:  # otherwise the probes have just looked
            self.probes.remember()

    def after_change(self, *, is_exchange: bool) -> None:
        if self.probes and is_exchange:
            self.probes.remember_exchange()
        elif self.probes:
            self.probes.remember()

    def _before_loading(self, *_: object) -> None:
        self._loaded_at = self._node.done
        if self.probes:
            self.probes.before_loading()

    def seems_loaded(self) -> bool:
        """Whether this rank has loaded weights since the last step. This changes nothing, and waits for nobody."""
        return self.probes.seem_replaced() if self.probes else self._loaded_at == self._node.done

    def have_changed(self, *, may_wait: bool) -> bool:
        """Whether the script seems to have replaced this worker's weights since the last look. Then call `confirm`.

        ``may_wait``: whether the optimizer's step follows. A look that would hold up a GPU is then left to that step.
        """
        if not self.probes:
            return False
        is_urgent = self.probes.has_loaded or self._node.capabilities.may_move_before_gradient
        if may_wait and not is_urgent and not self._weights.can_read_without_sync:
            return False
        self._changed = self.probes.replaced()
        has_changed = self._changed is not None
        return self._weights.ranks.any(has_changed) if self._weights.is_sharded else has_changed

    def confirm(self, has_gradient: bool) -> list[bool]:
        """Return for each parameter whether all ranks have loaded it. Other changes count as progress, with a warning.

        Before the first gradient, the script may load whatever it likes.
        """
        assert self.probes
        node, changed = self._node, self._changed or [False] * len(self._weights.parameters)
        if not (node.done or has_gradient or node.has_sent):
            return [True] * len(changed)
        loaded = self._loaded_by_all(changed, self.probes.before_noise)
        if loaded is None:
            self.probes.accept(changed)
            return [False] * len(changed)
        for name in node.assumed_anchors if node.done and any(loaded) else ():
            self._warn.for_all(
                f"{node.strategy.name} keeps {name!r}, which began as the weights, so it gets the loaded weights "
                "too: give node.kept role='anchor' to confirm that, or role='other' to prevent it"
            )
        is_routine = [has_changed and not is_loaded for has_changed, is_loaded in zip(changed, loaded, strict=True)]
        if any(is_routine):
            self.probes.accept(is_routine)
            self._warn(
                "the script has changed weights outside of optimizer.step(), but not to the same values at all ranks, "
                "so the change counts as progress: to load weights, load the same at all ranks after the same step"
            )
        return loaded

    def _loaded_by_all(self, changed: list[bool], before_noise: int | None) -> list[bool] | None:
        """Return for each parameter whether all ranks have replaced it by the same values.

        None if they have added noise to weights that were equal, so that equal values are no sign of loading.
        """
        own = json.dumps([changed, list(map(crc_of, self._weights.parameters)), before_noise])
        with self._node.waiting_for_all():
            told = self._gather("the loading of weights", own)
        if told is None:
            return [False] * len(changed)
        changes, sums, earlier = zip(*map(json.loads, told), strict=True)
        if None not in earlier and self._weights.are_replicas_equal(earlier):
            return None
        is_same = [self._weights.are_replicas_equal(by_rank) for by_rank in zip(*sums, strict=True)]
        if all(is_same):  # the probes may have missed a change
            return is_same
        return [same and any(by_rank) for same, *by_rank in zip(is_same, *changes, strict=True)]


def watch_loading(weights: SharedWeights, watcher: Callable[..., None], hooks: ExitStack) -> None:
    """Call the ``watcher`` before ``load_state_dict`` changes some of the trained parameters.

    It gets the arguments of PyTorch's hook, which begin with the layer, the state, and the layer's prefix in that.
    """
    shared = set(weights.parameters)
    for layer in weights.model.modules():
        if shared & set(layer.parameters(recurse=False)):
            hooks.enter_context(layer.register_load_state_dict_pre_hook(LayerHook(watcher)))  # type: ignore[no-untyped-call]


class WeightProbes:
    """A few numbers of each parameter, which show what the script has changed since `remember`.

    Loading changes all numbers of a tensor, and is rare. Clamping and pruning change only some. Noise and weight decay
    change all, but by a similar amount in each step. ``optimized``: the parameters that no second optimizer changes.

    Sparse or rounded steps leave many numbers as they are, so after ``load_state_dict`` any change counts.
    """

    def __init__(self, weights: SharedWeights, optimized: Sequence[Tensor]) -> None:
        self._weights = weights
        self._watched: WeakKeyDictionary[FlatVector, list[Tensor]] = WeakKeyDictionary()
        sizes = torch.tensor(list(map(len, self._views())), dtype=torch.int64, device="cpu")
        places = (sizes.cumsum(0) - sizes)[:, None] + torch.arange(PROBES, device="cpu") % sizes.clamp(min=1)[:, None]
        self._places = places.clamp(max=int(sizes.sum()) - 1).to(weights.device)
        """of each parameter's probes among the `_views`. Small parameters repeat theirs"""
        self._is_large = sizes >= PROBES
        own = set(optimized)
        is_optimized = [parameter in own for parameter in weights.parameters]
        self._is_optimized = torch.tensor(is_optimized, dtype=torch.bool, device="cpu")
        self.usual = self._change = torch.zeros(len(sizes), dtype=torch.float32, device="cpu")
        """for each parameter, the largest change that was part of the training, float32 [parameters]"""
        self.before_noise: int | None = None
        """if what `replaced` has found looks like added noise: a checksum of the weights without it"""
        self.remember()
        self._first = self._exchanged = self._exchanged_before = self._values

    def remember(self) -> None:
        """Take the weights as they are now."""
        self._values = self._look()
        self.has_loaded = False
        """whether the script has called ``load_state_dict`` since"""
        self._sums: list[int] | None = None
        """of the parameters before ``load_state_dict``, unless the script had changed them already"""

    def remember_exchange(self) -> None:
        """Like `remember`, after the strategy has changed them."""
        self.remember()
        self._exchanged_before, self._exchanged = self._exchanged, self._values

    def _look(self) -> Tensor:
        views = self._watched.get(self._weights.flat()) or self._views()
        return torch.cat(views)[self._places].float().nan_to_num_(torch.finfo(torch.float32).max)

    def _views(self) -> list[Tensor]:
        """Pick the probes of each parameter. They are kept if they are views of its memory."""
        vector = self._weights.flat()
        tensors = vector.tensors[: len(self._weights.parameters)]
        views = list(map(_spread_numbers, tensors))
        if all(tensor.dim() == 1 for tensor in tensors):
            self._watched[vector] = views
        return views

    def before_loading(self) -> None:
        """Note that the script is about to call ``load_state_dict``."""
        if self.has_loaded:
            return
        self.has_loaded = True
        if self._look().equal(self._values):
            self._sums = list(map(crc_of, self._weights.parameters))

    def seem_replaced(self) -> bool:
        """Whether the weights look loaded since `remember`. Unlike `replaced`, this changes nothing."""
        if self._sums is not None:
            return self._sums != list(map(crc_of, self._weights.parameters))
        before, now = self._values, self._look()
        if now.equal(before):
            return False
        return self.has_loaded or (not _is_scaled(before, now) and self._is_unusual((now - before).abs().cpu()))

    def _is_unusual(self, distances: Tensor) -> bool:
        """Whether a change of the probes, float32 [parameters, PROBES], is beyond the script's routine."""
        is_suspect = (distances.all(1) & (distances.amax(1) > UNUSUAL * self.usual))[self._is_optimized]
        return bool((is_suspect & self._is_large[self._is_optimized]).any() or is_suspect.all())

    def replaced(self) -> list[bool] | None:
        """Return for each parameter whether it has changed, if the script seems to have loaded weights; else None."""
        before, has_loaded, sums = self._values, self.has_loaded, self._sums
        self.remember()
        self.before_noise = None
        if has_loaded:
            self._change = torch.zeros_like(self.usual)  # loading never makes a change usual
            changed = (self._values != before).any(1).tolist()
            if sums:
                changed = [
                    crc_of(parameter) != crc for parameter, crc in zip(self._weights.parameters, sums, strict=True)
                ]
            return changed if any(changed) else None
        if self._values.equal(before) or _is_scaled(before, self._values):
            return None
        distances = (self._values - before).abs().cpu()
        self._change = distances.amax(1)
        if self._is_unusual(distances):
            self.before_noise = crc_of(before) if self._is_noise(before) else None
            return self._change.bool().tolist()
        self.usual = self.usual.maximum(self._change)
        return None

    def _is_noise(self, before: Tensor) -> bool:
        """Whether the change is unrelated to the weights and to their path. A rollback goes back along that."""
        unique: Any = np.unique(self._places.cpu().numpy(), return_index=True)[1]
        paths = before - self._first, before - self._exchanged_before
        rows = torch.stack([self._values - before, torch.ones_like(before), before, *paths]).flatten(1).cpu()[:, unique]
        change, *others = rows[:, rows[0] != 0].double()
        if len(change) <= CHANCE**2:
            return False
        limit = CHANCE / len(change) ** 0.5 * change.norm()
        return all(change.dot(other).abs() <= limit * other.norm() for other in others)

    def accept(self, is_routine: Sequence[bool]) -> None:
        """Count what `replaced` has found in these parameters as a part of the training."""
        self.usual = self.usual.maximum(self._change.where(torch.tensor(is_routine, dtype=torch.bool, device="cpu"), 0))


class LayerHook:
    """Passes its arguments on to a ``watcher``."""

    def __init__(self, watcher: Callable[..., None]) -> None:
        self._watcher = watcher

    def __call__(self, *arguments: object) -> None:
        self._watcher(*arguments)

    def __reduce__(self) -> tuple[object, ...]:
        """A copy or a pickle of the model gets a built-in that ignores its arguments, and so needs no manyhands."""
        return getattr, ("", "__init__")


def _spread_numbers(tensor: Tensor) -> Tensor:
    """At most `PROBES` numbers from all over a tensor; of a vector, a view. Their distance is not that of its rows."""
    distance = max(1, int(tensor.numel() / (PROBES + GOLDEN_CUT)))
    if tensor.dim() == 1:
        return tensor[distance // 2 :: distance][:PROBES]
    places = torch.arange(distance // 2, tensor.numel(), distance, device=tensor.device)[:PROBES]
    return tensor[torch.unravel_index(places, tensor.shape)]


def _is_scaled(before: Tensor, after: Tensor) -> bool:
    """Whether each changed parameter is a positive multiple of what it was. Both are float32 [parameters, PROBES]."""
    has_changed = (before != after).any(1)
    before, after = before[has_changed], after[has_changed]
    if (before == before[:, :1]).all():  # any constant is a multiple of another
        return False
    change = after - before
    growth = (change * before).sum(1, keepdim=True) / before.square().sum(1, keepdim=True)
    is_multiple = (change - growth * before).norm(dim=1) <= ROUNDING * change.norm(dim=1)
    return bool(is_multiple.all() and (growth > -1).all())
