"""Turns signatures and docstrings into Markdown, so that ``api.md`` can be read without building the site."""

import inspect
import pkgutil
import re
from dataclasses import MISSING
from functools import cached_property
from textwrap import fill, indent
from typing import Any

from sphinx.pycode import ModuleAnalyzer

import manyhands
from manyhands.utils.config.unstated import plain
from manyhands.utils.config.values import is_value


def with_entries(page: str) -> str:
    """The text of a page, with a new `entry` between each ``<!-- api PATH MEMBERS -->`` and ``<!-- end -->``."""

    def block(found: re.Match[str]) -> str:
        path, _, members = found[1].partition(" ")
        return f"<!-- api {found[1]} -->\n{entry(path, members)}\n<!-- end -->"

    return re.sub(r"<!-- api (.*?) -->\n.*?<!-- end -->", block, page, flags=re.DOTALL)


def entry(path: str, members: str = "") -> str:
    """The section of a function or class.

    ``members`` has the names of a class's members to describe, or ``*`` for all its own public ones that have a text.
    """
    thing, (module, _, name) = pkgutil.resolve_name(path), path.rpartition(".")
    parts = [f"### `{name}`"]
    if inspect.isfunction(thing):
        call = fill(_call(name, thing), 100, subsequent_indent="    ", break_on_hyphens=False)
        parts.append(f"```python\n{call}\n```")
    parts.append(inspect.getdoc(thing) or "")
    if name not in manyhands.__all__:
        parts.append(f"Import it from `{module}`.")
    if inspect.isclass(thing):
        names = _documented(thing) if members == "*" else members.split()
        parts.append("\n".join(_member(thing, member) for member in names))
    return re.sub(r"(?<!`)``(?!`)", "`", "\n\n".join(filter(None, parts)))


def _call(name: str, function: Any) -> str:
    """How to call a function: its parameters and their defaults, without types."""
    signature, words = inspect.signature(function), []
    for one in signature.parameters.values():
        if one.kind is one.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        if one.name != "self":
            bare = str(one.replace(annotation=one.empty, default=one.empty))
            words.append(bare if one.default is one.empty else f"{bare}={_literal(one.default) or '…'}")
    awaited = inspect.iscoroutinefunction(function) or re.search(
        "Awaitable|Coroutine", str(signature.return_annotation)
    )
    return f"{'await ' if awaited else ''}{name}({', '.join(words)})"


def _source(kind: type) -> ModuleAnalyzer:
    source = ModuleAnalyzer.for_module(kind.__module__)
    source.analyze()
    return source


def _documented(kind: type) -> list[str]:
    """The public members that a class defines and describes, in the order of the source."""
    places = [place.partition(".") for place in _source(kind).tagorder]
    names = [name for owner, _, name in places if owner == kind.__name__ and name.isidentifier() and name[0] != "_"]
    return [name for name in names if _text(kind, name)]


def _text(kind: type, name: str) -> str:
    """The docstring of a method or property, or the text below an attribute."""
    for base in (base for base in kind.__mro__ if base.__module__.startswith("manyhands.")):
        if lines := _source(base).attr_docs.get((base.__name__, name)):
            return "\n".join(lines).strip()
        member = getattr(base, name, None)
        if (inspect.isroutine(member) or isinstance(member, property | cached_property)) and member.__doc__:
            return inspect.cleandoc(member.__doc__)
    return ""


def _member(kind: type, name: str) -> str:
    text = _text(kind, name)
    assert text, f"{kind.__name__} has no documented member {name}"
    head, member = name, getattr(kind, name, MISSING)
    if field := getattr(kind, "__dataclass_fields__", {}).get(name):
        default = _literal(member if field.default_factory is MISSING else field.default_factory())
        head = f"{name}={default}" if default else name
    elif inspect.isfunction(member) or inspect.ismethod(member):
        head = _call(name, member)
    return f"- `{head}`: {indent(text, '  ').lstrip()}"


def _literal(default: object) -> str:
    """As you would type it; empty if it has no short form."""
    value = plain(default)
    if is_value(type(value)):
        value = str(value)
    return repr(value) if value is None or isinstance(value, int | float | str) or value == () else ""
