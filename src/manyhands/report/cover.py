"""The title, the authors and the text of a report, which it remembers in a file beside it."""

import json
import os
from dataclasses import dataclass
from pathlib import Path

import msgspec

from manyhands.report.files import write_file
from manyhands.utils.config.json_files import read_json
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.known_files import has_chosen, note_text

FORGET = "manyhands report --forget makes the report without it"


class _CoverRecord(msgspec.Struct):
    title: str = ""
    author: str = ""
    text: str = ""
    """its absolute path"""


@dataclass(frozen=True, kw_only=True)
class Cover:
    """What the author adds to a report. ``text`` is a Markdown file."""

    title: str = ""
    author: str = ""
    text: Path | None = None

    def completed(self, report: Path) -> "Cover":
        """Add what a page or a PDF remembers.

        Raises UserError if that is damaged, if its text is gone, or if this user has not chosen the text. A stranger's
        folder could otherwise put any file of the user into the report.
        """
        if not (file := _file_of(report)).is_file():
            return self
        try:
            stored = msgspec.convert(read_json(file), _CoverRecord)
        except msgspec.ValidationError, UserError:
            raise UserError(f"{file} is damaged: {FORGET}") from None
        text = self.text
        if stored.text and not text:
            text, advice = Path(stored.text), f"name your text with --text, or {FORGET}"
            if not has_chosen(text, file):
                raise UserError(f"{file} names the text {text}, which you have not chosen for this folder: {advice}")
            if not text.is_file():
                raise UserError(f"the report's text {text} is missing: {advice}")
        return Cover(title=self.title or stored.title, author=self.author or stored.author, text=text)

    def remember(self, report: Path) -> None:
        """Store it for a page and its PDF, in place of what these have remembered."""
        file, record = _file_of(report), _CoverRecord(self.title, self.author)
        if self.text:
            record.text = str(self.text.resolve())
            note_text(Path(record.text), file)
        is_device = report.exists() and not report.is_file()
        if (self != Cover() or file.is_file()) and not is_device:
            write_file(file, json.dumps(msgspec.structs.asdict(record), indent=1))


def _file_of(report: Path) -> Path:
    real = Path(os.path.realpath(report))
    return real.parent / f"{real.stem}.cover.json"
