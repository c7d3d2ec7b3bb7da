"""A document in a terminal of 80 columns, and if need be in a given number of lines."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import groupby

from manyhands.report import numbers
from manyhands.report.document import Block, Command, Document, Facts, Priority, Section, Sentence, Table
from manyhands.report.renderers.terminal_tables import compact_table, whole_table, wrapped_lines
from manyhands.utils.terminal import terminal
from manyhands.utils.terminal.terminal import printable

CONCLUSION = 7
"""lines that the sentences may take even if a table then has no room for all its rows"""


def print_document(document: Document) -> None:
    """Print all that is meant for a terminal, however long."""
    console = terminal.console()
    for number, group in enumerate(_groups(document.down_to(Priority.SCREEN))):
        if number:
            console.print()
        for block in group:
            if isinstance(block, Table):
                console.print(whole_table(block))
            else:
                style = "dim" if isinstance(block, Sentence) and block.role == "note" else ""
                console.print(
                    "\n".join(_lines_of(block)), style=style, markup=False, highlight=False, emoji=False, soft_wrap=True
                )


def render_lines(document: Document, height: int) -> list[str]:
    """At most ``height`` lines, unless what is essential needs more."""
    screen = _ShrinkingDocument(_with_joined_tables(document.down_to(Priority.SCREEN)), height)
    while len(lines := screen.lines()) > height and screen.shrink():
        pass
    return lines


class _ShrinkingDocument:
    """A document from which sentences and rows go, one at a time."""

    def __init__(self, document: Document, height: int) -> None:
        self._document, self._has_gaps, self._notes_left_out = document, True, 0
        tables = [table for table in document.find(Table) if table.priority is not Priority.ESSENTIAL]
        self._most_rows = min(height, max((len(table.rows) for table in tables), default=0))
        essential = [one for one in document.find(Sentence) if one.priority is Priority.ESSENTIAL]
        self._leading = {key for sentence in essential for key in list(sentence.rows)[:1]}
        """the rows that the headlines are about"""
        turns = [
            (place, block)
            for section in (document, *document.find(Section))
            for place, block in enumerate(section.blocks)
            if isinstance(block, Sentence | Command | Facts) and block.priority is not Priority.ESSENTIAL
        ]
        self._spare = [block for _, block in sorted(turns, key=lambda turn: turn[0])]
        """the last goes first, so that all sections keep about equally many"""

    def shrink(self) -> bool:
        """Leave out the least important thing. False if there is none."""
        sentences = [block for group in _groups(self._document) for block in group if isinstance(block, Sentence)]
        has_long_text = sum(len(_lines_of(sentence)) for sentence in sentences) > CONCLUSION
        if self._most_rows > 1 and not (self._spare and has_long_text):
            self._most_rows -= 1
        elif self._most_rows == 0 and self._has_gaps:
            self._has_gaps = False
        elif self._spare:
            gone = self._spare.pop()
            self._notes_left_out += isinstance(gone, Sentence) and gone.role != "finding"
            self._document = self._document.changed(lambda block: None if block is gone else block)
        else:
            return False
        return True

    def lines(self) -> list[str]:
        named = {key for sentence in self._document.find(Sentence) for key in sentence.rows}
        lines: list[str] = []
        for group in _groups(self._document):
            if lines and self._has_gaps:
                lines.append("")
            for block in group:
                lines += self._table(block, named) if isinstance(block, Table) else _lines_of(block)
        if self._notes_left_out:
            lines.append(f"report.html has {numbers.count(self._notes_left_out, 'more note')}.")
        return lines

    def _table(self, table: Table, named: set[str]) -> list[str]:
        if table.priority is Priority.ESSENTIAL or len(table.rows) <= self._most_rows:
            return compact_table(table)
        marks = [marks for _, marks in table.marked_rows]

        def importance(place: int) -> tuple[bool, bool, bool, int]:
            return (
                marks[place].key not in self._leading,
                marks[place].rank >= 0,
                marks[place].key not in named,
                marks[place].rank,
            )

        own = [place for place in range(len(marks)) if marks[place].is_own]
        others = sorted((place for place in range(len(marks)) if place not in own), key=importance)
        kept = sorted([*own, *others[: max(1, self._most_rows - len(own))]])
        if len(kept) == len(marks):
            return compact_table(table)
        shorter = replace(table, rows=[table.rows[place] for place in kept], marks=[marks[place] for place in kept])
        return [*compact_table(shorter), f"… and {numbers.count(len(marks) - len(kept), 'more row')} in the report"]


def _groups(section: Section) -> Iterator[list[Block]]:
    """The blocks between blank lines: each table, and each stretch of text in a section."""
    for is_text, blocks in groupby(section.paragraphs, key=lambda block: isinstance(block, Sentence | Command | Facts)):
        if is_text:
            yield list(blocks)
            continue
        for block in blocks:
            if isinstance(block, Section):
                yield from _groups(block)
            elif isinstance(block, Table):
                yield [block]


def _lines_of(block: Block) -> list[str]:
    match block:
        case Sentence():
            return wrapped_lines(numbers.whole(block.text))
        case Command():
            return [*wrapped_lines(block.words), *(f"  {line}" for line in printable(block.text).splitlines())]
        case Facts():
            return [line for name, value in block.pairs for line in wrapped_lines(f"{name}: {value}")]
    return []


def _with_joined_tables(document: Document) -> Document:
    """Tables with the same columns become one, at the end, in which each has its caption as a heading."""
    tables = list(document.find(Table))
    if len({tuple(table.header) for table in tables}) != 1 or tables[0].priority is Priority.ESSENTIAL:
        return document
    joined = replace(
        tables[0],
        caption="",
        rows=[row for table in tables for row in table.rows],
        marks=[
            replace(marks, group=marks.group or table.caption or table.title)
            for table in tables
            for _, marks in table.marked_rows
        ],
    )
    texts = document.changed(lambda block: None if isinstance(block, Table) else block)
    return replace(texts, blocks=[*texts.blocks, joined])
