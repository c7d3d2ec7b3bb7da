"""Topologies: who talks to whom, and the weights with which neighbours average.

These graphs follow from the number of workers. `manyhands.strategies.helpers.graphs` has random graphs and your own.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property, reduce
from math import isqrt, prod
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from manyhands.utils import limits
from manyhands.utils.bounds import Whole
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import UserError
from manyhands.utils.machine.machine_memory import check_memory

T = TypeVar("T")
Matrix = NDArray[np.float64]


@dataclass(frozen=True)
class Topology(Value):
    """A graph over ``size`` workers. It may change from step to step.

    Strategies ask in every step, so answers are cached: do not change what a method returns.
    """

    @property
    def directed(self) -> bool:
        """Whether some edges may lead only one way."""
        return False

    def period(self, size: int) -> int:
        """The number of steps after which the graph repeats; 1 if it never changes."""
        return 1

    def check(self, size: int) -> None:
        """Raise UserError if the graph does not fit this number of workers, or does not connect all of them."""
        if size < 1:
            raise UserError(f"topology {self.label} needs at least one worker, not {size}")

    def neighbours(self, rank: int, size: int, step: int = 0) -> list[int]:
        """The workers that ``rank`` sends to, in ascending order, without itself."""
        return self._cached(self._neighbours, rank, size, step % self.period(size))

    def sources(self, rank: int, size: int, step: int = 0) -> list[int]:
        """The workers that ``rank`` receives from, in ascending order, without itself."""
        return self._cached(self._sources, rank, size, step % self.period(size))

    def mixing(self, rank: int, size: int, step: int = 0) -> dict[int, float]:
        """The weights that ``rank`` gives its sources and itself, in ascending order: a row of the mixing matrix W.

        For undirected graphs, these are the Metropolis-Hastings weights: w_ij = 1 / (1 + max(degree_i, degree_j)) for
        neighbours, and i itself gets the rest. W is then symmetric and doubly stochastic. Xiao & Boyd 2004, Fast linear
        iterations for distributed averaging, https://doi.org/10.1016/j.sysconle.2004.02.022

        In directed graphs, j gives equal shares to its d_j neighbours and itself, as in push-sum: w_ij = 1 / (1 + d_j).
        The columns sum to 1. The rows do too if every worker sends to as many workers as it receives from.
        """
        return self._cached(self._mixing, rank, size, step % self.period(size))

    def partners(self, rank: int, size: int) -> list[int]:
        """The neighbours that ``rank`` may ask for an exchange; the others ask it. So no workers wait in a circle.

        A worker asks those with a lower colour, where neighbours have different colours. Bipartite graphs, such as
        rings of even length, need two colours: one half of the workers asks and the other half answers. The directions
        of edges and the steps in which they exist do not matter here.
        """
        colours = self._cached(self._colours, size)
        return [other for other in self._linked(rank, size) if colours[other] < colours[rank]]

    def balanced(self, size: int) -> bool:
        """Whether W is doubly stochastic in every step, so that averaging keeps the mean of all workers."""
        steps, ranks = range(self.period(size)), range(size)
        return not self.directed or all(
            abs(sum(self.mixing(rank, size, step).values()) - 1) < 1e-9 for step in steps for rank in ranks
        )

    def matrix(self, size: int, step: int = 0) -> Matrix:
        """W, float64 [size, size]: row i holds the weights with which worker i averages."""
        purpose = f"the eigenvalues of topology {self.label} with {size:,} workers need"
        check_memory(2 * 8 * size**2, purpose, "number of --workers, or ring, torus or exponential")
        rows = np.zeros((size, size))
        for rank in range(size):
            mixing = self.mixing(rank, size, step)
            rows[rank, list(mixing)] = list(mixing.values())
        return rows

    def spectral_gap(self, size: int) -> float:
        """1 - ρ, where each step reduces the differences between workers to a share ρ in the long run.

        A gap of 1 means that all workers agree after one period; near 0, they hardly ever do. ρ is the second largest
        |eigenvalue| of W. If the graph changes, ρ is the geometric mean per step for the product of W over a period.
        Ying et al. 2021, Exponential Graph is Provably Efficient for Decentralized Deep Training,
        https://arxiv.org/abs/2110.13363

        This takes O(size³) time: minutes for 10,000 workers. Circulant graphs have a faster way.
        """
        period = self.period(size)
        product = reduce(lambda so_far, matrix: matrix @ so_far, (self.matrix(size, step) for step in range(period)))
        symmetric = np.array_equal(product, product.T)
        return _gap(np.linalg.eigvalsh(product) if symmetric else np.linalg.eigvals(product), period)

    @property
    def label(self) -> str:
        """The topology as text, shortened to fit into a message."""
        text = str(self)
        return text if len(text) <= 60 else f"{text[:57]}..."

    def _check_edges(self, edges: int, size: int) -> None:
        subject = f"topology {self.label} has {edges:,} edges with {size:,} workers"
        limits.EDGES.check(edges, subject, "use a sparser graph or fewer workers")

    def _sends_to(self, rank: int, size: int, phase: int) -> Iterable[int]:
        """The neighbours in any order; they may repeat and contain the worker itself."""
        raise NotImplementedError

    def _receives_from(self, rank: int, size: int, phase: int) -> Iterable[int]:
        return self._sends_to(rank, size, phase)

    def _neighbours(self, rank: int, size: int, phase: int) -> list[int]:
        return sorted({*self._sends_to(rank, size, phase)} - {rank})

    def _sources(self, rank: int, size: int, phase: int) -> list[int]:
        return sorted({*self._receives_from(rank, size, phase)} - {rank})

    def _linked(self, rank: int, size: int) -> list[int]:
        """The workers that ``rank`` sends to or receives from at any step, in ascending order."""
        steps = range(self.period(size))
        return sorted(
            {o for step in steps for o in (*self.neighbours(rank, size, step), *self.sources(rank, size, step))}
        )

    def _colours(self, size: int) -> list[int]:
        """Colour the workers in breadth-first order. Each gets the lowest colour that none of its neighbours has."""
        colours, queue, queued = [-1] * size, [0], {0}
        for rank in queue:
            linked = self._linked(rank, size)
            taken = {colours[other] for other in linked}
            colours[rank] = next(colour for colour in range(size) if colour not in taken)
            queue += [other for other in linked if other not in queued]
            queued.update(linked)
        return colours

    def _mixing(self, rank: int, size: int, phase: int) -> dict[int, float]:
        own = len(self.neighbours(rank, size, phase))
        degrees = {other: len(self.neighbours(other, size, phase)) for other in self.sources(rank, size, phase)}
        if self.directed:
            weights = {other: 1 / (1 + degree) for other, degree in degrees.items()} | {rank: 1 / (1 + own)}
        else:
            weights = {other: 1 / (1 + max(own, degree)) for other, degree in degrees.items()}
            weights[rank] = 1 - sum(weights.values())
        return dict(sorted(weights.items()))

    def _cached(self, compute: Callable[..., T], *arguments: int) -> T:
        """What the method returns for these arguments, computed once."""
        key = compute.__name__, *arguments
        if key not in self._answers:
            self._answers[key] = compute(*arguments)
        answer: T = self._answers[key]
        return answer

    @cached_property
    def _answers(self) -> dict[tuple[Any, ...], Any]:
        return {}


TOPOLOGIES: Family[Topology] = Family("topology", Topology)


def _gap(eigenvalues: NDArray[Any], period: int) -> float:
    """The spectral gap per step, from the eigenvalues of the product of the mixing matrices over a period."""
    sizes = np.sort(np.abs(eigenvalues))
    second = float(sizes[-2]) if len(sizes) > 1 else 0.0
    if second < 1e-9:  # a rounding error of 0, whose root would not be small
        return 1.0
    return max(0.0, 1 - float(second ** (1 / period)))


@dataclass(frozen=True)
class _Circulant(Topology):
    """A graph that looks the same from every worker. The workers form a ring, or a grid with joined ends.

    W is then a convolution, and a Fourier transform of one of its rows gives all its eigenvalues.
    """

    def grid(self, size: int) -> tuple[int, ...]:
        """The size of the grid in each dimension; the workers of a row have successive ranks."""
        return (size,)

    def hops(self, size: int, phase: int) -> Iterable[tuple[int, ...]]:
        """The distances to the workers that a worker sends to, along each dimension of the grid."""
        raise NotImplementedError

    def balanced(self, size: int) -> bool:
        return True

    def spectral_gap(self, size: int) -> float:
        spectra = []
        for step in range(self.period(size)):
            mixing, row = self.mixing(0, size, step), np.zeros(size)
            row[list(mixing)] = list(mixing.values())
            spectra.append(np.fft.fftn(row.reshape(self.grid(size))).ravel())
        return _gap(prod(spectra, start=np.ones(size)), len(spectra))

    def _sends_to(self, rank: int, size: int, phase: int) -> list[int]:
        return [self._at(rank, size, hop, 1) for hop in self.hops(size, phase)]

    def _receives_from(self, rank: int, size: int, phase: int) -> list[int]:
        return [self._at(rank, size, hop, -1) for hop in self.hops(size, phase)]

    def _at(self, rank: int, size: int, hop: tuple[int, ...], sign: int) -> int:
        """The worker at a distance of ``hop`` from ``rank``."""
        found, stride = 0, 1
        for length, distance in zip(reversed(self.grid(size)), reversed(hop), strict=True):
            rank, place = divmod(rank, length)
            found += (place + sign * distance) % length * stride
            stride *= length
        return found


@TOPOLOGIES.register("ring")
@dataclass(frozen=True)
class Ring(_Circulant):
    """Each worker talks to the one before and the one after it."""

    def hops(self, size: int, phase: int) -> list[tuple[int]]:
        return [(1,), (-1,)]


@TOPOLOGIES.register("torus")
@dataclass(frozen=True)
class Torus(_Circulant):
    """A grid with joined ends: each worker talks to the ones above, below, left and right of it.

    With one row, or a prime number of workers, it is a ring.
    """

    rows: Whole = 0
    """the number of rows; 0 makes the grid as square as possible"""

    def check(self, size: int) -> None:
        super().check(size)
        if self.rows < 0 or (self.rows and size % self.rows):
            fitting = ", ".join(str(rows) for rows in range(1, size + 1) if size % rows == 0)
            raise UserError(f"topology {self} does not fit {size} workers: rows must be one of {fitting}")

    def grid(self, size: int) -> tuple[int, int]:
        rows = self.rows or max(rows for rows in range(1, isqrt(size) + 1) if size % rows == 0)
        return rows, size // rows

    def hops(self, size: int, phase: int) -> list[tuple[int, int]]:
        return [(0, 1), (0, -1), (1, 0), (-1, 0)]


@TOPOLOGIES.register("star")
@dataclass(frozen=True)
class Star(Topology):
    """Every worker talks only to worker 0."""

    def spectral_gap(self, size: int) -> float:
        """1 / size: the weight that a leaf gives to the centre."""
        return 1 / size if size > 2 else 1.0

    def _sends_to(self, rank: int, size: int, phase: int) -> Iterable[int]:
        return range(1, size) if rank == 0 else [0]


@TOPOLOGIES.register("complete")
@dataclass(frozen=True)
class Complete(_Circulant):
    """Every worker talks to every other."""

    def check(self, size: int) -> None:
        super().check(size)
        self._check_edges(size * (size - 1) // 2, size)

    def hops(self, size: int, phase: int) -> list[tuple[int]]:
        return [(hop,) for hop in range(1, size)]


@TOPOLOGIES.register("exponential")
@dataclass(frozen=True)
class Exponential(_Circulant):
    """Each worker talks to those 1, 2, 4, … places before and after it: log N neighbours and a large spectral gap.

    This is the undirected form of the static exponential graph: Ying et al. 2021, https://arxiv.org/abs/2110.13363
    """

    def hops(self, size: int, phase: int) -> list[tuple[int]]:
        return [(sign << power,) for power in range(_powers(size)) for sign in (1, -1)]


@dataclass(frozen=True)
class _Directed(_Circulant):
    """Messages travel only one way."""

    @property
    def directed(self) -> bool:
        return True


@TOPOLOGIES.register("one-peer-exponential")
@dataclass(frozen=True)
class OnePeerExponential(_Directed):
    """Each worker sends to one other per step: the one 1 place after it, then 2, then 4, …, then 1 again.

    If the number of workers is a power of two, one such cycle averages exactly, so the spectral gap is 1. See Assran et
    al. 2019, https://arxiv.org/abs/1811.10792; Ying et al. 2021, https://arxiv.org/abs/2110.13363
    """

    def period(self, size: int) -> int:
        return _powers(size)

    def hops(self, size: int, phase: int) -> list[tuple[int]]:
        return [(1 << phase,)]


@TOPOLOGIES.register("directed-ring")
@dataclass(frozen=True)
class DirectedRing(_Directed):
    """Each worker sends to the one after it."""

    def hops(self, size: int, phase: int) -> list[tuple[int]]:
        return [(1,)]


@TOPOLOGIES.register("directed-exponential")
@dataclass(frozen=True)
class DirectedExponential(_Directed):
    """Each worker sends to those 1, 2, 4, … places after it: the static exponential graph of Ying et al. 2021."""

    def hops(self, size: int, phase: int) -> list[tuple[int]]:
        return [(1 << power,) for power in range(_powers(size))]


def _powers(size: int) -> int:
    """How many powers of two are smaller than ``size``; at least one."""
    return max(1, (size - 1).bit_length())
