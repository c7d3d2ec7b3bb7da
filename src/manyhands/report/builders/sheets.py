"""The form that a benchmark, an advice, a plan and a prediction share: findings, tables, commands and conditions."""

import json
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from manyhands.report.document import Block, Command, Document, Facts, Figures, Priority, Section, Sentence, Table
from manyhands.report.results.series import prefixes
from manyhands.runs.migrations import Kind, migrated
from manyhands.utils.config.json_files import Json, read_json
from manyhands.utils.errors import UserError


def sheet(
    *,
    title: str,
    kind: str,
    blocks: Sequence[Block],
    facts: Sequence[tuple[str, str]],
    notes: Sequence[Sentence] = (),
    command: str = "",
) -> Section:
    """The ``facts``, the ``notes`` and the ``command`` follow the ``blocks``, and on paper go into the appendix."""
    conditions: list[Block] = [
        Facts(facts, priority=Priority.PAPER),
        *notes,
        Command(command, "Run it again:", repeats=True),
    ]
    how = Section(title="How it was run", is_appendix=True, blocks=conditions)
    return Section(title=title, about=kind, style="sheet", blocks=[*blocks, how])


def read_checked(file: Path, kind: Kind, build: Callable[[Json], Section], *, command: str) -> Json:
    """What this ``command`` has stored. Raises UserError if it is of a newer format, or if it gives no sheet."""
    content = migrated(kind, read_json(file), file)
    try:
        json.dumps([figure.chart.spec for figure in build(content).figures], allow_nan=False)
    except ValueError, LookupError, TypeError, AttributeError, ArithmeticError, AssertionError:
        raise UserError(file, " is damaged", advice=f": run manyhands {command} again") from None
    return content


def alone(section: Section) -> Document:
    return Document(title=section.title, blocks=[section])


def kept_apart(sheets: Sequence[tuple[str, Section]]) -> tuple[Section, ...]:
    """Prepare sheets for one report. If two have the same table, their keys begin with their names."""
    counts = Counter(table.key for _, section in sheets for table in section.find(Table))
    sections = []
    for (name, section), prefix in zip(sheets, prefixes([name for name, _ in sheets]), strict=True):
        if any(counts[table.key] > 1 for table in section.find(Table)):
            sections.append(replace(section.changed(partial(_prefixed, prefix)), title=f"{section.title} ({name})"))
        else:
            sections.append(section)
    return tuple(sections)


def _prefixed(prefix: str, block: Block) -> Block:
    if isinstance(block, Table):
        return replace(block, key=prefix + block.key)
    if isinstance(block, Figures):
        return Figures([replace(figure, key=prefix + figure.key, name=figure.key) for figure in block.figures])
    return block
