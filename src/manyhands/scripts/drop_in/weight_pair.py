"""Lets a script see the shared weights, while its worker trains weights of its own."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Literal
from zlib import crc32

import torch
from torch import Tensor

from manyhands.scripts.distribute.start.first_weights import take_first_weights
from manyhands.scripts.distribute.steps.flat import FlatVector, VectorWindow
from manyhands.scripts.distribute.steps.parts import places_in
from manyhands.scripts.distribute.steps.weights import crc_of
from manyhands.scripts.distribute.torch_private import copy_each, differences, shares_storage, version_of
from manyhands.scripts.distribute.watchers.probes import watch_loading
from manyhands.scripts.distribute.worker import Worker
from manyhands.updates import chunks
from manyhands.utils.pytorch.tensors import same_bits

Purpose = Literal["forward", "backward", "update", "exchange"]
BETWEEN_CHECKS = 16
"""steps between two looks at the own weights, which the script never sees"""
RARE = 100
"""steps without a change of a tensor, after which a change counts as loading"""
FREQUENT_CHANGE = (
    "the script often changes weights outside of optimizer.step(). The weights that a host trains get the same change, "
    "but they are a few steps ahead, and so can pass a bound: if they must not, use the strategy all-reduce"
)
UNEQUAL_CHANGE = (
    "the script has changed weights outside of optimizer.step(), but not to the same values at all ranks, so the "
    "change counts as one host's progress: make the same change at all ranks, or use the strategy all-reduce"
)


class WeightPair:
    """The model's tensors have the worker's *own* values while some purpose holds them, and else the *shown* ones.

    Changing between the two copies only the tensors whose memory the script knows under another name, as in a
    ``state_dict`` that it keeps. The shown values are the strategy's shared weights, as of the last
    exchange. If the script changes them, as when it loads or clamps, the own ones get that change too. So do the
    shared ones, if all ranks have made it. A third copy finds such changes, since torch misses those through ``.data``.
    """

    def __init__(self, worker: Worker) -> None:
        self._worker, self._weights = worker, worker.weights
        self._weights.release()  # its views would count as aliases
        self._has_alias = list(map(shares_storage, self._weights.tensors()))
        """also true of the weights of an RNN that cuDNN keeps in one block"""
        shown = [tensor.data for tensor in self._weights.tensors()]
        self._aside = [tensor.clone() for tensor in shown]
        """the values that are not in the model"""
        self._seen = [tensor.clone() for tensor in shown]
        """the shown values, without the changes that are still to be taken"""
        self._seen_vector = FlatVector(self._seen, self._weights.orders)
        self._places = places_in(self._weights.part.place, tuple(tuple(tensor.shape) for tensor in shown))
        self._holds = Counter[Purpose]()
        self._marks: list[tuple[int, int]] = []
        """of the shown values on a GPU, when they came into the model"""
        self._is_ruined = False
        """whether the last check has found own values that are not finite"""
        self._has_own = True  # they keep the original memory, because a CUDA graph may have captured its addresses
        self._switch()
        self._changed: set[int] = set()
        """the numbers of the tensors that the script has changed since the last exchange"""
        self._changed_at: dict[int, int] = {}
        """the step of each tensor's last change"""
        self._is_loading = self._has_replaced = False
        self._is_behind = False
        """whether the shown values still have a change of this rank's own, and therefore lack the last exchange"""
        watch_loading(self._weights, self._note_loading, worker.hooks)

    # ---- which values the model has

    def hold(self, purpose: Purpose) -> None:
        self._holds[purpose] += 1
        self._switch()

    def let_go(self, purpose: Purpose) -> None:
        self._holds -= Counter([purpose])
        self._switch()

    @contextmanager
    def holding(self, purpose: Purpose) -> Iterator[None]:
        self.hold(purpose)
        try:
            yield
        finally:
            self.let_go(purpose)

    def is_held_for(self, purpose: Purpose) -> bool:
        return purpose in self._holds

    def reset(self) -> None:
        """Show the shared values, even if an exception has ended a pass or an update."""
        self._holds.clear()
        self._switch()

    def close(self) -> None:
        """Leave the model with the shown values. Parameters get their original memory back, if it still suits them."""
        self.reset()
        self._weights.release()
        for shown, own, has_stayed in zip(self._weights.parameters, self._aside, self._has_alias, strict=False):
            if not (has_stayed or shares_storage(shown)) and _form(shown) == _form(own):
                shown.data = own.copy_(shown.data)

    def _switch(self) -> None:
        if self._has_own == bool(self._holds):
            return
        self._has_own = not self._has_own
        torch.clear_autocast_cache()  # it has 16-bit copies of the other values
        for number, tensor in enumerate(self._weights.tensors()):
            wanted = self._aside[number]
            if self._has_alias[number]:
                self._aside[number] = tensor.data.clone()
                tensor.data.copy_(wanted)
            else:
                self._aside[number] = tensor.data
                tensor.data = wanted
        if not self._has_own and self._weights.device.type != "cpu":
            self._marks = self._present_marks()

    def _present_marks(self) -> list[tuple[int, int]]:
        return [(version_of(tensor), tensor.data_ptr()) for tensor in self._weights.tensors()]

    def _shown_and_own(self) -> tuple[Sequence[Tensor], Sequence[Tensor]]:
        in_model = [tensor.data for tensor in self._weights.tensors()]
        return (self._aside, in_model) if self._has_own else (in_model, self._aside)

    # ---- what the script does to the shown values

    def _note_loading(self, *_: object) -> None:
        self._is_loading = not self._has_own

    def before_pass(self) -> None:
        """Take the script's changes. That waits for a GPU, so there it needs a sign of one.

        A rare change through ``.data`` leaves no sign, and reaches the own values at the end of the backward pass.
        """
        changes_often = self._worker.done - max(self._changed_at.values(), default=-RARE) < RARE
        if not self._marks or self._is_loading or changes_often or self._marks != self._present_marks():
            self.take_changes()

    def take_changes(self) -> bool:
        """Give the own values what the script has changed, and return whether there was any. This waits for nobody.

        What it has loaded, or changes only now and then, replaces the own values. Frequent changes are added, so that a
        script can clamp or decay its weights in each step without losing the progress that is not shared yet.
        """
        (shown, own), is_loaded, step = self._shown_and_own(), self._is_loading, self._worker.done
        changed, ruined = _compare(shown, self._seen, own if is_loaded or step % BETWEEN_CHECKS == 0 else [])
        self._is_ruined = bool(set(ruined) - set(changed)) and not is_loaded
        for number in changed:
            is_norm = self._weights.is_norm_statistic(number)
            is_replaced = is_loaded or step - self._changed_at.get(number, -RARE) >= RARE
            if is_replaced or is_norm:
                own[number].copy_(shown[number])
            else:
                moved = own[number] + (shown[number] - self._seen[number])
                own[number].copy_(shown[number].where(own[number] == self._seen[number], moved))
            self._seen[number].copy_(shown[number])
            self._changed_at[number] = step
            if is_loaded or not is_norm:  # any rank may call the model in training mode, without gradients
                self._changed.add(number)
                self._has_replaced |= is_replaced
        for number in ruined if is_loaded else ():  # the shared weights may never have been ruined
            own[number].copy_(shown[number])
        self._is_loading = False
        return bool(changed)

    def _share_changes(self) -> bool:
        """Give the shared weights the changes that all ranks have made. Returns whether all have changed something.

        Other changes count as progress. So does what the shared weights had gained since they were shown.
        """
        count = len(self._weights.parameters)
        parameters = sorted(number for number in self._changed if number < count)
        checksum = crc32(repr([(number, crc_of(self._seen[number])) for number in parameters]).encode())
        buffers = [(number, crc_of(self._seen[number])) for number in sorted(self._changed) if number >= count]
        own = checksum, self._has_replaced, buffers
        with self._worker.node.waiting_for_all():
            told = self._worker.job.gather_if_all_come("a change of the weights", json.dumps(own))
            if told is None:
                self._worker.warn(UNEQUAL_CHANGE)
                return False
            checksums, have_replaced, all_buffers = zip(*map(json.loads, told), strict=True)
            self._share_buffers(all_buffers)
        if len(set(checksums)) > 1:
            self._is_behind = True
            return True
        if any(have_replaced):
            kept = self._shared[self._weights.layout.parameters :]
            before = kept.clone()  # the own statistics, which would take their place, differ since the forward pass
            self._worker.step.rebase([self._places[number] for number in parameters])
            kept.copy_(before)
        elif parameters:
            self._worker.warn.for_all(FREQUENT_CHANGE)
        self._make_shared(parameters)
        return True

    def _share_buffers(self, changed: Sequence[list[tuple[int, int]]]) -> None:
        """Give all ranks the values of rank 0, as DDP does. ``changed``: each rank's numbers and checksums."""
        numbers = sorted({number for of_rank in changed for number, _ in of_rank})
        if any(of_rank != changed[0] for of_rank in changed):
            shown, _ = self._shown_and_own()
            take_first_weights(self._worker.job, self._weights.ranks, [shown[number] for number in numbers])
            self.take_changes()
        self._make_shared(numbers)

    def _make_shared(self, numbers: Sequence[int]) -> None:
        part = VectorWindow(self._seen_vector, self._weights.part.place)
        for place in (self._places[number] for number in numbers):
            if place.start < place.stop:
                self._shared[place] = part[place]

    # ---- exchanges

    @property
    def _shared(self) -> Tensor:
        shared = self._worker.node.storage.shared_weights
        assert shared is not None
        return shared

    @contextmanager
    def updating_shown(self) -> Iterator[bool]:
        """Show the shared weights as they are after this block. All ranks must enter it at the same step.

        Yields whether the ranks have met, because the script has changed weights at all of them.
        """
        with self.holding("exchange"):
            self.take_changes()
            self._is_behind = False
            have_met = bool(self._changed) and self._share_changes()
            self._changed, self._has_replaced = set(), False
            yield have_met
            if not self._is_behind:
                self._show_shared()
            if self._is_ruined:
                self._worker.warn(
                    f"the weights of rank {self._worker.node.rank} are not finite, so its host contributes nothing to "
                    "the shared ones: skip steps whose gradient is not finite, or use a smaller learning rate"
                )

    def after_update(self) -> None:
        """Show the last exchange if that had to wait.

        Methods such as SAM move the weights for a pass, and then put a copy back. That would have undone the exchange.
        """
        if not self._is_behind:
            return
        if not self.take_changes():
            self._worker.warn.for_all(UNEQUAL_CHANGE)
        self._changed, self._has_replaced, self._is_behind = set(), False, False
        self._show_shared()

    def _show_shared(self) -> None:
        self._seen_vector[self._weights.part.place] = self._shared
        if self._weights.is_divided:
            self._weights.gather(self._seen_vector)
        copy_each(list(self._shown_and_own()[0]), self._seen)


def _form(tensor: Tensor) -> tuple[object, ...]:
    return tensor.device, tensor.dtype, tensor.shape, tensor.stride()


def _compare(shown: Sequence[Tensor], seen: Sequence[Tensor], own: Sequence[Tensor]) -> tuple[list[int], list[int]]:
    """Return the numbers of the ``shown`` tensors that differ from the ``seen``, and of ``own`` that are not finite."""
    if shown[0].is_cpu:
        flags = [not same_bits(*pair) for pair in zip(shown, seen, strict=True)]
        flags += differences(own, own, chunks.GPU_CHUNK)
    else:
        flags = differences([*shown, *own], [*seen, *own], chunks.GPU_CHUNK)
    return _numbers_of(flags[: len(shown)]), _numbers_of(flags[len(shown) :])


def _numbers_of(flags: Sequence[bool]) -> list[int]:
    return [number for number, flag in enumerate(flags) if flag]
