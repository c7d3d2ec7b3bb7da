"""The options with which ``compare`` and ``bench`` end in a PDF to hand in."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.report.contents import Contents
    from manyhands.report.cover import Cover


@dataclass(frozen=True, kw_only=True)
class HandIn:
    """What the author adds to a report."""

    pdf: bool = False
    """also write the report as report.pdf, to hand in"""
    title: str = ""
    """title of the report; default: the task and what is compared"""
    author: str = ""
    """your name, which the report shows below its title"""
    text: Path | None = None
    """a Markdown file with your own text, formulas and images; implies --pdf"""

    def check(self, folder: Path | None) -> None:
        """Raise UserError if the text of the report in this folder cannot be used. Call this before the work begins."""
        text = self._cover(folder / "report.html").text if folder and self != HandIn() else self.text
        if text:
            from manyhands.report.renderers.own_text import read_own_text

            read_own_text(text)

    def _cover(self, page: Path) -> "Cover":
        from manyhands.report.cover import Cover

        return Cover(title=self.title, author=self.author, text=self.text).completed(page)

    def write(self, contents: "Contents", page: Path, command: Sequence[str] = ()) -> Path | None:
        """Give the page its title, author and text. If a PDF is wanted, write it next to the page, and return it.

        ``command`` has the words that the user has just typed, for the appendix.
        """
        from manyhands.report.views import with_cover, write_page, write_pdf

        if self == HandIn():
            return None
        contents = with_cover(contents, self._cover(page), page)
        pdf = None
        if self.pdf or self.text:
            with terminal.bar("making the PDF", None, ""):
                pdf = write_pdf(contents, page.with_suffix(".pdf"), command=command)
        write_page(contents, page)
        return pdf
