"""How much each micro-batch counts in the loss of its batch."""

from dataclasses import dataclass, field

from torch import Tensor

from manyhands.learner.step import StepOutput
from manyhands.tasks.sampler import Batch


@dataclass
class LossWeighting:
    """Gives each micro-batch its fraction of the batch's loss, for example by its tokens."""

    samples: int
    """in the batch"""
    parts: int
    weights: dict[int, float] = field(default_factory=dict)
    """what the loss of each micro-batch is a mean over"""
    whole: float | None = None
    """what the shares are relative to: the sum of all weights, or the samples if that was not known in time"""
    losses: list[Tensor] = field(default_factory=list)
    """each times its share"""

    is_uneven: bool = False
    """whether some micro-batch does not count by its samples"""

    def note(self, part: Batch, outcome: StepOutput) -> None:
        self.is_uneven |= not outcome.summed and outcome.weight not in (None, len(part))
        if not outcome.summed:
            self.weights.setdefault(part.part, len(part) if outcome.weight is None else outcome.weight)

    def share(self, part: Batch, outcome: StepOutput) -> float:
        self.note(part, outcome)
        if self.whole is None:
            self.whole = (len(self.weights) == self.parts and self.total) or self.samples
        share = 1.0 if outcome.summed else self.weights[part.part] / self.whole
        reported = 1 / self.samples if outcome.summed else share  # a mean, also of a loss that is a sum
        self.losses.append(outcome.loss.detach() * reported if share else outcome.loss.new_zeros(()))
        return share

    @property
    def total(self) -> float | None:
        """The weight of the batch, once all parts are noted; None if the loss is a sum."""
        return sum(self.weights.values()) if self.weights else None

    @property
    def is_guessing(self) -> bool:
        """Whether the shares so far are wrong by a `correction` that only later micro-batches will tell."""
        return self.is_uneven and len(self.weights) < self.parts

    @property
    def correction(self) -> float:
        """The factor that makes the shares add up to 1, once all parts are noted."""
        is_known = len(self.weights) == self.parts
        return self.whole / self.total if is_known and self.whole and self.total else 1.0
