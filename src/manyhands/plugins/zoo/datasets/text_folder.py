"""Reads a corpus from a folder of text files or of tables, such as ``train.txt`` and ``test.txt``."""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from manyhands.plugins.tabular.parts import part_named
from manyhands.plugins.tabular.reading.readers import read_rows
from manyhands.plugins.zoo.datasets.folders import Columns, in_order
from manyhands.tasks.samples.suffixes import JSON_LINES, PLAIN
from manyhands.utils.files.text_files import read_text
from manyhands.utils.terminal.terminal import warn

TEXT = ".txt"
_OTHER_DATA = (".json", ".xml", ".gz", ".bz2", ".xz", ".zst", ".zip", ".tar")
"""formats that only the library ``datasets`` reads"""


def text_parts(folder: Path, files: Sequence[Path], options: Mapping[str, str], tables: bool) -> dict[str, Columns]:
    """The lines or rows of each part, in the column ``text`` or that of the option ``inputs``.

    Only files of the most common format count. Nothing is found unless that is text or, with ``tables``, a table.
    """
    formats = Counter(file.suffix.lower() for file in files if file.suffix.lower() in (TEXT, *PLAIN, *_OTHER_DATA))
    suffix = max(formats, key=lambda suffix: (formats[suffix], suffix != TEXT), default="")
    if suffix not in (TEXT, *PLAIN * tables):
        return {}
    column = options.get("inputs", "text")
    return {
        part: {"text" if suffix == TEXT else column: [text for file in own for text in _texts(folder / file, column)]}
        for part, own in _split(folder, [file for file in files if file.suffix.lower() == suffix]).items()
    }


def _split(folder: Path, files: Sequence[Path]) -> dict[str, list[Path]]:
    """The files by their part, which a folder or else the name of the file states. By default they are for training."""
    names = [next(filter(part_named, file.parts[:-1]), "") for file in files]
    names = names if any(names) else [file.stem for file in files]
    named = list(map(part_named, names))
    if len(set(named) - {None}) < 2:  # one word alone, as in The Train Robbery, is no part
        named = [part_named(name, only=True) for name in names]
    parts: dict[str, list[Path]] = {}
    for file, part in zip(files, named, strict=True):
        parts.setdefault(part or ("" if "train" in named else "train"), []).append(file)
    if skipped := parts.pop("", []):
        warn(
            [f"{folder / skipped[0]} is skipped ({len(skipped):,} in all): its name does not say if it is for training"]
        )
    return in_order(parts)


def _texts(file: Path, column: str) -> Sequence[str]:
    if file.suffix.lower() == TEXT:
        text = read_text(file, warn=warn)
        return text.removesuffix("\n").split("\n") if text else []
    rows = read_rows(file, indented=True)
    texts = rows.texts(rows.column("inputs", [column]))
    return texts if file.suffix.lower() in JSON_LINES else list(filter(None, texts))
