"""The report as one PDF, for coursework: the answer, its table, the figures, and how it was run."""

import json
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory

from manyhands.config.json_files import Json
from manyhands.report import numbers
from manyhands.report.charts.figure import Figure
from manyhands.report.contents import Contents
from manyhands.report.export import write_file
from manyhands.report.paper import WIDTH, convert, draw, find, read_width
from manyhands.report.run_section import common, plain, unfinished
from manyhands.report.summary import sentences
from manyhands.report.tables import Row, columns
from manyhands.runs import commands

FIGURES, MOST = ("accuracy_by_time", "accuracy_by_epoch", "accuracy_by_bytes", "speedup", "timeline"), 10
"""the figures, and how many at most, if you do not choose them"""


def write_pdf(contents: Contents, out: Path, figures: Sequence[Figure] = ()) -> Path:
    """Write the report into the file ``out``, with these figures or the usual ones; returns the file.

    Raises UserError if it cannot be written.
    """
    import typst

    if not figures:  # a worker that is alone has a dull timeline
        alone = [own for run, own in zip(contents.runs, contents.of_runs, strict=True) if run.workers == 1]
        figures = [one for name in FIGURES for one in find(contents.files, name)]
        figures = [one for one in figures if not any(one in own for own in alone)][:MOST]
    with TemporaryDirectory() as scratch:
        for figure in figures:
            write_file(Path(scratch, f"{figure.key}.pdf"), convert(draw(figure, read_width(WIDTH)), "pdf"))
        texts = json.dumps(_content(contents, figures), ensure_ascii=False)
        write_file(Path(scratch, "report.json"), texts.encode(errors="replace"))
        template = files("manyhands.report").joinpath("templates/report.typ").read_bytes()
        main = write_file(Path(scratch, "report.typ"), template)
        return write_file(out, typst.compile(main))


def _content(contents: Contents, figures: Sequence[Figure]) -> Json:
    """What the template shows, as texts."""
    runs, by_network = contents.runs, [contents.networks.sentence] if contents.networks else []
    owners = {one.key: heading.partition(": ")[2] for heading, own in contents.sections.items() for one in own}
    owners |= {
        figure.key: row.series.label
        for row in contents.rows
        for run, own in zip(runs, contents.of_runs, strict=True)
        if run in row.series.runs and len(contents.rows) > 1
        for figure in own
    }
    return {
        "title": contents.title,
        "answers": [
            {
                "task": one.task,
                "sentence": one.sentence,
                "notes": [" ".join([f"{one.circumstances}." if one.circumstances else "", *one.notes])],
                "header": [column.heading for column in one.columns],
                "rows": [_cells(row, one.rows[0]) for row in one.rows],
                "apart": [
                    {"reason": reason, "rows": [_cells(row, one.rows[0] if one.rows else row) for row in rows]}
                    for reason, rows in one.apart
                ],
            }
            for one in contents.answers
        ],
        "sentences": [*contents.problems, *unfinished(runs), *by_network, *sentences(contents.rows)],
        "figures": [
            {
                "file": f"{figure.key}.pdf",
                "title": ": ".join(filter(None, [figure.title, owners.get(figure.key)])),
                "caption": figure.caption,
                "alt": figure.chart.alt,
            }
            for figure in figures
        ],
        "command": commands.quoted(contents.study.record)
        if contents.study
        else commands.repeating(runs[0].record, runs[0].folder),
        "facts": [
            *((name, value) for name, value in common(runs) if name != "seed"),
            ("seeds", plain(sorted({run.seed for run in runs}))),
            ("versions", ", ".join(f"{name} {text}" for name, text in (runs[0].record.get("versions") or {}).items())),
            ("date", str(runs[0].record.get("created") or "")[:10]),
        ],
    }


def _cells(row: Row, first: Row) -> list[str]:
    """The texts of a row, with its number of seeds if the ``first`` row has another one."""
    name, *others = (column.text(row) for column in columns(row.target, row.series.headline))
    seeds = len(row.series.runs)
    return [name if seeds == len(first.series.runs) else f"{name} ({numbers.count(seeds, 'seed')})", *others]
