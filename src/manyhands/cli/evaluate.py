"""``manyhands evaluate``: evaluate the final model of a run again, or apply it to new data."""

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.cli.parser.flags import AsJson, DataDir, parse
from manyhands.utils.config.units import format_count
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from rich.table import Table

    from manyhands.learner.scores.evaluation import Evaluation

DESCRIPTION = """Evaluate the final model of a run on the test set again, or on new --data.

Prints the metrics and the loss. If there are classes, it also prints the accuracy (recall), precision, F1 and number of
samples of each. If clients have their own models, each is tested on its client's samples."""


@dataclass(frozen=True, kw_only=True)
class EvaluateOptions:
    """The options of ``manyhands evaluate``."""

    examples = (
        "manyhands evaluate runs/mine",
        "manyhands evaluate runs/patients --data new.csv --predictions scored.csv",
    )

    run: Path
    """folder of a run; with --data, also that of a site"""
    data: str = ""
    """a table or a folder of images, with or without labels; the training data are not needed"""
    predictions: Path | None = None
    """write a CSV file with the prediction for each row or image of --data"""
    client: str = ""
    """use the model of this client, by its name or number; without --data, also only its test samples"""
    task: str = ""
    """the task that has the model, such as FILE.py:NAME; default: the one that the folder names"""
    trust: bool = False
    """run the Python file that the folder names, if the task is your own"""
    data_dir: DataDir = None
    json: AsJson = False
    quiet: bool = False
    """print only errors and the first metric, such as the accuracy between 0 and 1"""


def run(argv: Sequence[str]) -> int:
    options = parse(EvaluateOptions, argv, "manyhands evaluate", DESCRIPTION)

    if options.predictions and not options.data:
        raise UserError("--predictions needs the samples to predict: add --data FILE or --data FOLDER")
    evaluation, facts = _of_new_data(options) if options.data else (_of_test(options), {})
    if options.json:
        print(json.dumps({"folder": str(options.run)} | facts | (evaluation.to_json() if evaluation else {})))
    elif options.quiet:
        if evaluation:
            print(evaluation.value(evaluation.metrics[0]))
    else:
        if evaluation:
            _show(evaluation, f"{format_count(evaluation.samples, 'sample')} with labels:" if options.data else "test")
        if options.predictions:
            print(f"{options.predictions} has the predictions for {format_count(facts['samples'], 'sample')}")
    return 0


def _of_test(options: EvaluateOptions) -> "Evaluation":
    from manyhands.tasks.registry import load_task
    from manyhands.trainer.results.evaluating import evaluate

    if not options.task and _lacks_test(options.run):
        raise UserError(f"{options.run} has no test set: name the samples with --data FILE")
    task = load_task(options.task, options.data_dir) if options.task else None
    with terminal.bar("evaluating", 1.0, "") as line:
        return evaluate(
            options.run,
            task=task,
            data_dir=options.data_dir,
            progress=line.move,
            trust=options.trust,
            client=options.client or None,
        )


def _lacks_test(folder: Path) -> bool:
    """Whether it is the folder of a site, or of a server that had no table."""
    from manyhands.plugins.sites.at_site.site_folder import SENT
    from manyhands.runs.folder import RunFolder
    from manyhands.tasks.names import NO_TABLE

    if not os.path.exists(folder / "run.json"):
        return os.path.isdir(folder) and any([*folder.glob(SENT), *folder.glob(f"*/{SENT}")])
    name = str(RunFolder(folder).read_run()["specification"].get("task"))
    return name.startswith(f"{NO_TABLE}/") and not os.path.exists(NO_TABLE)


def _of_new_data(options: EvaluateOptions) -> "tuple[Evaluation | None, dict[str, int]]":
    """The evaluation of the samples with labels, and what else ``--json`` prints."""
    from manyhands.plugins.inference.model import load_model

    model = load_model(options.run, client=options.client or None, task=options.task or None, trust=options.trust)
    found = model.predict(options.data)
    if options.predictions:
        found.write(options.predictions)
    elif not found.evaluation:
        where = f" in a column '{model.schema.target.name}'" if model.schema else ""
        raise UserError(f"{options.data} has no labels{where} to compare with: add --predictions FILE.csv")
    return found.evaluation, {"samples": len(found), "labelled": found.evaluation.samples if found.evaluation else 0}


def _show(evaluation: "Evaluation", subject: str) -> None:
    from manyhands.report.numbers import measured

    found: dict[str, str] = {metric.name: measured(metric, evaluation.value(metric)) for metric in evaluation.metrics}
    found |= {} if evaluation.loss is None else {"loss": f"{evaluation.loss:.4f}"}
    told = ", ".join(f"{name} {value}" for name, value in found.items())
    print(f"{subject} {told}")
    if evaluation.has_matrix:
        terminal.console().print(_table(evaluation))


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
