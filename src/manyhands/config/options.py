"""Names, types and help of the fields of a dataclass, for the command line and for the forms of the live page."""

import ast
import inspect
import re
import sys
from collections.abc import Sequence
from dataclasses import is_dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin

from manyhands.config.values import Value, read
from manyhands.errors import UserError

_END_OF_FIELDS = re.compile(r"^(?:    )?(?:@|def |async def )|^[\w#]", re.MULTILINE)


def field_docs(kind: type) -> dict[str, str]:
    """The text below each field of a dataclass, in one line; empty where there is no source."""
    return {name: text for base in reversed(kind.__mro__) for name, text in _own_docs(base).items()}


@cache
def _own_docs(kind: type) -> dict[str, str]:
    try:
        source = inspect.getsource(sys.modules[kind.__module__]) if is_dataclass(kind) else ""
    except (OSError, TypeError):
        return {}
    # Parse only the fields, which precede the methods: inspect takes ten times as long to find a class.
    start = re.search(rf"^class {kind.__name__}\b", source, re.MULTILINE)
    end = _END_OF_FIELDS.search(source, start.end()) if start else None
    tree = ast.parse(f"{source[start.start() : end.start() if end else None]}\n    ..." if start else "")
    docs: dict[str, str] = {}
    for pair in (pair for node in tree.body if isinstance(node, ast.ClassDef) for pair in pairwise(node.body)):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                docs[name] = " ".join(text.split())
    return docs


def field_help(owner: type, name: str, kind: Any) -> str:
    """The text below a field, and the members of its family if it has one."""
    text = field_docs(owner).get(name, "")
    each = get_args(kind)[0] if get_origin(kind) is tuple else kind
    families = [part.family for part in alternatives(each) if is_value(part)]
    return ": ".join([text, *(family.usage() for family in families)])


def first_line(kind: type) -> str:
    """The first line of a class's docstring, without markup."""
    return inspect.cleandoc(kind.__doc__ or "").partition("\n")[0].replace("``", "")


def takes(kind: Any, name: str) -> str:
    """The values of a field, as the help shows them: ``N``, ``X``, ``fp32|bf16``, ``PARTITION``, ``N ...``."""
    if get_origin(kind) is tuple:
        return f"{takes(get_args(kind)[0], singular(name))} ..."
    if get_origin(kind) in (Union, UnionType):
        return "|".join(takes(part, name) for part in alternatives(kind))
    if get_origin(kind) is Literal:
        return "|".join(map(str, get_args(kind)))
    if is_value(kind):
        return str(kind.family.title.upper())
    return {int: "N", float: "X", Path: "PATH"}.get(kind, name.rpartition("_")[2].upper())


def read_texts(label: str, kind: Any, texts: Sequence[str]) -> Any:
    """The value of a field from the words given for it; raises UserError that starts with ``label``."""
    if get_origin(kind) is not tuple:
        return _read_path(label, texts[0]) if Path in alternatives(kind) else read(label, kind, texts[0])
    if not texts:
        raise UserError(f"{label} needs at least one value")
    return tuple(read_texts(label, get_args(kind)[0], [text]) for text in texts)


def _read_path(label: str, text: str) -> Path:
    """Raises UserError for names that no file can have."""
    path = Path(text)
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        pass  # perhaps a file to write
    except (OSError, ValueError) as error:  # `Path.exists` hides the ValueError
        raise UserError(f"{label} cannot be a file or folder: {getattr(error, 'strerror', error)}") from None
    return path


def is_value(kind: Any) -> bool:
    """Whether the type is a `Value`."""
    return isinstance(kind, type) and issubclass(kind, Value)


def alternatives(kind: Any) -> tuple[Any, ...]:
    """The types of a union without None, or the type itself."""
    parts = get_args(kind) if get_origin(kind) in (Union, UnionType) else (kind,)
    return tuple(part for part in parts if part is not type(None))


def singular(name: str) -> str:
    """``strategy`` for ``strategies``, ``run`` for ``runs``."""
    return re.sub("ies$", "y", name).removesuffix("s")
