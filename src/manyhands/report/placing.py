"""The tables and figures that an author's text places: found by their names, and taken out of the other results."""

from dataclasses import replace
from itertools import chain

from manyhands.report.builders.comparison import comparison
from manyhands.report.charts.learning import with_target
from manyhands.report.contents import Contents
from manyhands.report.document import Block, Document, Figure, Figures, Priority, Table
from manyhands.report.paper import find
from manyhands.report.pdf_figures import usual_figures
from manyhands.report.renderers.own_text import AuthorText
from manyhands.utils.errors import UserError

MOST_NAMES = 40
"""in an error"""
Results = dict[str, Figure | Table]
"""by their addresses, such as ``figure:speedup`` and ``table:ranking``"""


def placeable(contents: Contents) -> Results:
    """All tables and figures of a report. Those of single runs come late."""
    page, results = comparison(contents), Results()
    for table in chain(page.find(Table), contents.results):
        results.setdefault(f"table:{table.key}", table)
    for figure in chain(usual_figures(contents), *contents.files, page.figures):
        results.setdefault(f"figure:{figure.key}", figure)
    return results


def with_results(text: AuthorText, contents: Contents) -> AuthorText:
    """Give the text the results that it places. Raises UserError with the right names if one is wrong."""
    wanted = [exhibit for exhibit in text.exhibits if "image" not in exhibit]
    known, placed = placeable(contents) if wanted else {}, Results()
    for exhibit in wanted:
        address = exhibit["address"]
        result = known.get(address) or _by_short_name(address, contents)
        if result is None:
            raise UserError(f"{exhibit['where']}: there is no {address}. {_choices(address, known)}")
        if isinstance(result, Table):
            placed[address] = result.down_to(Priority.PAPER)
        else:
            placed[address] = with_target(result, shown=contents.target is not None)
    return replace(text, placed=placed)


def _by_short_name(address: str, contents: Contents) -> Figure | None:
    """The only figure that ``--figures`` has for this name, such as ``timeline`` or ``drift_by_step``."""
    kind, _, name = address.partition(":")
    figures = find(contents.files_for([name]), name) if kind == "figure" else []
    return figures[0] if len(figures) == 1 else None


def _choices(address: str, known: Results) -> str:
    kind, _, name = address.partition(":")
    names = [other.partition(":")[2] for other in known if other.startswith(kind)]
    names.sort(key=lambda other: name not in other)
    more = ", or what manyhands report --names lists" if len(names) > MOST_NAMES else ""
    return f"Choose from {', '.join(names[:MOST_NAMES])}{more}"


def without_placed(document: Document, text: AuthorText | None) -> Document:
    """Leave out what the text shows. A chart can have several keys, or be a part of a figure with more."""
    if not (text and text.placed):
        return document
    tables = {table.key for table in text.placed.values() if isinstance(table, Table)}
    figures = [figure for figure in text.placed.values() if isinstance(figure, Figure)]
    parts = [part for figure in figures for part in (figure, *figure.more)]

    def is_left(figure: Figure) -> bool:
        alike = [part for part in parts if part.title == figure.title or figure.chart.alt in part.chart.alt]
        is_drawn = any(part.chart.numbers == figure.chart.numbers for part in alike)
        return not is_drawn and all(figure.key != other.key for other in figures)

    def left(block: Block) -> Block | None:
        if isinstance(block, Figures):
            choices = [(name, figure) for name, figure in block.choices if is_left(figure)]
            return replace(block, figures=list(filter(is_left, block.figures)), choices=choices)
        return None if isinstance(block, Table) and block.key in tables else block

    return document.changed(left)
