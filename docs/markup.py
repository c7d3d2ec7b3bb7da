"""Markdown for the generated parts of the manual."""

import re
from collections.abc import Iterable, Sequence
from textwrap import dedent, fill

SPECIAL = re.compile(r"[*<]|(?<!\w)_|\](?=\()")
"""what Markdown would read as emphasis, HTML or a link"""
URL = re.compile(r"https://[^\s()]*[\w/]")


def from_help(text: str) -> str:
    """Return a help text or docstring as Markdown, in one line."""
    parts = " ".join(text.replace("``", "`").split()).split("`")
    for index in range(0, len(parts), 2):  # the others are code already
        escaped = SPECIAL.sub(lambda special: f"\\{special[0]}", parts[index])
        parts[index] = URL.sub(lambda url: f"<{url[0]}>", escaped)
    return "`".join(parts)


def from_docstring(text: str) -> str:
    """Return paragraphs as Markdown. An indented one, such as a formula, keeps its lines, and a list stays a list."""
    parts = []
    for paragraph in text.split("\n\n"):
        if paragraph.startswith(" "):
            parts.append(f"```text\n{dedent(paragraph)}\n```")
        elif paragraph.startswith("- "):
            parts.append(bullets(map(from_help, paragraph.removeprefix("- ").split("\n- "))))
        else:
            parts.append(wrapped(from_help(paragraph.replace("::", ":"))))
    return "\n\n".join(parts)


def wrapped(words: str, indent: str = "") -> str:
    """Return a paragraph in lines of 120 columns, which never break within code."""
    unbreakable = re.sub("`.*?`", lambda code: code[0].replace(" ", "\0"), words)
    lines = fill(unbreakable, 120, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return lines.replace("\0", " ")


def bullets(items: Iterable[str]) -> str:
    """Return a list."""
    return "\n".join(wrapped(f"- {item}", indent="  ") for item in items)


def table(header: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a table."""
    return "\n".join(map(_row, [header, ["---"] * len(header), *rows]))


def _row(cells: Iterable[str]) -> str:
    escaped = [cell.replace("|", r"\|") for cell in cells]
    return f"| {' | '.join(escaped)} |"
