"""What the checks of a strategy have found."""

import textwrap
from dataclasses import dataclass
from typing import Literal

from manyhands.runs.format import CheckRecord


@dataclass(frozen=True)
class Verdict:
    """The result of one check."""

    status: Literal["passed", "failed", "skipped"]
    detail: str = ""
    """what differs and its likely cause, why the check does not apply, or what it has measured"""
    points: float = 0
    """not rounded, so that thirds add up to whole points"""
    most: float = 0
    """the points that a criterion of an exercise can earn"""

    @classmethod
    def unless(cls, difference: str, cause: str) -> "Verdict":
        """Passed, unless there is a difference."""
        if not difference:
            return cls("passed")
        return cls("failed", f"{difference}. Likely cause: {cause}")

    def line(self, check: str) -> str:
        status = {"failed": "FAILED", "skipped": "partly" if self.points else "skipped"}.get(self.status, self.status)
        earned = f" ({round(self.points, 2):g} of {self.most:g})" if self.most else ""
        text = f"{status:8} {check}{earned}: {self.detail}".removesuffix(": ")
        return textwrap.fill(text, 100, subsequent_indent=" " * 9, break_long_words=False, break_on_hyphens=False)


@dataclass(frozen=True, repr=False)
class Checked:
    """The verdicts on a strategy."""

    strategy: str
    verdicts: dict[str, Verdict]
    """by the name of the check"""
    failed_hidden: tuple[str, ...] = ()
    """the hidden variants of an exercise in which a check fails. Only the teacher's table shows them"""

    @property
    def points(self) -> float:
        """The points that a solution has earned."""
        return round(sum(verdict.points for verdict in self.verdicts.values()), 2)

    @property
    def most(self) -> float:
        """The points of a right solution; 0 without an exercise."""
        return round(sum(verdict.most for verdict in self.verdicts.values()), 2)

    def having(self, status: str) -> dict[str, Verdict]:
        return {check: verdict for check, verdict in self.verdicts.items() if verdict.status == status}

    @property
    def records(self) -> list[CheckRecord]:
        """The verdicts as a study stores them."""
        return [
            {"name": check, "status": verdict.status, "detail": verdict.detail.replace("\u00a0", " ")}
            for check, verdict in self.verdicts.items()
        ]

    def to_json(self) -> dict[str, object]:
        """Return the points and the verdicts, as ``--json`` prints them."""
        checks = [
            {**record, "points": round(verdict.points, 2), "most": verdict.most}
            for record, verdict in zip(self.records, self.verdicts.values(), strict=True)
        ]
        return {"passed": not self.having("failed"), "points": self.points, "most": self.most, "checks": checks}

    def __repr__(self) -> str:
        counts = [f"{len(self.having(status))} {status}" for status in ("passed", "failed", "skipped")]
        earned = f"; {self.points:g} of {self.most:g} points" if self.most else ""
        return f"checks of {self.strategy}: {', '.join(counts)}{earned}"

    def __str__(self) -> str:
        return "\n".join([*(verdict.line(check) for check, verdict in self.verdicts.items()), repr(self)])


class CheckError(AssertionError):
    """A strategy has failed a check. ``checked`` has all verdicts."""

    def __init__(self, checked: Checked) -> None:
        super().__init__(checked)
        self.checked = checked

    def __str__(self) -> str:
        failures = self.checked.having("failed")
        return "\n".join([repr(self.checked), *(f"{check}: {one.detail}" for check, one in failures.items())])

    def _render_traceback_(self) -> list[str]:
        """What a notebook shows below the verdicts."""
        return [f"{type(self).__name__}: {self.checked!r}"]
