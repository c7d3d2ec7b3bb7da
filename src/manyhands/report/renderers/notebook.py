"""A document in a notebook.

The HTML has no scripts and loads nothing, so it also shows offline and in a notebook that is not trusted.
"""

from dataclasses import replace
from html import escape

from manyhands.report import numbers
from manyhands.report.cells import Cell
from manyhands.report.document import Block, Command, Document, Facts, Figures, Priority, Section, Sentence, Table
from manyhands.report.renderers.pictures import NOTEBOOK_WIDTH, Picture

_LEFT = ' style="text-align: left"'


def render_notebook(document: Document) -> str:
    """All text is escaped."""
    body = _html(replace(document.down_to(Priority.OVERVIEW), title=""))
    # Without these classes, Jupyter would take the text between two dollar signs for a formula.
    return f'<div class="tex2jax_ignore mathjax_ignore" style="max-width: 60em">{body}</div>'


def _html(block: Block) -> str:
    match block:
        case Section():
            heading = block.title and f"<h4>{escape(block.title)}</h4>"
            return heading + "".join(map(_html, block.paragraphs))
        case Sentence(role="headline"):
            return f"<p><strong>{escape(block.text)}</strong></p>"
        case Sentence():
            return _note(block.text)
        case Table():
            return _table(block) + _note(block.explanation)
        case Figures():
            pictures = [Picture.of(figure, NOTEBOOK_WIDTH) for figure in block.figures]
            return "".join(picture.html + _note(picture.caption) for picture in pictures)
        case Command():
            return (
                _note(block.words) + f'<pre style="word-break: normal; margin-bottom: 0.8em">{escape(block.text)}</pre>'
            )
        case Facts():
            return "".join(_note(f"{name}: {value}") for name, value in block.pairs)
    return ""


def _note(text: str) -> str:
    return text and f'<p style="font-size: 90%; margin: 0.4em 0">{escape(text)}</p>'


def _table(table: Table) -> str:
    body, group = "", ""
    for (name, *cells), marks in table.marked_rows:
        if marks.group != group:
            group = marks.group
            body += f'<tr><td colspan="{len(table.header)}"{_LEFT}><em>{escape(group)}</em></td></tr>'
        body += _row("td", name, *cells)
    head = f"<caption{_LEFT}>{escape(table.title)}</caption><thead>{_row('th', *table.header)}</thead>"
    return f'<table style="table-layout: auto">{head}<tbody>{body}</tbody></table>'


def _row(tag: str, first: str, *others: str) -> str:
    cells = "".join(f"<{tag}>{numbers.whole(_cell(cell))}</{tag}>" for cell in others)
    return f"<tr><{tag}{_LEFT}>{_cell(first)}</{tag}>{cells}</tr>"


def _cell(text: str) -> str:
    cell = Cell.of(text)
    html = cell.escaped(
        escape, lambda formula: f'<span class="tex2jax_process mathjax_process">{escape(formula)}</span>'
    )
    return f"<strong>{html}</strong>" if cell.is_best else html
