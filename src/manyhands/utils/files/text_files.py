"""Reads files of text, in the encodings in which people save them. JSON and tables are read through this."""

import json
import os
import re
import stat
from codecs import BOM_UTF8
from collections.abc import Callable
from contextlib import suppress
from importlib.resources.abc import Traversable
from math import ceil
from pathlib import Path

from manyhands.utils.errors import UserError
from manyhands.utils.limits import FILE_SIZE

_LOOKED_AT = 2**16
"""bytes at the beginning that show whether a file can be a text"""
_NOT_TEXT = {
    b"PK\x03\x04": "a workbook or an archive",
    b"\xd0\xcf\x11\xe0": "a workbook or a document",
    b"\x1f\x8b": "compressed",
    b"{\\rtf": "rich text",
}
"""what a file is, by its first bytes"""


def read_text(file: Path | Traversable, *, missing: str = "", warn: Callable[[list[str]], None] | None = None) -> str:
    """The text without byte-order marks; all its lines end in ``\\n``.

    It can be in UTF-8, UTF-16 or UTF-32. Otherwise it is taken to be in Windows-1252, and ``warn`` gets a line that
    says so. Raises UserError if the file is no text or too large; ``missing`` is added if there is no file.
    """
    check_size(file)
    _check_beginning(file, read_bytes(file, missing, _LOOKED_AT))
    try:
        return as_utf8(file, read_bytes(file), warn).decode()
    except MemoryError:
        raise UserError(file, " does not fit into the memory", advice=": use a smaller file") from None


def as_utf8(file: Path | Traversable, content: bytes, warn: Callable[[list[str]], None] | None) -> bytes:
    """The content of a file as `read_text` gives it, in UTF-8."""
    _check_beginning(file, content[:_LOOKED_AT])
    if not content.isascii() or b"\0" in content[:4]:
        content = _decode(file, content, warn).lstrip("\ufeff").encode()
    if b"\r" in content:
        content = content.replace(b"\r\r\n", b"\n").replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    if BOM_UTF8[:1] in content:
        content = content.replace(b"\n" + BOM_UTF8, b"\n")  # files that were joined have several marks
    if (place := content.find(b"\0")) >= 0:
        line = content.count(b"\n", 0, place) + 1
        raise UserError(file, " is damaged or not a text file", advice=f": line {line} has a zero byte")
    return content.removesuffix(b"\x1a")  # the end of a file in DOS


def read_bytes(file: Path | Traversable, missing: str = "", most: int = -1) -> bytes:
    """All bytes, or the first ``most``; raises UserError if they cannot be read."""
    try:
        if not (isinstance(file, Path) and stat.S_IFMT(file.stat().st_mode) in (stat.S_IFIFO, stat.S_IFCHR)):
            with file.open("rb") as opened:
                return opened.read(most)
    except FileNotFoundError:
        raise UserError(file, " is missing", advice=missing) from None
    except (OSError, ValueError) as error:  # a ValueError for names that no file can have
        if isinstance(file, Path) and os.path.isdir(file):  # Windows would only say "Permission denied"
            raise UserError(f"cannot read {file}", advice=": it is a folder") from None
        raise UserError(f"cannot read {file}", advice=f": {getattr(error, 'strerror', error)}") from None
    raise UserError(f"cannot read {file}", advice=": it is a pipe or a device")  # that could take forever


def check_size(file: Path | Traversable) -> None:
    """Raise UserError if a file is too large."""
    size = 0
    with suppress(OSError, ValueError):  # the reader says what is wrong
        size = file.stat().st_size if isinstance(file, Path) else 0
    megabytes = ceil(size / 10**6)
    if megabytes > FILE_SIZE.most:
        advice = ": check its name, or read large data in your own task"
        raise UserError(file, f" has {megabytes:,} MB, but the limit is {FILE_SIZE}", advice=advice)


def line_at(text: str, place: int) -> int:
    """The line of the character at this place, counted from 1."""
    return text.count("\n", 0, place) + 1


def _check_beginning(file: Path | Traversable, content: bytes) -> None:
    for signature, kind in _NOT_TEXT.items():
        if content.startswith(signature):
            raise UserError(file, f" is not a text file, but {kind}", advice=": save its content as plain text or CSV")
    if b"\0" * 8 in content:
        raise UserError(file, " is damaged or not a text file", advice=": it has zero bytes")


def _decode(file: Path | Traversable, content: bytes, warn: Callable[[list[str]], None] | None) -> str:
    encoding = json.detect_encoding(content)  # from a byte-order mark, or from the zeros in the first characters
    try:
        return content.decode(encoding)
    except UnicodeDecodeError as error:
        before = error.object[: error.start].decode(encoding, errors="replace")
    if encoding == "utf-8" and not _is_mostly_utf8(content):
        with suppress(UnicodeDecodeError):
            text = content.decode("cp1252")
            if warn and "\0" not in text:
                warn([f"{file} is not UTF-8, so it is read as Windows-1252 (Western European)"])
            return text
    advice = f": line {line_at(before, len(before))} is not {encoding.removesuffix('-sig').upper()}; save it as UTF-8"
    raise UserError(file, " is damaged or in an unknown encoding", advice=advice)


def _is_mostly_utf8(content: bytes) -> bool:
    """Whether at least half of what is not ASCII is valid UTF-8. Windows-1252 would garble these characters."""
    special = re.sub("[\0-\x7f]+", "", content.decode(errors="replace"))
    return 2 * special.count("\ufffd") <= len(special)
