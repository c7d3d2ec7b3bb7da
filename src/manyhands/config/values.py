"""Small values with a text form: ``iid``, ``dirichlet:0.3``, ``step:0.5,0.75,gamma=0.1``.

Each axis of a run (partition, schedule, topology, …) is a *family* of frozen dataclasses. The text form is the name of
the member, a colon, and its fields, in order or as ``field=value``. The command line, ``run.json`` and tables use the
same text, and reading it gives an equal value. On the command line, ``FILE.py:NAME`` is a member of your own.
"""

import contextlib
from collections.abc import Callable
from dataclasses import MISSING, dataclass, fields
from types import NoneType, UnionType
from typing import Annotated, Any, ClassVar, Generic, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

from manyhands.bounds import check_bounds
from manyhands.config.own_code import file_of, find_class, name_of_class, split_name
from manyhands.errors import UserError

T = TypeVar("T", bound="Value")


@dataclass(frozen=True)
class Value:
    """Base of the members of all families: frozen dataclasses whose fields are scalars or tuples."""

    name: ClassVar[str]
    family: "ClassVar[Family[Any]]"
    shown: ClassVar[str] = ""
    """what the help shows after the name, instead of the fields without a default"""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls.name = vars(cls).get("name", name_of_class(cls))

    def __post_init__(self) -> None:
        """Raises UserError if a number is outside its bounds; members that check more call this first."""
        check_bounds(self)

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


class Family(Generic[T]):
    """The members of one axis by name."""

    def __init__(self, title: str, base: type[T]) -> None:
        self.title = title
        self.base = base
        self.members: dict[str, type[T]] = {}
        base.family = self

    def register(self, name: str) -> Callable[[type[T]], type[T]]:
        def add(member: type[T]) -> type[T]:
            member.name = name
            self.members[name] = member
            return member

        return add

    def usage(self) -> str:
        """The text form of each member, e.g. ``iid, dirichlet:ALPHA, shards:PER_WORKER``."""
        return ", ".join(self.usage_of(member) for member in self.members.values())

    def usage_of(self, member: type[T]) -> str:
        required = [field.name.upper() for field in fields(member) if field.default is MISSING]
        shown = member.shown or ",".join(required)
        return f"{member.name}:{shown}" if shown else member.name

    def parse(self, text: str) -> T:
        """Read a member from its text; raises UserError that lists the members or the fields."""
        name, _, rest = text.strip().partition(":")
        if name not in self.members:
            raise UserError(f"unknown {self.title} '{name}': choose from {self.usage()}")
        member = self.members[name]
        try:
            return member(**read_fields(member, rest))
        except UserError as error:
            raise UserError(f"{self.title} '{text}': {error}") from None

    def find(self, text: str) -> T:
        """Like `parse`, but ``FILE.py:NAME`` runs your file and makes its class a member. Not for texts from others."""
        name, options = split_name(text)
        own = find_class(name, self.base, self.members, self.title) if file_of(name) else None
        return self.parse(f"{own.name}:{options}" if own else text)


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
            return self.base(**read_fields(self.base, text))
        except UserError as error:
            hint = "" if str(error).endswith(self._usage) else f"; write {self._usage}"
            raise UserError(f"{self.title} '{text}': {error}{hint}") from None


def read_fields(member: type[Value], rest: str) -> dict[str, Any]:
    kinds = {key: kind for key, kind in get_type_hints(member).items() if get_origin(kind) is not ClassVar}
    names = [field.name for field in fields(member)]
    texts: dict[str, list[str]] = {}
    position = 0
    for part in filter(None, (part.strip() for part in rest.split(","))):
        key, equals, value = part.partition("=")
        if not equals:
            if position >= len(names):
                raise UserError(f"too many values; it takes {', '.join(names) or 'none'}")
            key, value = names[position], part
            position += get_origin(kinds[key]) is not tuple  # a tuple takes all the following values without a name
        elif key not in names:
            raise UserError(f"has no '{key}'; it takes {', '.join(names) or 'none'}")
        texts.setdefault(key, []).append(value)
    for field in fields(member):
        if field.default is MISSING and field.name not in texts:
            usage = member.family.usage_of(member)
            raise UserError(f"needs {field.name} ({kind_name(kinds[field.name])}): write {usage}")
    return {key: _read_all(key, kinds[key], values) for key, values in texts.items()}


def write_fields(value: Value) -> str:
    """The fields that differ from their defaults, as ``field=value``; `read_fields` reads them."""
    given = {field.name: getattr(value, field.name) for field in fields(value)}
    defaults = {field.name: field.default for field in fields(value)}
    return ",".join(f"{name}={write(one)}" for name, one in given.items() if one != defaults[name])


def _read_all(key: str, kind: Any, texts: list[str]) -> Any:
    if get_origin(kind) is tuple:
        return tuple(read(key, get_args(kind)[0], text) for text in texts)
    if len(texts) > 1:
        raise UserError(f"{key} is given twice")
    return read(key, kind, texts[0])


def write(value: Any) -> str:
    """The text of a field's value."""
    if isinstance(value, tuple):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


def read(key: str, kind: Any, text: str) -> Any:
    """The value of a field from its text; the type is a scalar, a Literal, a `Value` or a union of these.

    If the value may be missing, ``none`` says that it is, unless it is any text. Raises UserError that names the field
    and the values that it accepts.
    """
    choices = _alternatives(kind)
    if text == "none" and NoneType in get_args(kind) and str not in choices:
        return None
    for choice in choices:
        if isinstance(choice, type) and issubclass(choice, Value):
            return choice.family.find(text)
        if choice is bool and text.lower() in ("true", "false"):
            return text.lower() == "true"
        if choice in (int, float, str):
            with contextlib.suppress(ValueError):
                return choice(text)
        elif text == str(choice):
            return choice
    raise UserError(f"{key} must be {kind_name(kind)}, not '{text}'")


_NAMES = {
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    str: "text",
    list: "a list",
    dict: "an object",
}


def _alternatives(kind: Any) -> list[Any]:
    """The types and literal values that a type admits, without None."""
    if get_origin(kind) is Annotated:
        return _alternatives(get_args(kind)[0])
    if get_origin(kind) in (Union, UnionType):
        return [choice for part in get_args(kind) if part is not NoneType for choice in _alternatives(part)]
    return list(get_args(kind)) if get_origin(kind) is Literal else [kind]


def kind_name(kind: Any) -> str:
    """What a field takes, in words."""
    if get_origin(kind) is tuple:
        return f"a list, each {kind_name(get_args(kind)[0])}"
    return " or ".join(_NAMES.get(choice, str(choice)) for choice in _alternatives(kind))
