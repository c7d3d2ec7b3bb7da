"""A document as one PDF to hand in: the author's text, the results with their figures, and an appendix."""

import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from importlib.resources import files
from itertools import count, pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

from manyhands.report.cells import Cell
from manyhands.report.document import (
    Command,
    Document,
    Facts,
    Figure,
    Figures,
    Formulas,
    Priority,
    Section,
    Sentence,
    Table,
)
from manyhands.report.files import write_file
from manyhands.report.renderers.own_text import AuthorText
from manyhands.report.renderers.pictures import WIDTH, convert, draw, read_width
from manyhands.utils.config.json_files import Json
from manyhands.utils.processes import shell

TEXT_WIDTH = "17cm"
MOST_COLUMNS, LINE = 9, 88  # columns of a table and characters of a command that fit across a page


def render_pdf(document: Document, outline: AuthorText) -> bytes:
    """``outline`` has the author's own text."""
    import typst

    document = document.down_to(Priority.PAPER)
    has_own_figures = any(exhibit["kind"] == "figure" for exhibit in outline.exhibits)
    content = {
        "title": document.title,
        "author": document.author,
        "before": outline.before,
        "after": outline.after,
        "placed": {
            address: _table(one) | {"title": one.title} if isinstance(one, Table) else _figure(one)
            for address, one in outline.placed.items()
        },
        "heading": outline.results_heading,
        "figure_prefix": "R" if has_own_figures else "",
        "results": list(_items(document, level=2, heading=document.title)),
        "appendix": [item for section in _appendix(document) for item in _section(section, level=2, heading="")],
    }
    with TemporaryDirectory() as scratch:
        names = map(str, count())

        def as_file(picture: bytes) -> str:
            return write_file(Path(scratch, next(names)), picture).name

        data = json.dumps(content, ensure_ascii=False, default=as_file)
        write_file(Path(scratch, "report.json"), data)
        for name in ("report.typ", "own_text.typ"):
            write_file(
                Path(scratch, name), files("manyhands.report.renderers").joinpath(f"templates/{name}").read_bytes()
            )
        return typst.compile(Path(scratch, "report.typ"))


def _appendix(document: Document) -> list[Section]:
    """Its sections, with the title of the part that each is from. Lists of commands come last."""
    sections = []
    for part in (*document.find(Section), document):
        for section in part.blocks:
            if isinstance(section, Section) and section.is_appendix:
                is_clear = part.title in ("", document.title)
                sections.append(section if is_clear else replace(section, title=f"{section.title}: {part.title}"))
    return sorted(sections, key=lambda section: section.style == "commands")


def _section(section: Section, level: int, heading: str) -> Iterator[Json]:
    if section.title not in ("", heading) and section.style != "details":
        yield {"kind": "heading", "level": level, "text": section.title}
        level, heading = level + 1, section.title
    if section.style == "sheet" and section.about:
        yield {"kind": "note", "text": section.about}
    yield from _items(section, level, heading)


def _items(section: Section, level: int, heading: str) -> Iterator[Json]:
    """What ``report.typ`` sets, one after the other. ``heading``: the last one, which nothing needs to repeat."""
    for block in section.paragraphs:
        match block:
            case Section(is_appendix=False):
                yield from _section(block, level, heading)
            case Sentence():
                yield {"kind": block.role, "text": block.text}
            case Table():
                if not block.is_ranking and block.title != heading:
                    yield {"kind": "heading", "level": level, "text": block.title}
                yield _table(block)
            case Figures():
                yield {"kind": "figures", "figures": list(map(_figure, block.figures))}
            case Command():
                text = _wrapped(block.text) if block.is_shell else block.text
                kind = "named command" if section.style == "commands" else "command"
                yield {"kind": kind, "words": block.words, "text": text}
            case Facts():
                yield {"kind": "facts" if block.style == "facts" else "terms", "pairs": block.pairs}
            case Formulas():
                yield {"kind": "formulas", "target": block.has_target, "weak": block.has_weak_scaling}


def _figure(figure: Figure) -> Json:
    width = read_width(TEXT_WIDTH if _is_broad(figure) else WIDTH)
    return {
        "file": convert(draw(figure, width), "pdf"),
        "title": figure.title,
        "caption": figure.caption,
        "alt": figure.chart.alt,
        "broad": _is_broad(figure),
    }


def _table(whole: Table) -> Json:
    table = _fitting(whole)
    is_narrow = table.is_ranking or len(table.header) > MOST_COLUMNS
    shared = _shared_details(table)
    said = {text for texts in shared.values() for text in texts}
    rows, group = [], ""
    for (name, *cells), marks in table.marked_rows:
        details = [text for text in marks.details if text not in said]
        rows.append(
            {
                "group": "" if marks.group == group else marks.group,
                "details": ", ".join(details),
                "cells": [name, *("\n".join(Cell.of(cell).lines) if is_narrow else cell for cell in cells)],
            }
        )
        group = marks.group
    words = [f"{which}: {', '.join(texts)}." for which, texts in shared.items()] + [table.explanation]
    if table.is_ranking:
        words.insert(0, f"{table.title}.")
    names = [column.has_names for _, column in table.headed_columns]
    form = {"kind": "table", "header": table.header, "names": names, "is-grid": table.is_grid}
    return form | {"rows": rows, "words": " ".join(words).strip()}


def _shared_details(table: Table) -> dict[str, list[str]]:
    """Those that a note can say once, by the rows that have them."""
    shared = defaultdict(list)
    for text in dict.fromkeys(text for marks in table.marks for text in marks.details):
        others = [cells[0] for cells, marks in table.marked_rows if text not in marks.details]
        if not others:
            shared["All rows"].append(text)
        elif len(others) == 1 < len(table.rows) - 1 and [cells[0] for cells in table.rows].count(others[0]) == 1:
            shared[f"All rows but {others[0]}"].append(text)
    return shared


def _fitting(table: Table) -> Table:
    """A table that fits across a page: turned if it may be and has few rows, or else with its main columns."""
    if len(table.header) <= MOST_COLUMNS or table.is_ranking:
        return table
    if table.may_turn and len(table.rows) < MOST_COLUMNS - 1:
        header, *rows = zip(table.header, *table.rows, strict=True)
        return Table(key=table.key, title=table.title, words=table.explanation, header=header, rows=rows)
    return table.down_to(Priority.SCREEN) if table.priority <= Priority.SCREEN else table


def _is_broad(figure: Figure) -> bool:
    """Whether it needs the width of the page, for several charts or for the numbers in its cells."""
    return bool(figure.more) or (figure.broad and figure.key.endswith(("per_class_accuracy", "confused_classes")))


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
