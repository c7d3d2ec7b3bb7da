"""Aggregation: how a server combines the vectors that its clients sent.

Torch is imported inside functions, so that the program can read a configuration without it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, floor, log2
from typing import TYPE_CHECKING, Annotated, ClassVar, Protocol

from manyhands.updates.chunks import ranges
from manyhands.updates.effects import note_effect
from manyhands.updates.statistics import join, split
from manyhands.utils import limits, seeds
from manyhands.utils.bounds import Bounds, Count, Positive, Whole
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import to_float64

if TYPE_CHECKING:
    from torch import Tensor


class Arithmetic(Protocol):
    """What an aggregation needs from the server's node."""

    vector_bytes: int
    """memory traffic of vector arithmetic, which the cluster converts to time"""

    @property
    def seed(self) -> int:
        """The seed of the run."""

    def average(self, tensors: "Sequence[Tensor]", weights: Sequence[float] | None = None) -> "Tensor":
        """The weighted mean of vectors, summed in the given order."""


@dataclass(frozen=True)
class Aggregation(Value):
    """How a server combines the clients' vectors, all float32 [n].

    All methods also work on meta tensors. As these have no values, any clients may then be chosen; this takes the same
    time.
    """

    paper: ClassVar[str] = ""
    url: ClassVar[str] = ""
    linear: ClassVar[bool] = False
    """whether it is a weighted mean with fixed weights, so that it only needs the sum of the vectors"""
    coordinatewise: ClassVar[bool] = True
    """whether it treats each coordinate separately, so that vectors can be aggregated in parts"""

    @property
    def min_clients(self) -> int:
        """The smallest number of vectors that it can combine."""
        return 1

    def check(self, clients: int) -> None:
        """Raise UserError if it cannot combine the vectors of this number of clients."""
        if clients < self.min_clients:
            raise UserError(
                f"aggregation {self} needs the updates of at least {self.min_clients} clients, but gets only "
                f"{clients}: use more clients or another aggregation"
            )

    def weight(self, samples: float) -> float:
        """The weight of a client with this number of samples; equal for all clients by default."""
        return 1.0

    def combine(self, vectors: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic) -> "Tensor":
        """One vector, float32 [n]; it may be one of those given. ``samples``: the number of samples of each client."""
        raise NotImplementedError

    def combine_replies(
        self, replies: "Sequence[Sequence[Tensor]]", samples: Sequence[float], server: Arithmetic
    ) -> "tuple[Tensor, ...]":
        """Combine replies of several vectors each, as one long vector if the aggregation compares whole vectors."""
        import torch

        note_effect("aggregation")
        if self.coordinatewise or len(replies[0]) == 1:
            return tuple([self.combine(vectors, samples, server) for vectors in zip(*replies, strict=True)])
        return torch.split(self.combine(_joined(replies, server), samples, server), list(map(len, replies[0])))

    def combine_updates(
        self, replies: "Sequence[Sequence[Tensor]]", statistics: int, samples: Sequence[float], server: Arithmetic
    ) -> "tuple[Tensor, ...]":
        """Combine replies whose first vector ends with so many statistics.

        These never count towards a length or a distance: a single counter could outweigh all parameters.
        """
        import torch

        if self.coordinatewise or not statistics:
            return self.combine_replies(replies, samples, server)
        note_effect("aggregation")
        starts, ends = zip(*(split(reply[0], statistics) for reply in replies), strict=True)
        updates = [(start, *reply[1:]) for start, reply in zip(starts, replies, strict=True)]
        whole, exact = self.combine_with_statistics(_joined(updates, server), ends, samples, server)
        first, *others = torch.split(whole, list(map(len, updates[0])))
        return join(first, exact), *others

    def combine_with_statistics(
        self, vectors: "Sequence[Tensor]", statistics: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic
    ) -> "tuple[Tensor, Tensor]":
        """If it compares whole vectors: what `combine` makes of them, and a mean of the clients' statistics."""
        return self.combine(vectors, samples, server), server.average(statistics, samples)


def _joined(replies: "Sequence[Sequence[Tensor]]", server: Arithmetic) -> "list[Tensor]":
    """Each reply as one vector."""
    import torch

    if len(replies[0]) == 1:
        return [reply[0] for reply in replies]
    joined = [torch.cat(list(reply)) for reply in replies]
    server.vector_bytes += 2 * sum([vector.nbytes for vector in joined])
    return joined


AGGREGATIONS: Family[Aggregation] = Family("aggregation", Aggregation)


@AGGREGATIONS.register("mean")
@dataclass(frozen=True)
class Mean(Aggregation):
    """The mean, weighted by the clients' numbers of samples, as in federated averaging."""

    paper = "McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data"
    url = "https://arxiv.org/abs/1602.05629"
    linear = True

    def weight(self, samples: float) -> float:
        return samples

    def combine(self, vectors: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic) -> "Tensor":
        note_effect("aggregation")
        return server.average(vectors, samples)


@AGGREGATIONS.register("uniform")
@dataclass(frozen=True)
class UniformMean(Aggregation):
    """The mean with equal weights, so that no client gains influence by claiming more samples."""

    paper = "Li et al. 2020, On the Convergence of FedAvg on Non-IID Data"
    url = "https://arxiv.org/abs/1907.02189"
    linear = True

    def combine(self, vectors: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic) -> "Tensor":
        note_effect("aggregation")
        return server.average(vectors)


@AGGREGATIONS.register("median")
@dataclass(frozen=True)
class Median(Aggregation):
    """The median of each coordinate, with equal weights; for an even number of clients, the mean of the middle two.

    If more than half of the clients are honest, the result is within their range.
    """

    paper = "Yin et al. 2018, Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates"
    url = "https://arxiv.org/abs/1803.01498"

    def combine(self, vectors: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic) -> "Tensor":
        note_effect("aggregation")
        return _trimmed_mean(vectors, (len(vectors) - 1) // 2, server)


@AGGREGATIONS.register("trimmed-mean")
@dataclass(frozen=True)
class TrimmedMean(Aggregation):
    """The mean of each coordinate without the ⌊fraction · clients⌋ lowest and highest values, with equal weights.

    It tolerates as many attackers as it removes at one end. With 0, it is ``uniform``.
    """

    fraction: Annotated[float, Bounds(least=0, below=0.5)]
    """share of the clients to remove at each end, below 0.5"""

    paper = "Yin et al. 2018, Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates"
    url = "https://arxiv.org/abs/1803.01498"

    def check(self, clients: int) -> None:
        super().check(clients)
        if self.fraction and not self.trimmed(clients):
            least = ceil(1000 / clients) / 1000
            instead = f"a fraction of at least {least:g}, or uniform" if clients > 2 else "uniform"
            raise UserError(f"aggregation {self} removes none of {clients} clients: use {instead}")

    def trimmed(self, clients: int) -> int:
        """How many values to remove at each end."""
        return floor(self.fraction * clients + 1e-9)

    def combine(self, vectors: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic) -> "Tensor":
        note_effect("aggregation")
        return _trimmed_mean(vectors, self.trimmed(len(vectors)), server)


def _trimmed_mean(vectors: "Sequence[Tensor]", trimmed: int, server: Arithmetic) -> "Tensor":
    """The mean of each coordinate without its ``trimmed`` lowest and highest values. NaN counts as high."""
    import torch

    count, result = len(vectors), torch.empty_like(vectors[0])
    for part in ranges(len(result), max(1, PART // count)):
        rows = torch.stack([vector[part] for vector in vectors], dim=1)
        result[part] = rows.sort(dim=1).values[:, trimmed : count - trimmed].mean(dim=1)
    # Stacking and the mean read and write the rows once each; a sort does so log₂ count times.
    server.vector_bytes += 2 * count * result.nbytes * (2 + ceil(log2(count)))
    return result


@AGGREGATIONS.register("krum")
@dataclass(frozen=True)
class Krum(Aggregation):
    """The vector with the smallest sum of squared distances to its n − F − 2 nearest others.

    krum(i) = Σ ‖vᵢ − vⱼ‖² over these others.
    """

    attackers: Whole
    """F, the number of clients that may attack; there must be at least 2F + 3 clients"""

    paper = "Blanchard et al. 2017, Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent"
    url = "https://arxiv.org/abs/1703.02757"
    coordinatewise = False

    @property
    def min_clients(self) -> int:
        return 2 * self.attackers + 3

    @property
    def chosen(self) -> int:
        """How many vectors to average."""
        return 1

    def combine(self, vectors: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic) -> "Tensor":
        note_effect("aggregation")
        return server.average([vectors[place] for place in self._best(vectors, server)])

    def combine_with_statistics(
        self, vectors: "Sequence[Tensor]", statistics: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic
    ) -> "tuple[Tensor, Tensor]":
        best = self._best(vectors, server)
        return server.average([vectors[place] for place in best]), server.average([statistics[place] for place in best])

    def _best(self, vectors: "Sequence[Tensor]", server: Arithmetic) -> Sequence[int]:
        """The positions of the vectors with the lowest scores; if scores are equal, the first ones."""
        gram = _inner_products(vectors, server)
        if gram is None:
            return range(self.chosen)
        lengths = gram.diagonal()
        distances = (lengths[:, None] + lengths - 2 * gram).clamp(min=0)
        nearest = distances.sort(dim=1).values[:, 1 : len(vectors) - self.attackers - 1]  # without itself, at 0
        best: list[int] = nearest.sum(1).argsort(stable=True)[: self.chosen].tolist()
        return best


@AGGREGATIONS.register("multi-krum")
@dataclass(frozen=True)
class MultiKrum(Krum):
    """The mean of the M vectors with the best scores of Krum; with M = 1, it is ``krum``."""

    taken: Count
    """M, the number of vectors to average; at most the number of honest clients"""

    @property
    def min_clients(self) -> int:
        return max(super().min_clients, self.attackers + self.taken)

    @property
    def chosen(self) -> int:
        return self.taken


@AGGREGATIONS.register("geometric-median")
@dataclass(frozen=True)
class GeometricMedian(Aggregation):
    """The vector with the smallest weighted sum of distances to all vectors (RFA), by smoothed Weiszfeld steps::

        v = Σ βᵢ vᵢ / Σ βᵢ,  βᵢ = αᵢ / max(ν, ‖v − vᵢ‖),  αᵢ: the clients' shares of the samples

    The first v is the weighted mean. Each v is a weighted mean of the clients' vectors, so all distances follow from
    the inner products of these vectors. This reads the vectors only for the inner products and the last mean. It
    tolerates attackers with less than half of the samples, but no NaN.
    """

    iterations: Annotated[int, Bounds(least=1, most=limits.ITERATIONS.most)] = 100
    """number of Weiszfeld steps; the paper uses few, because each needs a round of secure aggregation there"""
    smoothing: Positive = 1e-6
    """ν, the smallest distance to divide by"""

    paper = "Pillutla, Kakade & Harchaoui 2022, Robust Aggregation for Federated Learning"
    url = "https://arxiv.org/abs/1912.13445"
    coordinatewise = False

    def combine(self, vectors: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic) -> "Tensor":
        note_effect("aggregation")
        return server.average(vectors, self._weights(vectors, samples, server))

    def combine_with_statistics(
        self, vectors: "Sequence[Tensor]", statistics: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic
    ) -> "tuple[Tensor, Tensor]":
        weights = self._weights(vectors, samples, server)
        return server.average(vectors, weights), server.average(statistics, weights)

    def _weights(self, vectors: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic) -> Sequence[float]:
        gram = _inner_products(vectors, server)
        if gram is None:
            return samples
        shares = gram.new_tensor(samples) / sum(samples)
        weights = shares
        for _ in range(self.iterations):
            projected = gram @ weights
            squares = gram.diagonal() - 2 * projected + weights @ projected
            weights = shares / squares.clamp(min=0).sqrt().clamp(min=self.smoothing)
            weights = weights / weights.sum()
        found: list[float] = weights.tolist()
        return found


@AGGREGATIONS.register("clipped")
@dataclass(frozen=True)
class Clipped(Aggregation):
    """The mean, weighted by numbers of samples, of vectors that are shortened to a length of at most ``norm``."""

    norm: Positive
    """the largest Euclidean norm of a client's update of the parameters"""

    paper = "Sun et al. 2019, Can You Really Backdoor Federated Learning?"
    url = "https://arxiv.org/abs/1911.07963"
    coordinatewise = False

    def combine(self, vectors: "Sequence[Tensor]", samples: Sequence[float], server: Arithmetic) -> "Tensor":
        note_effect("aggregation")
        weights = [self._factor(vector) * share for vector, share in zip(vectors, samples, strict=True)]
        server.vector_bytes += sum([vector.nbytes for vector in vectors]) + 2 * vectors[0].nbytes
        return server.average(vectors, weights) * (sum(weights) / sum(samples))

    def _factor(self, vector: "Tensor") -> float:
        import torch

        if vector.is_meta:
            return 1.0
        return min(1.0, self.norm / max(float(torch.linalg.vector_norm(to_float64(vector))), 1e-30))


def in_buckets(
    size: int, replies: "Sequence[Sequence[Tensor]]", samples: Sequence[float], server: Arithmetic, update: int
) -> "tuple[Sequence[Sequence[Tensor]], Sequence[float]]":
    """The mean of each random group of ``size`` replies, and its number of samples; the last group can be smaller.

    Different data make honest replies differ as much as an attacker's. Their means differ less (Karimireddy, He & Jaggi
    2022, Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing, https://arxiv.org/abs/2006.09365).
    ``update`` is the number of the server's update. Each update draws new groups.
    """
    if size == 1:
        return replies, samples
    note_effect("bucket")
    order = seeds.stream(server.seed, "buckets", update).permutation(len(replies)).tolist()
    groups = [order[start : start + size] for start in range(0, len(order), size)]
    means = [tuple(map(server.average, zip(*(replies[i] for i in group), strict=True))) for group in groups]
    return means, [sum(samples[i] for i in group) for group in groups]


def check_buckets(size: int, aggregation: Aggregation, clients: int) -> None:
    """Raise UserError if the aggregation cannot combine the replies of these clients in buckets of this size."""
    if size > 1 and aggregation.linear:
        raise UserError(f"--strategy.bucket needs a robust aggregation, not {aggregation}")
    if size >= max(2, clients):
        raise UserError(f"--strategy.bucket {size} averages all {clients} replies at once: lower it")
    aggregation.check(ceil(clients / size))


def _inner_products(vectors: "Sequence[Tensor]", server: Arithmetic) -> "Tensor | None":
    """The inner products of all pairs, float64 [clients, clients]; None for meta tensors."""
    import torch

    count, first = len(vectors), vectors[0]
    server.vector_bytes += count * (count - 1) * first.nbytes  # each pair is read
    if first.is_meta:
        return None
    gram = to_float64(first.new_zeros(count, count))
    for part in ranges(len(first), max(1, PART // count)):
        rows = to_float64(torch.stack([vector[part] for vector in vectors]))
        gram += rows @ rows.T
    return gram


PART = 2**20
"""numbers to process at a time, so that aggregations need less than 20 MiB in addition to the vectors"""
