"""The ε that differential privacy reports, against the values in the tests of TensorFlow Privacy.

    manyhands reproduce privacy-budget

These are all three cases of its test of ``compute_dp_sgd_privacy``. A sample there is a client here, and a step is a
round. Nothing is trained. This needs the extra ``privacy``.
"""

from collections.abc import Mapping, Sequence
from math import ceil
from typing import NamedTuple

from manyhands.studies.reproduction import Published
from manyhands.updates.privacy import DifferentialPrivacy


class Case(NamedTuple):
    samples: int
    batch_size: int
    epochs: int
    noise: float
    delta: float
    epsilon: float

    @property
    def name(self) -> str:
        return f"ε, {self.batch_size:,} of {self.samples:,}, noise {self.noise:g}"


CASES = (
    Case(60_000, 150, 15, 1.3, 1e-5, 0.72422),
    Case(100_000, 100, 30, 1.0, 1e-7, 1.4155),
    Case(100_000_000, 1024, 10, 0.1, 1e-7, 5_907_982),
)
NAME = "Differential privacy: ε of the subsampled Gaussian mechanism"
PUBLISHED = Published(
    source="TensorFlow Privacy, compute_dp_sgd_privacy_test.py",
    url="https://github.com/tensorflow/privacy",
    numbers={case.name: case.epsilon for case in CASES},
    takes="2 s",
    reason="In the missed case, both values of ε are upper bounds that are too large to guarantee any privacy. Ours "
    "is lower because we also try the Rényi order 1.1, whereas their bound uses the order 1.25.",
    note="Both use dp-accounting, so this checks only how we call it.",
)


def measure(_: object) -> Mapping[str, Sequence[float]]:
    return {case.name: [epsilon(case)] for case in CASES}


def epsilon(case: Case) -> float:
    privacy = DifferentialPrivacy(clip=1.0, noise=case.noise, delta=case.delta)
    privacy.check()
    rounds = ceil(case.epochs * case.samples / case.batch_size)
    return float(privacy.facts(case.batch_size / case.samples, rounds)["epsilon"])
