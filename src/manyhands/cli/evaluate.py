"""``manyhands evaluate``: evaluate the final model of a run again."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.cli.flags import AsJson, DataDir, parse
from manyhands.system import terminal

if TYPE_CHECKING:
    from rich.table import Table

    from manyhands.training.evaluation import Evaluation

DESCRIPTION = """Evaluate the final model of a run on the test set again.

Prints the metrics and the loss. If there are classes, it also prints the accuracy (recall), precision, F1 and number of
samples of each."""


@dataclass(frozen=True, kw_only=True)
class Evaluate:
    """The options of ``manyhands evaluate``."""

    run: Path
    """folder of a run"""
    trust: bool = False
    """run the Python file that the folder names, if the task is your own"""
    data_dir: DataDir = None
    json: AsJson = False
    quiet: bool = False
    """print only errors and the first metric, such as the accuracy between 0 and 1"""


def run(argv: Sequence[str]) -> int:
    options = parse(Evaluate, argv, "manyhands evaluate", DESCRIPTION)

    from manyhands import lab
    from manyhands.report.numbers import measured

    with terminal.bar("evaluating", 1.0, "") as line:
        evaluation = lab.evaluate(options.run, data_dir=options.data_dir, progress=line.move, trust=options.trust)
    if options.json:
        print(json.dumps({"folder": str(options.run)} | evaluation.to_json()))
        return 0
    if options.quiet:
        print(evaluation.value(evaluation.metrics[0]))
        return 0
    found = {metric.name: measured(metric, evaluation.value(metric)) for metric in evaluation.metrics}
    found |= {} if evaluation.loss is None else {"loss": f"{evaluation.loss:.4f}"}
    told = ", ".join(f"{name} {value}" for name, value in found.items())
    print(f"test {told}")
    if evaluation.classes:
        terminal.console().print(_table(evaluation))
    return 0


def _table(evaluation: "Evaluation") -> "Table":
    """The classification report."""
    from rich import box
    from rich.table import Table

    from manyhands.report.numbers import percent

    table = Table(box=box.SIMPLE_HEAD)
    table.add_column("class")
    for column in ("accuracy", "precision", "F1", "samples"):
        table.add_column(column, justify="right")
    names = [*evaluation.classes, "macro mean", "weighted mean"]
    for place, (name, scores) in enumerate(zip(names, evaluation.report().values(), strict=True)):
        if place == len(evaluation.classes):
            table.add_section()
        shares = (percent(scores[key]) for key in ("recall", "precision", "f1"))
        table.add_row(terminal.printable(str(name)), *shares, f"{scores['support']:,}")
    return table
