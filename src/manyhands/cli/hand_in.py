"""The options with which ``compare`` and ``bench`` end in a PDF to hand in."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.utils.config.json_files import Json
from manyhands.utils.system import terminal

if TYPE_CHECKING:
    from manyhands.report.contents import Contents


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
    """a Markdown file with your own sections, lists and tables for the PDF; implies --pdf"""

    def check(self) -> None:
        """Raise UserError if the file of ``--text`` cannot be used. Call this before the work begins."""
        _ = self._own_text

    @cached_property
    def _own_text(self) -> list[Json]:
        if self.text is None:
            return []
        from manyhands.report.renderers.own_text import read_own_text

        return read_own_text(self.text)

    def write(self, contents: "Contents", page: Path, command: Sequence[str] = ()) -> Path | None:
        """Give the page its title and author. If a PDF is wanted, write it next to the page, and return it.

        ``command`` has the words that the user has just typed, for the appendix.
        """
        from manyhands.report.views import write_page, write_pdf

        if self.title or self.author:
            contents = replace(contents, own_title=self.title, author=self.author)
            write_page(contents, page)
        if not (self.pdf or self.text):
            return None
        with terminal.bar("making the PDF", None, ""):
            return write_pdf(contents, page.with_suffix(".pdf"), text=self._own_text, command=command)
