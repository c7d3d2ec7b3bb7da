"""Joins each builder with each renderer: the page, the PDF, the terminal and the notebook."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from manyhands.report.builders.advice import advice_sheet
from manyhands.report.builders.comparison import comparison
from manyhands.report.builders.plan import plan_sheet
from manyhands.report.builders.run import run_document
from manyhands.report.builders.sheets import alone
from manyhands.report.charts.learning import with_target
from manyhands.report.contents import Contents
from manyhands.report.cover import Cover
from manyhands.report.document import Figure, Priority, Section, Sentence
from manyhands.report.files import write_file
from manyhands.report.pdf_figures import each_once, usual_figures
from manyhands.report.placing import with_results, without_placed
from manyhands.report.renderers.notebook import render_notebook
from manyhands.report.renderers.own_text import AuthorText, read_own_text
from manyhands.report.renderers.page import render_page
from manyhands.report.renderers.pdf import render_pdf
from manyhands.report.renderers.terminal import print_document, render_lines
from manyhands.report.results.series import Bands
from manyhands.runs.reading import RunView
from manyhands.utils.config.json_files import Json

ADVICE_LINES = 19
"""of a terminal. The command adds one with the folder"""


def write_report(
    paths: Sequence[Path | str] | Path | str,
    out: Path | str,
    target: float | None = None,
    *,
    title: str = "",
    author: str = "",
    text: Path | str | None = None,
    bands: Bands = "range",
) -> Path:
    """Write one report into the file ``out``, about the runs, studies and benchmarks in or below the ``paths``.

    The report is a PDF if ``out`` ends in ``.pdf``, and otherwise an HTML page. It marks damaged and unfinished runs.
    The report gives the time to reach the accuracy ``target`` (0 to 1). The default ``target`` is that of the study, or
    else an accuracy that many runs reached. ``bands`` sets how curves show the spread of several seeds: "interval"
    (95 %), "std", "range" or "none".

    ``text`` is a Markdown file with your own sections. The report remembers it, the ``title`` and the ``author``.

    Raises UserError, and leaves ``out`` unchanged, if nothing can be read or ``out`` cannot be written.
    """
    folders = [Path(one) for one in ([paths] if isinstance(paths, Path | str) else paths)]
    out = Path(out)
    cover = Cover(title=title, author=author, text=Path(text) if text else None).completed(out)
    contents = with_cover(replace(Contents.read(folders, target), bands=bands), cover, out)
    return write_pdf(contents, out) if out.suffix.lower() == ".pdf" else write_page(contents, out)


def with_cover(contents: Contents, cover: Cover, report: Path) -> Contents:
    """Add the title, the author and the text, and let the page or the PDF ``report`` remember them.

    Raises UserError if the text is wrong.
    """
    text = AuthorText.of(read_own_text(cover.text), cover.title) if cover.text else None
    cover.remember(report)
    if cover == Cover():
        return contents  # a copy has no cached figures
    contents = replace(contents, own_title=text.title if text else cover.title, author=cover.author)
    return replace(contents, text=with_results(text, contents)) if text else contents


def write_page(contents: Contents, out: Path) -> Path:
    """Write the HTML page of what is already read. It links to its PDF, if there is one."""
    pdf = out.parent / f"{out.stem}.pdf"
    return write_file(out, render(contents, pdf.name if pdf.is_file() else ""))


def render(contents: Contents, pdf: str = "") -> str:
    """The HTML of the page."""
    return render_page(without_placed(comparison(contents), contents.text), pdf, contents.text)


def write_sheet(sheet: Section, out: Path) -> list[Figure]:
    """Write the page of one benchmark or prediction; returns its figures."""
    write_file(out, render_page(alone(sheet)))
    return sheet.figures


def write_pdf(
    contents: Contents,
    out: Path,
    figures: Sequence[Figure] = (),
    *,
    command: Sequence[str] = (),
) -> Path:
    """Write the report into the file ``out``, with these figures or the usual ones; returns the file.

    ``command``: see `comparison`. Raises UserError if the file cannot be written.
    """
    document = comparison(contents, Priority.PAPER, each_once(figures) or usual_figures(contents), command)
    return write_file(out, render_pdf(without_placed(document, contents.text), contents.text or AuthorText.of([])))


def screen(contents: Contents, height: int) -> list[str]:
    """The lines of the conclusion and of the table that answers the user's question."""
    return render_lines(comparison(contents, Priority.SCREEN), height)


def print_plan(content: Json) -> None:
    print_document(alone(plan_sheet(content, Priority.SCREEN, trusted=True)))


def advice_text(content: Json) -> str:
    return "\n".join(render_lines(alone(advice_sheet(content, trusted=True)), ADVICE_LINES))


def study_sentences(contents: Contents) -> list[str]:
    """The paragraphs with which the report begins, and then its problems, such as runs that have failed."""
    document = comparison(contents, Priority.OVERVIEW)
    blocks = (block for section in document.find(Section) for block in section.paragraphs)
    headlines = [block.text for block in blocks if isinstance(block, Sentence) and block.role == "headline"]
    return headlines + [sentence.text for sentence in document.find(Sentence) if sentence.role == "problem"]


def study_html(contents: Contents, last: str) -> str:
    """The first screen of the report for a notebook, and a ``last`` note."""
    figures = [with_target(figure, shown=contents.target is not None) for figure in contents.first_figures]
    document = comparison(contents, Priority.OVERVIEW, figures)
    return render_notebook(replace(document, blocks=[*document.blocks, Sentence(last, "note")]))


def run_html(run: RunView) -> str:
    return render_notebook(run_document(run))
