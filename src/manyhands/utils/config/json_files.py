"""Reads JSON. A type says what must be there: ``read_json(file, dict[str, list[Positive]])``.

The type may have bounds (`manyhands.utils.bounds`), and a ``TypedDict`` stands for an object with known entries.
msgspec checks it, and whatever is wrong ends in a `UserError` of one line that names the place. Python's parser reads
the text, because stored runs can have NaN, and because msgspec's would silently keep the last of two equal keys. Files
can have comments, and a comma after a last entry.
"""

import json
import re
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from functools import cache
from importlib.resources.abc import Traversable
from pathlib import Path
from types import UnionType
from typing import (
    Annotated,
    Any,
    NotRequired,
    Required,
    TypedDict,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import msgspec

from manyhands.utils.bounds import LARGEST, Bounds
from manyhands.utils.config.values import field_types, kind_name
from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import line_at, read_bytes, read_text

Json = dict[str, Any]
MOST_DIGITS = 100
"""of whole numbers; those of over 308 cannot become floating-point numbers"""
_UNPRINTABLE = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""characters that JSON can have, but XML cannot, so that no figure could show them: most control characters, and each
half of those that JSON writes in two halves, if it is alone"""
_PERHAPS_UNPRINTABLE = re.compile(rb"\\u(00[01]|[dD][89a-fA-F]|[fF]{3})|\xef\xbf[\xbe\xbf]")
"""finds files in which they can be; this is much faster than to search the content"""
_STRING = r'"(?:[^"\\\n]|\\.)*+"?'
_COMMENT = re.compile(rf"{_STRING}|(//.*|#.*|/\*[\s\S]*?(?:\*/|\Z))")
_LAST_COMMA = re.compile(rf"{_STRING}|[\[{{,]\s*+,|(,)(?=\s*+[\]}}])")
"""these two also match strings, so that what is in them stays"""
_WholeKey = Annotated[str, msgspec.Meta(pattern=r"^\d+$")]
"""a key of ``dict[int, …]``: JSON writes it as text"""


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
        raise UserError(f"it has {error.args[0]!r:.40} a second time in one object: write it once") from None
    except ValueError, RecursionError:  # not UTF-8, a number of too many digits, or nested too deeply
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
    """Return a value from JSON as it is, if it fits the type; ``where`` is its name in errors."""
    converted(kind, value, where)
    return value


def converted(kind: Any, value: Any, where: str = "") -> Any:
    """Like `check_type`, but return a copy that has only the entries of the type, and floats where it says so."""
    try:
        return msgspec.convert(value, _for_msgspec(kind))
    except msgspec.ValidationError as error:
        problem = f"{str(error)[0].lower()}{str(error)[1:]:.300}"
    raise UserError(f"{where} is wrong: {problem}" if where else problem)


def check_field(kind: Any, value: Any, where: str) -> Any:
    """Like `check_type` for the field of a dataclass. As for an option, the error says what the field takes."""
    for choice in get_args(kind) if _is_union(kind) else [kind]:  # msgspec refuses unions such as str | Path
        with suppress(UserError):
            return check_type(choice, value)
    raise UserError(f"{where} must be {kind_name(kind)}, not {value!r:.50}")


def make[T](kind: type[T], data: Any, where: str, convert: Callable[[Any, Any, str], Any] | None = None) -> T:
    """A dataclass from a JSON object.

    ``convert`` takes the type, the value and the name of each field; by default, it makes the dataclasses inside and
    checks the other values.
    """
    convert = convert or (lambda part, value, name: (make if is_dataclass(part) else check_field)(part, value, name))
    hints, known = field_types(kind), {field.name: field for field in fields(kind)}  # type: ignore[arg-type]
    check_field(dict, data, where)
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


def _is_union(kind: Any) -> bool:
    return get_origin(kind) in (Union, UnionType)


@cache
def _for_msgspec(kind: Any) -> Any:
    """Return the same type with msgspec's constraints in place of `Bounds`, and with the containers of JSON."""
    origin, inside = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return Annotated[inside[0], _constraints(*inside)]
    if origin in (Required, NotRequired):
        return origin[_for_msgspec(inside[0])]
    if is_typeddict(kind):
        entries = {key: _for_msgspec(part) for key, part in get_type_hints(kind, include_extras=True).items()}
        return TypedDict(kind.__name__, entries, total=kind.__total__)  # type: ignore[operator]
    if _is_union(kind):
        return Union[tuple(map(_for_msgspec, inside))]  # noqa: UP007
    if origin in (dict, Mapping):
        return dict[_WholeKey if inside[0] is int else str, _for_msgspec(inside[1])]  # type: ignore[misc]
    if origin in (list, tuple):
        return list[_for_msgspec(inside[0])]  # type: ignore[misc]
    return kind


def _constraints(number: type, bounds: Bounds) -> Any:
    """Return the same limits for msgspec. An open end gets one too, because the number must be finite."""
    end = LARGEST if number is int else sys.float_info.max
    least = -end if bounds.above is None and bounds.least is None else bounds.least
    most = end if bounds.below is None and bounds.most is None else bounds.most
    return msgspec.Meta(gt=bounds.above, ge=least, lt=bounds.below, le=most)  # type: ignore[call-overload]
