"""What releases have offered: options, routes, and names with their parameters. ``public_surface.txt`` lists them.

``python tests/public_surface.py [MODULE:NAME ...]`` adds to that file what is new, and the names that you give. It
never removes anything. A line is a key and what belongs to it:

    manyhands train | --task --workers           the options of a command
    route | GET:/api/runs                        the routes of the live page
    manyhands:train | (specification,*,out=)     a name, with every signature that it has had
    manyhands:Node | .rank .mix(mixing)          also the members, if users derive from a class or are given one
    manyhands.nodes.faults:FAULTS | [crash]      also the names in a registry
"""

import importlib
import inspect
import io
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Any

from manyhands.cli.main import COMMANDS, main

FILE = Path(__file__).with_suffix(".txt")
PACKAGES = ("manyhands", "manyhands.strategies", "manyhands.tasks.partition", "manyhands.plugins.rl")
"""all of their ``__all__`` is public"""
WITH_MEMBERS = (
    *("Aggregation", "Asynchronous", "Compression", "Environment", "Federated", "Metric", "Node", "Partition"),
    *("Personal", "RunView", "Samples", "StartingPoint", "Strategy", "Study", "Task", "Topology"),
)
NOT_MADE_BY_USERS = ("Node", "RunView", "Study")
BENCHMARKS = ("communication", "batch-size", "scaling", "large-batch")

Surface = dict[str, list[str]]


def read() -> Surface:
    lines = [line.partition(" |") for line in FILE.read_text(encoding="utf-8").splitlines()]
    return {key: items.split() for key, _, items in lines}


def call(*words: str) -> tuple[int, str]:
    """The status of a command, and all that it prints."""
    with redirect_stdout(io.StringIO()) as text, redirect_stderr(text):
        return main(words), text.getvalue()


def options(command: str) -> list[str]:
    """The options in the help of ``manyhands train`` or the like."""
    status, text = call(*command.split()[1:], "--help-all")
    return [] if status else re.findall(r"^[│ ]{0,4}(--\w[\w.-]*)", text.partition("options")[2], re.MULTILINE)


def routes() -> list[str]:
    from manyhands.cli.ui import forms
    from manyhands.report.live.server import Application

    with tempfile.TemporaryDirectory() as folder:
        found = Application(Path(folder), forms(), allow_launch=True).guarded("token", 1).routes
    return [f"{method}:{route.path}" for route in found for method in sorted(route.methods - {"HEAD"})]


def find(key: str) -> Any:
    module, _, name = key.partition(":")
    return getattr(importlib.import_module(module), name)


def signature(function: Any) -> str:
    """``(a,b=,*,c=)``, without ``self``; empty if it cannot be called, or takes anything."""
    try:
        parameters = [one for one in inspect.signature(function).parameters.values() if one.name != "self"]
    except (TypeError, ValueError):
        return ""
    parameters = [one for one in parameters if one.name != "_copied_batch"]  # only dataclasses.replace passes it
    named = [one for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
    words = [one.name + "=" * (one.default is not one.empty) for one in named]
    if (first := next((n for n, one in enumerate(named) if one.kind == one.KEYWORD_ONLY), None)) is not None:
        words.insert(first, "*")
    return f"({','.join(words)})" if named or not parameters else ""


def members(kind: type) -> set[str]:
    declared = [name for base in kind.__mro__ for name in inspect.get_annotations(base)]
    return {name for name in [*dir(kind), *declared] if not name.startswith("_")}


def offers(kind: type, member: str) -> bool:
    """Whether a class has a member, perhaps as an old one that ``dir()`` does not list."""
    return member in members(kind) or any(member in vars(base) for base in kind.__mro__)


def registered(registry: Any) -> list[str]:
    names = getattr(registry, "members", registry)
    is_registry = isinstance(names, Mapping) and all(isinstance(one, type) for one in names.values())
    return list(names) if is_registry else []


def _describe(key: str) -> Iterator[str]:
    found, name = find(key), key.partition(":")[2]
    if name not in NOT_MADE_BY_USERS and getattr(found, "__module__", "").startswith("manyhands"):
        yield signature(found)
    yield from (f"[{one}]" for one in registered(found))
    if name in WITH_MEMBERS and ".integrations." not in key:  # their members are those of other libraries
        inherited = [members(base) for base in found.__mro__[1:] if base.__name__ in WITH_MEMBERS]
        for member in sorted(members(found).difference(*inherited)):
            value = inspect.getattr_static(found, member, None)
            yield f".{member}{signature(value) if inspect.isfunction(value) else ''}"


def _offered(names: list[str]) -> Iterator[tuple[str, list[str]]]:
    for command in [*COMMANDS, *(f"bench {kind}" for kind in BENCHMARKS)]:
        yield f"manyhands {command}", options(f"manyhands {command}")
    usual = options("manyhands train")
    real = "manyhands train --cluster processes"
    yield real, [option for option in options(real) if option not in usual]
    with suppress(ImportError, AttributeError):  # an earlier release on the path may lack any of these
        yield "route", routes()
    for package in PACKAGES:
        with suppress(ImportError):
            names += [f"{package}:{name}" for name in importlib.import_module(package).__all__]
    for key in names:
        with suppress(ImportError, AttributeError):
            yield key, list(filter(None, _describe(key)))


def _covers(new: str, old: str) -> bool:
    """Whether a signature only adds optional parameters to another one, which then needs no entry of its own."""
    (name, _, ours), (other, _, theirs) = new.partition("("), old.partition("(")
    if name != other or not ours or not theirs:
        return name == other and not theirs

    def parts(text: str) -> tuple[list[str], set[str]]:
        positional, _, keywords = text.removesuffix(")").partition("*")
        return list(filter(None, positional.split(","))), set(filter(None, keywords.split(",")))

    (positional, keywords), (old_positional, old_keywords) = parts(ours), parts(theirs)
    added = [*positional[len(old_positional) :], *(keywords - old_keywords)]
    kept = positional[: len(old_positional)] == old_positional and old_keywords <= keywords
    return kept and all(one.endswith("=") for one in added)


def extend(names: list[str]) -> None:
    surface = read()
    for key, items in _offered([*(key for key in surface if ":" in key), *names]):
        pinned = surface.setdefault(key, [])
        for item in items:
            if not any(_covers(old, item) for old in pinned):
                pinned[:] = [*(old for old in pinned if not _covers(item, old)), item]
    lines = [f"{key} | {' '.join(sorted(items))}".rstrip() for key, items in sorted(surface.items())]
    FILE.write_text("\n".join(lines) + "\n", encoding="utf-8")
    if unknown := [name for name in names if name not in surface]:
        sys.exit(f"not found: {' '.join(unknown)}")


if __name__ == "__main__":
    extend(sys.argv[1:])
