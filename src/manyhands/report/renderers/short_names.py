"""Makes the names of rows fit into a narrow column."""

import re
from collections.abc import Sequence
from itertools import count

from manyhands.report.cells import Label, LabelPart, cut


def spaced(name: str) -> str:
    return " ".join(Label.of(name).parts)


def with_initials(names: Sequence[str]) -> tuple[list[str], str]:
    """``fedavg b25 s8000`` for "fedavg · batch 25 · samples 8000", and the legend ``b: batch, s: samples``."""
    labels = list(map(Label.of, names))
    initials: dict[str, str] = {}
    for word in dict.fromkeys(part.word for label in labels for part in label.parts if part.word):
        beginnings = (word[:size] for size in range(1, len(word)))
        initials[word] = next((text for text in beginnings if text not in initials.values()), word)

    def short(part: LabelPart) -> str:
        return initials[part.word] + part[len(part.word) + 1 :] if part.word else part

    legend = ", ".join(f"{initial}: {word}" for word, initial in initials.items())
    return [" ".join(map(short, label.parts)) for label in labels], legend


def shortened(names: Sequence[str], width: int) -> list[str]:
    """The names in ``width`` columns. Long words lose their ends first, and different names stay different."""
    short = {name: name for name in names}
    for name in short:
        if len(name) > width:
            text, taken = _abbreviated(name, width), set(short.values())
            numbered = (f"{cut(text, width - 4)} #{number}" for number in count(2))
            short[name] = next(other for other in numbered if other not in taken) if text in taken else text
    return [short[name] for name in names]


def _abbreviated(name: str, width: int) -> str:
    """``parameter-s… async`` for "parameter-server · async". Numbers stay whole if possible."""
    parts = re.split(r"([A-Za-z][A-Za-z_-]{4,})", spaced(name))  # every second part is a long word
    while len("".join(parts)) > width:
        longest = max(range(1, len(parts), 2), key=lambda place: len(parts[place]), default=None)
        if longest is None or len(parts[longest]) <= 4:
            break
        parts[longest] = cut(parts[longest], len(parts[longest]) - 1)
    text = "".join(parts)
    if len(text) <= width:
        return text
    start = width // 3  # options, which tell rows apart, are at the end
    return f"{text[:start].rstrip('… ')}…{text[start + 1 - width :].lstrip('… ')}"
