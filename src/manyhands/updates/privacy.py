"""Privacy of clients: differential privacy of the model, and secure aggregation of the replies.

Torch is imported inside functions, so that the program can read a configuration without it.
"""

import logging
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated, ClassVar, NamedTuple

import numpy as np

from manyhands.updates.effects import note_effect
from manyhands.utils import seeds
from manyhands.utils.bounds import Bounds, Positive
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import exact_norm, to_float64

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class Privacy(Value):
    """What clients and server do to replies, so that the model does not reveal who took part; here nothing."""

    paper: ClassVar[str] = ""
    url: ClassVar[str] = ""
    private: ClassVar[bool] = True
    """whether it does anything; all clients then have equal weights"""
    enforced: ClassVar[bool] = False
    """whether the clients are not trusted to clip their replies: the server then clips them itself"""

    def check(self) -> None:
        """Raise UserError if it cannot work here."""

    def clip_reply(self, reply: "tuple[Tensor, ...]") -> "tuple[Tensor, ...]":
        """What a client sends instead of its reply, all vectors float32."""
        return reply

    def add_noise(
        self, mean: "tuple[Tensor, ...]", replies: int, expected: int, seed: int, number: int
    ) -> "tuple[Tensor, ...]":
        """What the server uses instead of the mean of ``replies`` replies, when it expected ``expected``.

        The noise depends on ``seed`` and on ``number``, that of the round.
        """
        return mean

    def add_secret_noise(
        self, mean: "tuple[Tensor, ...]", replies: int, expected: int, number: int
    ) -> "tuple[Tensor, ...]":
        """The same with noise that nobody can repeat, for data that are not public."""
        return self.add_noise(mean, replies, expected, seed=secrets.randbits(63), number=number)

    def facts(self, rate: float, rounds: int) -> dict[str, float | str]:
        """The guarantee, if each client takes part in a round with probability ``rate``."""
        return {}

    def spent(self, phases: Sequence[tuple[float, int]]) -> dict[str, float | str]:
        """The guarantee of a run in which the rate of participation has changed: each phase has its rate and rounds."""
        return self.facts(max(rate for rate, _ in phases), sum(rounds for _, rounds in phases))


PRIVACIES: Family[Privacy] = Family("privacy", Privacy)


@PRIVACIES.register("none")
@dataclass(frozen=True)
class NoPrivacy(Privacy):
    """Replies stay as they are."""

    private = False


LEAST, MOST = 1e-12, 1e6
"""noise multipliers for which the accountant is exact enough; beyond, an overflow could promise ε = 0"""


@PRIVACIES.register("dp")
@dataclass(frozen=True)
class DifferentialPrivacy(Privacy):
    """DP-FedAvg: the model is almost equally likely with or without any one client.

    A client scales its whole reply down to a Euclidean norm of at most ``clip``. The server divides the sum of the
    replies by the number of clients that it expected, and adds Gaussian noise with standard deviation
    ``noise · clip / expected`` to each coordinate. So one client changes the sum by at most ``clip``, and the noise in
    the sum is ``noise`` times as large. (ε, δ) for all rounds follow from Rényi differential privacy of the subsampled
    Gaussian mechanism (dp-accounting): each client takes part in a round with the same probability, independently of
    the others. Neighbouring datasets differ by one client.

    The noise and the cohorts are secret, unless a run on one machine has public data. The server must be honest, and
    reveal neither single replies nor the noise. Only with ``--cluster sites`` does it clip the replies again.
    """

    clip: Positive
    """the largest Euclidean norm of a client's whole reply"""
    noise: Annotated[float, Bounds(least=LEAST, most=MOST)]
    """the noise multiplier z: the standard deviation of the noise in the sum, divided by ``clip``"""
    delta: Annotated[float, Bounds(above=0, below=1)] = 1e-5
    """δ, for which ε is reported; usually below 1 / clients"""

    paper = "McMahan et al. 2018, Learning Differentially Private Recurrent Language Models"
    url = "https://arxiv.org/abs/1710.06963"

    def check(self) -> None:
        if find_spec("dp_accounting") is None:
            raise UserError(f"privacy {self} needs dp-accounting to compute ε: pip install dp-accounting")

    def clip_reply(self, reply: "tuple[Tensor, ...]") -> "tuple[Tensor, ...]":
        note_effect("clipping")
        factor = (self.clip / exact_norm(*reply)).clamp(max=1.0).to(reply[0])
        return tuple([vector * factor for vector in reply])

    def add_noise(
        self, mean: "tuple[Tensor, ...]", replies: int, expected: int, seed: int, number: int
    ) -> "tuple[Tensor, ...]":
        note_effect("noise")
        deviation = self.noise * self.clip / expected
        return tuple(
            [
                vector * (replies / expected) + seeds.normal(vector, seed, "privacy", number, place) * deviation
                for place, vector in enumerate(mean)
            ]
        )

    def add_secret_noise(
        self, mean: "tuple[Tensor, ...]", replies: int, expected: int, number: int
    ) -> "tuple[Tensor, ...]":
        if type(self).add_noise is not DifferentialPrivacy.add_noise:
            return super().add_secret_noise(mean, replies, expected, number)
        return self._with_secret_noise(mean, replies, expected)

    def _with_secret_noise(self, mean: "tuple[Tensor, ...]", replies: int, expected: int) -> "tuple[Tensor, ...]":
        from manyhands.updates import secret_noise

        deviation = self.noise * self.clip / expected
        return tuple([secret_noise.with_noise(vector * (replies / expected), deviation) for vector in mean])

    def facts(self, rate: float, rounds: int) -> dict[str, float | str]:
        return {"epsilon": epsilon(self.noise, rate, rounds, self.delta), "delta": self.delta, "sampling_rate": rate}

    def spent(self, phases: Sequence[tuple[float, int]]) -> dict[str, float | str]:
        rate = max(rate for rate, _ in phases)
        spent = epsilon_of_rounds([NoisyRounds(self.noise, *phase) for phase in phases], self.delta)
        return {"epsilon": spent, "delta": self.delta, "sampling_rate": rate}


class NoisyRounds(NamedTuple):
    """Rounds of the Gaussian mechanism, with their noise multiplier and Poisson sampling rate."""

    noise: float
    rate: float
    rounds: int


def epsilon(noise: float, rate: float, rounds: int, delta: float) -> float:
    """The ε after ``rounds`` rounds of the Gaussian mechanism with this noise multiplier and Poisson sampling rate."""
    return epsilon_of_rounds([NoisyRounds(noise, rate, rounds)], delta)


def epsilon_of_rounds(phases: Sequence[NoisyRounds], delta: float) -> float:
    """The ε after all these rounds."""
    return _epsilon_of_rounds(tuple(phases), delta)


@cache  # it takes a fifth of a second, and all seeds of a study ask the same
def _epsilon_of_rounds(phases: tuple[NoisyRounds, ...], delta: float) -> float:
    import dp_accounting
    from dp_accounting.rdp import RdpAccountant

    accountant = RdpAccountant()
    logger = logging.getLogger("absl")
    before, logger.disabled = logger.disabled, True  # it warns of Rényi orders that it skips; ε is valid without them
    try:
        for noise, rate, rounds in phases:
            one = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(noise))
            accountant.compose(dp_accounting.SelfComposedDpEvent(one, rounds))
        return float(accountant.get_epsilon(delta))
    finally:
        logger.disabled = before


SCALE = 2.0**32
"""a number x is sent as the integer nearest to SCALE · x"""
RANGE = 2.0**62
"""the largest sum of all clients' integers; int64 holds twice that"""
COARSE = 2.0**10
"""the unit of the integer that carries the large part of a statistic"""


@dataclass(frozen=True)
class SecureAggregation:
    """The masks of a round: the server learns the sum of the replies, but none of the replies themselves.

    Bonawitz et al. 2017, https://doi.org/10.1145/3133956.3133982. Each pair of clients shares a vector of random
    integers, new in each round. One client adds it to its reply, and the other subtracts it from its own, modulo 2⁶⁴.
    Each client also adds a vector that only it knows. So to anyone who does not know the masks, a masked reply is
    uniformly random. Clients weight their own replies and append the weight, so that the server sees only Σ wᵢ xᵢ and
    Σ wᵢ.

    In the sum, the shared masks cancel out, except those with clients that are missing. So in the end, each client that
    has replied tells the server the seeds of these masks, and that of its own. Nobody tells the own seed of a missing
    client: if its reply is only late, it stays hidden.

    This shows what secure aggregation costs and what it rules out. It does not protect real data: there is no key
    agreement, and anyone with the run's seed can remove the masks. In the paper, clients hold parts of each other's
    seeds, in case more of them drop out in the last step. Here, those who have replied always take this step. Numbers
    are rounded to 2⁻³² and, with their weight, limited to 2³⁰ / clients. A variance can be far larger than any
    update, so each statistic is sent as two such numbers: its multiples of `COARSE`, and the rest.
    """

    mask_traffic: ClassVar[int] = 32
    """memory traffic of drawing and adding a mask, in bytes per number"""

    seed: int
    number: int
    """of the round"""
    clients: tuple[int, ...]
    """the ranks of all clients in the round"""

    @classmethod
    def of(cls, participants: "Tensor", seed: int, number: int) -> "SecureAggregation":
        """The masks as a client creates them, from what the server sent."""
        return cls(seed, number, tuple(participants.tolist()))

    def participants(self) -> "Tensor":
        """What the server sends to the clients, so that they know each other: their ranks, int64 [clients]."""
        import torch

        return torch.tensor(self.clients, dtype=torch.int64, device="cpu")

    @property
    def traffic(self) -> int:
        """Memory traffic of masking a reply, in bytes per number."""
        return 12 + self.mask_traffic * len(self.clients)

    def mask(self, rank: int, reply: "Sequence[Tensor]", weight: float, statistics: int = 0) -> "Tensor":
        """What a client sends: the numbers of its reply and its weight, masked; int64 [statistics + numbers + 1].

        ``statistics``: how many end the first vector of the reply.
        """
        import torch

        note_effect("masks")
        numbers = to_float64(torch.cat([*reply, reply[0].new_ones(1)])) * (weight * SCALE)
        if statistics:
            rest = numbers[len(reply[0]) - statistics : len(reply[0])]
            coarse = (rest / (COARSE * SCALE)).round()
            rest -= coarse * (COARSE * SCALE)
            numbers = torch.cat([coarse, numbers])
        limit = RANGE / len(self.clients)
        masked = numbers.round().nan_to_num(0.0, limit, -limit).clamp(-limit, limit).long()
        if masked.is_meta:
            return masked
        for other in self.clients:
            mask = _mask(self._seed(rank, other), len(masked)).to(masked.device)
            masked.add_(mask, alpha=_sign(rank, other))
        return masked.to(reply[0].device)

    def secrets(self, rank: int, present: "Tensor") -> "Tensor":
        """What a client tells the server at the end: int64 [1 + missing clients, 2].

        Each row has a client, and the seed of the mask that this one shares with it; the first has its own mask.
        ``present``: the clients that have replied.
        """
        import torch

        missing = sorted(set(self.clients) - set(present.tolist()))
        pairs = [[other, self._seed(rank, other)] for other in (rank, *missing)]
        return torch.tensor(pairs, dtype=torch.int64, device="cpu")

    def _seed(self, rank: int, other: int) -> int:
        """The seed of the mask that two clients share, or of a client's own mask."""
        pair = min(rank, other), max(rank, other)
        return int(seeds.stream(self.seed, "mask", self.number, *pair).integers(2**63))

    @classmethod
    def unmasking_traffic(cls, replies: "Sequence[Reply]") -> int:
        """Memory traffic of `unmask`, in bytes."""
        masks = sum([len(reply.secrets) for reply in replies])
        return (24 * len(replies) + cls.mask_traffic * masks) * len(replies[0].masked)

    @staticmethod
    def unmask(replies: "Sequence[Reply]", sizes: Sequence[int], statistics: int = 0) -> "tuple[Tensor, ...]":
        """The weighted mean of the replies: float32 vectors of these sizes."""
        import torch

        total = replies[0].masked.clone()
        for reply in replies[1:]:
            total += reply.masked
        if not total.is_meta:
            for reply in replies:
                for other, seed in reply.secrets.tolist():
                    total.sub_(_mask(seed, len(total)).to(total.device), alpha=_sign(reply.client, other))
        sums = to_float64(total[statistics:])
        if statistics:
            sums[sizes[0] - statistics : sizes[0]] += to_float64(total[:statistics]) * (COARSE * SCALE)
        return torch.split((sums[:-1] / sums[-1]).float().to(total.device), list(sizes))


class Reply(NamedTuple):
    """What a client has sent in a round with `SecureAggregation`."""

    client: int
    masked: "Tensor"
    """see `SecureAggregation.mask`"""
    secrets: "Tensor"


def _mask(seed: int, size: int) -> "Tensor":
    """Random integers, int64 [size]."""
    import torch

    return torch.from_numpy(np.random.default_rng(seed).integers(2**64, size=size, dtype=np.uint64).view(np.int64))


def _sign(rank: int, other: int) -> int:
    """The sign of a mask that two clients share: one adds it, and the other subtracts it."""
    return 1 if rank <= other else -1
