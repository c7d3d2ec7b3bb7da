"""The report as one PDF, for coursework: the answer, its table, figures, benchmarks, and how it was run."""

import json
from collections.abc import Sequence
from dataclasses import replace
from importlib.resources import files
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

from manyhands.report import numbers
from manyhands.report.answers import Answers
from manyhands.report.charts import asked_figures
from manyhands.report.charts.coursework import class_results
from manyhands.report.charts.figure import Figure
from manyhands.report.charts.learning import figure_name, judged, logged, tested
from manyhands.report.charts.sweeps import WORDS as SWEEP_WORDS
from manyhands.report.contents import Contents
from manyhands.report.export import write_file
from manyhands.report.paper import WIDTH, convert, draw, find, read_width
from manyhands.report.run_section import common, plain, unfinished
from manyhands.report.series import UNDISTURBED, Series
from manyhands.report.settings import settings
from manyhands.report.sheets import as_table
from manyhands.report.speed import speed_table
from manyhands.report.summary import sentences
from manyhands.report.tables import Row, Table, heading_apart
from manyhands.runs import commands
from manyhands.runs.reading import RunView, StudyView
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.system import shell

FIGURES = (
    *("accuracy_by_time", "accuracy_by_round", "accuracy_by_epoch", "train_loss_by_epoch", "accuracy_by_bytes"),
    *("speedup", "speedup_by_target", "time_shares", "time_by_network"),
)
"""the figures of a comparison if you do not choose them; the task's first metric takes the place of the accuracy"""
OF_SWEEPS = ("accuracy_by_time", "time_by_network", "workers_loss", "partition")
"""those of a sweep, after its own"""
TEXT_WIDTH = "17cm"
MOST_OF_RUNS = 6  # figures of one kind that show one run each; if there are more, the PDF has none of them
MOST_COLUMNS, LINE = 9, 88  # columns of a table and characters of a command that fit across a page


def write_pdf(contents: Contents, out: Path, figures: Sequence[Figure] = (), text: Sequence[Json] = ()) -> Path:
    """Write the report into the file ``out``, with these figures or the usual ones; returns the file.

    ``text`` is the author's own, from `own_text.read_own_text`. Raises UserError if the file cannot be written.
    """
    import typst

    figures = figures or usual_figures(contents)
    with TemporaryDirectory() as scratch:
        for figure in figures:
            width = read_width(TEXT_WIDTH if _is_broad(figure) else WIDTH)
            write_file(Path(scratch, f"{figure.key}.pdf"), convert(draw(figure, width), "pdf"))
        texts = json.dumps(_content(contents, figures) | {"text": text}, ensure_ascii=False)
        write_file(Path(scratch, "report.json"), texts.encode(errors="replace"))
        for name in ("report.typ", "own_text.typ"):
            write_file(Path(scratch, name), files("manyhands.report").joinpath(f"templates/{name}").read_bytes())
        return write_file(out, typst.compile(Path(scratch, "report.typ")))


def usual_figures(contents: Contents) -> list[Figure]:
    """What the runs vary decides: the figures of a sweep, or of a comparison. Then those of classes and benchmarks."""
    series = [row.series for row in contents.rows]
    scores = dict.fromkeys(figure_name(tested([one])[0]) for one in series)
    rivals = {one.strategy for one in series if not one.is_baseline}
    is_comparison = len(rivals) > 1 or not {one.task for one in series} <= {part.task for part in contents.sweeps}
    names = [*(FIGURES if is_comparison else ()), *(OF_SWEEPS if contents.sweeps else ())]
    names = [name.replace("accuracy", score) for name in names for score in scores]
    names += [f"{figure_name(y)}_by_{scale}" for y in logged(series) for scale in ("round", "epoch")]
    figures = [one for part in contents.sweeps for one in part.figures]
    for name in names:
        found = _on_judged_data(contents, find(contents.files, name))
        is_crowded = name in ("workers_loss", "partition") and len(found) > MOST_OF_RUNS
        figures += [] if is_crowded or (name == "partition" and _is_even(series)) else found
    figures = [_as_on_first_screen(contents, figure) for figure in figures]
    figures += _of_training_set(contents)
    figures += _timelines(contents) if is_comparison else []
    figures += class_results(contents.rows)
    figures += [one for sheet in contents.sheets for one in sheet.figures]
    return list({one.key: one for one in figures}.values())


def _as_on_first_screen(contents: Contents, figure: Figure) -> Figure:
    """The close-up of these curves if the page begins with one."""
    for opening in contents.openings:
        if opening.accuracy and _numbers(opening.accuracy) == _numbers(figure):
            return replace(opening.accuracy, key=figure.key)
    return figure


def _numbers(figure: Figure) -> set[tuple[str, ...]]:
    return {tuple(row) for row in (figure.chart.header, *figure.chart.rows)}


def _of_training_set(contents: Contents) -> list[Figure]:
    """The figures that ``--evaluate-train`` adds, each before that of the clients' test samples."""
    first_seeds = {row.series.runs[0].folder for row in contents.rows}
    names = ("train_set_accuracy", "clients_accuracy", "train_set_loss", "clients_loss")
    return [
        figure
        for run, figures in zip(contents.runs, contents.of_runs, strict=True)
        if run.folder in first_seeds and run.specification.get("evaluate_train")
        for name in names
        for figure in figures
        if figure.key.endswith(name)
    ]


def _on_judged_data(contents: Contents, figures: Sequence[Figure]) -> list[Figure]:
    """The figures, but curves of the headline on validation data where these decide when the target is reached."""
    result = []
    for figure in figures:
        twins = [
            twin
            for series in ([row.series for row in one.shown] for one in contents.answers if one.shown)
            if (test := figure_name(tested(series)[0])) != (name := figure_name(judged(series)))
            and figure.name.startswith(f"{test}_by_")
            for twin in asked_figures(contents.rows, figure.name.replace(test, name, 1))
            if twin.key == figure.key.replace(f"{test}_by_", f"{name}_by_")
        ]
        result.append(twins[0] if twins else figure)
    return result


def _is_even(series: Sequence[Series]) -> bool:
    return all(one.runs[0].partition_text == UNDISTURBED for one in series)


def _timelines(contents: Contents) -> list[Figure]:
    """The timelines of the best and the worst series of each task."""
    figures = []
    for opening in contents.openings:
        ranked = [row.series.label for row in opening.answers.rivals if row.series.workers > 1]
        figures += [one for label, one in opening.timelines if label in (*ranked[:1], *ranked[-1:])]
    return figures


def _content(contents: Contents, figures: Sequence[Figure]) -> Json:
    """What the template shows, as texts."""
    runs, by_network = contents.runs, contents.leading_networks
    owners = {one.key: heading.partition(": ")[2] for heading, own in contents.sections.items() for one in own}
    owners |= {
        figure.key: row.series.label
        for row in contents.rows
        for run, own in zip(runs, contents.of_runs, strict=True)
        if run in row.series.runs and len(contents.rows) > 1
        for figure in own
    }

    def shown(among: Sequence[Figure]) -> list[Json]:
        keys = {one.key for one in among}
        return [_figure(one, owners.get(one.key, "")) for one in figures if one.key in keys]

    placed = {one.key for part in contents.sweeps for one in part.figures}
    placed |= {one.key for sheet in contents.sheets for one in sheet.figures}
    return {
        "title": contents.title,
        "author": contents.author,
        "networks": by_network and _table(by_network.table) | {"sentence": by_network.sentence},
        "answers": [
            {
                "task": one.task,
                "sentence": one.sentence,
                "notes": [
                    " ".join([f"{one.circumstances}." if one.circumstances else "", *_explained(one), *one.notes])
                ],
                "explanations": list(one.explanations.items()),
                "commands": [[name, _wrapped(text)] for name, _, text in one.repeating.rows if text],
                "baselines": [[missing.words, _wrapped(missing.command)] for missing in one.missing_baselines],
                "speed": _table(speed_table([row.series for row in one.shown])) if one.shown else None,
                "repeating": one.repeating.words,
                "header": [column.heading for column in one.wide_columns],
                "rows": [_cells(row, one) for row in one.rows],
                "apart": [
                    {"heading": f"{heading_apart([reason])}: {reason}", "rows": [_cells(row, one) for row in rows]}
                    for reason, rows in one.apart
                ],
            }
            for one in contents.answers
        ],
        "sentences": [
            *contents.problems,
            *contents.uncompared,
            *unfinished(runs),
            *(sentences(contents.rows) if runs else []),
        ],
        "sweeps": [
            _table(part.table) | {"figures": shown(part.figures), "shown": part.shows_table} for part in contents.sweeps
        ],
        "tables": [_table(one) for one in [*contents.comparisons, *contents.sites, *contents.scripts]],
        "figures": shown([one for one in figures if one.key not in placed]),
        "commands": _commands(contents),
        "facts": _facts(runs) if runs else [],
        "sheets": [
            {
                "title": sheet.title if sheet.title != contents.title else "",
                "kind": " · ".join([sheet.kind, *(text for name, text in sheet.facts if name == "cluster")]),
                "sentences": [*sheet.problems, *sheet.sentences],
                "tables": [
                    _table(_fitting(table)) | {"figures": shown(sheet.sections.get(table["key"], []))}
                    for table in sheet.tables
                ],
                "notes": list(sheet.notes),
                "commands": [
                    _wrapped(line) if line.startswith("manyhands") else line
                    for line in filter(None, [sheet.command, *(line for _, line in sheet.lines)])
                ],
                "facts": list(sheet.facts),
            }
            for sheet in contents.sheets
        ],
    }


def _explained(answers: Answers) -> list[str]:
    """What the columns mean, where that is not plain."""
    return [*answers.about_spread, SWEEP_WORDS] if answers.varies_workers else answers.about_spread


def _is_broad(figure: Figure) -> bool:
    """Whether it needs the width of the page for the numbers in its cells."""
    return figure.broad and figure.key.endswith(("per_class_accuracy", "confused_classes"))


def _figure(figure: Figure, owner: str) -> Json:
    title = figure.title if f": {owner}" in figure.title or figure.title.endswith(owner) else f"{figure.title}: {owner}"
    return {
        "file": f"{figure.key}.pdf",
        "title": title,
        "caption": figure.caption,
        "alt": figure.chart.alt,
        "broad": _is_broad(figure),
    }


def _table(table: Table) -> Json:
    return {"title": table.title, "words": table.words, "header": table.header, "rows": table.rows}


def _fitting(table: Json) -> Table:
    """A table of a benchmark that fits across a page: turned if it has few rows, or else with the main columns."""
    whole = as_table(table)
    if len(whole.header) <= MOST_COLUMNS:
        return whole
    compares_batches = len({row.get("base_batch") for row in table["rows"]}) > 1
    if len(whole.rows) < MOST_COLUMNS - 1 and not compares_batches:
        header, *rows = zip(whole.header, *whole.rows, strict=True)
        return replace(whole, header=header, rows=rows)
    main = [column for column in table["columns"] if column.get("short")]
    return as_table(table | {"columns": main or table["columns"]})


def _commands(contents: Contents) -> list[str]:
    """The command of each study, and of each run that is not part of one."""
    found = []
    for run in contents.runs:
        try:
            found.append(commands.quoted((contents.study or StudyView.read(run.folder.parent)).record))
        except UserError:  # there is no study
            found.append(commands.repeating(run.record, run.folder))
    return list(map(_wrapped, dict.fromkeys(filter(None, found))))


def _wrapped(command: str) -> str:
    """A long command on several lines, which a shell still reads as one."""
    words = shell.quoted_words(command)
    starts = [place for place, word in enumerate(words) if word.startswith("--")][1:]
    first, *options = (" ".join(words[start:end]) for start, end in pairwise([0, *starts, len(words)]))
    lines = [first]
    for option in options:
        if len(lines[-1]) + len(option) < LINE:
            lines[-1] += f" {option}"
        else:
            lines.append(f"    {option}")
    return shell.join_lines(lines)


def _facts(runs: Sequence[RunView]) -> list[tuple[str, str]]:
    return [
        *((name, value) for name, value in common(runs) if name != "seed"),
        ("seeds", plain(sorted({run.seed for run in runs}))),
        ("versions", ", ".join(f"{name} {text}" for name, text in (runs[0].record.get("versions") or {}).items())),
        ("date", str(runs[0].record.get("created") or "")[:10]),
    ]


def _cells(row: Row, answers: Answers) -> list[str]:
    """The texts of a row, with its settings, and its number of seeds if the first row has another one."""
    name, *others = (column.text(row) for column in answers.wide_columns)
    seeds = len(row.series.runs)
    told = [text for text in settings(row.series) if text not in name]
    told += [] if seeds == len(answers.shown[0].series.runs) else [numbers.count(seeds, "seed")]
    return [f"{name} ({', '.join(told)})" if told else name, *map(numbers.stacked, others)]
