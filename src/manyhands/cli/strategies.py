"""``manyhands strategies``: every registered strategy with its paper and options, or the check of your own."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any

from manyhands.cli.flags import AsJson, parse
from manyhands.runs.format import ExerciseName
from manyhands.strategies import STRATEGIES, Strategy
from manyhands.strategies.formula import SYMBOLS
from manyhands.trainer.traits import traits_of
from manyhands.utils.config.options import options_of
from manyhands.utils.errors import UserError
from manyhands.utils.system.terminal import wrapped

DESCRIPTION = """List the strategies: what the workers do, the paper, and the options with their defaults.

--check tries your own strategy on a tiny task instead. The exit status is 0 if it passes, 1 if it fails, and 2 if the
command is wrong or the file is missing."""

COMMON = {option.name for option in fields(Strategy)}
"""options of all strategies"""


@dataclass(frozen=True, kw_only=True)
class Strategies:
    """The options of ``manyhands strategies``."""

    examples = ("manyhands strategies --quiet", "manyhands strategies --check ring.py:Ring --exercise ring")

    check: str | None = None
    """check this strategy, such as FILE.py:NAME"""
    exercise: ExerciseName | None = None
    """with --check: demand the weights, peers and bytes of this exercise"""
    json: AsJson = False
    quiet: bool = False
    """print only the names, or the last line of a check"""


def run(argv: Sequence[str]) -> int:
    options = parse(Strategies, argv, "manyhands strategies", DESCRIPTION)
    if options.check is not None:
        return _check(options.check, options)
    if options.exercise:
        raise UserError("--exercise needs your solution: add --check FILE.py:NAME")
    if options.quiet and not options.json:
        print("\n".join(STRATEGIES))
        return 0
    facts = [_facts(strategy) for strategy in STRATEGIES.values()]
    if options.json:
        print(json.dumps({"strategies": facts, "symbols": SYMBOLS}, ensure_ascii=False))
    else:
        print("\n\n".join([*map(_text, facts), _legend()]))
    return 0


def _check(name: str, options: Strategies) -> int:
    from manyhands.studies.conformance.solutions import check_named

    checked = check_named(name, options.exercise)
    passed = not checked.having("failed")
    if options.json:
        print(json.dumps({"strategy": name, "exercise": options.exercise, "passed": passed, "checks": checked.records}))
    else:
        print(repr(checked) if options.quiet else checked)
    return 0 if passed else 1


def _facts(strategy: type[Strategy]) -> dict[str, Any]:
    return {
        "name": strategy.name,
        **traits_of(strategy()).method(),
        "servers": strategy().servers,
        "unit": strategy.unit,
        "after_crash": traits_of(strategy()).after_crash,
        "options": [
            {"name": option.field.name, "takes": option.takes, "default": str(option.default), "about": option.help}
            for option in sorted(options_of(strategy), key=lambda option: option.field.name in COMMON)  # its own first
        ],
    }


def _text(facts: dict[str, Any]) -> str:
    lines = [facts["name"], *[wrapped(facts[key], "  ") for key in ("about", "paper", "url") if key in facts]]
    if "sends" in facts:
        lines.append(wrapped(f"a worker sends {facts['sends'].replace('; ', '; the ')}", "  "))
    lines.append(wrapped(f"if a worker crashes, {facts['after_crash']}", "  "))
    for option in facts["options"]:
        flag = f"--strategy.{option['name'].replace('_', '-')} {option['takes']}"
        lines += [f"  {flag}", wrapped(f"{option['about']} (default: {option['default']})", "      ")]
    return "\n".join(lines)


def _legend() -> str:
    lines = [wrapped(f"{symbol}  {meaning}", "  ", "     ") for symbol, meaning in SYMBOLS.items()]
    return "\n".join(["where", *lines])
