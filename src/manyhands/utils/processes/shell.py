"""Commands for the user to copy, as the shell of this system reads them: PowerShell on Windows, otherwise sh or zsh.

Commands in stored files are always those of sh (`shlex`), so that every system can read them.
"""

import re
import shlex
import sys
from collections.abc import Iterable

_PLAIN = re.compile(r"(?!-[^-].*[.:])[\w+=:./\\-]+")
"""PowerShell would split ``-a.b`` at the dot"""
_SPECIAL_IN_DOUBLE_QUOTES = re.compile('["“”„$`%!]')
_SINGLE_QUOTE = re.compile("['‘’‚‛]")


def join(words: Iterable[str]) -> str:
    """The command with these words; the shell runs nothing that is inside a word."""
    return " ".join(map(_for_powershell if sys.platform == "win32" else shlex.quote, words))


def _for_powershell(word: str) -> str:
    """Double quotes where they are enough, because cmd knows only those."""
    if _PLAIN.fullmatch(word):
        return word
    if not _SPECIAL_IN_DOUBLE_QUOTES.search(word):
        return f'"{word}"'
    return "'" + _SINGLE_QUOTE.sub(r"\g<0>\g<0>", word) + "'"


def quoted_words(command: str) -> list[str]:
    """The words of a command from `join`, each with its quotes."""
    return re.findall(r"""(?:'[^']*'|"[^"]*"|\S)+""", command)


def join_lines(lines: Iterable[str]) -> str:
    """Lines that the shell reads as one."""
    return (" `\n" if sys.platform == "win32" else " \\\n").join(lines)
