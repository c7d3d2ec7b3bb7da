"""Rounds each contribution once, although a script accumulates gradients over passes that are all averaged.

Such a gradient still holds the last mean. Each rank subtracts as much of that mean as it finds there, and sends this
*share* as a note. All ranks add the mean of the shares back, so they stay equal whatever the script has done.

A rank keeps the means of a parameter once it has seen its gradient survive. Until then its note is NaN, which tells the
others not to rely on this mean. So the ranks need no vote, and a GPU computes the shares by itself.
"""

import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

SURVIVORS = "update/survivors"
"""the entry of a node's state that says of each parameter whether its gradient has ever survived an exchange"""


class Accumulation:
    """The last means of these parameters. ``local`` returns this rank's numbers of a gradient."""

    def __init__(
        self, parameters: Sequence[Tensor], state: dict[str, Tensor], local: Callable[[Tensor], Tensor]
    ) -> None:
        self._parameters, self._state, self._local = parameters, state, local
        self._means: dict[int, Tensor] = {}
        """by the number of the parameter; all ranks have the same one, or else zeros"""
        self._shares: dict[int, Tensor] = {}
        self.has_new_means = False
        """set this after each exchange"""

    def watch(self) -> None:
        """Call `note_gradient` before autograd adds to a gradient, for as long as this object lives."""
        trained = ((number, one) for number, one in enumerate(self._parameters) if one.requires_grad and one.numel())
        self._accumulators = {number: get_gradient_edge(parameter).node for number, parameter in trained}
        hooks, note = ExitStack(), partial(Accumulation.note_gradient, weakref.proxy(self))
        for number, accumulator in self._accumulators.items():
            hooks.enter_context(accumulator.register_prehook(partial(note, number)))
        weakref.finalize(self, hooks.close)

    @torch.no_grad()
    def note_gradient(self, number: int, *_: object) -> None:
        """Look at a parameter's gradient before a backward pass adds to it."""
        if self.has_new_means:
            self.has_new_means = False
            self._find_survivors()
        if number in self._means:
            was_there = self._shares.get(number, 1) != 0  # otherwise only passes under no_sync have made it
            self._shares[number] = _share(self._means[number], self._gradient(number)) * was_there

    def _gradient(self, number: int) -> Tensor | None:
        gradient = self._parameters[number].grad
        return None if gradient is None or gradient.is_sparse else self._local(gradient)

    def _find_survivors(self) -> None:
        """Look for gradients that are not zero. This waits for a GPU only if the script clears them in place."""
        unknown = {number: self._gradient(number) for number in range(len(self._parameters))}
        present = {number: one for number, one in unknown.items() if one is not None and number not in self._means}
        if present and (found := torch.stack([one.any() for one in present.values()]).cpu()).any():
            survivors = torch.zeros(len(self._parameters), dtype=torch.bool, device="cpu")
            self._state.setdefault(SURVIVORS, survivors)[list(present)] |= found

    def subtract(self, numbers: Sequence[int], gradients: Callable[[], Sequence[Tensor]], notes: Tensor) -> None:
        """Leave only what is new in the gradients of these parameters, and write their notes."""
        notes.fill_(torch.nan)
        if SURVIVORS not in self._state and not self._means:
            return
        for place, (number, gradient) in enumerate(zip(numbers, gradients(), strict=True)):
            if (mean := self._means.get(number)) is not None:
                noted = self._shares.pop(number, None)  # the script may have cleared the gradient since then
                share = _share(mean, gradient) if noted is None else noted * gradient.any()
                notes[place] = share
                gradient.addcmul_(mean, share, value=-1)
            elif SURVIVORS in self._state and self._state[SURVIVORS][number]:
                notes[place], self._means[number] = 0, torch.zeros_like(gradient)

    def add_back(self, numbers: Sequence[int], gradients: Callable[[], Sequence[Tensor]], notes: Tensor) -> None:
        """Complete the mean of these gradients, given the mean of their notes, and keep it."""
        if not self._means:
            return
        for number, gradient, share in zip(numbers, gradients(), notes, strict=True):
            if (mean := self._means.get(number)) is not None:
                gradient.addcmul_(mean, share.nan_to_num(0))
                torch.nan_to_num(gradient, 0, 0, 0, out=mean).mul_(share.isfinite())


def _share(mean: Tensor, gradient: Tensor | None) -> Tensor:
    """Return the multiple of a mean that is closest to a gradient: 1 if it has survived, and 0 if it was cleared."""
    if gradient is None:
        return mean.new_zeros((), dtype=torch.float32)
    mean = mean.float()
    return ((mean * gradient).sum() / (mean * mean).sum()).float().nan_to_num(0, 0, 0)
