"""The names with which you write an exercise. Each other file in this folder is a built-in one.

It may import `studies` and the layers below that.
"""

from manyhands.studies.conformance.attempt import Attempt
from manyhands.studies.conformance.criteria import (
    Criterion,
    RealProcesses,
    Resumes,
    RightBytes,
    RightPeers,
    Rule,
    SameSeed,
    SameWeights,
    WithinBudget,
)
from manyhands.studies.conformance.exercises import Exercise, load_exercise
from manyhands.studies.conformance.runs import TrainedRun
from manyhands.studies.conformance.watching import COLLECTIVES

__all__ = [
    "COLLECTIVES",
    "Attempt",
    "Criterion",
    "Exercise",
    "RealProcesses",
    "Resumes",
    "RightBytes",
    "RightPeers",
    "Rule",
    "SameSeed",
    "SameWeights",
    "TrainedRun",
    "WithinBudget",
    "load_exercise",
]
