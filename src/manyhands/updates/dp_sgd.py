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
from manyhands.utils.system import packages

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


@PRIVACIES.register("dp-sgd")
@dataclass(frozen=True)
class RecordPrivacy(Privacy):
    """DP-SGD: all updates of a client are almost equally likely with or without any one of its training records.

    In each local step, a client takes each record with the same probability, clips the gradient of each, and adds
    Gaussian noise to their sum. It chooses the least noise with which all rounds together stay within ε. Neighbouring
    datasets differ by one record, and the number of records counts as public.

    Only with ``--cluster sites`` does this protect real data. Elsewhere, samples and noise come from the run's seed.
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

    def calibrated(self, rate: float, steps: int) -> NoisySteps:
        """So many steps, with the noise that spends at least 99.7 % of ε."""
        return NoisySteps(_noise(self.epsilon, self.delta, rate, steps), rate, steps)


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
