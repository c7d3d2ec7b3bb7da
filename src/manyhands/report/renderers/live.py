"""A document as JSON, which ``document.js`` draws on the live page."""

from collections.abc import Iterable, Iterator
from dataclasses import asdict

from manyhands.report.cells import Cell, Label
from manyhands.report.document import Command, Document, Facts, Figure, Figures, Priority, Section, Sentence, Table
from manyhands.report.renderers.spreadsheet import csv_address
from manyhands.utils.config.json_files import Json


def render_live(document: Document) -> list[Json]:
    return list(_items(document.down_to(Priority.OVERVIEW)))


def _items(section: Section) -> Iterator[Json]:
    for block in section.paragraphs:
        match block:
            case Section():
                if block.title:
                    yield {"kind": "heading", "text": block.title}
                yield from _items(block)
            case Sentence():
                yield {"kind": block.role, "text": block.text}
            case Table():
                yield _table(block)
            case Figures():
                yield {"kind": "figures", "figures": live_figures(block.figures)}
            case Command():
                yield {"kind": "command", "words": block.words, "text": block.text}
            case Facts():
                yield from ({"kind": "note", "text": f"{name}: {value}"} for name, value in block.pairs)


def live_figures(figures: Iterable[Figure]) -> list[Json]:
    return [
        {"key": one.key, "title": one.title, "caption": one.caption, "broad": one.broad, "csv": csv_address(one)}
        | vars(one.chart)
        for one in figures
    ]


def _table(table: Table) -> Json:
    return {
        "kind": "table",
        "key": table.key,
        "csv": csv_address(table),
        "title": table.title,
        "words": table.explanation,
        "is_ranking": table.is_ranking,
        "heading": [[heading, column.meaning] for heading, column in table.headed_columns],
        "rows": [asdict(marks) | _row(*cells) for cells, marks in table.marked_rows],
    }


def _row(name: str, *cells: str) -> Json:
    """The page writes the status after the name, in its own colour."""
    label = Label.of(name)
    return {"status": label.status, "cells": [Cell.of(cell).lines for cell in (label.bare, *cells)]}
