"""The help of a command: one screen for ``--help``, and all options for ``--help-all``.

The dataclass of a command names its ``examples``. If its options do not fit on a screen, it also names in ``first``
those that most people need. All other text comes from the fields.
"""

import re
import shutil
from argparse import ArgumentParser
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from rich_argparse.contrib import ParagraphRichHelpFormatter

from manyhands.utils.terminal import terminal

WIDEST = 120
"""columns of the help text, at most"""
INDENT = 28
"""columns before the text about an option"""
LONGEST_DEFAULT = 50
"""characters of a default on the short screen"""
_LONG_LIST = re.compile(r"((?:\S+, ){3})(?:\S+, ){3,}\S+$")
"""at least seven names at the end of a text; the group has the first three"""

Flags = Mapping[str, Mapping[str, Any]]
"""options, with their arguments for argparse"""


def print_help(parser: ArgumentParser, kind: type[Any], flags: Flags, argv: Sequence[str]) -> None:
    """Print the help that ``argv`` asks for. The ``parser`` has all ``flags`` of the dataclass ``kind``."""
    usual_flags = getattr(kind, "first", "").split()
    is_short = bool(usual_flags) and "--help-all" not in argv
    shown = _short_parser(parser, usual_flags, flags, argv) if is_short else parser
    width = min(shutil.get_terminal_size().columns, WIDEST)
    shown.formatter_class = partial(_Formatter, width=width, max_help_position=INDENT, console=terminal.console())
    shown.print_help()
    if examples := getattr(kind, "examples", ()):
        print("\nexamples:", *(f"  {example}" for example in examples), sep="\n")
    if is_short:
        print(f"\nFor all options and details: {parser.prog} --help-all")


def _short_parser(
    whole: ArgumentParser, usual_flags: Sequence[str], flags: Flags, argv: Sequence[str]
) -> ArgumentParser:
    """The first paragraph and the usual options. If ``argv`` names a strategy or the like, also the options of that."""
    summary = (whole.description or "").partition("\n\n")[0]
    parser = ArgumentParser(prog=whole.prog, usage=whole.usage, description=summary, add_help=False)
    group = parser.add_argument_group("usual options")
    for flag in usual_flags:
        if flag in flags:  # some belong to one kind of cluster
            group.add_argument(flag, **{**flags[flag], "help": _brief(flags[flag]["help"])})
    for named in dict.fromkeys(word.partition("=")[0] for word in argv if word.startswith("--")):
        group = parser.add_argument_group(f"{named.removeprefix('--')} options")
        for flag in flags:
            if flag.startswith(f"{named}."):
                group.add_argument(flag, **flags[flag])
    return parser


def _brief(text: str) -> str:
    """The first clause of the text about an option, and its default unless that takes many words."""
    text, has_value, value = text.partition(" (default: ")
    first, *others = re.split(r"; |(?<!e\.g)\. ", text)
    first = _LONG_LIST.sub(r"\1...", first)
    if has_value:
        return f"{first} (default: {value}"
    defaults = [clause for clause in others if clause.startswith("default: ") and len(clause) <= LONGEST_DEFAULT]
    return "; ".join([first, *defaults])


class _Formatter(ParagraphRichHelpFormatter):
    group_name_formatter = str
    styles = ParagraphRichHelpFormatter.styles | {"argparse.groups": "bold"}
    help_markup = text_markup = False  # groups[:FILE] is no markup
