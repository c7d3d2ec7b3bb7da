"""The weights as the strategy of one rank sees them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from manyhands.scripts.distribute.steps.flat import FlatVector, VectorWindow, absolute, relative
from manyhands.scripts.distribute.torch_private import shares_storage, version_of


class WeightsPart:
    """A `Sliced` vector: this ``place`` of the model's weights. Use it only while it is `opened`.

    Slices come from the model, and go straight back to it. Only a strategy that asks for the `whole` vector gets a
    float32 copy, which lasts while it has a reference to it. A ``master`` copy always lasts. It keeps what tensors of
    16 bits lose by rounding, so that many small changes add up.
    """

    def __init__(self, model: Callable[[], FlatVector], place: slice, *, has_master: bool) -> None:
        self._flatten, self.place = model, place
        self._flat: FlatVector | None = None
        self.master = self._copy = model()[place] if has_master else None
        self._version = 0
        self.has_written = False
        """whether a slice has gone to the model since the part was opened"""
        self.is_used = has_master
        """whether the strategy has looked at the weights since then, or has a copy. If not, closing does nothing"""

    def __len__(self) -> int:
        return int(self.place.stop - self.place.start)

    def __getitem__(self, place: slice) -> Tensor:
        return self._model().borrow(absolute(place, self.place)) if self._copy is None else self._copy[place]

    def __setitem__(self, place: slice, numbers: Tensor) -> None:
        if self._copy is None:
            self._model()[absolute(place, self.place)], self.has_written = numbers, True
        else:
            self._copy[place] = numbers

    def views(self, place: slice) -> list[Tensor] | None:
        """See `views_of`."""
        if self._copy is not None:
            return [self._copy[place]]
        self.has_written = True
        return self._model().views(absolute(place, self.place))

    @property
    def in_model(self) -> VectorWindow:
        """The model's own values, which get the changes of the `whole` vector only at the end of `opened`."""
        return VectorWindow(self._model(), self.place)

    def _model(self) -> FlatVector:
        if self._flat is None:
            self._flat, self.is_used = self._flatten(), True
        return self._flat

    def whole(self) -> Tensor:
        if self._copy is None:
            self._copy = self.in_model[:]
            self._version = version_of(self._copy)
        return self._copy.view(-1)  # a new view, by which `close` sees whether the strategy has kept it

    @property
    def is_changed(self) -> bool:
        return self.has_written or (self._copy is not None and version_of(self._copy) != self._version)

    @contextmanager
    def opened(self) -> Iterator[None]:
        self.open()
        yield
        self.close()

    def open(self) -> None:
        """Take note of what the script has done to the model."""
        self._flat, self.has_written = None, False
        if self._copy is None:
            return
        model = self._flatten()
        for piece in model.pieces(self.place):
            copied, present = self._copy[relative(piece, self.place)], model.exact(piece).to(model.device)
            if self.master is not None and present.itemsize < 4:
                finer = present + (copied - copied.to(present.dtype))
                present = torch.where(finer.to(present.dtype) == present, finer, present)
            copied.copy_(present)
        self._version = version_of(self._copy)

    def close(self) -> None:
        """Give the model the changes, also those through ``.data``, which `is_changed` misses."""
        if self._copy is not None:
            self.in_model[:] = self._copy
            if not shares_storage(self._copy):
                self._copy = self.master
        self._flat, self.has_written, self.is_used = None, False, self._copy is not None
