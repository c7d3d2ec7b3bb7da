"""Names, types and help of the fields of a dataclass, for the command line and for the forms of the live page."""

import ast
import inspect
import re
import sys
from collections.abc import Sequence
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin

from manyhands.utils.config.refusals import Refusal, refusals_of
from manyhands.utils.config.unstated import is_unstated, plain
from manyhands.utils.config.values import Component, Family, field_types, is_list, is_value, option_in, read
from manyhands.utils.errors import UserError

_END_OF_FIELDS = re.compile(r"^(?:    )?(?:@|def |async def )|^[\w#]", re.MULTILINE)


@dataclass(frozen=True)
class Option:
    """A field of a dataclass, as users see it."""

    owner: type[Any]
    field: Field[Any]
    kind: Any
    default: Any
    """MISSING if it must be given"""
    prefix: str
    """``strategy.`` for the options of a strategy"""

    @property
    def name(self) -> str:
        """``strategy.local-epochs``"""
        return self.prefix + self.field.name.rstrip("_").replace("_", "-")

    @property
    def flag(self) -> str:
        """``--strategy.local-epochs``; if the option is on by default, the flag switches it off: ``--no-shuffle``."""
        negation = "no-" if plain(self.default) is True else ""
        return f"--{self.prefix}{negation}{self.name.removeprefix(self.prefix)}"

    @property
    def follows_recipe(self) -> bool:
        """Whether a task's recipe can replace the default, so that it matters whether the user has stated it."""
        declared = self.field.default
        return any(map(is_unstated, declared if isinstance(declared, tuple) else [declared]))

    @property
    def opposite_flag(self) -> str:
        """The flag that states the default of a switch that `follows_recipe`, such as ``--no-augment``; else empty."""
        if self.kind is not bool or not self.follows_recipe:
            return ""
        return f"--{self.name}" if self.default else f"--no-{self.name}"

    @property
    def takes(self) -> str:
        return takes(self.kind, self.field.name)

    @property
    def components(self) -> Family[Any] | None:
        """The family of which the option names a member, if the options of that member have flags of their own."""
        first = alternatives(self.kind)[0]
        return first.family if is_value(first, Component) else None

    @property
    def usages(self) -> list[str]:
        """For each family whose members the option takes as texts, the forms of these."""
        each = get_args(self.kind)[0] if is_list(self.kind) else self.kind
        return [part.family.usage() for part in alternatives(each) if is_value(part) and not is_value(part, Component)]

    @property
    def help(self) -> str:
        """The text below the field or in its ``Annotated`` type, and the members of its family if it has one."""
        shared = "".join(note for note in getattr(self.field.type, "__metadata__", ()) if isinstance(note, str))
        return ": ".join([field_docs(self.owner).get(self.field.name, shared), *self.usages])

    @property
    def refusals(self) -> list[Refusal]:
        """The values of the option that its owner refuses."""
        return [refusal for refusal in refusals_of(self.owner) if refusal.option == self.field.name]

    @property
    def is_offered(self) -> bool:
        """Whether the owner accepts any value but the default. Otherwise help, forms and manual omit the option."""
        return not any(refusal.is_total for refusal in self.refusals)

    @property
    def restriction(self) -> str:
        """The sentences that name refused values, such as ". ditto refuses dp-sgd", to be appended to the help."""
        return "".join(f". {self.owner.name} refuses {refusal.values}" for refusal in self.refusals if refusal.values)


def options_of(owner: Any, prefix: str = "", start: Any = None) -> list[Option]:
    """The options of a dataclass; if ``start`` is an instance, its values are the defaults."""
    kinds, options = field_types(owner), []
    for field in fields(owner):
        if is_dataclass(start):
            default = getattr(start, field.name)
        else:
            default = field.default if field.default_factory is MISSING else field.default_factory()
        options.append(Option(owner, field, kinds[field.name], default, prefix))
    return options


def field_docs(kind: type) -> dict[str, str]:
    """The text below each field of a dataclass, in one line; empty where there is no source."""
    return {name: text for base in reversed(kind.__mro__) for name, text in _own_docs(base).items()}


@cache
def _own_docs(kind: type) -> dict[str, str]:
    try:
        source = inspect.getsource(sys.modules[kind.__module__]) if is_dataclass(kind) else ""
    except OSError, TypeError, KeyError:
        return {}
    # Parse only the fields, which precede the methods: inspect takes ten times as long to find a class.
    start = re.search(rf"^class {kind.__name__}\b", source, re.MULTILINE)
    if start is None:
        return {}
    end = _END_OF_FIELDS.search(source, start.end())
    fields_source = source[start.start() : end.start() if end else None]
    try:
        tree = ast.parse(f"{fields_source}\n    ...")
    except SyntaxError:  # the class is on one line, or not indented by four spaces
        return {}
    docs: dict[str, str] = {}
    for pair in (pair for node in tree.body if isinstance(node, ast.ClassDef) for pair in pairwise(node.body)):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                docs[name] = " ".join(text.split())
    return docs


def first_line(kind: type) -> str:
    """The first line of a class's docstring, without markup."""
    line = inspect.cleandoc(kind.__doc__ or "").partition("\n")[0]
    if line.startswith(f"{kind.__name__}("):  # a dataclass without a docstring gets its signature as one
        return ""
    return line.replace("``", "")


def takes(kind: Any, name: str) -> str:
    """The values of a field, as the help shows them: ``N``, ``X``, ``fp32|bf16``, ``PARTITION``, ``N ...``."""
    if is_list(kind):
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
    if not is_list(kind):
        return _read_path(label, texts[0]) if Path in alternatives(kind) else read(label, kind, texts[0])
    if not texts:
        raise UserError(f"{label} needs at least one value", option=option_in(label))
    return tuple(read_texts(label, get_args(kind)[0], [text]) for text in texts)


def _read_path(label: str, text: str) -> Path:
    """Raises UserError for names that no file can have."""
    path = Path(text)
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        pass  # perhaps a file to write
    except (OSError, ValueError) as error:  # `Path.exists` hides the ValueError
        reason = getattr(error, "strerror", error)
        raise UserError(f"{label} cannot be a file or folder: {reason}", option=option_in(label)) from None
    return path


def alternatives(kind: Any) -> tuple[Any, ...]:
    """The types of a union without None, or the type itself."""
    parts = get_args(kind) if get_origin(kind) in (Union, UnionType) else (kind,)
    return tuple(part for part in parts if part is not type(None))


def singular(name: str) -> str:
    """``strategy`` for ``strategies``, ``run`` for ``runs``."""
    return re.sub("ies$", "y", name).removesuffix("s")
