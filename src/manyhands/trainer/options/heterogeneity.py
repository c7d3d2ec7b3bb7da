"""How the speeds of clients differ: the factor by which each is slower than the nominal speed."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import numpy as np

from manyhands.utils import seeds
from manyhands.utils.bounds import Bounds, Positive
from manyhands.utils.config.json_files import read_json
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import UserError


@dataclass(frozen=True)
class Heterogeneity(Value):
    """A factor for each client: with 4 it takes four times as long, with 0.5 half as long."""

    def factors(self, clients: int, seed: int, purpose: str) -> dict[int, float]:
        """By rank, the factors that are not 1; the same seed and purpose give the same factors. May raise UserError."""
        return dict(enumerate(map(float, self._draw(clients, seeds.stream(seed, purpose)))))

    def _draw(self, clients: int, rng: np.random.Generator) -> Sequence[float] | np.ndarray:
        raise NotImplementedError


HETEROGENEITIES: Family[Heterogeneity] = Family("heterogeneity", Heterogeneity)


@HETEROGENEITIES.register("even")
@dataclass(frozen=True)
class Even(Heterogeneity):
    """All clients have the same speed."""

    def factors(self, clients: int, seed: int, purpose: str) -> dict[int, float]:
        return {}


@HETEROGENEITIES.register("lognormal")
@dataclass(frozen=True)
class LogNormal(Heterogeneity):
    """exp(σ z), z standard normal: half of the clients are faster than nominal, and a few are much slower."""

    sigma: Annotated[float, Bounds(above=0, most=10)]
    """the spread of the factors. With 0.5, one client in six takes more than 1.65 times as long, and one in six less
    than 0.61 times as long"""

    def _draw(self, clients: int, rng: np.random.Generator) -> np.ndarray:
        return np.exp(self.sigma * rng.standard_normal(clients))


@HETEROGENEITIES.register("uniform")
@dataclass(frozen=True)
class UniformFactors(Heterogeneity):
    """Factors between two bounds, all equally likely."""

    low: Positive
    """the smallest factor"""
    high: Positive
    """the largest factor"""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.low > self.high:
            raise UserError(f"the smaller factor comes first, not {self.low},{self.high}")

    def _draw(self, clients: int, rng: np.random.Generator) -> np.ndarray:
        return rng.uniform(self.low, self.high, clients)


@HETEROGENEITIES.register("file")
@dataclass(frozen=True)
class FactorsFromFile(Heterogeneity):
    """Factors from a file: a JSON list of numbers for client 0, 1, …; the file may have more factors than clients."""

    path: str
    """the JSON file"""

    def _draw(self, clients: int, rng: np.random.Generator) -> list[float]:
        factors: list[float] = read_json(Path(self.path), list[Positive])
        if len(factors) < clients:
            raise UserError(f"heterogeneity '{self}' has {len(factors)} factors for {clients} clients")
        return factors[:clients]
