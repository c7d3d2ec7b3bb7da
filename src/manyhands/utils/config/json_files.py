"""Reads JSON. A type says what must be there: ``read_json(file, dict[str, list[Positive]])``.

The type may have bounds (`manyhands.utils.bounds`), and a ``TypedDict`` stands for an object with known entries.
Whatever is wrong ends in a `UserError` of one line that names the place. Files can have comments, and a comma after a
last entry.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from functools import cache
from importlib.resources.abc import Traversable
from pathlib import Path
from types import UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NotRequired,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from manyhands.utils.bounds import Bounds
from manyhands.utils.config.text_files import line_at, read_bytes, read_text
from manyhands.utils.config.values import field_types, kind_name
from manyhands.utils.errors import UserError

T = TypeVar("T")
Json = dict[str, Any]
MOST_DIGITS = 100
"""of whole numbers; those of over 308 cannot become floating-point numbers"""
Problem = tuple[str, str] | None
"""the place in a value, such as ``nodes.0.rank``, and what must be there"""
Check = Callable[[Any], Problem]
_UNPRINTABLE = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""characters that JSON can have, but XML cannot, so that no figure could show them: most control characters, and each
half of those that JSON writes in two halves, if it is alone"""
_PERHAPS_UNPRINTABLE = re.compile(rb"\\u(00[01]|[dD][89a-fA-F]|[fF]{3})|\xef\xbf[\xbe\xbf]")
"""finds files in which they can be; this is much faster than to search the content"""
_STRING = r'"(?:[^"\\\n]|\\.)*+"?'
_COMMENT = re.compile(rf"{_STRING}|(//.*|#.*|/\*[\s\S]*?(?:\*/|\Z))")
_LAST_COMMA = re.compile(rf"{_STRING}|[\[{{,]\s*+,|(,)(?=\s*+[\]}}])")
"""these two also match strings, so that what is in them stays"""


def read_json(file: Path | Traversable, kind: Any = Json, *, missing: str = "") -> Any:
    """The content of a file, which must fit the type; ``missing`` is added to the error if there is no file."""
    text = read_text(file, missing=missing)
    try:
        try:
            return parse_json(text, kind)
        except _NotJsonError:
            return parse_json(strict(text), kind)
    except UserError as error:
        raise UserError(file, " is damaged", advice=f": {error}") from None
    except MemoryError:
        raise UserError(file, " does not fit into the memory", advice=": use a smaller file") from None


def read_json_lines(file: Path, kind: Any = Json) -> list[Any]:
    """The complete lines of a file with one JSON object per line; what follows the last newline is still written."""
    rows = []
    for number, line in enumerate(read_bytes(file).split(b"\n")[:-1], start=1):
        try:
            rows.append(parse_json(line, kind))
        except UserError as error:
            raise UserError(file, " is damaged", advice=f": in line {number}, {error}") from None
    return rows


def parse_json(text: str | bytes, kind: Any = Json) -> Any:
    """The content of a text in strict JSON, which must fit the type."""
    wanted = list if get_origin(kind) is list else dict
    demand = f"it must hold one JSON {'list' if wanted is list else 'object'}"
    try:
        content = json.loads(text, parse_int=_whole, object_pairs_hook=unique)
        if _PERHAPS_UNPRINTABLE.search(text if isinstance(text, bytes) else text.encode(errors="replace")):
            content = _printable(content)
    except json.JSONDecodeError as error:
        raise _NotJsonError(f"{demand}, but {_mistake(error)}") from None
    except KeyError as error:
        line = f"line {_line_of_repeated_key(text)} has" if isinstance(text, str) else "it has"
        raise UserError(f"{line} {error.args[0]!r:.40} a second time in one object: write it once") from None
    except (ValueError, RecursionError):  # not UTF-8, a number of too many digits, or nested too deeply
        content = None
    if type(content) is not wanted:
        raise UserError(demand)
    return check_type(kind, content)


def strict(text: str) -> str:
    """JSON with spaces instead of its comments, and of the commas after last entries."""
    return _LAST_COMMA.sub(_blank, _COMMENT.sub(_blank, text))


def unique(pairs: list[tuple[str, Any]]) -> Json:
    """The entries of a JSON object; raises KeyError for a repeated key, of which `json` would keep the last value."""
    entries = dict(pairs)
    if len(entries) < len(pairs):
        raise KeyError(Counter(key for key, _ in pairs).most_common(1)[0][0])
    return entries


class _NotJsonError(UserError):
    """A text has a mistake of syntax."""


def _blank(match: re.Match[str]) -> str:
    """Spaces instead of the first group, so that all else stays in its line and column."""
    return match[0] if match[1] is None else re.sub(".", " ", match[1])


def _mistake(error: json.JSONDecodeError) -> str:
    rest = error.doc[error.pos :].lstrip()
    if not rest:
        return f"it ends too early, in line {line_at(error.doc, len(error.doc.rstrip()))}"
    cause = error.msg.removesuffix(" at").removesuffix(" starting")
    found = rest[:20].partition("\n")[0]
    return f"line {error.lineno}, column {error.colno} has {found!r} ({cause[0].lower()}{cause[1:]})"


def _line_of_repeated_key(text: str) -> int:
    """The line of the repeated key in the first object that ends with one, as the parser finds it."""
    objects: list[list[tuple[str, int]]] = []
    for token in re.finditer(rf"({_STRING})(\s*:)?|[{{}}]", text):
        if token[0] == "{":
            objects.append([])
        elif token[2]:
            objects[-1].append((json.loads(token[1]), token.start()))
        elif token[0] == "}" and len(dict(keys := objects.pop())) < len(keys):
            repeated = Counter(key for key, _ in keys).most_common(1)[0][0]
            return line_at(text, [place for key, place in keys if key == repeated][1])
    raise AssertionError("no key is repeated")


def _printable(value: Any) -> Any:
    """A copy of a JSON value with question marks for the characters that cannot be printed."""
    if isinstance(value, dict):
        return {_printable(key): _printable(part) for key, part in value.items()}
    if isinstance(value, list):
        return list(map(_printable, value))
    return _UNPRINTABLE.sub("?", value) if isinstance(value, str) else value


def _whole(digits: str) -> int:
    if len(digits) > MOST_DIGITS:
        raise ValueError("too many digits")
    return int(digits)


def check_type(kind: Any, value: Any, where: str = "") -> Any:
    """Return a value from JSON if it fits the type; ``where`` is its name in errors."""
    if problem := _check(kind)(value):
        place, requirement = problem
        name = " in ".join(filter(None, [place, where])) if where else f"its '{place}'"
        raise UserError(f"{name} must be {requirement}")
    return value


def make(kind: type[T], data: Any, where: str, convert: Callable[[Any, Any, str], Any] | None = None) -> T:
    """A dataclass from a JSON object.

    ``convert`` takes the type, the value and the name of each field; by default, it makes the dataclasses inside and
    checks the other values.
    """
    convert = convert or (lambda part, value, name: (make if is_dataclass(part) else check_type)(part, value, name))
    hints, known = field_types(kind), {field.name: field for field in fields(kind)}  # type: ignore[arg-type]
    check_type(dict, data, where)
    if unknown := data.keys() - known.keys():
        raise UserError(f"{where} has the unknown field '{min(unknown)}': it takes {', '.join(sorted(known))}")
    for name, field in known.items():
        if field.default is MISSING and field.default_factory is MISSING and name not in data:
            raise UserError(f"{where} needs {name}")
    return kind(**{name: convert(hints[name], value, f"{name} in {where}") for name, value in data.items()})


def flatten(options: Json, prefix: str = "") -> Json:
    """Nested options with the names of the command line: ``{"strategy": "local-sgd", "strategy.period": 4}``."""
    flat: Json = {}
    for key, value in options.items():
        if isinstance(value, dict):
            flat |= flatten(value, f"{prefix}{key}.")
        else:
            flat[prefix[:-1] if prefix and key == "name" else prefix + key] = value
    return flat


@cache
def _check(kind: Any) -> Check:
    """A function that finds the first problem in a value; made once for each type, because some files are long."""
    origin, inside = get_origin(kind), get_args(kind)
    if kind is Any:
        return lambda value: None
    if origin is NotRequired:
        return _check(inside[0])
    if origin is Annotated:
        return _check_bounds(_check(inside[0]), next(part for part in inside if isinstance(part, Bounds)))
    if is_typeddict(kind):
        return _check_entries(kind)
    if origin in (dict, Mapping):
        return _check_dict(_check(inside[1]), whole_keys=inside[0] is int)
    if origin in (list, tuple):  # JSON has no tuples
        return _check_list(_check(inside[0]))
    if origin in (Union, UnionType):
        checks = [_check(part) for part in inside]
        return lambda value: None if any(check(value) is None for check in checks) else _wrong(kind, value)
    if origin is Literal:
        return lambda value: None if value in inside else _wrong(kind, value)
    types = (int, float) if kind is float else (kind,)
    return lambda value: None if type(value) in types else _wrong(kind, value)


def _wrong(kind: Any, value: Any) -> Problem:
    return "", f"{kind_name(kind)}, not {value!r:.50}"


def _check_bounds(check: Check, bounds: Bounds) -> Check:
    return lambda value: check(value) or (None if value in bounds else ("", f"{bounds}, not {value!r:.30}"))


def _check_list(check: Check) -> Check:
    def find(values: Any) -> Problem:
        if type(values) is not list:
            return _wrong(list, values)
        for place, value in enumerate(values):
            if problem := check(value):
                return _inside(place, problem)
        return None

    return find


def _check_dict(check: Check, whole_keys: bool) -> Check:
    def find(values: Any) -> Problem:
        if type(values) is not dict:
            return _wrong(dict, values)
        for key, value in values.items():
            if whole_keys and not key.isdecimal():
                return key, "a whole number"
            if problem := check(value):
                return _inside(key, problem)
        return None

    return find


def _check_entries(kind: Any) -> Check:
    checks = {key: _check(part) for key, part in get_type_hints(kind, include_extras=True).items()}

    def find(value: Any) -> Problem:
        if type(value) is not dict:
            return _wrong(dict, value)
        for key, check in checks.items():
            if key not in value and key in kind.__required_keys__:
                return key, "there"
            if problem := key in value and check(value[key]):
                return _inside(key, problem)
        return None

    return find


def _inside(key: object, problem: tuple[str, str]) -> Problem:
    place, requirement = problem
    return f"{key}.{place}" if place else str(key), requirement
