"""Command-line options from dataclasses: each field is an option, and the text below it is its help."""

import re
import shutil
from argparse import SUPPRESS, ArgumentError, ArgumentParser
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import MISSING, dataclass, is_dataclass, replace
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Annotated, Any, TypeVar

from rich_argparse.contrib import ParagraphRichHelpFormatter

from manyhands.bounds import Count, check_bounds
from manyhands.config.options import Option, first_line, options_of, read_texts, singular
from manyhands.config.own_code import file_of, split_name
from manyhands.config.values import Family, is_list, is_value
from manyhands.errors import UserError
from manyhands.system import terminal

T = TypeVar("T")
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

# Options that several commands have, each with its help.
AsJson = Annotated[bool, "print one JSON object instead of text"]
TaskName = Annotated[str, "dataset and model, e.g. cifar10/resnet18:norm=group, or your own: FILE.py:NAME"]
FirstSamples = Annotated[Count | None, "train on the first N samples of the dataset; default: all"]
DataDir = Annotated[Path | None, "folder of the datasets; default: MANYHANDS_DATA, then the user's cache"]
StrategyTexts = Annotated[
    tuple[str, ...],
    "training strategies, with options as in gossip:topology=complete, or all; default: six very different ones",
]
BatchSizes = Annotated[tuple[Count, ...], "batch sizes of each worker"]
Strict = Annotated[bool, "fail, instead of warning, if the profile is from another task or machine"]
Augment = Annotated[bool, "crop and flip the training images at random"]


@dataclass(frozen=True, kw_only=True)
class Output:
    """Where the data are and where the results go."""

    data_dir: DataDir = None
    out: Path | None = None
    """a new folder for the results; default: one in runs/"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and where the results are"""


def parse(
    kind: type[T],
    argv: Sequence[str],
    prog: str,
    description: str,
    *,
    default: T | None = None,
    usual: Mapping[str, str] | None = None,
) -> T:
    """Read options into a dataclass; raises UserError, one line, for the first mistake.

    A `Component`, such as a strategy, has an option for its name, and a group for its own options. ``usual`` can say,
    by option, whose options these are if no name is given. Options of the cluster need no prefix if no other option has
    the same name: ``--hosts`` means ``--cluster.hosts``.
    """
    parser = ArgumentParser(prog=prog, description=description, allow_abbrev=False, exit_on_error=False)
    parser._negative_number_matcher = re.compile(r"-[\d.]")  # by default, -1e3 is an option
    try:
        reader = _Reader(parser, usual or {}, [_with_hyphens(word) for word in argv])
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

    def __init__(self, parser: ArgumentParser, usual: Mapping[str, str], argv: Sequence[str]) -> None:
        self._parser, self._usual, self._argv = parser, usual, argv
        self.flags: dict[str, dict[str, Any]] = {"--help": {"action": "help"}}
        """options, with their arguments for argparse"""
        self.positional: list[str] = []
        """arguments without a name, for the usage line"""

    def add(self, group: Any, kind: type[Any], prefix: str, start: Any) -> Build:
        """Add the fields of a dataclass; if ``start`` is an instance, its values are the defaults."""
        builds = {option.field.name: self._field(group, option) for option in options_of(kind, prefix, start)}

        def build(given: Mapping[str, Any]) -> Any:
            try:
                return kind(**{name: make(given) for name, make in builds.items()})
            except UserError as error:
                if not prefix or "--" in str(error):
                    raise
                raise UserError(f"--{prefix[:-1]}: {error}") from None

        return build

    def _field(self, group: Any, option: Option) -> Build:
        kind, metadata = option.kind, option.field.metadata
        if (family := option.components) is not None:
            return self._component(group, option, family)
        if isinstance(kind, type) and is_dataclass(kind) and not is_value(kind):
            if "flat" in metadata:
                return self.add(group, kind, option.prefix, option.default)
            return self._group(option.name, f"{option.name} options", kind, option.default)
        if option.default is MISSING or "positional" in metadata:
            return self._argument(option)
        build = self._option(group, option, option.takes)
        return lambda given: metadata["bare"] if "bare" in metadata and given[option.name] == [] else build(given)

    def _group(self, name: str, title: str, kind: type[Any], start: Any) -> Build:
        return self.add(self._parser.add_argument_group(title, first_line(kind)), kind, f"{name}.", start)

    def _component(self, group: Any, option: Option, family: Family[Any]) -> Build:
        """Add an option for the name of a member, and the options of that member; None if none of them is given."""
        name, default = option.name, option.default
        chosen = value_of(self._argv, option.flag, default.name if default else self._usual.get(name, family.usual))
        if chosen.endswith(".py"):
            raise UserError(f"{option.flag} {chosen} needs the name of a class: write {chosen}:NAME")
        alone, own = split_name(chosen)
        if own and (alone in family or file_of(alone)):
            raise UserError(
                f"{option.flag} {chosen}: write its options as {option.flag} {alone} {option.flag}.OPTION VALUE"
            )
        kind = family.member(family.load(chosen), option.flag)
        self._option(group, replace(option, default=default and default.name), "|".join([*family, "FILE.py:NAME"]))
        start = default if type(default) is kind else None
        build = self._group(name, f"{name} options ({kind.name})", kind, start)

        def build_if_given(given: Mapping[str, Any]) -> Any:
            words = [words for key, words in given.items() if f"{key}.".startswith(f"{name}.")]
            return build(given) if default or any(word is not None for word in words) else None

        return build_if_given

    def _option(self, group: Any, option: Option, word: str) -> Build:
        """``word`` stands for the value in the help."""
        about, default = option.help, option.default
        if option.kind is bool:
            about = f"do not {about}" if default else about
            arguments: dict[str, Any] = {"action": "store_const", "const": not default}
        else:
            if len(word) > WIDEST_CHOICES:
                about = f"{about}: {word.removesuffix(' ...').replace('|', ', ')}"
                word = singular(option.name.removeprefix(option.prefix)).upper()
            if default not in (None, (), ""):
                about += f" (default: {' '.join(map(str, default)) if isinstance(default, tuple) else default})"
            arguments = {"nargs": "*" if is_list(option.kind) else None, "metavar": word.removesuffix(" ...")}
        self.flags[option.flag] = arguments | {"dest": option.name, "help": about.replace("%", "%%")}
        group.add_argument(option.flag, **self.flags[option.flag])
        return partial(_read, option, option.flag)

    def _argument(self, option: Option) -> Build:
        """Add an argument without a name."""
        many, label, about = is_list(option.kind), singular(option.name).upper(), option.help.replace("%", "%%")
        shown = option.takes if "|" in option.takes else label
        self._parser.add_argument(option.name, nargs="*" if many else "?", metavar=shown, help=about)
        shown += " ..." * many
        self.positional.append(shown if option.default is MISSING else f"[{shown}]")
        return partial(_read, option, label)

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


def _read(option: Option, label: str, given: Mapping[str, Any]) -> Any:
    """The value of an option from the words given for it, or its default."""
    words = given[option.name]
    if words is None or (words == [] and not label.startswith("--")):
        if option.default is MISSING:
            raise UserError(f"{label} is missing")
        return option.default
    if option.kind is bool:
        return words
    return read_texts(label, option.kind, words if isinstance(words, list) else [words])


def _with_hyphens(word: str) -> str:
    """``--batch_size=3`` as ``--batch-size=3``."""
    flag, equals, value = word.partition("=")
    return f"{flag.replace('_', '-')}{equals}{value}" if word.startswith("--") else word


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
