"""Runs what a page of the documentation tells its reader to run, and holds the page to what that prints.

Of the fenced blocks of a page, in order and in one new folder:

- ``bash``: commands, which run as they are written, except the few in `shortening.UNREAD`;
- ``shell``: commands, which run with a shorter training (see `shortening`), if the page is one of the `GUIDES`;
- ``python``: a file, saved under the name in its first line (``# mine.py``); without one it is run;
- ``output``: what the block before printed, as far as processors agree (see `agree`). If its last line is ``…``, it
  has only the first lines.

A block is left out if the line above it has a mark: ``<!-- not run: REASON -->``, ``<!-- run by: FILE -->``, or for
Python ``<!-- fragment -->``.

``python tests/docs/pages.py docs/tutorials/first-comparison.md`` writes anew what the commands of a page print.
"""

import os
import re
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))  # when this file runs as a program
import given
from shortening import UNREAD, shortened
from terminals import ROOT, Terminals

HOW_TOS = sorted(ROOT.glob("docs/how-to/*.md"))
GUIDES = [ROOT / "README.md", *sorted(ROOT.glob("docs/tutorials/*.md")), *HOW_TOS]
FENCE = re.compile(
    r"(?:<!-- (?P<mark>fragment|(?:not run|run by): [^\n]+) -->\n)?^ *```(?P<language>\w*)\n(?P<content>.*?)^ *```$",
    flags=re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True, kw_only=True)
class Block:
    """A fenced block; ``start`` and ``end`` are where its content stands in the page."""

    language: str
    content: str
    mark: str
    start: int
    end: int

    @property
    def commands(self) -> list[str]:
        """One for each line, unless the line ends in a backslash."""
        if self.language not in ("bash", "shell"):
            return []
        return re.sub(r"\\\n *", "", self.content).splitlines()

    @property
    def file(self) -> str:
        """The name under which the reader saves this block, if any."""
        named = re.match(r"# (\w+\.py)\n", self.content)
        return named[1] if named else ""


@dataclass(frozen=True, kw_only=True)
class Printed:
    """What a block of output says, and what was printed."""

    block: Block
    command: str
    text: str


def blocks(page: Path) -> list[Block]:
    return [
        Block(
            language=found["language"],
            content=textwrap.dedent(found["content"]),
            mark=found["mark"] or "",
            start=found.start("content"),
            end=found.end("content"),
        )
        for found in FENCE.finditer(page.read_text())
    ]


def runnable(page: Path) -> list[Block]:
    languages = {"bash", "python", "output"}
    if page in GUIDES:
        languages.add("shell")
    return [block for block in blocks(page) if block.language in languages and not block.mark]


def run(page: Path, chosen: list[Block], folder: Path) -> Iterator[Printed]:
    """Run these blocks of a page in a folder; gives each block of output with what was printed."""
    printed, last = "", ""
    with Terminals(folder) as terminals:
        for block in chosen:
            if block.language == "output":
                yield Printed(block=block, command=last, text=excerpt(block.content, printed))
            elif block.file:
                (folder / block.file).write_text(block.content)
            elif block.language == "python":
                printed, last = terminals.python(block.content), block.content
            else:
                printed, last = _run_commands(page, block, terminals), block.content
        terminals.wait()


def _run_commands(page: Path, block: Block, terminals: Terminals) -> str:
    printed = ""
    for written in block.commands:
        for command in [*given.commands_before(page.stem, written), written]:
            given.write_files(command, terminals.folder)
            local = given.on_this_machine(command)
            is_shortened = block.language == "shell" or UNREAD.search(local)
            printed += terminals.run(shortened(local) if is_shortened else local)
    return printed


def excerpt(said: str, printed: str) -> str:
    """As many of the printed lines as the page shows."""
    *shown, last = said.splitlines() or [""]
    if last != "…":
        return printed
    return "\n".join([*tidy(printed).splitlines()[: len(shown)], last])


def tidy(text: str) -> str:
    """As it stands in a page: without spaces at the ends of lines, and empty lines around it."""
    return "\n".join(line.rstrip() for line in text.splitlines()).strip("\n") + "\n"


NUMBER = re.compile(r"(±\s*)?(\d[\d,]*\.?\d*(?:e-?\d+)?)(\s%)?")  # commands print no-break spaces


def agree(said: str, printed: str) -> bool:
    """Whether two texts are the same but for what processors make of the last bits of a sum, which training magnifies.

    Words must be equal; numbers differ by a tenth at most, percentages by two points, and half-widths of intervals
    at will.
    """
    if " ".join(NUMBER.sub("#", said).split()) != " ".join(NUMBER.sub("#", printed).split()):
        return False
    for one, other in zip(NUMBER.finditer(said), NUMBER.finditer(printed), strict=True):
        a, b = (float(found[2].replace(",", "")) for found in (one, other))
        if not one[1] and abs(a - b) > (2 if one[3] else 0.1 * max(a, b)):
            return False
    return True


def wrapped(text: str) -> str:
    """Break the lines that are too long for a page. An excerpt keeps its lines, because `excerpt` counts them."""
    if text.endswith("…\n"):
        return text
    return "".join(textwrap.fill(line, 100, break_on_hyphens=False) + "\n" for line in text.splitlines())


def write(page: Path) -> None:
    """Put what the commands print now into the page."""
    with tempfile.TemporaryDirectory() as folder:
        found = [(one.block, wrapped(tidy(one.text))) for one in run(page, runnable(page), Path(folder))]
    text = page.read_text()
    for block, printed in reversed(found):
        text = text[: block.start] + printed + text[block.end :]
    page.write_text(text)


if __name__ == "__main__":
    os.environ["COLUMNS"] = "80"
    for argument in sys.argv[1:]:
        write(Path(argument).resolve())
