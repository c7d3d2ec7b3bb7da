"""What was observed of a task, in a form that ``run.json`` can keep and another machine can compare."""

import hashlib
from collections.abc import Mapping
from math import dist
from typing import NotRequired, TypedDict


class Observation(TypedDict):
    """A digest of something exact, or a few numbers that rounding can change."""

    digest: NotRequired[str]
    values: NotRequired[list[float]]
    tolerance: NotRequired[float]
    """the largest distance from ``values`` that rounding explains"""
    basis: NotRequired[str]
    """what else it depends on. Two observations with different bases say nothing about each other"""


Observations = dict[str, Observation]
"""by what they are of, such as ``the frozen parameters``. Causes come before their effects"""
VALUE_OF = "the value of "
"""begins the name of an observation of what your objects hold. It may have no effect on the training"""


def short_digest(*texts: str) -> str:
    """Return 16 hexadecimal digits that depend on the texts and their order."""
    return hashlib.sha256("\n".join(texts).encode()).hexdigest()[:16]


def differences(before: Mapping[str, Observation], now: Mapping[str, Observation]) -> list[str]:
    """Return the names of the observations that differ. One that only one side has is no difference."""
    return [name for name in now if name in before and _differ(before[name], now[name])]


def _differ(before: Observation, now: Observation) -> bool:
    if before.get("basis") != now.get("basis"):
        return not (before.get("basis") and now.get("basis"))  # only one of them depends on something else
    old, new = before.get("values", []), now.get("values", [])
    if before.get("digest") != now.get("digest") or len(old) != len(new):
        return True
    return dist(old, new) > max(before.get("tolerance", 0.0), now.get("tolerance", 0.0))


def roughly(observations: Mapping[str, Observation]) -> dict[str, object]:
    """Return their digests, and their numbers with three digits. That suits a cache, where a miss is safe."""
    return {
        name: observation.get("digest") or [f"{value:.3g}" for value in observation.get("values", [])]
        for name, observation in observations.items()
    }
