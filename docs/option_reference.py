"""Writes the reference of all commands from their parsers, and that of all named values from their classes."""

import inspect
import re
from argparse import SUPPRESS, Action, ArgumentParser
from collections.abc import Iterator, Sequence
from dataclasses import MISSING, is_dataclass
from functools import cache
from typing import Any, get_args
from unittest.mock import patch

from markup import bullets, from_docstring, from_help

from manyhands.cli import bench
from manyhands.cli.main import COMMANDS, main
from manyhands.cli.parser.reader import explanation
from manyhands.strategies import STRATEGIES
from manyhands.utils.config.options import Option, alternatives, options_of
from manyhands.utils.config.values import Component, Family, family_of, is_list, is_value, write

GUIDES = {
    "compare": "../how-to/studies.md",
    "advise": "../how-to/advise.md",
    "train": "cli.md#train",
    "plan": "../how-to/large-models.md#plan-a-training-on-gpus",
    "launch": "../how-to/two-machines.md",
    "invite": "../how-to/sites.md",
    "join": "../how-to/sites.md",
    "nvflare": "../how-to/sites.md#sites-over-nvflare",
    "report": "../how-to/reports.md",
    "ui": "../how-to/reports.md#the-live-page",
    "evaluate": "../how-to/use-the-model.md#predict-from-files",
    "generate": "task.md#language-models",
    "export": "../how-to/reports.md#tensorboard-mlflow-and-wb",
    "predict": "../how-to/advise.md#predict-without-training",
    "retime": "cli.md#retime-a-run",
    "schedule": "strategies/model-parallel.md#pipeline-schedules",
    "bench": "../how-to/bench.md",
    "calibrate": "../how-to/multi-node.md#measure-your-network",
    "validate": "../evidence/predictions.md#step-times-on-cpus",
    "reproduce": "../evidence/reproductions.md",
    "strategies": "strategies/index.md",
    "grade": "../how-to/teach.md#grade-a-class",
}
"""where the manual explains a command, from ``docs/reference``"""
TITLES = {"Lora": "LoRA", "PipelineSchedule": "Pipeline schedule", "Schedule": "Learning rate schedule"}
"""headings by a family's base class, where the family's own title is not enough"""
OF_ONE_MEMBER = re.compile(r"\w+ options \(.*\)")
"""the title of a group of options that depends on the chosen strategy, optimizer or cluster"""


# ---- Commands


def command_lines() -> Iterator[list[str]]:
    """Yield the words that name each command, such as ``["bench", "scaling"]``."""
    for name in COMMANDS:
        if name == "bench":
            yield from ([name, kind] for kind in bench.KINDS)
        else:
            yield [name]


@cache
def parser_of(*words: str) -> tuple[ArgumentParser, type[Any]]:
    """Return the parser from which a command prints its ``--help-all``, and the dataclass of its options."""
    with patch("manyhands.cli.parser.help.print_help") as print_help:
        assert main([*words, "--help-all"]) == 0
    parser, kind, *_ = print_help.call_args.args
    return parser, kind


def all_commands() -> str:
    """Return a section for each command."""
    return "\n\n".join(map(_command, command_lines()))


def _command(words: Sequence[str]) -> str:
    parser, kind = parser_of(*words)
    parts = [f"## `manyhands {' '.join(words)}`", from_docstring(parser.description or "")]
    if words[0] in GUIDES:
        parts.append(f"See also [the guide]({GUIDES[words[0]]}).")
    usage = [parser.usage or "", "", *getattr(kind, "examples", ())]
    parts.append("```text\n" + "\n".join(usage).strip() + "\n```")

    families = {option.flag: _families_in(option.kind) for option in _nested_options(kind)}
    for group in parser._action_groups:
        actions = [action for action in group._group_actions if _is_shown(action)]
        if actions and not OF_ONE_MEMBER.fullmatch(group.title or ""):
            parts.append(f"**{(group.title or '').capitalize()}**")
            parts.append(bullets(_argument(action, families) for action in actions))
    return "\n\n".join(parts)


def _is_shown(action: Action) -> bool:
    return action.help != SUPPRESS and action.dest not in ("help", "help_all")


def _argument(action: Action, families: dict[str, list[Family[Any]]]) -> str:
    """Return the entry of one option or positional argument. ``families`` has the named values of each flag."""
    flag = action.option_strings[-1] if action.option_strings else ""
    words = [flag] if flag else []
    if action.metavar:
        words.append(str(action.metavar))
    if action.nargs == "*":
        words.append("...")
    about = (action.help or "").replace("%%", "%")
    return _entry(" ".join(words), about, families.get(flag, []), folder="")


def _entry(usage: str, about: str, families: Sequence[Family[Any]], folder: str) -> str:
    """Return an item of a list. ``folder`` leads from the page to ``docs/reference``."""
    sentences = [f"`{usage}`: {from_help(about)}."]
    for family in families:
        if family is STRATEGIES:
            sentences.append(f"See [the strategies]({folder}strategies/index.md).")
        else:
            sentences.append(f"See [the values]({folder}values.md#{_title(family).lower().replace(' ', '-')}).")
    return " ".join(sentences)


def option_entry(option: Option, folder: str = "") -> str:
    """Return the entry of a strategy's, optimizer's or cluster's option. ``folder`` leads to ``docs/reference``."""
    usage = option.flag if option.kind is bool else f"{option.flag} {option.takes}"
    return _entry(usage, explanation(option), _families_in(option.kind), folder)


def _nested_options(kind: type[Any], prefix: str = "") -> Iterator[Option]:
    """Yield the options of a dataclass, including those of its groups."""
    for option in options_of(kind, prefix):
        if isinstance(option.kind, type) and is_dataclass(option.kind) and not is_value(option.kind):
            is_flat = "flat" in option.field.metadata
            yield from _nested_options(option.kind, prefix if is_flat else f"{option.name}.")
        else:
            yield option


def _families_in(kind: Any) -> list[Family[Any]]:
    """Return the families whose members a field of this type takes."""
    item = get_args(kind)[0] if is_list(kind) else kind
    return [family_of(part) for part in alternatives(item) if is_value(part)]


# ---- Values


def all_values() -> str:
    """Return a section for each family of values."""
    return "\n\n".join(_family(family) for family in all_families() if family is not STRATEGIES)


def all_families() -> list[Family[Any]]:
    """Return the families whose members a command takes, or one of these members does. Their titles order them."""
    families: dict[type, Family[Any]] = {}
    unvisited = [parser_of(*words)[1] for words in command_lines()]
    while unvisited:
        for option in _nested_options(unvisited.pop()):
            for family in _families_in(option.kind):
                if family.base not in families:
                    families[family.base] = family
                    unvisited += _members(family)
    return sorted(families.values(), key=_title)


def _members(family: Family[Any]) -> list[type[Any]]:
    """Return the built-in classes of a family. One whose values have no name has only its base."""
    return [member for member in family.values() if member.__module__.startswith("manyhands.")] or [family.base]


def _title(family: Family[Any]) -> str:
    return TITLES.get(family.base.__name__, family.title.capitalize())


def _family(family: Family[Any]) -> str:
    members = [_member(family, member) for member in _members(family)]
    return "\n\n".join([f"## {_title(family)}", *members])


def _member(family: Family[Any], member: type[Any]) -> str:
    """Return the whole docstring of a member, and a list of its options."""
    assert member.__doc__
    parts = [f"### `{family.usage_of(member)}`", from_docstring(inspect.cleandoc(member.__doc__))]
    if issubclass(member, Component):
        parts.append(bullets(map(option_entry, options_of(member, f"{family.title}."))))
    else:
        parts.append(bullets(map(_field_of_member, options_of(member))))
    return "\n\n".join(filter(None, parts))


def _field_of_member(option: Option) -> str:
    """Return the entry of an option that is written after the member's name."""
    assert option.help, f"{option.owner.__name__}.{option.field.name} has no text below it"
    meaning = from_help(option.help)
    if option.default is MISSING:
        return f"`{option.field.name}` (required): {meaning}."
    if option.default in (None, (), ""):
        return f"`{option.field.name}`: {meaning}."
    return f"`{option.field.name}` (default `{write(option.default)}`): {meaning}."
