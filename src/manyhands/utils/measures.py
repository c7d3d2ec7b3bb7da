"""What a test measures, such as accuracy or loss, and which values are better. Nothing here imports torch."""

from dataclasses import dataclass

from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError

MOST_CLASSES = 10_000
"""of a confusion matrix. Each copy of it takes 800 MB, and that of a vocabulary would take 20 GB"""


@dataclass(frozen=True, kw_only=True)
class Measure:
    """The specification of a metric: a number that says how good a model is."""

    name: str
    """the metric's name as you would write it in a sentence, e.g. ``accuracy``"""
    higher_is_better: bool = True
    share: bool = False
    """whether it is a share of 1, which is written in percent"""

    @property
    def key(self) -> str:
        """The name of the metric in the history of a run, e.g. ``test_accuracy``."""
        return f"test_{self.name.replace(' ', '_')}"

    @property
    def validation_key(self) -> str:
        """The name of the metric on validation data in the history of a run, e.g. ``validation_accuracy``."""
        return f"validation_{self.key.removeprefix('test_')}"

    def is_reached(self, value: float, target: float) -> bool:
        """Whether the value is as good as the target, or better."""
        return value >= target if self.higher_is_better else value <= target

    def check_target(self, target: float | None, option: str) -> None:
        """Raise UserError unless the metric can have this value."""
        if target is not None and self.share and not 0 < target <= 1:
            raise UserError(f"{option} must be above 0 and at most 1, e.g. 0.95 for 95 %, not {target:g}")

    def to_json(self) -> Json:
        """The entry of the metric in ``run.json``."""
        return {"name": self.name, "higher_is_better": self.higher_is_better, "share": self.share}

    @staticmethod
    def from_json(content: Json) -> "Measure":
        """Read a metric from its entry in ``run.json``. Ignores further keys, which later versions may write."""
        return Measure(name=content["name"], higher_is_better=content["higher_is_better"], share=content["share"])


ACCURACY = Measure(name="accuracy", share=True)
"""the share of samples that are classified correctly"""
LOSS = Measure(name="loss", higher_is_better=False)
"""the mean loss, without label smoothing"""


def is_a_loss(target: float, untrained_loss: float | None) -> bool:
    """Whether a target means a loss and no accuracy: it cannot be a share, or the untrained model's loss is higher."""
    return not 0 < target <= 1 or (untrained_loss is not None and untrained_loss > target)


def primary_metric_of(record: Json) -> Measure:
    """The primary metric of a run, by which runs are compared: the first one in its ``run.json``."""
    metrics = record.get("metrics")
    return Measure.from_json(metrics[0]) if metrics else ACCURACY
