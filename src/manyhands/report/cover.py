"""The title, the authors and the text of a report, which it remembers in a file beside it."""

import json
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from manyhands.report.files import write_file
from manyhands.utils.config.json_files import read_json
from manyhands.utils.errors import UserError

FORGET = "manyhands report --forget makes the report without it"


class _CoverRecord(msgspec.Struct):
    title: str = ""
    author: str = ""
    text: list[str] = []
    """its path from the report and its whole path, so that the report can move with it or without it"""


@dataclass(frozen=True, kw_only=True)
class Cover:
    """What the author adds to a report. ``text`` is a Markdown file."""

    title: str = ""
    author: str = ""
    text: Path | None = None

    def completed(self, report: Path) -> "Cover":
        """Add what a page or a PDF remembers. Raises UserError if that is damaged, or if its text is gone."""
        if not (file := _file_of(report)).is_file():
            return self
        try:
            stored = msgspec.convert(read_json(file), _CoverRecord)
        except (msgspec.ValidationError, UserError):
            raise UserError(f"{file} is damaged: {FORGET}") from None
        paths = [Path(os.path.normpath(file.parent / path)) for path in stored.text]
        text = self.text or next(filter(Path.is_file, paths), None)
        if paths and not text:
            raise UserError(f"the report's text {paths[-1]} is missing: name it with --text, or {FORGET}")
        return Cover(title=self.title or stored.title, author=self.author or stored.author, text=text)

    def remember(self, report: Path) -> None:
        """Store it for a page and its PDF, in place of what these have remembered."""
        file = _file_of(report)
        paths = [str(self.text.resolve())] if self.text else []
        with suppress(ValueError):  # on Windows, no path leads to another drive
            paths[:0] = [Path(os.path.relpath(path, file.parent)).as_posix() for path in paths]
        is_device = report.exists() and not report.is_file()
        if (self != Cover() or file.is_file()) and not is_device:
            write_file(file, json.dumps({"title": self.title, "author": self.author, "text": paths}, indent=1))


def _file_of(report: Path) -> Path:
    real = Path(os.path.realpath(report))
    return real.parent / f"{real.stem}.cover.json"
