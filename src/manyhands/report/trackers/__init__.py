"""Writes run folders for the viewers of other tools, with one file for each tool. Nothing is measured again.

It may import what `report` may.
"""

import importlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from manyhands.utils.config.json_files import flatten
from manyhands.utils.config.units import timestamp
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from manyhands.runs.reading import RunView

Tool = Literal["tensorboard", "mlflow", "wandb"]
Plain = str | float | bool
PACKAGES = {"tensorboard": "tensorboard", "mlflow": "mlflow-skinny sqlalchemy alembic", "wandb": "wandb"}
"""what pip must install for each tool"""


def check_tools(tools: Sequence[Tool]) -> None:
    """Raises UserError unless the packages of these tools are installed."""
    for tool in tools:
        try:
            importlib.import_module(f"manyhands.report.trackers.{tool}")
        except ModuleNotFoundError as error:
            package = str(error.name).partition(".")[0]
            raise UserError(f"export to {tool} needs {package}: pip install {PACKAGES[tool]}") from None


def export_runs(folders: Sequence[Path], tool: Tool, folder: Path) -> str:
    """Write the runs for a tool, and replace what an earlier export wrote.

    Returns the command that starts the viewer, or its address. ``folder`` is the one that contains the runs; a tool
    that stores all runs in one place does it there. Raises UserError if a package is missing, if a run cannot be read,
    or if the tool reports an error.
    """
    from manyhands.runs.reading import RunView

    check_tools([tool])
    runs = [RunView.read(path) for path in folders]
    viewer: str = importlib.import_module(f"manyhands.report.trackers.{tool}").export(runs, folder)
    return viewer


# ---- what all tools get


@dataclass(frozen=True, kw_only=True)
class Scalars:
    """The numbers of one evaluation, with the names of the fields in the history."""

    step: int  # samples that all workers together have trained on, or their steps in environments
    time: float  # seconds since 1970: the creation of the run + the cluster's clock
    numbers: dict[str, float]


@dataclass(frozen=True, kw_only=True)
class Content:
    """One run."""

    parameters: dict[str, Plain]  # the specification, with names such as ``strategy.period``
    points: tuple[Scalars, ...]
    class_accuracy: dict[str, float]  # of the final evaluation, by class
    started: float  # seconds since 1970

    @classmethod
    def of(cls, run: "RunView") -> "Content":
        started = timestamp(run.record.get("created"), 0.0)
        evaluation = run.evaluation or run.scores_without_matrix or {"classes": (), "per_class_accuracy": ()}
        accuracies = zip(evaluation["classes"], evaluation["per_class_accuracy"], strict=True)
        points = [
            Scalars(
                step=int(row.get("environment_steps", row["samples"]) or 0),
                time=started + (row["seconds"] or 0.0),
                numbers=dict(_numbers(row)),
            )
            for row in run.history
        ]
        return cls(
            parameters={
                name: " ".join(map(str, value)) if isinstance(value, list) else value
                for name, value in flatten(run.record["specification"]).items()
                if value not in (None, [])
            },
            points=tuple(points),
            class_accuracy={str(name): float(value) for name, value in accuracies if value is not None},
            started=started,
        )

    @property
    def ended(self) -> float:
        """The time of the last evaluation, in seconds since 1970."""
        return self.points[-1].time if self.points else self.started

    @property
    def of_classes(self) -> Scalars:
        """The ``class_accuracy``, at the step and the time of the last evaluation."""
        numbers = {f"class_accuracy/{name}": value for name, value in self.class_accuracy.items()}
        return Scalars(step=self.points[-1].step if self.points else 0, time=self.ended, numbers=numbers)


def _numbers(row: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, float]]:
    """All numbers of a row; nested ones have names such as ``figures/late``."""
    for name, value in row.items():
        if isinstance(value, dict):
            yield from _numbers(value, f"{prefix}{name}/")
        elif isinstance(value, int | float) and not isinstance(value, bool):
            yield prefix + name, float(value)
