"""A form for the options of a command, made from its dataclass, and the command that the filled-in form stands for."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass
from typing import Any, Literal, get_args, get_origin

from manyhands.tasks.recipes import recipe_of
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.options import Option, alternatives, first_line, options_of, read_texts
from manyhands.utils.config.unstated import plain
from manyhands.utils.config.values import Family, is_list, is_value
from manyhands.utils.errors import UserError
from manyhands.utils.system import shell

_FLAG = re.compile(r"--[a-z][\w.-]*")


@dataclass(frozen=True, kw_only=True)
class Reading:
    """A filled-in form: the words of its command, and its errors by flag ("" for the whole form)."""

    words: tuple[str, ...]
    value: Any  # the dataclass, or None if there are errors
    errors: Mapping[str, str]
    note: str = ""  # what the command will do

    @property
    def command(self) -> str:
        return shell.join(["manyhands", *self.words])


@dataclass(frozen=True, kw_only=True)
class Form:
    """The form of a subcommand whose options are the dataclass ``kind``."""

    command: str
    title: str
    about: str
    kind: type[Any]
    check: Callable[[Any], str]  # returns what will be done, or raises UserError
    omit: frozenset[str] = frozenset()  # names of fields that the form does not have

    def describe(self) -> Json:
        """For the page: the fields in order, each with its flag, values, default and help."""
        return {
            "command": self.command,
            "title": self.title,
            "about": self.about,
            "fields": [one for option in self._options for one in (_describe(option), *_opposite(option))],
        }

    def read(self, given: Mapping[str, str]) -> Reading:
        """Read the texts of the fields, by flag. Empty fields have their default."""
        filled = _Filled({flag: text.strip() for flag, text in given.items() if text.strip()}, self.place)
        values, texts, errors = filled.values(self._options), filled.texts, filled.errors
        if unknown := [flag for flag in texts if flag not in self._flags]:
            errors[""] = f"unknown field {unknown[0]}"
        value, note = None, ""
        try:
            value = self.kind(**values)
            note = self.check(value)
        except UserError as error:
            flag = self.place(error)
            if not errors or flag in texts:  # other errors may only follow from fields that cannot be read
                errors.setdefault(flag, str(error))
        value, note = (None, "") if errors else (value, note)
        return Reading(words=(self.command, *filled.words), value=value, errors=errors, note=note)

    def fill(self, value: Json) -> dict[str, str]:
        """The texts of the fields, by flag, for a value in its JSON form. Fields at their default are skipped."""
        return _fill(self._options, value)

    def place(self, error: UserError) -> str:
        """The flag of the field at which to show an error: that of its option, or else one that it names, or ""."""
        message = str(error)
        for flag in filter(None, [error.option, *_FLAG.findall(message)]):
            for known in (flag, flag.rpartition(".")[0]):
                if known in self._flags:
                    return str(known)
        if message.startswith("unknown strategy"):
            return "--strategy"
        return "--task" if re.match(r"unknown (task|dataset|model)", message) else ""

    @property
    def _options(self) -> list[Option]:
        return [option for option in options_of(self.kind) if option.field.name not in self.omit]

    @property
    def _flags(self) -> set[str]:
        flags = {flag for option in self._options for flag in (option.flag, option.opposite_flag) if flag}
        for option in self._options:
            for member in (option.components or {}).values():
                flags |= {own.flag for own in options_of(member, f"{option.name}.")}
        return flags


@dataclass(frozen=True)
class _Filled:
    """Reads the ``texts`` of a form, by flag, and collects the words of its command and its errors."""

    texts: Mapping[str, str]
    place: Callable[[UserError], str]
    words: list[str] = field(default_factory=list)
    errors: dict[str, str] = field(default_factory=dict)

    def values(self, options: Sequence[Option]) -> dict[str, Any]:
        """The values of those options that are given and can be read."""
        values: dict[str, Any] = {}
        for option in options:
            try:
                if option.components and (chosen := self._component(option, option.components)):
                    values[option.field.name] = chosen
                elif not option.components and option.flag in self.texts:
                    values[option.field.name] = self._value(option, self.texts[option.flag])
                if (flag := option.opposite_flag) and read_texts(flag, bool, [self.texts.get(flag, "false")]):
                    if option.flag in self.words:
                        raise UserError(f"use {option.flag} or {flag}, not both")
                    values[option.field.name] = plain(option.default)
                    self.words.append(flag)
            except UserError as error:
                self.errors[option.flag] = str(error)
        return values

    def _value(self, option: Option, text: str) -> Any:
        if any(word.startswith("--") for word in text.split()):  # the command line would read them as other flags
            raise UserError(f"{option.flag} cannot have words that begin with --")
        given = text.split() if is_list(option.kind) else [text]
        value = read_texts(option.flag, option.kind, given)
        if option.kind is bool:  # the text says whether the flag is given, which may switch the option off
            if value:
                self.words.append(option.flag)
            return not option.default if value else option.default
        if value != option.default or (option.follows_recipe and recipe_of(self.texts.get("--task", ""))):
            self.words.extend([option.flag, *given])
        return value

    def _component(self, option: Option, family: Family[Any]) -> Any:
        """The chosen member with its options, or None; the options of other members do not count."""
        usual = option.default.name if option.default else ""
        if not (name := self.texts.get(option.flag, usual)):
            return None
        member = family.member(name, option.flag)
        if name != usual:
            self.words.extend([option.flag, name])
        options = options_of(member, f"{option.name}.")
        try:
            return member(**self.values(options))
        except UserError as error:
            said = str(error)  # such as "momentum must be at least 0"
            named = next((own.flag for own in options if said.startswith(_label(own))), option.flag)
            self.errors[self.place(error) or named] = said
            return None


def _describe(option: Option) -> Json:
    """A field for the page."""
    default = plain(option.default)
    content: Json = {
        "flag": option.flag,
        "label": option.flag[2:].replace("-", " ") if option.opposite_flag else _label(option),
        "about": option.help + option.restriction,
        "default": _written(default),
        "takes": option.takes,
    }
    if option.components:
        members = [
            {
                "name": name,
                "about": first_line(member),
                "fields": [_describe(own) for own in options_of(member, f"{option.name}.") if own.is_offered],
            }
            for name, member in option.components.items()
        ]
        chosen = "" if default is None else default.name
        return content | {"kind": "axis", "default": chosen, "options": members, "optional": default is None}
    if option.kind is bool:
        return content | {"kind": "switch", "default": default}
    if choices := _choices(option.kind):
        return content | {"kind": "choice", "choices": choices, "optional": default is None}
    return content | {"kind": "text", "suggestions": [text for usage in option.usages for text in usage.split(", ")]}


def _opposite(option: Option) -> list[Json]:
    """The field that overrules a recipe, if the option is a switch that needs one."""
    flag, about = option.opposite_flag, f"the opposite of {option.flag}, for a model with its own defaults"
    own = {"flag": flag, "label": flag[2:].replace("-", " "), "about": about, "default": not option.default}
    return [_describe(option) | own] if flag else []


def _label(option: Option) -> str:
    return option.field.name.rstrip("_").replace("_", " ").replace("lr", "learning rate").replace("gpu", "GPU")


def _fill(options: Sequence[Option], values: Json) -> dict[str, str]:
    given: dict[str, str] = {}
    for option in options:
        value = values.get(option.field.name)
        if not option.components:
            text = " ".join(map(str, value)) if isinstance(value, list) else str(value)
            if value is not None and text != _written(option.default):
                given[option.flag] = "true" if option.kind is bool else text
            elif value is not None and option.follows_recipe and recipe_of(values.get("task", "")):
                given[option.opposite_flag or option.flag] = "true" if option.kind is bool else text
        elif isinstance(value, dict) and (member := option.components.get(str(value.get("name")))):
            given |= {option.flag: member.name} | _fill(options_of(member, f"{option.name}."), value)
    return given


def _choices(kind: Any) -> list[str]:
    """The values of a field, if it has a fixed set of them."""
    parts = alternatives(kind)
    if any(get_origin(part) is not Literal for part in parts):
        return []
    return [str(word) for part in parts for word in get_args(part)]


def _written(default: Any) -> str:
    if default is None or (is_dataclass(default) and not is_value(type(default))):
        return ""
    return " ".join(map(str, default)) if isinstance(default, tuple) else str(default)
