"""Reads a command line on which every option of a run takes a list of values."""

from argparse import ArgumentParser
from collections.abc import Mapping, Sequence
from dataclasses import fields
from itertools import groupby
from typing import Any

from manyhands.cli.parser.clusters import NETWORK
from manyhands.cli.parser.reader import Build, Reader, arguments_for, values_of
from manyhands.trainer.options.cluster import CLUSTERS, Processes, Simulated
from manyhands.utils.config.lists import read_value
from manyhands.utils.config.options import Option, first_line, options_of, read_texts
from manyhands.utils.config.values import Family, is_list
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import split_name


class ListReader(Reader):
    """A reader for commands that make several runs: each option of a run takes a list of values.

    The field whose metadata has ``lists`` names these options, and receives their `Lists`. The field of an option
    itself has the first value. Options of strategies, clusters and optimizers are always in the lists, even with one
    value, because they are for all members that have them.
    """

    def __init__(self, parser: ArgumentParser, kind: type[Any], usual: Mapping[str, Any], argv: Sequence[str]) -> None:
        super().__init__(parser, kind, usual, argv)
        self._listed, self._options = listed_fields(kind), dict[str, Option]()
        self._of_members: set[str] = set()

    def _field(self, group: Any, option: Option) -> Build:
        if "lists" in option.field.metadata:
            return self._lists
        if family := option.field.metadata.get("members"):
            self._add_members(option, family)
        return super()._field(group, option)

    def _component(self, group: Any, option: Option, family: Family[Any]) -> Build:
        first = self._option(group, option, "|".join([*family, "FILE.py:NAME"]))
        self._add_members(option, family)

        def build(given: Mapping[str, Any]) -> Any:
            has_options = any(name.startswith(f"{option.name}.") for name in self._lists(given))
            return first(given) or (self._usual.get(option.name, family[family.usual]()) if has_options else None)

        return build

    def _add_members(self, option: Option, family: Family[Any]) -> None:
        """Add the options of the members that the command line names; if these are not known yet, those of all."""
        texts = family.split(",".join(values_of(self._argv, option.flag)), "all")
        named = [text for text in texts if text.endswith(".py") or family.load(split_name(text)[0]) in family]
        shown = [family.member_in(text, option.flag) for text in named]
        usual = "simulated" if family is CLUSTERS else family.usual
        usual = self._usual[option.name].name if option.name in self._usual else usual
        if texts == [""] and usual:
            shown = [family[usual]]
        elif len(named) < len(texts):
            for kind in family.values():
                if kind not in shown and f"{option.flag}." in " ".join(self._argv):
                    self._add_member(None, option.name, kind, skip=shown)
        for kind in dict.fromkeys(shown):
            title = f"{option.name} options ({kind.name})"
            self._add_member(self._parser.add_argument_group(title, first_line(kind)), option.name, kind)
        for kind in shown:
            self._add_refused(option.name, kind)

    def _add_refused(self, axis: str, kind: type[Any]) -> None:
        """Read the options that no named member offers, so that the error can give the reason."""
        for option in options_of(kind, f"{axis}."):
            if not option.is_offered and option.flag not in self.flags:
                self._of_members.add(option.flag)
                self._add_list(None, option, arguments_for(option, option.takes))

    def _add_member(self, group: Any, axis: str, kind: type[Any], skip: Sequence[type[Any]] = ()) -> None:
        """``skip``: members whose options are added later."""
        later = {option.flag for other in skip for option in options_of(other, f"{axis}.")}
        if axis == "cluster":  # the command has these without the prefix
            later |= {f"--cluster.{part.name}" for part in fields(self._kind) if part.name != "network"}
        options = options_of(kind, f"{axis}.")
        if issubclass(kind, Simulated):
            options += [option for option in options_of(Processes, f"{axis}.") if option.field.name == "network"]
        for option in options:
            if option.is_offered and option.flag not in self.flags and option.flag not in later:
                self._of_members.add(option.flag)
                about = {"help": f"network to train on: {NETWORK}"} if option.flag == "--cluster.network" else {}
                self._add_list(group, option, arguments_for(option, option.takes) | about)

    def _option(self, group: Any, option: Option, word: str) -> Build:
        if option.name.partition(".")[0].replace("-", "_") not in self._listed:
            return super()._option(group, option, word)
        self._add_list(group, option, arguments_for(option, word))
        self._add_opposite(group, option, option.flag, ["false"])

        def first(given: Mapping[str, Any]) -> Any:
            if not (values := _values(option, given[option.flag])):
                return option.default
            return read_value(option, values[0])

        return first

    def _add_list(self, group: Any, option: Option, arguments: Mapping[str, Any]) -> None:
        self._options[option.flag] = option
        word = arguments.get("metavar", "true|false")
        self._add_flag(
            group, option.flag, {"dest": option.flag, "nargs": "*", "metavar": word, "help": arguments["help"]}
        )

    def _lists(self, given: Mapping[str, Any]) -> dict[str, list[Any]]:
        found = {flag: _values(option, given[flag]) for flag, option in self._options.items()}
        return {
            self._options[flag].name: values
            for flag, values in found.items()
            if len(values) > 1 or (values and flag in self._of_members)
        }


def listed_fields(kind: type[Any]) -> Sequence[str]:
    """The fields of a command's dataclass that take lists of values, although they hold one."""
    return next((part.metadata["lists"] for part in fields(kind) if "lists" in part.metadata), ())


def _values(option: Option, words: list[str] | None) -> list[Any]:
    """The values in a list, as texts. If one value has several words, ``or`` separates the values."""
    if words is None:
        return []
    if option.kind is bool:  # the words say whether the flag is given, which may switch the option off
        return [read_texts(option.flag, bool, [word]) != option.default for word in words or ["true"]]
    if not words:
        raise UserError(f"{option.flag} needs {'at least one' if is_list(option.kind) else 'a'} value")
    if not is_list(option.kind):
        return list(dict.fromkeys(words))
    return [list(value) for between, value in groupby(words, "or".__eq__) if not between] or [words]
