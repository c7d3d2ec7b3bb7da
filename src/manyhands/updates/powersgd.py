"""PowerSGD: sends the matrix of each layer as the product of two thin matrices."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import isqrt, prod
from typing import TYPE_CHECKING, NamedTuple

from manyhands.updates.compression import COMPRESSIONS, AllCombine, AllReduce, Compression, Stream
from manyhands.utils.bounds import Count
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor


class Factors(NamedTuple):
    """The sizes in M ≈ P Qᵀ: M is n × m, P is n × r and Q is m × r."""

    n: int
    m: int
    r: int


@COMPRESSIONS.register("powersgd")
@dataclass(frozen=True)
class PowerSGD(Compression):
    """One step of power iteration for the matrix M of each layer, starting from the Q of the previous message.

        P = M Q,  P̂ = orthogonalise(P),  Q = Mᵀ P̂,  M ≈ P̂ Qᵀ

    A tensor with two or more dimensions counts as a matrix: the first dimension × the product of the others. Norms,
    biases and matrices that would not get smaller are sent as they are: 4 (Σ r (n + m) + rest) bytes.

    For a mean over workers, P and Q follow from the mean of all matrices, with two all-reduces. A worker's own vector
    in that mean is P̂ Q_wᵀ, with the Q_w that it had before the second all-reduce.
    """

    rank: Count
    """number of columns of P and Q, usually 1, 2 or 4"""

    paper = "Vogels et al. 2019, PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization"
    url = "https://arxiv.org/abs/1905.13727"
    layerwise = True
    usual = "2"

    def check(self, size: int) -> None:
        if self.rank > isqrt(size):
            raise UserError(
                f"compression {self}: a matrix with at most {size:,} numbers has a rank of at most {isqrt(size):,}"
            )

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        """r / min(n, m) of the matrix that loses most: r of its singular values arrive."""
        return min([factors.r / min(factors.n, factors.m) for factors in self._factors(shapes)], default=1.0)

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        matrices, rest = self._split(vector, stream.shapes)
        old_q = self._last_q(vector, stream)
        p = [_orthogonalise(matrix @ q) for matrix, q in zip(matrices, old_q, strict=True)]
        q = [matrix.T @ p_hat for matrix, p_hat in zip(matrices, p, strict=True)]
        stream.keep("q", _flat(q, like=vector))
        return _flat([*p, *q, rest], like=vector)

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        factors = self._factors(stream.shapes)
        shapes = [(n, r) for n, _, r in factors] + [(m, r) for _, m, r in factors]
        *thin, rest = _cut(payload, shapes)
        return self._join(thin[: len(factors)], thin[len(factors) :], rest, stream.shapes)

    async def mean(
        self, vector: "Tensor", stream: Stream, all_reduce: AllReduce, all_combine: AllCombine
    ) -> "tuple[Tensor, Tensor]":
        factors = self._factors(stream.shapes)
        matrices, rest = self._split(vector, stream.shapes)
        old_q = self._last_q(vector, stream)
        p_and_rest = await all_reduce(
            _flat([*(matrix @ q for matrix, q in zip(matrices, old_q, strict=True)), rest], like=vector)
        )
        *mean_p, mean_rest = _cut(p_and_rest, [(n, r) for n, _, r in factors])
        p = [_orthogonalise(each) for each in mean_p]
        own_q = [matrix.T @ p_hat for matrix, p_hat in zip(matrices, p, strict=True)]
        if not factors:
            return mean_rest, rest
        mean_q = await all_reduce(_flat(own_q, like=vector))
        stream.keep("q", mean_q.clone())  # other workers may hold the same tensor
        *q, _ = _cut(mean_q, [(m, r) for _, m, r in factors])
        return self._join(p, q, mean_rest, stream.shapes), self._join(p, own_q, rest, stream.shapes)

    def _last_q(self, vector: "Tensor", stream: Stream) -> "list[Tensor]":
        """The Q of the previous message; at first a random one, the same on all nodes."""
        shapes = [(m, r) for _, m, r in self._factors(stream.shapes)]
        kept = stream.kept("q")
        if kept is None:
            kept = stream.shared_normal(sum(map(prod, shapes)), like=vector)
        return _cut(kept, shapes)[:-1]

    def _factors(self, shapes: tuple[tuple[int, ...], ...]) -> list[Factors]:
        return [factors for factors in _layout(shapes, self.rank) if factors is not None]

    def _split(self, vector: "Tensor", shapes: tuple[tuple[int, ...], ...]) -> "tuple[list[Tensor], Tensor]":
        """The matrices in a vector, and all its other numbers as one vector."""
        layout = _layout(shapes, self.rank)
        parts = vector.split_with_sizes([prod(shape) for shape in shapes])
        matrices = [part.view(each.n, each.m) for part, each in zip(parts, layout, strict=True) if each is not None]
        rest = [part for part, each in zip(parts, layout, strict=True) if each is None]
        return matrices, _flat(rest, like=vector)

    def _join(
        self, p: "Sequence[Tensor]", q: "Sequence[Tensor]", rest: "Tensor", shapes: tuple[tuple[int, ...], ...]
    ) -> "Tensor":
        """One vector of the matrices P Qᵀ and all other numbers; the inverse of `_split`."""
        layout = _layout(shapes, self.rank)
        products = iter([left @ right.T for left, right in zip(p, q, strict=True)])
        others = iter(
            rest.split_with_sizes([prod(shape) for shape, each in zip(shapes, layout, strict=True) if each is None])
        )
        return _flat([next(others) if each is None else next(products) for each in layout], like=rest)


@lru_cache(maxsize=64)
def _layout(shapes: tuple[tuple[int, ...], ...], rank: int) -> list[Factors | None]:
    """The factors of each tensor; None for those that are sent as they are."""
    return [_factorise(shape, rank) for shape in shapes]


def _factorise(shape: tuple[int, ...], rank: int) -> Factors | None:
    if len(shape) < 2:
        return None
    n, m = shape[0], prod(shape[1:])
    r = min(n, m, rank)
    return Factors(n, m, r) if r * (n + m) < n * m else None


def _orthogonalise(matrix: "Tensor") -> "Tensor":
    """Orthonormal columns that span the columns of a matrix [n, r].

    Householder reflections give orthonormal columns even if the matrix does not have full rank. So a column that is
    zero once does not stay zero. MPS leaves this to the processor, which is many times as fast:
    https://github.com/pytorch/pytorch/issues/187567.
    """
    import torch

    orthonormal: Tensor = torch.linalg.qr(matrix.cpu() if matrix.device.type == "mps" else matrix).Q
    return orthonormal.to(matrix.device)


def _flat(tensors: "Sequence[Tensor]", like: "Tensor") -> "Tensor":
    """All numbers of several tensors as one vector."""
    import torch

    return torch.cat([tensor.reshape(-1) for tensor in tensors]) if tensors else like.new_empty(0)


def _cut(vector: "Tensor", shapes: Sequence[tuple[int, int]]) -> "list[Tensor]":
    """The matrices at the start of a vector, and the rest of it."""
    sizes = [prod(shape) for shape in shapes]
    *parts, rest = vector.split_with_sizes([*sizes, len(vector) - sum(sizes)])
    return [*(part.view(shape) for part, shape in zip(parts, shapes, strict=True)), rest]
