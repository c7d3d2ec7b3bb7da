"""Texts that remember what they were made of, so that nobody has to take them apart again.

They are strings, and so fit into any sentence, chart or file. What you join to one with ``+`` is a plain string.
"""

from collections.abc import Callable, Sequence
from copy import copy
from typing import Self

from manyhands.runs.statistics import Estimate, Interval

Value = float | Estimate | Interval | None


class Cell(str):
    """A written value, such as ``54.1 ± 28.3 ms``."""

    value: Value
    """in SI units"""
    brief: str
    """without its interval and remarks: ``54.1 ms``"""
    digits: str
    """the `brief` text without its unit: ``54.1``"""
    unit = ""
    rounds_to_zero = False
    lines: Sequence[str]
    """for a narrow column: ``54.1`` and ``± 28.3 ms``"""
    is_estimate = False
    """whether the `brief` text would seem more exact than it is"""
    is_best = False
    formulas: Sequence[str] = ()
    """the parts of the text that their author has declared to be LaTeX"""

    def __new__(cls, text: str, value: Value = None, *, brief: str = "", lines: Sequence[str] = ()) -> Self:
        cell = super().__new__(cls, text)
        cell.value, cell.brief, cell.lines = value, brief or text, lines or (text,)
        cell.digits = cell.brief
        return cell

    @classmethod
    def of(cls, text: str) -> "Cell":
        return text if isinstance(text, Cell) else cls(text)

    def framed(self, before: str = "", after: str = "") -> "Cell":
        """With a sign or a unit that each form of it needs."""
        lines = list(self.lines)
        lines[0] = before + lines[0]
        lines[-1] += after
        cell = Cell(f"{before}{self}{after}", self.value, brief=f"{before}{self.brief}{after}", lines=lines)
        cell.digits, cell.unit, cell.rounds_to_zero = before + self.digits, self.unit + after, self.rounds_to_zero
        return cell

    def with_remark(self, remark: str, *, is_estimate: bool = False) -> "Cell":
        cell = Cell(f"{self} ({remark})", self.value, brief=self.brief, lines=[*self.lines, f"({remark})"])
        cell.is_estimate = is_estimate
        return cell

    def without_interval(self) -> "Cell":
        return Cell(self.brief, self.value)

    def escaped(self, escape: Callable[[str], str], set_formula: Callable[[str], str] = str) -> str:
        """The text for a markup language, in which only its `formulas` may have an effect."""
        pieces, rest = [], str(self)
        for formula in self.formulas:
            before, _, rest = rest.partition(formula)
            pieces += [escape(before), set_formula(formula)]
        return "".join([*pieces, escape(rest)])

    def as_best(self) -> "Cell":
        cell = copy(self)
        cell.is_best = True
        return cell


class LabelPart(str):
    """A setting in a label, such as ``batch 25``."""

    key: str
    """in the specification: ``batch_size``"""
    word: str
    """before a number: ``batch``. It is empty if the text has another form"""

    def __new__(cls, text: str, key: str = "", word: str = "") -> Self:
        option = super().__new__(cls, text)
        option.key, option.word = key, word
        return option


class Label(str):
    """The name of a series, such as ``gossip · ring · 4 workers``. Its first part is usually the strategy.

    The ``status`` is part of the text, as in ``gossip (diverged with 2 of 3 seeds)``. So whatever writes the name of a
    series also says that it has not finished.
    """

    parts: tuple[LabelPart, ...]
    status: str
    """empty if all runs have finished"""

    def __new__(cls, *parts: str, status: str = "") -> Self:
        name = " · ".join(parts)
        label = super().__new__(cls, f"{name} ({status})" if status else name)
        label.status = status
        label.parts = tuple(part if isinstance(part, LabelPart) else LabelPart(part) for part in parts)
        return label

    @classmethod
    def of(cls, text: str) -> "Label":
        return text if isinstance(text, Label) else cls(text)

    @property
    def bare(self) -> "Label":
        """The name without the status: for keys, and for a view that writes the status apart from it."""
        return self.with_status("")

    @property
    def in_text(self) -> str:
        """The name for a sentence: ``gossip (ring, 4 workers; stopped)``."""
        strategy, *options = self.parts
        remarks = "; ".join(filter(None, [", ".join(options), self.status]))
        return f"{strategy} ({remarks})" if remarks else strategy

    def with_status(self, status: str) -> "Label":
        return Label(*self.parts, status=status)

    def only(self, keep: Callable[[LabelPart], bool]) -> "Label":
        return Label(*filter(keep, self.parts), status=self.status)

    def with_remark(self, remark: object) -> "Label":
        *most, last = self.parts
        return Label(*most, LabelPart(f"{last} ({remark})", word=last.word), status=self.status)

    def numbered(self, number: int) -> "Label":
        """The second or a later series with this name gets its number."""
        return self.with_remark(number) if number > 1 else self


def cut(text: str, width: int) -> str:
    return text if len(text) <= width else f"{text[: width - 1]}…"
