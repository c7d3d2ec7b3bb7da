"""The end of a command that starts a script: ``--strategy auto train.py --lr 0.001``."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

RUNNER = "manyhands.cli.runner"


@dataclass(frozen=True, kw_only=True)
class ScriptCommand:
    """What each rank runs."""

    name: str
    """the path of a script, or the name of a module"""
    is_module: bool = False
    arguments: Sequence[str] = ()
    strategy: str = ""
    """what takes the place of DDP; empty if the script runs as it is"""
    out: str | None = None
    """the run folder"""

    def words(self) -> list[str]:
        """The command as ``manyhands launch`` and the runner take it."""
        words: list[str] = []
        if self.strategy:
            words += ["--strategy", self.strategy]
        if self.out:
            words += ["--out", self.out]
        if self.is_module:
            words.append("-m")
        return [*words, self.name, *self.arguments]

    def python_words(self) -> list[str]:
        """The words after ``python``."""
        return ["-m", RUNNER, *self.words()] if self.strategy else self.words()


def split_at_script(argv: Sequence[str], switches: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the words up to the script or module, with ``--module`` for ``-m``, and the arguments after it.

    ``switches``: the options that take no value.
    """
    index = 0
    while index < len(argv) and argv[index].startswith("-"):
        flag, has_value, _ = argv[index].replace("_", "-").partition("=")
        end = index + (1 if has_value or flag in switches else 2)
        if argv[index] == "-m":
            return [*argv[:index], "--module", *argv[index + 1 : end]], list(argv[end:])
        if flag in ("--module", "--"):
            return list(argv[:end]), list(argv[end:])
        index = end
    return list(argv[: index + 1]), list(argv[index + 1 :])
