"""Everything that has a name and options, and its text form: ``iid``, ``dirichlet:0.3``, ``gossip:every=2``.

Each axis of a run (strategy, optimizer, cluster, partition, topology, …) is a *family* of frozen dataclasses. The text
form is the name of the member, a colon, and its options, in order or as ``option=value``. Reading it gives an equal
value. On the command line, ``FILE.py:NAME`` is a member of your own. In Python, every field also takes its text.
"""

import contextlib
import os
import re
import reprlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass
from difflib import get_close_matches
from functools import cache, wraps
from pathlib import Path
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    ClassVar,
    Literal,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from manyhands.utils.bounds import check_bounds
from manyhands.utils.config.unstated import is_unstated
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import file_of, is_of_package, name_of_class, split_name
from manyhands.utils.user_code.own_files import load_class
from manyhands.utils.user_code.signatures import annotated_names, signature

T = TypeVar("T", bound="Value")
M = TypeVar("M", bound="type[Value]")


@dataclass(frozen=True)
class Value:
    """Base of the members of all families. The command line, ``run.json`` and tables show a value as its text."""

    name: ClassVar[str]
    """by default that of the class: ``random-pairs`` for ``RandomPairs``"""
    family: "ClassVar[Family[Any]]"
    shown: ClassVar[str] = ""
    """what the help shows after the name, instead of the fields without a default"""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls.name = vars(cls).get("name", name_of_class(cls))

    def __post_init__(self) -> None:
        """Reads texts, and raises UserError for a wrong option; members that check more call this first."""
        accept_fields(self)

    def __str__(self) -> str:
        parts: list[str] = []
        named = False  # values without a name must be in order, and cannot follow a skipped field or a list
        for field in fields(self):
            value = getattr(self, field.name)
            if field.default is not MISSING and value == field.default:
                named = True
                continue
            named = named or isinstance(value, bool)  # "true" alone says nothing
            parts.append(f"{field.name}={write(value)}" if named else write(value))
            named = named or isinstance(value, tuple)
        return f"{self.name}:{','.join(parts)}" if parts else self.name


class Component(Value):
    """A value with many options, which are always named: a strategy, an optimizer or a cluster.

    Each option can have a flag of its own, such as ``--strategy.period``, and has its own entry in ``run.json``.
    """

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if (own := vars(cls).get("__init__")) and len(signature(own).parameters) == 1:
            cls.__init__ = _taking_options(own)  # type: ignore[method-assign]

    def __str__(self) -> str:
        """The name and the options that differ from their defaults: ``gossip:topology=complete``."""
        return f"{self.name}:{write_fields(self)}".removesuffix(":")


def _taking_options(own_init: Callable[[Any], None]) -> Callable[..., None]:
    """Let an ``__init__`` without parameters take the inherited options, as commands and stored runs pass them."""

    @wraps(own_init)
    def init(self: Component, **options: Any) -> None:
        own_init(self)
        if options:
            set_options(self, options)

    return init


def set_options(value: Value, options: Mapping[str, Any]) -> None:
    """Set and check options of a new value whose own ``__init__`` does not take them."""
    if unknown := options.keys() - {field.name for field in fields(value)}:
        raise TypeError(f"{type(value).__name__}() got an unexpected keyword argument {min(unknown)!r}")
    vars(value).update(options)
    value.__post_init__()


class Family(dict[str, type[T]]):
    """The members of one axis: a dictionary of classes by name, which also reads their texts.

    ``usual``: the name of the member that is meant if only options are given.
    """

    def __init__(self, title: str, base: type[T], usual: str = "") -> None:
        super().__init__()
        self.title, self.base, self.usual = title, base, usual
        self.other_names: dict[str, str] = {}
        """what to write for the names that other libraries use, in lower case and without separators"""
        self.placeholders: dict[str, type[T]] = {}
        """classes that are read like members, and are later replaced by one, such as the strategy auto"""
        base.family = self

    def register(self, name: str) -> Callable[[M], M]:
        """Name a class for the command line and for run folders."""

        def named(member: M) -> M:
            member.name = name
            if not issubclass(member, Component):  # your own partition, say, may replace the built-in one
                self.pop(name, None)
            self.add(member)
            return member

        return named

    def add(self, member: type[Any]) -> None:
        """Make a class known under its ``name``; raises UserError if the name belongs to a class of the package."""
        if is_of_package(self.get(member.name, member)) and not is_of_package(member):
            raise UserError(
                f"{member.__name__} has the name of a built-in class, '{member.name}': choose another one, for example "
                f'with name = "my-{member.name}" in the class'
            )
        self[member.name] = member

    def load(self, name: str) -> str:
        """The name of a member. For ``FILE.py:NAME``, this runs your file and makes the class a member."""
        if not file_of(name):
            return name
        member = load_class(name, self.base, self.title)
        self.add(member)
        return member.name

    def member(self, name: str, label: str = "") -> type[T]:
        """The class of this name; raises UserError that lists the others, and calls them ``label`` or by the title."""
        if name not in self:
            if name in self.placeholders:
                return self.placeholders[name]
            if ours := self.other_names.get("".join(filter(str.isalnum, name.lower()))):
                raise UserError(
                    f"unknown {label or self.title} '{name}': here it is called {ours}", option=option_in(label)
                )
            own = ", or write FILE.py:NAME" if issubclass(self.base, Component) and not label else ""
            choices = f"choose from {self.usage()}{own}{perhaps(name, [*self, *self.placeholders])}"
            raise UserError(f"unknown {label or self.title} '{name}': {choices}", option=option_in(label))
        return self[name]

    def usage(self) -> str:
        """The text form of each member, e.g. ``iid, dirichlet:ALPHA, shards:PER_WORKER``."""
        return ", ".join(map(self.usage_of, self.values()))

    def usage_of(self, member: type[T]) -> str:
        is_option = any(field.name == "shown" for field in fields(member))
        shown = ("" if is_option else member.shown) or ",".join(_required(member)).upper()
        return f"{member.name}:{shown}" if shown else member.name

    def parse(self, text: str) -> T:
        """The member that a text such as ``local-sgd:period=8`` describes; the inverse of ``str``.

        Raises UserError that lists the members or the options.
        """
        name, _, options = text.strip().partition(":")
        member = self.member(name)
        try:
            return member(**self.read_options(member, options))
        except UserError as error:
            raise UserError(f"{self.title} '{text}': ", *error.args, option=error.option) from None

    def find(self, text: str) -> T:
        """Like `parse`, but ``FILE.py:NAME`` runs your file and makes its class a member. Not for texts from others."""
        name, options = split_name(text)
        return self.parse(f"{self.load(name)}:{options}" if file_of(name) else text)

    def member_in(self, text: str, flag: str) -> type[T]:
        """The class of ``NAME``, ``NAME:OPTIONS`` or ``FILE.py:NAME``, which was given for this flag."""
        if text.endswith(".py"):
            raise UserError(f"{flag} {text} needs the name of a class: write {text}:NAME", option=option_in(flag))
        return self.member(self.load(split_name(text)[0]), flag)

    def options_in(self, text: str, member: type[T]) -> dict[str, Any]:
        """The options in the whole text of a member, by field."""
        try:
            return self.read_options(member, split_name(text)[1])
        except UserError as error:
            raise UserError(f"{self.title} '{text}': {error}", option=error.option) from None

    def split(self, text: str, *others: str) -> list[str]:
        """The texts in a list such as ``gossip,fedavg:fraction=0.5,local_epochs=2``; ``others``: more valid names."""

        def begins_member(word: str) -> bool:
            name = split_name(word)[0]
            return name in (*self, *self.placeholders, *others) or ("=" not in name and file_of(name) is not None)

        return _split(text, begins_member)

    def read_options(self, member: Any, text: str) -> dict[str, Any]:
        """The values of the options in the text after a member's name, by field."""
        kinds, names = field_types(member), [field.name for field in fields(member)]
        by_name = issubclass(member, Component)
        unnamed = [] if by_name else list(names)  # the options that the next values without a name are for
        takes = f"it takes {', '.join(names) or 'none'}"
        texts: dict[str, str] = {}
        parts = _split(text, lambda word: _key(word) in names or not (by_name or "=" in word))
        for part in filter(None, parts):
            if unnamed and "=" not in part:  # a list takes all the following values
                key, value = unnamed[0] if is_list(kinds[unnamed[0]]) else unnamed.pop(0), part
            elif by_name or "=" in part:
                key, value = _key(part), part.partition("=")[2]
                if key not in names:
                    meant = names if "=" in part else [*names, *self]  # in a list, it may be the next member
                    raise UserError(f"has no option '{key}'; {takes}{perhaps(key, meant)}")
                if by_name:
                    unnamed = [key] if is_list(kinds[key]) else []
            else:
                raise UserError(f"too many values; {takes}")
            if key in texts and is_list(kinds[key]):
                value = f"{texts[key]},{value}"
            elif key in texts and not by_name:  # in a component, the last one counts, as with its flags
                raise UserError(f"{key} is given twice")
            texts[key] = value
        if missing := [key for key in _required(member) if key not in texts]:
            problem = f"needs {missing[0]} ({kind_name(kinds[missing[0]])})"
            raise UserError(problem, advice=f": write {self.usage_of(member)}")
        return {key: read(key, kinds[key], value) for key, value in texts.items()}


class Unnamed(Family[T]):
    """A family with one member, whose text is just its fields: ``data=2,tensor=2``.

    ``usage`` shows them in the help and in errors.
    """

    def __init__(self, title: str, member: type[T], usage: str) -> None:
        super().__init__(title, member)
        self._usage = usage

    def usage(self) -> str:
        return self._usage

    def usage_of(self, member: type[T]) -> str:
        return self._usage

    def parse(self, text: str) -> T:
        try:
            return self.base(**self.read_options(self.base, text))
        except UserError as error:
            advice = error.advice or f"; write {self._usage}"
            raise UserError(f"{self.title} '{text}': {error.problem}", option=error.option, advice=advice) from None


def parts_of(value: Any) -> Iterator[Any]:
    """All dataclass instances in a value."""
    if isinstance(value, tuple | list):
        for one in value:
            yield from parts_of(one)
    elif is_dataclass(value) and not isinstance(value, type):
        yield value
        yield from parts_of([getattr(value, field.name) for field in fields(value)])


def family_of(member: type[Value]) -> Family[Any]:
    """The family of a class, even if it has an option called ``family``."""
    return next(found for base in member.__mro__ if isinstance(found := vars(base).get("family"), Family))


def _split(text: str, begins: Callable[[str], bool]) -> list[str]:
    """Split at commas, except inside a part that has options of its own: ``topology=random-regular:3,seed=5``.

    Such a part has a colon, and lasts until a word ``begins`` the next part.
    """
    parts: list[str] = []
    for word in map(str.strip, text.split(",")):
        if parts and ":" in parts[-1] and word and not begins(word):
            parts[-1] += f",{word}"
        else:
            parts.append(word)
    return parts


def _key(word: str) -> str:
    """``local_epochs`` for ``local-epochs=2``."""
    return word.partition("=")[0].replace("-", "_")


def is_value(kind: Any, base: type[Value] = Value) -> bool:
    """Whether the type of a field is a `Value`, or another ``base``."""
    return isinstance(kind, type) and issubclass(kind, base)


def is_list(kind: Any) -> bool:
    """Whether a field of this type takes several values."""
    return get_origin(kind) is tuple


def _required(member: type[Value]) -> list[str]:
    return [field.name for field in fields(member) if field.default is MISSING and field.default_factory is MISSING]


def perhaps(word: str, known: Iterable[str]) -> str:
    """The end of an error that suggests the most similar known word; empty if none is similar."""
    return "".join(f"; perhaps you meant {close}" for close in get_close_matches(word, known, 1))


def write_fields(value: Value) -> str:
    """The fields that differ from their defaults, as ``field=value``."""
    changed = [field.name for field in fields(value) if getattr(value, field.name) != field.default]
    return ",".join(f"{name}={write(getattr(value, name))}" for name in changed)


def write(value: Any) -> str:
    """The text of a field's value."""
    if isinstance(value, tuple):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


def read(key: str, kind: Any, text: str) -> Any:
    """The value of a field from its text; the type is a scalar, a Literal, a `Value`, or a union or tuple of these.

    If the value may be missing, ``none`` says that it is, unless it is any text. Raises UserError that names the field
    and the values that it accepts.
    """
    if is_list(kind):
        return tuple(read(key, get_args(kind)[0], each) for each in text.split(","))
    choices = _alternatives(kind)
    if text == "none" and NoneType in get_args(kind) and str not in choices:
        return None
    for choice in choices:
        if is_value(choice):
            return choice.family.find(text)
        if choice is bool and text.lower() in ("true", "false"):
            return text.lower() == "true"
        if choice in (int, float, str):
            with contextlib.suppress(ValueError):
                return choice(text)
        elif text == str(choice):
            return choice
    raise UserError(f"{key} must be {kind_name(kind)}, not '{text}'", option=option_in(key))


def option_in(label: str) -> str | None:
    """The option in the label of a value, such as ``--strategy fedprox``; None for the name of a plain field."""
    return label.partition(" ")[0] if label.startswith("--") else None


_NAMES = {
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    str: "text",
    list: "a list",
    dict: "an object",
    Mapping: "an object",
    Path: "a path",
}


def _alternatives(kind: Any) -> list[Any]:
    """The types and literal values that a type admits, without None."""
    if get_origin(kind) is Annotated:
        return _alternatives(get_args(kind)[0])
    if get_origin(kind) in (Union, UnionType):
        return [choice for part in get_args(kind) if part is not NoneType for choice in _alternatives(part)]
    return list(get_args(kind)) if get_origin(kind) is Literal else [kind]


@cache
def field_types(kind: Any) -> dict[str, Any]:
    """The types of the fields of a dataclass. Cached, because this is slow."""
    return get_type_hints(kind)


def kind_name(kind: Any) -> str:
    """What a field takes, in words."""
    if is_list(kind):
        return f"a list, each {kind_name(get_args(kind)[0])}"
    return " or ".join(_NAMES.get(get_origin(choice) or choice, str(choice)) for choice in _alternatives(kind))


# ---- options from Python


def accept_fields(owner: Any, prefix: str = "", suffix: str = "") -> None:
    """`accept` each field of a new dataclass, then `check_bounds`. Errors name a field after the ``prefix``."""
    kind: type = type(owner)
    for name, wanted, ready, is_strict in _fields_to_accept(kind):
        given = getattr(owner, name)
        if type(given) in ready or not (is_strict or isinstance(given, str)):
            continue
        label = prefix + (name.replace("_", "-") if prefix else name)
        try:
            object.__setattr__(owner, name, accept(label, wanted, given))
        except UserError:
            if is_strict or is_value(wanted):
                raise
    check_bounds(owner, prefix, suffix)


@cache
def _fields_to_accept(kind: type) -> list[tuple[str, Any, set[Any], bool]]:
    """The name and type of each field, the classes that it takes as they are, and whether it refuses other types.

    Fields that users have declared refuse none: Python lets them write ``rho: float = None``.
    """
    own = {name for base in kind.__mro__ if not is_of_package(base) for name in annotated_names(base)}
    types = {field.name: field_types(kind)[field.name] for field in fields(kind) if field.init}
    return [
        (name, wanted, {wanted, str} if name in own and str in get_args(wanted) else {wanted}, name not in own)
        for name, wanted in types.items()
    ]


def accept(label: str, kind: Any, given: Any) -> Any:
    """The value of an option from Python. Text is read as on the command line, and lists become tuples.

    A mapping, as from YAML, has the ``name`` of a member and its options.

    Raises UserError that starts with ``label`` if the value has another type.
    """
    if is_list(kind):
        each = get_args(kind)[0]
        return tuple(accept(label, each, one) for one in _listed(each, given))
    if given is None and NoneType in get_args(kind):
        return None
    choices = _alternatives(kind)
    if isinstance(given, os.PathLike) or (isinstance(given, str) and Path in choices):
        given = os.fspath(given)
        if Path in choices:
            return Path(given)
    if isinstance(given, str):
        return _from_text(label, kind, given)
    if isinstance(given, Mapping) and isinstance(choices[0], type) and is_dataclass(choices[0]):
        return _from_mapping(label, choices[0], given)
    if getattr(given, "shape", None) == ():  # a number of NumPy or PyTorch
        given = given.item()
    if bool in choices and isinstance(given, int) and given in (0, 1):
        return given if is_unstated(given) else bool(given)
    if isinstance(given, int | float) and not isinstance(given, bool):
        if float in choices or (int in choices and isinstance(given, int)):
            return given
        if given in choices or (int in choices and given % 1 == 0):
            return int(given)
    elif any(isinstance(choice, type) and choice is not int and isinstance(given, choice) for choice in choices):
        return given
    if callable(given) and get_origin(kind) is Callable:
        return given
    raise UserError(_wrong_type(label, kind, given), option=option_in(label))


def _listed(each: Any, given: Any) -> Iterable[Any]:
    """The items of a list, of a text with several words, or the only item."""
    if not isinstance(given, str):
        return given if isinstance(given, Iterable) and not isinstance(given, Mapping) else [given]
    words = given.replace(",", " ").split() if each in (int, float) else re.sub(r",\s+", ",", given).split()
    return [] if words == ["none"] else words


def _from_text(label: str, kind: Any, text: str) -> Any:
    first = _alternatives(kind)[0]
    if is_value(first, Component):
        member = first.family.member_in(text, label)
        options = first.family.options_in(text, member)
        try:
            return member(**options)
        except UserError as error:
            raise error.about(label, option_in(label)) from None
    if isinstance(first, type) and is_dataclass(first) and not is_value(first):  # a group, such as --loss.one-hot
        options = {_key(word.strip()): word.partition("=")[2] for word in text.split(",") if word}
        if not options.keys() <= field_types(first).keys():
            usage = ",".join(f"{name}=…" for name in field_types(first))
            raise UserError(f"{label} takes {usage}, not '{text}'", option=option_in(label))
        return first(**options)
    return read(label, kind, text)


def _from_mapping(label: str, kind: Any, given: Mapping[Any, Any]) -> Any:
    """A value from ``{"name": "fedprox", "mu": 0.1}``. The usual member of a family needs no name."""
    option = option_in(label)
    options = {str(key).replace("-", "_"): value for key, value in given.items()}
    if is_value(kind) and not isinstance(family := family_of(kind), Unnamed):
        name = options.pop("name", family.usual)
        if not name or not isinstance(name, str):
            raise UserError(f"{label} needs the key 'name', with one of {', '.join(family)}", option=option)
        kind = family.member_in(name, label)
        if split_name(name)[1]:  # such as gossip:topology=complete
            options = family.options_in(name, kind) | options
        label = f"{label} {kind.name}"

    try:
        return kind(**options)
    except UserError as error:
        raise error.about(label, option) from None
    except TypeError as error:  # some classes take more keywords than they have fields, so only they can tell
        names = [field.name for field in fields(kind)]
        if unknown := [key for key in options if key not in names and repr(key) in str(error)]:
            takes = f"it takes {', '.join(names) or 'none'}{perhaps(unknown[0], names)}"
            raise UserError(f"{label} has no option '{unknown[0]}'; {takes}", option=option) from None
        if missing := [key for key in _required(kind) if key not in options]:
            wanted = kind_name(field_types(kind)[missing[0]])
            raise UserError(f"{label} needs {missing[0]} ({wanted})", option=option) from None
        raise


def _wrong_type(label: str, kind: Any, given: Any) -> str:
    first = _alternatives(kind)[0]
    shown = f"the class {given.__name__}" if isinstance(given, type) else f"an object of type {type(given).__name__}"
    if isinstance(given, int | float | list | tuple | dict | None):
        shown = " ".join(reprlib.repr(given).split())
    if not (isinstance(first, type) and is_dataclass(first)):
        return f"{label} must be {kind_name(kind)}, not {shown}"
    advice = f": write {family_of(first).usage()}" if issubclass(first, Value) else ""
    if isinstance(given, type) and issubclass(given, first):
        advice = f": write {given.__name__}()"
    return f"{label} must be text or an instance of {first.__name__}, not {shown}{advice}"
