"""Warnings about single columns. A wide table gets one summary of them."""

from collections import Counter

from manyhands.plugins.tabular.reading.rows import Rows
from manyhands.utils.terminal.terminal import warn

_WIDE = 50
"""columns of the widest table that gets every warning"""
_MOST_APART = 3
"""warnings that even a wide table gets one by one"""


class ColumnWarnings:
    """Prints the warnings of a narrow table at once, and keeps those of a wide one until `flush`."""

    def __init__(self, rows: Rows) -> None:
        self._rows, self.is_wide = rows, len(rows.columns) > _WIDE
        self._kept: list[tuple[str, str]] = []

    def add(self, topic: str, warning: str) -> None:
        """Take a warning that begins with the name of the file. Those with the same ``topic`` have the same remedy."""
        if self.is_wide:
            self._kept.append((topic, warning))
        else:
            warn([warning])

    def flush(self) -> None:
        """Print the kept warnings; if they are many, one line with the first of each topic."""
        kept, self._kept, file = self._kept, [], str(self._rows.file)
        if len(kept) <= _MOST_APART:
            warn(warning for _, warning in kept)
            return
        examples = []
        for topic, count in Counter(topic for topic, _ in kept).items():
            first = next(warning for own, warning in kept if own == topic).removeprefix(file).lstrip(":, ")
            examples.append(first if count == 1 else f"{first} (and {count - 1:,} more like it)")
        warn(
            [f"{file} has {len(kept):,} warnings about its {len(self._rows.columns):,} columns: {'. '.join(examples)}"]
        )
