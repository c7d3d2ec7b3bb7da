"""``manyhands strategies``: the list of all strategies, the details of some, or the check of your own."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import Any

from manyhands.cli.parser.flags import POSITIONAL, AsJson, parse
from manyhands.cli.parser.reader import explanation
from manyhands.strategies import STRATEGIES, Strategy
from manyhands.strategies.formula import SYMBOLS
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.config.options import Option, options_of
from manyhands.utils.config.refusals import refusals_of
from manyhands.utils.config.values import write
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import wrapped

DESCRIPTION = """List the strategies, one line each. If you name some, show their papers, traffic and options.

--check tries your own strategy on a tiny task instead. The exit status is 0 if it passes, 1 if it fails, and 2 if the
command is wrong or the file is missing."""

COMMON = {option.name for option in fields(Strategy)}
"""options of all strategies"""


@dataclass(frozen=True, kw_only=True)
class Strategies:
    """The options of ``manyhands strategies``."""

    examples = ("manyhands strategies gossip", "manyhands strategies --check ring.py:Ring --exercise ring")

    names: tuple[str, ...] = field(default=(), metadata=POSITIONAL)
    """strategies to describe in detail"""
    check: str | None = None
    """check this strategy, such as FILE.py:NAME"""
    exercise: str | None = None
    """with --check: give points by the criteria of this exercise: central, decentral, averaging, ring, buckets, zero1,
    zero3, pipeline, split, combined or FILE.py"""
    json: AsJson = False
    quiet: bool = False
    """print only the names, or the last line of a check"""


def run(argv: Sequence[str]) -> int:
    options = parse(Strategies, argv, "manyhands strategies", DESCRIPTION)
    if options.check is not None:
        if options.names:
            raise UserError(f"--check tries only one strategy: remove {options.names[0]}")
        return _check(options.check, options)
    if options.exercise:
        raise UserError("--exercise needs your solution: add --check FILE.py:NAME")
    named = [STRATEGIES.member_in(name, "strategy") for name in options.names]
    shown = named or list(STRATEGIES.values())
    if options.json:
        print(json.dumps({"strategies": list(map(_facts, shown)), "symbols": SYMBOLS}, ensure_ascii=False))
    elif options.quiet:
        print("\n".join(strategy.name for strategy in shown))
    elif named:
        print("\n\n".join(map(_details, named)))
    else:
        print(_listing(shown))
    return 0


def _check(name: str, options: Strategies) -> int:
    from manyhands.studies.conformance.solutions import check_named

    checked = check_named(name, options.exercise)
    if options.json:
        print(json.dumps({"strategy": name, "exercise": options.exercise, **checked.to_json()}))
    else:
        print(repr(checked) if options.quiet else checked)
    return 1 if checked.having("failed") else 0


def _facts(strategy: type[Strategy]) -> dict[str, Any]:
    return {
        "name": strategy.name,
        **traits_of(strategy()).method(),
        "servers": strategy().servers,
        "unit": strategy.unit,
        "after_crash": traits_of(strategy()).after_crash,
        "options": [
            {"name": option.field.name, "takes": option.takes, "default": _default(option), "about": option.help}
            for option in _options(strategy)
        ],
        "refuses": [
            {"option": refusal.option, "values": refusal.values or "all", "reason": refusal.reason}
            for refusal in refusals_of(strategy)
        ],
    }


def _default(option: Option) -> str:
    """Return the default of an option as a text. That of an empty list is empty."""
    return write(option.default) if isinstance(option.default, tuple) else str(option.default)


def _options(strategy: type[Strategy]) -> list[Option]:
    """Return the options that a strategy can use, with those of all strategies last."""
    offered = [option for option in options_of(strategy, "strategy.") if option.is_offered]
    return sorted(offered, key=lambda option: option.field.name in COMMON)


def _listing(strategies: Sequence[type[Strategy]]) -> str:
    """Return one line for each strategy."""
    width = max(len(strategy.name) for strategy in strategies)
    lines = [f"{strategy.name:<{width}}  {strategy.tagline}".rstrip() for strategy in strategies]
    return "\n".join([*lines, "", "For the paper and the options of one: manyhands strategies NAME"])


def _details(strategy: type[Strategy]) -> str:
    """Return the description, traffic and options of a strategy."""
    facts = _facts(strategy)
    lines = [strategy.name]
    lines += [wrapped(facts[key], "  ") for key in ("about", "paper", "url") if facts.get(key)]
    lines += ["", wrapped(f"If a worker crashes, {facts['after_crash']}.", "  ")]
    if facts.get("sends"):
        lines += _traffic(facts["sends"])
    for option in _options(strategy):
        usage = option.flag if option.kind is bool else f"{option.flag} {option.takes}"
        lines += ["", f"  {usage}", wrapped(explanation(option), "      ")]
    return "\n".join(lines)


def _traffic(formula: str) -> list[str]:
    """Return the lines that say what a strategy sends, and what the symbols in its ``formula`` mean."""
    by_role = re.sub(r"; (\w+):", r"; the \1 sends", formula)
    words = re.findall(r"[A-Za-z]+", formula)
    meanings = [wrapped(f"{symbol}  {SYMBOLS[symbol]}", "    ", "       ") for symbol in SYMBOLS if symbol in words]
    return [wrapped(f"A worker sends {by_role}.", "  "), *meanings]
