"""Command-line options from dataclasses: each field is an option, and the text below it is its help."""

import re
import shutil
from argparse import SUPPRESS, ArgumentError, ArgumentParser
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any, TypeVar, get_origin, get_type_hints

from rich_argparse.contrib import ParagraphRichHelpFormatter

from manyhands.bounds import check_bounds
from manyhands.config.options import alternatives, field_help, first_line, is_value, read_texts, singular, takes
from manyhands.config.own_code import file_of, find_class, split_name
from manyhands.errors import UserError
from manyhands.system import terminal

T = TypeVar("T")
Axes = Mapping[type[Any], tuple[dict[str, Any], str | None]]
"""base classes with several kinds: the kinds by name, and the kind whose options apply if the default is None"""
Build = Callable[[Mapping[str, Any]], Any]
"""builds the value of a field from the words that argparse read, by option"""

FLAT = {"flat": True}
"""metadata of a field whose own fields are options without a prefix"""
POSITIONAL = {"positional": True}
"""metadata of a field that is an argument without a name, as every field without a default is"""
WIDEST = 120
"""columns of the help text, at most"""
WIDEST_CHOICES = 40
"""columns of the choices after an option; a longer list goes into the help text, where it can wrap"""


@dataclass(frozen=True, kw_only=True)
class Output:
    """Where the data are and where the results go."""

    data_dir: Path | None = None
    """folder of the datasets; default: MANYHANDS_DATA, then the user's cache"""
    out: Path | None = None
    """a new folder for the results; default: one in runs/"""
    json: bool = False
    """print one JSON object instead of text"""
    quiet: bool = False
    """print only errors and where the results are"""


def parse(
    kind: type[T],
    argv: Sequence[str],
    prog: str,
    description: str,
    *,
    default: T | None = None,
    axes: Axes | None = None,
) -> T:
    """Read options into a dataclass; raises UserError, one line, for the first mistake.

    A field of a type in ``axes`` has an option for the name of its kind, and a group for the options of that kind.
    Options of the cluster need no prefix if no other option has the same name: ``--hosts`` means ``--cluster.hosts``.
    """
    parser = ArgumentParser(prog=prog, description=description, allow_abbrev=False, exit_on_error=False)
    parser._negative_number_matcher = re.compile(r"-[\d.]")  # by default, -1e3 is an option
    try:
        reader = _Reader(parser, axes or {}, [_with_hyphens(word) for word in argv])
        build = reader.add(parser, kind, "", default)
        reader.add_short_names("cluster")
        parser.usage = " ".join([prog, "[OPTIONS]", *reader.positional])
        if not {"-h", "--help"}.isdisjoint(argv):  # rich is slow to import
            width = min(shutil.get_terminal_size().columns, WIDEST)
            parser.formatter_class = partial(_Help, width=width, max_help_position=28, console=terminal.console())
        value: T = build(reader.read())
        check_bounds(value, "--")
    except UserError as error:
        raise UserError(f"{error} (see {prog} --help)") from None
    return value


def value_of(argv: Sequence[str], flag: str, default: str = "") -> str:
    """The value of an option that must be known before the others can be read."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument(flag, dest="value", nargs="?", default=default, const=default)
    value: str = parser.parse_known_args([_with_hyphens(word) for word in argv])[0].value
    return value


class _Help(ParagraphRichHelpFormatter):
    group_name_formatter = str
    styles = ParagraphRichHelpFormatter.styles | {"argparse.groups": "bold"}
    help_markup = text_markup = False  # groups[:FILE] is no markup


class _Reader:
    """Adds the options of dataclasses to a parser; the methods return functions that build the values of fields."""

    def __init__(self, parser: ArgumentParser, axes: Axes, argv: Sequence[str]) -> None:
        self._parser, self._axes, self._argv = parser, axes, argv
        self.flags: dict[str, dict[str, Any]] = {"--help": {"action": "help"}}
        """options, with their arguments for argparse"""
        self.positional: list[str] = []
        """arguments without a name, for the usage line"""

    def add(self, group: Any, kind: type[Any], prefix: str, start: Any) -> Build:
        """Add the fields of a dataclass; if ``start`` is an instance, its values are the defaults."""
        hints = get_type_hints(kind)
        builds = {
            part.name: self._field(group, kind, part, hints[part.name], prefix, _default(part, start))
            for part in fields(kind)
        }

        def build(given: Mapping[str, Any]) -> Any:
            try:
                return kind(**{name: make(given) for name, make in builds.items()})
            except UserError as error:
                if not prefix or "--" in str(error):
                    raise
                raise UserError(f"--{prefix[:-1]}: {error}") from None

        return build

    def _field(self, group: Any, owner: type[Any], part: Field[Any], hint: Any, prefix: str, default: Any) -> Build:
        name = prefix + part.name.rstrip("_").replace("_", "-")
        if (axis := alternatives(hint)[0]) in self._axes:
            return self._axis(group, name, field_help(owner, part.name, str), axis, default)
        if isinstance(hint, type) and is_dataclass(hint) and not is_value(hint):
            if "flat" in part.metadata:
                return self.add(group, hint, prefix, default)
            return self._group(name, f"{name} options", hint, default)
        about = field_help(owner, part.name, hint)
        if default is MISSING or "positional" in part.metadata:
            return self._argument(name, hint, about, default)
        build = self._option(group, name, hint, takes(hint, part.name), about, default)
        if "bare" not in part.metadata:
            return build
        return lambda given: part.metadata["bare"] if given[name] == [] else build(given)

    def _group(self, name: str, title: str, kind: type[Any], start: Any) -> Build:
        return self.add(self._parser.add_argument_group(title, first_line(kind)), kind, f"{name}.", start)

    def _axis(self, group: Any, name: str, about: str, axis: type[Any], default: Any) -> Build:
        """Add an option for the name of a kind, and the options of that kind; the value is None if none is given."""
        kinds, usual = self._axes[axis]
        chosen = value_of(self._argv, f"--{name}", default.name if default else usual or "")
        kind = find_class(chosen, axis, kinds)
        if not kind:
            raise UserError(_unknown_kind(f"--{name}", chosen, kinds))
        choices = [*kinds, *([] if name == "cluster" else ["FILE.py:NAME"])]
        self._option(group, name, str, "|".join(choices), about, default and default.name)
        start = default if type(default) is kind else None
        build = self._group(name, f"{name} options ({kind.name})", kind, start)

        def build_if_given(given: Mapping[str, Any]) -> Any:
            words = [words for key, words in given.items() if f"{key}.".startswith(f"{name}.")]
            return build(given) if default or any(word is not None for word in words) else None

        return build_if_given

    def _option(self, group: Any, name: str, kind: Any, word: str, about: str, default: Any) -> Build:
        axis, dot, own = name.rpartition(".")
        flag = f"--{axis}{dot}no-{own}" if default is True else f"--{name}"  # switches it off
        if kind is bool:
            about = f"do not {about}" if default else about
            options: dict[str, Any] = {"action": "store_const", "const": not default}
        else:
            if len(word) > WIDEST_CHOICES:
                about, word = f"{about}: {word.removesuffix(' ...').replace('|', ', ')}", singular(own).upper()
            if default not in (None, (), ""):
                about += f" (default: {' '.join(map(str, default)) if isinstance(default, tuple) else default})"
            many = get_origin(kind) is tuple
            options = {"nargs": "*" if many else None, "metavar": word.removesuffix(" ...")}
        self.flags[flag] = options | {"dest": name, "help": about.replace("%", "%%")}
        group.add_argument(flag, **self.flags[flag])
        return partial(_read, name, flag, kind, default)

    def _argument(self, name: str, kind: Any, about: str, default: Any) -> Build:
        """Add an argument without a name."""
        many, label, choices = get_origin(kind) is tuple, singular(name).upper(), takes(kind, name)
        shown = choices if "|" in choices else label
        self._parser.add_argument(name, nargs="*" if many else "?", metavar=shown, help=about.replace("%", "%%"))
        shown += " ..." * many
        self.positional.append(shown if default is MISSING else f"[{shown}]")
        return partial(_read, name, label, kind, default)

    def read(self) -> Mapping[str, Any]:
        """The words given for each option; None for options that are not given."""
        try:
            given, unknown = self._parser.parse_known_intermixed_args(self._argv)
        except ArgumentError as error:
            flag = (error.argument_name or "").removeprefix("-h/")
            raise UserError(f"{flag} {'takes no' if 'action' in self.flags[flag] else 'needs a'} value") from None
        if unknown:
            raise UserError(_unknown(unknown[0].partition("=")[0], self.flags))
        return vars(given)

    def add_short_names(self, axis: str) -> None:
        """Accept the options of an axis without its prefix, unless another option has the same name."""
        names = [flag.rpartition(".")[2].removeprefix("--") for flag in self.flags]
        for flag, options in list(self.flags.items()):
            name = flag.removeprefix(f"--{axis}.")
            if name != flag and names.count(name) == 1:
                self.flags[f"--{name}"] = options
                self._parser.add_argument(f"--{name}", **options | {"help": SUPPRESS})


def _read(name: str, label: str, kind: Any, default: Any, given: Mapping[str, Any]) -> Any:
    """The value of a field from the words given for its option, or its default."""
    words = given[name]
    if words is None or (words == [] and not label.startswith("--")):
        if default is MISSING:
            raise UserError(f"{label} is missing")
        return default
    return words if kind is bool else read_texts(label, kind, words if isinstance(words, list) else [words])


def _with_hyphens(word: str) -> str:
    """``--batch_size=3`` as ``--batch-size=3``."""
    flag, equals, value = word.partition("=")
    return f"{flag.replace('_', '-')}{equals}{value}" if word.startswith("--") else word


def _default(part: Field[Any], start: Any) -> Any:
    """The value of a field in ``start``, or its own default; MISSING if it has none."""
    if is_dataclass(start):
        return getattr(start, part.name)
    return part.default if part.default_factory is MISSING else part.default_factory()


def _unknown_kind(flag: str, name: str, kinds: Iterable[str]) -> str:
    text = f"unknown {flag} '{name}': choose from {', '.join(kinds)}"
    if name.endswith(".py"):
        return f"{flag} {name} needs the name of a class: write {name}:NAME"
    kind, options = split_name(name)
    if options and (kind in kinds or file_of(kind)):
        return f"{text}; write its options as {flag} {kind} {flag}.OPTION VALUE"
    close = get_close_matches(name, kinds, n=1)
    return f"{text}; perhaps you meant {close[0]}" if close else text


def _unknown(word: str, flags: Iterable[str]) -> str:
    """The error for an unknown option: suggests similar options, or lists those of its group."""
    text = f"unknown option '{word}'"
    without_prefix = [flag for flag in flags if f"--{flag.rpartition('.')[2]}" == word]
    if close := without_prefix or get_close_matches(word, flags, n=1, cutoff=0.8):
        return f"{text}; perhaps you meant {' or '.join(close)}"
    axis, dot, _ = word.partition(".")
    if not (word.startswith("--") and dot):
        return text
    group = [flag for flag in flags if flag.startswith(f"{axis}.")]
    return f"{text}: choose from {', '.join(group)}" if group else f"{text}: the chosen {axis} has no options"
