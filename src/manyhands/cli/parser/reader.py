"""Turns the fields of a dataclass into options of argparse, and the words for them into values."""

from argparse import SUPPRESS, ArgumentError, ArgumentParser
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import MISSING, fields, is_dataclass, replace
from difflib import get_close_matches
from functools import partial
from typing import Any

from manyhands.cli.parser.clusters import NETWORK
from manyhands.optim.optimizers import OPTIMIZERS
from manyhands.strategies import STRATEGIES
from manyhands.trainer.options.cluster import CLUSTERS, Processes, Simulated, set_by_network
from manyhands.trainer.options.networks import network_options
from manyhands.utils.config.options import Option, first_line, options_of, read_texts, singular
from manyhands.utils.config.values import Family, is_list, is_value
from manyhands.utils.errors import UserError

Build = Callable[[Mapping[str, Any]], Any]
"""builds the value of a field from the words that argparse read, by option"""


HELP_FLAGS = frozenset({"-h", "--help", "--help-all"})
ALIASES = {"--bandwidth": "--cluster.network", "--cluster.bandwidth": "--cluster.network"}
"""other names of options, in every command that has no option of that name itself"""
WIDEST_CHOICES = 40
"""columns of the choices after an option; a longer list goes into the help text, where it can wrap"""


def values_of(argv: Sequence[str], flag: str) -> list[str]:
    """The values of an option that must be known before the others can be read."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument(flag, dest="values", nargs="*", default=[])
    values: list[str] = parser.parse_known_args([with_hyphens(word) for word in argv])[0].values
    return values


def value_of(argv: Sequence[str], flag: str, default: str = "") -> str:
    """The first of the `values_of` an option."""
    return next(iter(values_of(argv, flag)), default)


class Reader:
    """Adds the options of dataclasses to a parser; the methods return functions that build the values of fields."""

    def __init__(self, parser: ArgumentParser, kind: type[Any], usual: Mapping[str, Any], argv: Sequence[str]) -> None:
        self._parser, self._kind, self._usual, self._argv = parser, kind, usual, argv
        self._first: Sequence[str] = getattr(kind, "first", "").split()
        self._first_group = parser.add_argument_group("usual options")
        self.flags: dict[str, dict[str, Any]] = {}
        """options, with their arguments for argparse"""
        self.positional: list[str] = []
        """arguments without a name, for the usage line"""

    def add_all(self, start: Any) -> Build:
        """Add all options of the command, and their other names."""
        group = self._parser.add_argument_group("more options" if self._first else "options")
        build = self.add(group, self._kind, "", start)
        about = "show the usual options" if self._first else "show this help"
        self._add_flag(group, "--help", {"action": "store_true", "help": about}, "-h")
        self._add_flag(
            group if self._first else None, "--help-all", {"action": "store_true", "help": "show all options"}
        )
        self._add_other_names()
        for flag in filter(self.flags.__contains__, self._first):
            self._first_group.add_argument(flag, **self.flags[flag])
        return build

    def _add_flag(self, group: Any, flag: str, arguments: dict[str, Any], *short: str) -> None:
        """The usual options are added last, in their own order; ``group`` is None for one that the help omits."""
        self.flags[flag] = arguments
        if flag not in self._first:
            hidden: dict[str, Any] = {} if group else {"help": SUPPRESS}
            (group or self._parser).add_argument(*short, flag, **arguments | hidden)

    def add(
        self, group: Any, kind: type[Any], prefix: str, start: Any, written: Mapping[str, Any] | None = None
    ) -> Build:
        """Add the fields of a dataclass; if ``start`` is an instance, its values are the defaults.

        ``written``: values from a text such as ``gossip:every=2``, by field; they count unless their flag is given.
        """
        options = options_of(kind, prefix, start)
        builds = {option.field.name: self._field(group, option) for option in options}

        def build(given: Mapping[str, Any]) -> Any:
            try:
                values = {name: make(given) for name, make in builds.items()}
                flagged = {option.field.name for option in options if given.get(option.name) is not None}
                values |= {name: value for name, value in (written or {}).items() if name not in flagged}
                if issubclass(kind, Simulated | Processes):
                    network = given.get(f"{prefix}network") or (written or {}).get("network")
                    values = _of_cluster(kind, values, network, flagged)
                return kind(**values)
            except UserError as error:
                if not prefix:
                    raise
                flag = f"--{prefix[:-1]}"
                raise error.about(flag, option=flag) from None

        return build

    def _field(self, group: Any, option: Option) -> Build:
        kind, metadata = option.kind, option.field.metadata
        if (family := option.components) is not None:
            return self._component(group, option, family)
        if isinstance(kind, type) and is_dataclass(kind) and not is_value(kind):
            if "flat" in metadata:
                return self.add(group, kind, option.prefix, option.default)
            make = self._group(option.name, f"{option.name} options", kind, option.default)
            return lambda given: option.default if option.follows_recipe and not _has(given, option) else make(given)
        if option.default is MISSING or "positional" in metadata:
            return self._argument(option)
        build = self._option(group, option, option.takes)
        return lambda given: metadata["bare"] if "bare" in metadata and given[option.name] == [] else build(given)

    def _group(
        self, name: str, title: str, kind: type[Any], start: Any, written: Mapping[str, Any] | None = None
    ) -> Build:
        group = self._parser.add_argument_group(title, first_line(kind))
        build = self.add(group, kind, f"{name}.", start, written)
        if issubclass(kind, Simulated):
            self._add_flag(
                group, f"--{name}.network", {"dest": f"{name}.network", "metavar": "NETWORK", "help": NETWORK}
            )
        return build

    def _component(self, group: Any, option: Option, family: Family[Any]) -> Build:
        """Add an option for the name of a member, and the options of that member; None if none of them is given."""
        name, default = option.name, option.default
        usual = default or (None if value_of(self._argv, option.flag) else self._usual.get(name))
        chosen = value_of(self._argv, option.flag, usual.name if usual else family.usual)
        kind = family.member_in(chosen, option.flag)
        written = family.options_in(chosen, kind)
        names = "|".join([*family, *family.placeholders, "FILE.py:NAME"])
        self._option(group, replace(option, default=default and default.name), names)
        start = usual if type(usual) is kind else None
        build = self._group(name, f"{name} options ({kind.name})", kind, start, written)
        return lambda given: build(given) if default or _has(given, option) else None

    def _option(self, group: Any, option: Option, word: str) -> Build:
        """``word`` stands for the value in the help."""
        self._add_flag(group, option.flag, arguments_for(option, word))
        self._add_opposite(group, option, option.name, bool(option.default))
        return partial(_read, option, option.flag)

    def _add_opposite(self, group: Any, option: Option, dest: str, const: object) -> None:
        if flag := option.opposite_flag:
            about = f"the opposite of {option.flag}, for a model with its own defaults"
            self._add_flag(group, flag, {"dest": dest, "action": "store_const", "const": const, "help": about})

    def _argument(self, option: Option) -> Build:
        """Add an argument without a name."""
        many, label, about = is_list(option.kind), singular(option.name).upper(), option.help.replace("%", "%%")
        shown = option.takes if "|" in option.takes else label
        self._parser.add_argument(option.name, nargs="*" if many else "?", metavar=shown, help=about)
        if many:
            shown += " ..."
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
            raise UserError(_unknown(unknown[0].partition("=")[0], self.flags) + self._about_value(unknown[0]))
        return vars(given)

    def _about_value(self, word: str) -> str:
        """The end of the error for a word that follows an option and its value; empty for any other word."""
        for flag, _, following in zip(self._argv, self._argv[1:], self._argv[2:], strict=False):
            takes_value = flag in self.flags and "action" not in self.flags[flag]
            if takes_value and following == word and not word.startswith("-"):
                return f": {flag} takes only one value"
        return ""

    def _add_other_names(self) -> None:
        """An option of a cluster is both ``--cluster.NAME`` and ``--NAME``, unless another option has that name."""
        names = [flag.rpartition(".")[2].removeprefix("--") for flag in self.flags]
        of_clusters = {part.name for kind in (Simulated, Processes) for part in fields(kind)}
        for flag, arguments in list(self.flags.items()):
            name = flag.removeprefix("--").removeprefix("cluster.")
            if flag.startswith("--cluster.") and names.count(name) == 1:
                self._add_flag(None, f"--{name}", arguments)
            elif name in of_clusters and f"--cluster.{name}" not in self.flags:
                self._add_flag(None, f"--cluster.{name}", arguments)
        for alias, flag in ALIASES.items():
            if flag in self.flags and alias not in self.flags:
                self._add_flag(None, alias, self.flags[flag])


def _has(given: Mapping[str, Any], option: Option) -> bool:
    """Whether an option is given, or one of its group."""
    keys = (key.removeprefix("--") for key, words in given.items() if words is not None)
    return any(f"{key}.".startswith(f"{option.name}.") for key in keys)


def _of_cluster(kind: type[Any], values: dict[str, Any], network: str | None, flagged: set[str]) -> dict[str, Any]:
    """The fields of a cluster, from the words that all commands have for networks."""
    meant = network_options(network, simulated=issubclass(kind, Simulated)) if network else {}
    if both := sorted(flagged & meant.keys() - {"network"}):
        raise set_by_network(str(network), both[0])
    return values | meant


def arguments_for(option: Option, word: str) -> dict[str, Any]:
    """What argparse must know about an option; ``word`` stands for the value in the help."""
    choices = ""
    if option.kind is bool:
        arguments: dict[str, Any] = {"action": "store_const", "const": not option.default}
    else:
        word = word.removesuffix(" ...")
        if len(word) > WIDEST_CHOICES:
            choices = word.replace("|", ", ")
            word = singular(option.name.removeprefix(option.prefix)).upper()
        arguments = {"nargs": "*" if is_list(option.kind) else None, "metavar": word}
    # The parser also reads a refused option, so that the error can give the reason.
    about = explanation(option, choices).replace("%", "%%") if option.is_offered else SUPPRESS
    return arguments | {"dest": option.name, "help": about}


def explanation(option: Option, choices: str = "") -> str:
    """Return what the help says about an option: its meaning, any ``choices``, refused values, and its default."""
    about, default = option.help, option.default
    if option.kind is bool:
        return f"do not {about}" if default else about
    if choices:
        has_several_clauses = "; " in about or ". " in about
        about += f". The choices are: {choices}" if has_several_clauses else f": {choices}"
    about += option.restriction
    if default in (None, ()) or not str(default).strip():
        return about
    return f"{about} (default: {' '.join(map(str, default)) if isinstance(default, tuple) else default})"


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


def with_hyphens(word: str) -> str:
    """``--batch_size=3`` as ``--batch-size=3``."""
    flag, equals, value = word.partition("=")
    return f"{flag.replace('_', '-')}{equals}{value}" if word.startswith("--") else word


def _owners(axis: str, option: str) -> list[str]:
    """The strategies, clusters or optimizers that have an option; ``axis`` is a flag such as ``--cluster``."""
    families: dict[str, Family[Any]] = {"--strategy": STRATEGIES, "--cluster": CLUSTERS, "--optimizer": OPTIMIZERS}
    members = families[axis].items() if axis in families else ()
    return [name for name, kind in members if any(own.name == option and own.is_offered for own in options_of(kind))]


def _unknown(word: str, flags: Iterable[str]) -> str:
    """The error for an unknown option: suggests similar options, or lists those of its group."""
    text = f"unknown option '{word}'"
    without_prefix = [flag for flag in flags if f"--{flag.rpartition('.')[2]}" == word]
    if close := without_prefix or get_close_matches(word, flags, n=1, cutoff=0.8):
        return f"{text}; perhaps you meant {' or '.join(close)}"
    axis, dot, option = word.partition(".")
    if not (word.startswith("--") and dot):
        return text
    if axis in flags and (owners := _owners(axis, option)):
        return f"{text} for this {axis[2:]}: use it with {axis} {' or '.join(owners[:4])}"
    group = [flag for flag in flags if flag.startswith(f"{axis}.")]
    return f"{text}: choose from {', '.join(group)}" if group else f"{text}: the chosen {axis} has no options"
