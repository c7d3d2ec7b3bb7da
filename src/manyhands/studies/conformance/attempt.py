"""What the criteria of an exercise see of a solution."""

from functools import cached_property
from typing import Any

from torch import Tensor

from manyhands.strategies.base import Strategy
from manyhands.studies.conformance.equivalence import initial_weights, mismatch
from manyhands.studies.conformance.runs import TrainedRun
from manyhands.studies.conformance.trials import VariantRuns, as_strategy
from manyhands.studies.conformance.watching import WatchingBackend


class Attempt:
    """A solution in one run of an exercise. Each run is trained when you first ask for it, and only once."""

    def __init__(self, trials: VariantRuns, reference: Strategy, backend: WatchingBackend) -> None:
        self.trials, self.other, self._backend = trials, reference, backend

    @property
    def workers(self) -> int:
        """The number of workers."""
        return self.trials.specification.size

    @property
    def solution(self) -> TrainedRun:
        """The run of the solution."""
        return self.trials.reference

    @property
    def reference(self) -> TrainedRun:
        """The run of the exercise's reference."""
        return self.trials.of_other(self.other)

    @cached_property
    def model_bytes(self) -> int:
        """The bytes of the whole model."""
        return self.reference.weights.nbytes

    @cached_property
    def initial_weights(self) -> dict[str, Tensor]:
        """The state dict with which all runs start."""
        return initial_weights(self.trials)

    @property
    def calls(self) -> set[str]:
        """The methods of `Node` and `ModelPart` that the solution has called itself, such as "send"."""
        return self._backend.calls

    @property
    def has_right_weights(self) -> bool:
        """Whether the solution ends with the weights of the reference, except for rounding."""
        return not mismatch(self.trials, self.other)

    def run_of(self, strategy: Strategy | type[Strategy] | str) -> TrainedRun:
        """Return the same run with another strategy."""
        return self.trials.of_other(as_strategy(strategy))

    def varied(self, **changes: Any) -> "Attempt":
        """Return the attempt with other options of the run, for example to look for the cause of a failure."""
        return Attempt(self.trials.varied(**changes), self.other, self._backend)
