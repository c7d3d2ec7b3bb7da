"""Privacy for each record: the options of DP-SGD, and its accounting with Opacus."""

import logging
import warnings
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from typing import Annotated, Any, NamedTuple

from manyhands.updates.privacy import PRIVACIES, Privacy
from manyhands.utils.bounds import Bounds
from manyhands.utils.errors import UserError
from manyhands.utils.machine import packages

ORDERS = (*(1 + tenths / 10 for tenths in range(1, 100)), *range(11, 64), 96, 128, 256, 512, 1024)
"""of the Rényi divergence: those of Opacus, and larger ones for a small ε"""
_NEEDS = "privacy for each record needs Opacus"


class NoisySteps(NamedTuple):
    """Steps of DP-SGD, as the history of an accountant of Opacus has them."""

    noise: float
    """the standard deviation of the noise in the sum of the gradients, divided by the largest norm of one"""
    rate: float
    """the probability of each record to be in a step"""
    steps: int


class StatedSize(NamedTuple):
    """The number of records that others know of a client."""

    samples: int
    noise: float
    """the standard deviation of the Gaussian noise in it; 0 if it is exact"""

    @property
    def cost(self) -> NoisySteps:
        """Its cost in an account: one record changes a count by one, and is always counted."""
        return NoisySteps(self.noise, rate=1.0, steps=1 if self.noise else 0)


@PRIVACIES.register("dp-sgd")
@dataclass(frozen=True)
class RecordPrivacy(Privacy):
    """DP-SGD: all updates of a client are almost equally likely with or without any one of its training records.

    In each local step, a client takes each record with the same probability, clips the gradient of each, and adds
    Gaussian noise to their sum. It chooses the least noise with which all rounds together stay within ε. Neighbouring
    datasets differ by one record.

    A site states its number of records with noise, which ε covers too. On one machine, that number counts as public.
    The samples and the noise are secret, unless a run on one machine has public data.
    """

    epsilon: Annotated[float, Bounds(least=0.05, most=1000)]
    """ε of the whole run"""
    clip: Annotated[float, Bounds(least=1e-6, most=1e6)] = 1.0
    """the largest Euclidean norm of the gradient of one record"""
    delta: Annotated[float, Bounds(least=1e-15, below=1)] = 1e-5
    """δ; usually below 1 / records"""

    paper = "Abadi et al. 2016, Deep Learning with Differential Privacy"
    url = "https://arxiv.org/abs/1607.00133"
    private = False  # the server treats the replies like any others

    def check(self) -> None:
        if find_spec("opacus") is None:
            raise UserError(f"{_NEEDS}: pip install opacus")

    def facts(self, rate: float, rounds: int) -> dict[str, float | str]:
        return {"epsilon": self.epsilon, "delta": self.delta, "privacy_unit": "record"}

    @property
    def noise_of_size(self) -> float:
        """The noise in a site's number of records. It takes 1/25 of the budget, so the steps need about 2 % more."""
        return 5 * _noise(self.epsilon, self.delta, rate=1.0, steps=1)

    def calibrated(self, rate: float, steps: int, size: StatedSize) -> NoisySteps:
        """So many steps, with about the least noise that keeps them and the stated ``size`` within ε."""
        return _calibrated(self.epsilon, self.delta, rate, steps, size.cost)


@cache
def _calibrated(epsilon: float, delta: float, rate: float, steps: int, before: NoisySteps) -> NoisySteps:
    planned = NoisySteps(_noise(epsilon, delta, rate, steps), rate, steps)
    while before.steps and epsilon_of([before, planned], delta) > epsilon:
        planned = planned._replace(noise=1.01 * planned.noise)
    return planned


@cache
def _noise(epsilon: float, delta: float, rate: float, steps: int) -> float:
    with warnings.catch_warnings(action="ignore"):  # that other orders might give a smaller ε
        try:
            noise: float = opacus("accountants.utils").get_noise_multiplier(
                target_epsilon=epsilon,
                target_delta=delta,
                sample_rate=rate,
                steps=steps,
                accountant="rdp",
                epsilon_tolerance=0.003 * epsilon,
                alphas=ORDERS,
            )
        except ValueError:
            raise UserError(f"no noise keeps {steps:,} steps within ε = {epsilon:g}: use fewer rounds") from None
    return noise


def epsilon_of(history: Iterable[NoisySteps], delta: float) -> float:
    """The ε of all these steps together, by Rényi accounting."""
    accountant = opacus("accountants").RDPAccountant()
    accountant.history = [one for one in history if one.steps]
    with warnings.catch_warnings(action="ignore"):
        return max(0.0, float(accountant.get_epsilon(delta, alphas=ORDERS)))


@cache
def opacus(module: str) -> Any:
    """Import a module of Opacus, which would configure the logging of a program that has no handler yet."""
    logging.root.addHandler(handler := logging.NullHandler())
    try:
        return packages.optional(f"opacus.{module}", _NEEDS, install="opacus")
    finally:
        logging.root.removeHandler(handler)
