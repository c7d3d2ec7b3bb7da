"""Tables as files for papers and programs, and a summary as JSON."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from manyhands.report.contents import Contents
from manyhands.report.document import Table
from manyhands.report.renderers.text_tables import WRITERS, rows_to_csv
from manyhands.report.results import tidy
from manyhands.report.results.quantities import BY_KEY, SCORE
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView

SUMMARY = "test_summary.json"

# ---- tables


def texts_of(contents: Contents, *, every: bool = False, folder: Path | None = None) -> dict[str, str]:
    """A few files for programs and papers, by their names.

    ``performance_comparison.csv`` has a row for each series, with plain numbers in SI units: mean, half of the 95 %
    interval, and number of seeds. ``runs.csv``, ``evaluations.csv`` and ``nodes.csv`` have a row for each of these.
    ``tables.md`` and ``tables.tex`` have all tables of results. ``test_summary.json`` has the final evaluation of each
    run, and the winners with their leads. With ``every``, each table of the page has three files of its own too.
    Those of them that are in ``folder`` already are always included, so that none keeps older numbers.
    """
    measured = [table for sheet in contents.sheets for table in sheet.find(Table)]
    # A benchmark has written its own tables as CSV, with more digits, perhaps into the same folder.
    texts = {name: text for name, text in files_of(measured).items() if not name.endswith(".csv")}
    if not contents.runs:
        return texts
    runs, results = contents.runs, contents.results
    rows = {
        "runs": tidy.with_options(contents.planned, lambda run: [{"run": run.name} | tidy.results(run, contents.rows)]),
        "evaluations": tidy.with_options(runs, tidy.evaluations),
        "nodes": tidy.with_options(runs, tidy.nodes),
    }
    texts |= files_of(contents.tables if every else results[:1])
    if not every and folder is not None and folder.is_dir():
        of_tables = files_of(contents.tables)
        texts |= {name: text for name, text in of_tables.items() if (folder / name).is_file()}
    texts |= {f"{name}.csv": rows_to_csv(own) for name, own in rows.items() if own}
    texts |= {f"tables.{ending}": "\n".join(map(WRITERS[ending], [*results, *measured])) for ending in ("md", "tex")}
    return texts | {SUMMARY: json.dumps(summary(contents), indent=1) + "\n"}


def files_of(tables: Sequence[Table]) -> dict[str, str]:
    """The tables by the names of their files."""
    return {f"{table.key}.{ending}": text(table) for table in tables for ending, text in WRITERS.items()}


# ---- the summary


def summary(contents: Contents) -> dict[str, Any]:
    """The final evaluation of each run, and the winners of each task with their leads; null if unknown."""
    return {
        "title": contents.title,
        "runs": [_run(run) for run in contents.planned],
        "comparison": [answers.to_json() for answers in contents.answers],
        "time_to_accuracy": [table.to_json() for table in contents.times],
        "problems": list(contents.problems),
    }


def _run(run: RunView) -> dict[str, Any]:
    """A run that can go on has the numbers of its last evaluation, which programs read beside its ``status``."""
    measured = run if run.status == "failed" else replace(run, record=run.record | {"status": "finished"})
    evaluation = run.evaluation or run.scores_without_matrix or {}
    macro = evaluation.get("report", {}).get("macro", {})
    classes = zip(evaluation.get("classes", ()), evaluation.get("per_class_accuracy", ()), strict=False)
    return {
        "name": run.name,
        "folder": str(run.folder),
        "status": run.status,
        "outcome": run.outcome,
        "strategy": run.strategy,
        "workers": run.workers,
        "seed": run.seed,
        "clock": run.clock,
        **{key: BY_KEY[key].of_run(measured) for key in ("seconds", "bytes_per_worker", "bytes_received_per_worker")},
        run.headline.name: SCORE.of_run(measured),
        "loss": finite(evaluation.get("loss", BY_KEY["loss"].of_run(measured))),
        "samples": sum(map(sum, evaluation.get("confusion", ()))) or macro.get("support") or None,
        "macro_precision": macro.get("precision"),
        "macro_recall": macro.get("recall"),
        "macro_f1": macro.get("f1"),
        "per_class_accuracy": {str(name): value for name, value in classes},
        "problems": list(run.problems),
    }
