"""What all headlines need."""

from collections.abc import Iterable
from dataclasses import replace

from manyhands.report.document import Priority, Sentence
from manyhands.report.results.rows import Row


def claim(text: str, *rows: Row) -> Sentence:
    """The main result, or a condition of it. ``rows``: those that it names."""
    return Sentence(text, priority=Priority.ESSENTIAL, rows=frozenset(row.series.label for row in rows))


def remark(text: str, *rows: Row) -> Sentence:
    """A further result, which a small view may leave out."""
    return replace(claim(text, *rows), priority=Priority.SCREEN)


def in_one_text(sentences: Iterable[Sentence]) -> str:
    return " ".join(sentence.text for sentence in sentences)
