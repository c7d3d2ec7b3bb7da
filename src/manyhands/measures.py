"""What a test measures, such as accuracy or loss, and which values are better. Nothing here imports torch."""

from dataclasses import dataclass

from manyhands.config.json_files import Json
from manyhands.errors import UserError


@dataclass(frozen=True, kw_only=True)
class Measure:
    """A number that says how good a model is."""

    name: str
    """as in a sentence, e.g. ``accuracy``"""
    higher_is_better: bool = True
    share: bool = False
    """whether it is a share of 1, which is written in percent"""

    @property
    def key(self) -> str:
        """Its name in the history of a run, e.g. ``test_accuracy``."""
        return f"test_{self.name.replace(' ', '_')}"

    @property
    def validation_key(self) -> str:
        """The same for validation data, e.g. ``validation_accuracy``."""
        return f"validation_{self.key.removeprefix('test_')}"

    def is_reached(self, value: float, target: float) -> bool:
        """Whether the value is as good as the target, or better."""
        return value >= target if self.higher_is_better else value <= target

    def check_target(self, target: float | None, option: str) -> None:
        """Raise UserError unless the metric can have this value."""
        if target is not None and self.share and not 0 < target <= 1:
            raise UserError(f"{option} must be above 0 and at most 1, e.g. 0.95 for 95 %, not {target:g}")

    def to_json(self) -> Json:
        """For ``run.json``."""
        return {"name": self.name, "higher_is_better": self.higher_is_better, "share": self.share}

    @staticmethod
    def from_json(content: Json) -> "Measure":
        """The inverse of ``to_json``; ignores further entries, which later versions may write."""
        return Measure(name=content["name"], higher_is_better=content["higher_is_better"], share=content["share"])


ACCURACY = Measure(name="accuracy", share=True)
"""the share of samples that are classified correctly"""
LOSS = Measure(name="loss", higher_is_better=False)
"""the mean loss, without label smoothing"""


def headline_of(record: Json) -> Measure:
    """The first metric in a ``run.json``, by which runs are compared."""
    metrics = record.get("metrics")
    return Measure.from_json(metrics[0]) if metrics else ACCURACY
