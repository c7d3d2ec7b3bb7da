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

    @classmethod
    def unless(cls, difference: str, cause: str) -> "Verdict":
        """Passed, unless there is a difference."""
        if not difference:
            return cls("passed")
        return cls("failed", f"{difference}. Likely cause: {cause}")

    def line(self, check: str) -> str:
        status = "FAILED" if self.status == "failed" else self.status
        text = f"{status:8} {check}: {self.detail}".removesuffix(": ")
        return textwrap.fill(text, 100, subsequent_indent=" " * 9, break_long_words=False, break_on_hyphens=False)


@dataclass(frozen=True, repr=False)
class Checked:
    """The verdicts on a strategy."""

    strategy: str
    verdicts: dict[str, Verdict]
    """by the name of the check"""

    def having(self, status: str) -> dict[str, Verdict]:
        return {check: verdict for check, verdict in self.verdicts.items() if verdict.status == status}

    @property
    def records(self) -> list[CheckRecord]:
        """The verdicts for JSON."""
        return [
            {"name": check, "status": verdict.status, "detail": verdict.detail.replace("\u00a0", " ")}
            for check, verdict in self.verdicts.items()
        ]

    def __repr__(self) -> str:
        counts = [f"{len(self.having(status))} {status}" for status in ("passed", "failed", "skipped")]
        return f"checks of {self.strategy}: {', '.join(counts)}"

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
