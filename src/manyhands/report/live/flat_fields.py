"""The fields of ``/api/compare`` beside its document. The page does not use them, but other programs may."""

from collections.abc import Sequence
from dataclasses import asdict

from manyhands.report.cells import Label
from manyhands.report.contents import Contents
from manyhands.report.document import Document, Facts, Table
from manyhands.report.findings.run_section import unfinished
from manyhands.report.results.columns import columns_of
from manyhands.utils.config.json_files import Json


def flat_fields(document: Document, contents: Contents) -> Json:
    """The rankings of all tasks as one table, and the texts around it."""
    runs, networks, columns = contents.runs, contents.leading_networks, columns_of(contents.rows)
    rows = {str(row.series.label): row for row in contents.rows}
    used = {run.folder for row in rows.values() for run in row.series.planned}
    notes = [f"{name}: {about}" for facts in document.find(Facts) for name, about in facts.pairs]
    notes += [note for answers in contents.answers for note in (*answers.about_spread, *answers.notes)]
    return {
        "problems": [
            *contents.problems,
            *contents.uncompared,
            *unfinished([run for run in runs if run.folder not in used]),
        ],
        "networks": networks and asdict(networks.table) | {"sentence": networks.sentence},
        "sentences": [one.sentence for one in contents.answers if all(run.status != "running" for run in runs)],
        "heading": [[column.heading, column.column.meaning] for column in columns],
        "rows": [
            asdict(marks) | _cells([column.text(rows[marks.key]) for column in columns])
            for table in document.find(Table)
            for marks in table.marks
            if table.key == "ranking"
        ],
        "notes": list(dict.fromkeys(notes)),
    }


def _cells(texts: Sequence[str]) -> Json:
    """Programs find a row by its name, so its status has a field of its own."""
    label = Label.of(texts[0])
    return {"status": label.status, "cells": [label.bare, *texts[1:]]}
