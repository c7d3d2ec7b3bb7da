"""With ZeRO: the memory for the weights that a worker has gathered, and its shares of the frozen ones."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from manyhands.learner.inspection.activations import storage_of
from manyhands.learner.parallel.empty_weights import absent
from manyhands.learner.parallel.route import Storages
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.dispatch_modes import EagerDispatchMode
from manyhands.utils.pytorch.spill import release_pages
from manyhands.utils.pytorch.tensors import bytes_of, shard

ALIGNMENT = 64
"""bytes, as torch aligns tensors: kernels can round differently at other addresses"""


class Gathered:
    """A vector for each chunk. It keeps its storage, so a backward pass finds the weights when they are here again.

    The chunks that come ``in_turns`` have the same storage, which saves allocating it for each pass.
    """

    def __init__(
        self, sizes: Sequence[int], dtype: torch.dtype, device: torch.device, in_turns: Collection[int]
    ) -> None:
        self._sizes, self._in_turns = sizes, in_turns
        self._empty = partial(torch.empty, dtype=dtype, device=device)
        self.vectors: dict[int, Tensor] = {}
        """of the chunks that were ever here"""
        self._common: Tensor | None = None

    def fill(self, number: int, shares: Sequence[Tensor]) -> Tensor:
        """The vector of a chunk, with the shares of all workers in it. They may be there already."""
        vector = self.room_for(number)
        for place, share in zip(vector.split_with_sizes([len(share) for share in shares]), shares, strict=True):
            place.copy_(share)
        return vector

    def room_for(self, number: int) -> Tensor:
        """The vector of a chunk, with its memory."""
        if number not in self.vectors:
            self.vectors[number] = self._new(number)
        vector = self.vectors[number]
        if number not in self._in_turns and vector.untyped_storage().nbytes() < vector.nbytes:
            vector.untyped_storage().resize_(vector.nbytes)
        return vector

    def _new(self, number: int) -> Tensor:
        if number not in self._in_turns:
            return self._empty(self._sizes[number])
        if self._common is None:
            self._common = self._empty(max(self._sizes[each] for each in self._in_turns))
        return self._common[: self._sizes[number]]

    def free(self, number: int) -> None:
        if number not in self._in_turns:
            self.vectors[number].untyped_storage().resize_(0)

    def is_common(self, tensor: Tensor) -> bool:
        """Whether a tensor is in the storage that chunks use in turns."""
        return self._common is not None and storage_of(tensor) == storage_of(self._common)


class FrozenShares:
    """One worker's share of the frozen ``matrices`` of each chunk. They travel as bytes, and so keep their types."""

    def __init__(
        self,
        matrices: Sequence[Sequence[Tensor]],
        sharing: tuple[int, int],
        device: torch.device,
        in_turns: Collection[int],
    ) -> None:
        self.matrices, self._device = matrices, device
        self._starts = [[0, *accumulate(one.nbytes + -one.nbytes % ALIGNMENT for one in own)] for own in matrices]
        self.sizes = [starts[-1] for starts in self._starts]
        """the bytes of each chunk"""
        self.shards = [shard(size, *sharing) for size in self.sizes]
        self.shares: list[Tensor] = []
        """of each chunk, uint8"""
        self.gathered = Gathered(self.sizes, torch.uint8, device, in_turns)

    def keep(self, values: Mapping[Tensor, Tensor]) -> None:
        """Take the shares from the values of each matrix."""
        self.shares = [torch.zeros(own.stop - own.start, dtype=torch.uint8, device=self._device) for own in self.shards]
        for matrices, starts, own, share in zip(self.matrices, self._starts, self.shards, self.shares, strict=True):
            for matrix, start in zip(matrices, starts, strict=False):
                first, end = max(start, own.start), min(start + matrix.nbytes, own.stop)
                if first < end:
                    content = bytes_of(values[matrix])[first - start : end - start]
                    share[first - own.start : end - own.start].copy_(content)
                    release_pages()

    def bind(self, number: int, shares: Sequence[Tensor]) -> None:
        """Give the matrices of a chunk their values, from the shares of all workers."""
        vector = self.gathered.fill(number, shares)
        for matrix, start in zip(self.matrices[number], self._starts[number], strict=False):
            matrix.data = vector[start : start + matrix.nbytes].view(matrix.dtype).view(matrix.shape)

    def free(self, number: int, *, check: bool) -> None:
        """``check``: raise RunError if the model has changed a matrix. On a GPU, which would have to wait for a
        comparison, that does not see changes through ``.data``."""
        vector, matrices = self.gathered.vectors[number], self.matrices[number]
        if check and (
            any(matrix._version for matrix in matrices)
            or (vector.is_cpu and not all(storage_of(matrix) == storage_of(vector) for matrix in matrices))
            or (vector.is_cpu and not vector[self.shards[number]].equal(self.shares[number]))
        ):
            raise RunError(
                "the model has changed a frozen parameter, of which each worker keeps only a share: name it in "
                "statistics= of the task, or use --strategy.stage 2"
            )
        for matrix in matrices:
            matrix.data = absent(matrix)
        self.gathered.free(number)


@contextmanager
def rounding_again(*gathered: Gathered) -> Iterator[None]:
    """Let a forward pass forget the copies that autocast makes of these weights. Its backward pass makes new ones.

    Otherwise, each worker would have the whole model in 16 bits at the end of a forward pass.
    """
    casts = _Casts(gathered)
    count, _ = torch._C._autograd._top_saved_tensors_default_hooks(False) or (Tensor.detach, None)

    def save(tensor: Tensor) -> Callable[[], Tensor]:
        saved: Tensor = count(tensor)
        if tensor._version or not (cast := casts.made.get(storage_of(tensor))):
            return lambda: saved
        view = tensor.shape, tensor.stride(), tensor.storage_offset()
        return lambda: cast().as_strided(*view)

    with torch.autograd.graph.saved_tensors_hooks(save, lambda load: load()), casts:
        yield


class _Casts(EagerDispatchMode):
    """Notes how each copy of gathered weights was made."""

    def __init__(self, gathered: Sequence[Gathered]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._gathered, self._storages = gathered, Storages()
        self.made: dict[int, Callable[[], Tensor]] = {}
        """by storage"""

    def __torch_dispatch__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        outputs = function(*arguments, **(options or {}))
        if function is torch.ops.aten._to_copy.default and any(one.is_common(arguments[0]) for one in self._gathered):
            self.made[self._storages.of(outputs)] = partial(function, arguments[0].detach(), **(options or {}))
        return outputs
