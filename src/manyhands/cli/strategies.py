"""``manyhands strategies``: every registered strategy with its paper and options."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any

from manyhands.cli.flags import AsJson, parse
from manyhands.strategies import STRATEGIES, Strategy
from manyhands.strategies.formula import SYMBOLS
from manyhands.trainer.traits import traits_of
from manyhands.utils.config.options import options_of
from manyhands.utils.system.terminal import wrapped

DESCRIPTION = """List the strategies: what the workers do, the paper, and the options with their defaults."""

COMMON = {option.name for option in fields(Strategy)}
"""options of all strategies"""


@dataclass(frozen=True, kw_only=True)
class Strategies:
    """The options of ``manyhands strategies``."""

    examples = ("manyhands strategies --quiet",)

    json: AsJson = False
    quiet: bool = False
    """print only the names"""


def run(argv: Sequence[str]) -> int:
    options = parse(Strategies, argv, "manyhands strategies", DESCRIPTION)
    if options.quiet and not options.json:
        print("\n".join(STRATEGIES))
        return 0
    facts = [_facts(strategy) for strategy in STRATEGIES.values()]
    if options.json:
        print(json.dumps({"strategies": facts, "symbols": SYMBOLS}, ensure_ascii=False))
    else:
        print("\n\n".join([*map(_text, facts), _legend()]))
    return 0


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
