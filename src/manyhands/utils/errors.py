"""Errors that users see as one line. Any other exception is a bug and keeps its traceback."""

import traceback
from collections.abc import Callable
from pathlib import Path

BOTH_BATCHES = "use --batch-size or --total-batch, not both"


class OptionName(str):
    """The name of an option on the command line, such as ``--out``. A script has another name for the same option."""


class _OneLine(Exception):
    """If a script can get the error too, give the message in parts: ``"choose another ", OptionName("--out")``.

    If a caller may end the message in another way, give its end as ``advice``, with the punctuation before it.
    """

    def __init__(self, *parts: object, option: str | None = None, advice: str = "") -> None:
        super().__init__(*parts, *filter(None, [advice]))
        self.problem, self.advice = "".join(map(str, parts)), advice
        """the message up to the advice, and the rest"""
        self.option = option or next((part for part in parts if isinstance(part, OptionName)), None)
        """the option that the error concerns, if that is known; by default, the first one among the parts"""

    def __str__(self) -> str:
        return self.describe(str)

    def describe(self, spell: Callable[[OptionName], str]) -> str:
        """Join the parts of the message. ``spell`` returns the name by which the user knows an option."""
        return "".join(spell(part) if isinstance(part, OptionName) else str(part) for part in self.args)

    def describe_within(self, folder: Path) -> str:
        """The message for someone who looks at a folder. A first part that is a file there is shown by its name."""
        match self.args:
            case (Path() as file, *rest) if file.parent == folder:
                return "".join(map(str, [file.name, *rest]))
        return str(self)

    def _render_traceback_(self) -> list[str]:
        """What IPython and Jupyter show: the line, after the traceback of its cause if it has one."""
        cause = "".join(traceback.format_exception(self.__cause__)).splitlines() if self.__cause__ else []
        return [*cause, f"{type(self).__name__}: {self}"]


class UserError(_OneLine, ValueError):
    """A mistake that the user can fix. The message is one line that says what is wrong and what to do."""

    def about(self, subject: str, option: str | None = None) -> "UserError":
        """The same error with a ``subject`` before it, unless it already names the option that it concerns."""
        if self.option:
            return UserError(str(self), option=self.option)
        return UserError(f"{subject}: {self}", option=option)


class BusyError(UserError):
    """Another command is working on the same folder."""


class RunError(_OneLine, RuntimeError):
    """A run had to stop early, e.g. because a node died or the loss is not finite. The message says where."""


class LateChange(RunError):
    """A model has changed buffers that were constant in its first steps. The arguments are their names."""

    def describe(self, spell: Callable[[OptionName], str]) -> str:
        return (
            f"the model has changed '{self.args[0]}', which was constant in its first steps: give the task "
            f"statistics={self.args!r}, so that each worker has its own"
        )


def brief(error: object) -> str:
    """The message of another library's error in one line: its first, and the cause if it comes from NCCL.

    torch's first line names only the class of NCCL's error. The cause follows further down, after "Last error:". If
    there is none, the second line explains the class, or says why torch has aborted the connection.
    """
    first, _, rest = str(error).strip().partition("\n")
    if "NCCL" not in first:
        return first
    details = rest.partition("Exception raised from")[0]  # without the traceback of C++
    explanation, _, last_error = details.partition("Last error:")
    cause = (last_error.strip() or explanation.strip()).partition("\n")[0].strip()
    return f"{first} ({cause})" if cause else first


class DivergedError(RunError):
    """A loss or an update is not finite."""
