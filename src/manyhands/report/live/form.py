"""A form for the options of a command, made from its dataclass, and the command that the filled-in form stands for."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, is_dataclass
from functools import cached_property
from typing import Any, Literal, get_args, get_origin

from manyhands.report.live.stored import Arguments, StoredCommand, files_in, words_of
from manyhands.tasks.recipes import recipe_of
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.options import Option, alternatives, first_line, options_of, read_texts
from manyhands.utils.config.unstated import plain
from manyhands.utils.config.values import is_list, is_value
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell

_FLAG = re.compile(r"--[a-z][\w.-]*")
_SEE_HELP = re.compile(r" \(see manyhands \w+ --help\)$")
UNCHECKED = "The command runs your own code, so it is checked only when it starts."


@dataclass(frozen=True, kw_only=True)
class Reading:
    """A filled-in form: the words of its command, and its errors by flag ("" for the whole form)."""

    words: tuple[str, ...]
    errors: Mapping[str, str]
    name: str  # for the folder of the results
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
    check: Callable[[Sequence[str]], str]
    """reads arguments as the command does. It returns what will be done, or raises UserError"""
    omit: frozenset[str] = frozenset()  # names of fields that the form does not have

    def describe(self) -> Json:
        """For the page: the fields in order, each with its flag, values, default and help."""
        return {
            "command": self.command,
            "title": self.title,
            "about": self.about,
            "fields": [one for option in self._options for one in (_describe(option), *_opposite(option))],
        }

    def read(self, given: Mapping[str, str], like: StoredCommand | None = None) -> Reading:
        """Read the texts of the fields, by flag. Empty fields have their default.

        With ``like``, the command is the stored one, and states only the fields that differ from those of `fill`.
        """
        texts = {flag: text.strip() for flag, text in given.items() if text.strip()}
        unknown = [flag for flag in texts if flag not in self._flags]
        errors = {"": f"unknown field {unknown[0]}"} if unknown else {}
        before, arguments = (self.fill(like), dict(like.arguments)) if like else ({}, {})
        starts_from_run = like is not None and like.specification is not None
        for flag, option, earlier in self._changes(self._options, texts, before):
            arguments.pop(flag, None)
            try:
                if text := texts.get(flag):
                    arguments |= _stating(option, flag, text, is_needed=bool(earlier) or _has_recipe(option, texts))
                elif earlier and starts_from_run:
                    arguments |= _restoring_default(option, flag)
            except UserError as error:
                errors[flag] = str(error)
        for option in self._options:
            if option.flag in arguments and option.opposite_flag in arguments:  # the command would take the last
                errors[option.flag] = f"use {option.flag} or {option.opposite_flag}, not both"
        if starts_from_run and "--optimizer" in arguments and "--lr" in texts:  # or --from would drop the shown rate
            arguments["--lr"] = [texts["--lr"]]

        runs_code = ("--trust" if starts_from_run else "--from") in arguments
        note = UNCHECKED  # the server itself runs no file
        if not (runs_code or files_in(words_of(arguments))):
            note = self._check(arguments, errors)
        axes = {
            option.flag: texts.get(option.flag, _default_text(option)) for option in self._options if option.components
        }
        name = axes.get("--strategy", "")
        return Reading(
            words=(self.command, *words_of(arguments)),
            errors=errors,
            name=name if re.fullmatch(r"[\w-]+", name) else self.command,
            note="" if errors else note,
        )

    def fill(self, like: StoredCommand) -> dict[str, str]:
        """The texts of the fields, by flag, that show a stored command. Fields at their default are skipped."""
        if like.specification is not None:
            return _fill(self._options, like.specification)
        return {flag: " ".join(words) or "true" for flag, words in like.arguments.items() if flag in self._flags}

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

    def _changes(
        self, options: Sequence[Option], texts: Mapping[str, str], before: Mapping[str, str]
    ) -> Iterator[tuple[str, Option, str]]:
        """Yield the flag, option and earlier text of each changed field. Only a chosen member's options count."""
        for option in options:
            for flag in filter(None, [option.flag, option.opposite_flag]):
                if texts.get(flag, "") != before.get(flag, ""):
                    yield flag, option, before.get(flag, "")
            if option.components:
                name, earlier = (fields.get(option.flag, _default_text(option)) for fields in (texts, before))
                if member := option.components.get(name):
                    own = options_of(member, f"{option.name}.")
                    yield from self._changes(own, texts, before if name == earlier else {})

    def _check(self, arguments: Arguments, errors: dict[str, str]) -> str:
        """Return what the command will do. Add each of its errors at the field without which that error goes away."""
        note, error = self._try(arguments)
        while error is not None:
            causes = [flag for flag in arguments if str(self._try(_without(arguments, flag))[1]) != str(error)]
            causes = [flag for flag in causes if flag in self._flags and not _has_options(causes, flag)]
            if not causes:
                if not errors:
                    errors[self.place(error)] = str(error)
                break
            flag = named if (named := self.place(error)) in causes else causes[-1]
            errors.setdefault(flag, str(error))
            arguments = _without(arguments, flag)
            error = self._try(arguments)[1]
        return note

    def _try(self, arguments: Arguments) -> tuple[str, UserError | None]:
        try:
            return self.check(words_of(arguments)), None
        except UserError as error:
            return "", UserError(_SEE_HELP.sub("", str(error)), option=error.option)

    @cached_property
    def _options(self) -> list[Option]:
        offered = [option for option in options_of(self.kind) if option.field.name not in self.omit]
        return [own for option in offered for own in _parts(option)]

    @cached_property
    def _flags(self) -> set[str]:
        flags = {flag for option in self._options for flag in (option.flag, option.opposite_flag) if flag}
        for option in self._options:
            for member in (option.components or {}).values():
                flags |= {own.flag for own in options_of(member, f"{option.name}.")}
        return flags


def _parts(option: Option) -> list[Option]:
    """The option itself, or those of its group, such as ``--loss.label-smoothing``."""
    kind = option.kind
    if not (isinstance(kind, type) and is_dataclass(kind)) or is_value(kind):
        return [option]
    return options_of(kind, option.prefix if "flat" in option.field.metadata else f"{option.name}.")


def _without(arguments: Arguments, flag: str) -> Arguments:
    """The arguments without a flag, and without the options of the member that it names."""
    return {other: words for other, words in arguments.items() if not f"{other}.".startswith(f"{flag}.")}


def _has_options(flags: Sequence[str], flag: str) -> bool:
    return any(other.startswith(f"{flag}.") for other in flags)


def _has_recipe(option: Option, texts: Mapping[str, str]) -> bool:
    """Whether the task may replace the default of the option."""
    return (option.follows_recipe or option.prefix == "loss.") and recipe_of(texts.get("--task", "")) is not None


def _stating(option: Option, flag: str, text: str, *, is_needed: bool) -> Arguments:
    """The arguments for the text of a field; none for its default, unless that ``is_needed``."""
    if option.kind is bool:  # the text says whether the flag is given, which may switch the option off
        return {flag: []} if read_texts(flag, bool, [text]) else {}
    if any(word.startswith("--") or word == "-h" for word in text.split()):  # the command would read other flags
        raise UserError(f"{flag} cannot have words that begin with --, or -h")
    if text == _default_text(option) and not is_needed:
        return {}
    return {flag: text.split() if is_list(option.kind) else [text]}


def _restoring_default(option: Option, flag: str) -> Arguments:
    """The arguments for a field that was emptied, and that would otherwise keep the value of the stored run."""
    if option.kind is bool:
        name = flag.removeprefix(f"--{option.prefix}")
        return {f"--{option.prefix}{name[3:] if name.startswith('no-') else f'no-{name}'}": []}
    if is_list(option.kind) and not option.default:
        raise UserError(f"a run like this one keeps its {flag}: to go without it, begin with New run")
    return {flag: ["none" if option.default is None else _default_text(option)]}


def _default_text(option: Option) -> str:
    default = plain(option.default)
    return default.name if option.components and default else _written(default)


def _describe(option: Option) -> Json:
    """A field for the page."""
    default = plain(option.default)
    content: Json = {
        "flag": option.flag,
        "label": option.flag[2:].replace("-", " ") if option.opposite_flag else _label(option),
        "about": option.help + option.restriction,
        "default": _default_text(option),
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
        return content | {"kind": "axis", "options": members, "optional": default is None}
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
        group = values.get(option.prefix[:-1], values)  # the values of --loss.* are in "loss"
        value = (group if isinstance(group, dict) else values).get(option.field.name)
        if not option.components:
            text = " ".join(map(str, value)) if isinstance(value, list) else str(value)
            if value is not None and text != _written(option.default):
                given[option.flag] = "true" if option.kind is bool else text
            elif value is not None and option.follows_recipe and recipe_of(values.get("task", "")):
                given[option.opposite_flag or option.flag] = "true" if option.kind is bool else text
        elif isinstance(value, dict):
            given[option.flag] = str(value.get("name"))  # also that of the user's own class, whose options stay stored
            if member := option.components.get(given[option.flag]):
                given |= _fill([own for own in options_of(member, f"{option.name}.") if own.is_offered], value)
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
