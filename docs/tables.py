"""Writes the parts of the documentation that follow from the code: papers, costs, commands, options and the API.

They are between ``<!-- NAME -->`` and ``<!-- end -->`` in the pages themselves.

usage: python docs/tables.py [PAGE …]       default: all
"""

import ast
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import fields
from functools import lru_cache
from itertools import groupby
from math import ceil
from pathlib import Path

import docstrings
import option_reference
from markup import bullets, table, wrapped

from manyhands import Specification
from manyhands.cli.main import COMMANDS
from manyhands.lab import dry_run
from manyhands.nodes.accounts.ledger import Ledger
from manyhands.optim.optimizers import OPTIMIZERS
from manyhands.report.charts.memory import USUAL
from manyhands.report.numbers import listed, size
from manyhands.scripts.distribute.start.suitability import Usage, check_usage, obstacle
from manyhands.strategies import STRATEGIES, Single, Strategy, formula, parse_strategy
from manyhands.studies import reproduction
from manyhands.studies.reproduction_tables import misses, summary, verdict_counts
from manyhands.tasks.registry import outline_task
from manyhands.trainer.options.networks import NETWORKS
from manyhands.utils.config.options import Option, options_of
from manyhands.utils.config.refusals import Refusal, refusals_of
from manyhands.utils.errors import UserError

DOCS = Path(__file__).parent
PAGES = [
    *sorted((DOCS / "reference/strategies").glob("*.md")),
    DOCS / "reference/api.md",
    DOCS / "reference/cli.md",
    DOCS / "reference/exercises.md",
    DOCS / "reference/commands.md",
    DOCS / "reference/values.md",
    DOCS / "how-to/own-loop.md",
    DOCS / "evidence/method.md",
    DOCS / "evidence/reproductions.md",
    DOCS.parent / "studies/README.md",
]
REFERENCES = DOCS.parent / "references"
SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")
BATCH = 32
SHARING = 4
"""workers that divide a model"""
LARGE = "addition/gpt:width=512,heads=8"
HELD = {
    "all-reduce": "the samples",
    "zero:stage=1": "also the optimizer’s state",
    "zero:stage=2": "also the gradients",
    "zero:stage=3": "also the weights",
    "pipeline": "the model, between layers",
    "tensor-parallel": "the model, within layers",
}
"""what each strategy divides among the workers"""
VARIANTS = {
    "diloco": ("streaming-diloco", "eager-diloco", "noloco", "sparse-loco", "decoupled-diloco"),
    "local-sgd": ("post-local-sgd", "slow-momentum"),
    "fedavg": tuple(name for name, kind in STRATEGIES.items() if kind.unit == "round" and name != "fedavg"),
}
"""the variants of a strategy, whose sections do not repeat what they share with it"""
PAGE_OF = {"diloco": "diloco.md", "local-sgd": "local-steps.md", "fedavg": "federated.md"}
"""the pages of the strategies that have variants"""


def facts(strategy: Strategy) -> str:
    """The tagline, and links to the paper, the source file, and the plain loop with which tests compare it."""
    source = Path("src", *type(strategy).__module__.split(".")).with_suffix(".py").as_posix()
    loop = f"references/{_reference(strategy.name).name}"
    links = f"[{strategy.paper}]({strategy.url}) · [source](../../../{source}) · [plain loop](../../../{loop})"
    return f"**{strategy.tagline}**\n\n{links}"


def details(strategy: Strategy) -> str:
    """A list of where the strategy differs from its paper, what it sends, and its options."""
    items = []
    if deviation := _deviation(_reference(strategy.name)):
        items.append(f"**Not as in the paper:** {deviation}")
    items.append(f"**Traffic:** {_traffic(strategy)}")
    items += [option_reference.option_entry(option, folder="../") for option in _options(strategy)]
    if original := _original(strategy):
        items.append(f"It also takes the options of [`{original.name}`]({PAGE_OF[original.name]}#{original.name}).")
    items += _refusals(strategy)
    return bullets(items)


def _refusals(strategy: Strategy) -> Iterator[str]:
    """A sentence for each reason for which the strategy refuses options or values."""
    for reason, refusals in groupby(refusals_of(type(strategy)), key=lambda refusal: refusal.reason):
        yield f"It refuses {listed(list(map(_refused, refusals)))}, because {reason}."


def _refused(refusal: Refusal) -> str:
    flag = f"`--strategy.{refusal.option.replace('_', '-')}`"
    return flag if refusal.is_total else f"{refusal.values} for {flag}"


def _traffic(strategy: Strategy) -> str:
    """The formula of what each role sends."""
    if not formula.read(strategy.sends)["worker"]:
        return "none."
    original = _original(strategy)
    if original and original.sends == strategy.sends and strategy.compression.lossless:
        return f"the same as with `{original.name}`."
    roles = formula.read(strategy.sends)
    bound = "at most " if formula.is_bound(strategy.sends) else ""
    of_worker = _amounts(roles.pop("worker"))
    if _amounts(roles.get("server", ())) == of_worker.replace("`", "`n · ", 1):
        del roles["server"]  # the index says this once, for all strategies
    parts = [f"a worker sends {bound}{of_worker}"]
    parts += [f"the {role} sends {_amounts(amounts)}" for role, amounts in roles.items()]
    condition = "" if strategy.compression.lossless else " before compression"
    return f"{', and '.join(parts)}{condition} ([symbols](index.md#symbols))."


def _amounts(amounts: Iterable[formula.Amount]) -> str:
    """What one role sends, such as "`P` bytes per step"."""
    return ", plus ".join(f"`{amount.expression}` bytes {amount.unit}" for amount in amounts)


def _original(strategy: Strategy) -> Strategy | None:
    """The strategy of which this one is a variant."""
    return next((STRATEGIES[name]() for name, variants in VARIANTS.items() if strategy.name in variants), None)


def _options(strategy: Strategy) -> Iterator[Option]:
    """The strategy's options, except those that it shares with its original or most strategies."""
    original = _original(strategy)
    inherited = {field.name: getattr(original, field.name) for field in fields(original)} if original else {}
    for option in options_of(type(strategy), "strategy."):
        name = option.field.name
        is_inherited = name in inherited and inherited[name] == option.default
        is_common = name == "compression" and strategy.compression.lossless
        if option.is_offered and not (is_inherited or is_common):
            yield option


def held(_: Strategy) -> str:
    """What a worker holds and sends, depending on what is divided."""
    rows = []
    for name, what in HELD.items():
        ledgers = _divided(name)
        memory = max((ledger.memory for ledger in ledgers), key=lambda memory: sum(memory.values()))
        sizes = [size(memory[purpose]) for purpose in USUAL]
        rows.append([f"`{name}`", what, *sizes, size(_sent(ledgers))])
    return table(["strategy", "splits", *USUAL, "a worker sends"], rows)


def _divided(strategy: str) -> list[Ledger]:
    """The ledgers of the workers after `SHARING` simulated steps."""
    specification = Specification(
        strategy=parse_strategy(strategy),
        task=LARGE,
        workers=SHARING,
        batch_size=BATCH // SHARING,
        samples=SHARING * BATCH,
        epochs=1,
        optimizer=OPTIMIZERS["adamw"](),
    )
    return list(dry_run(specification, task=outline_task(LARGE)).ledgers.values())


def _sent(ledgers: Sequence[Ledger]) -> float:
    """The bytes that a worker sends in a step."""
    return sum(ledger.bytes_sent for ledger in ledgers) / len(ledgers) / SHARING


def references(_: Strategy) -> str:
    """How far the strategies' results are from those of their references."""
    measured = [_differences()[name] for name in STRATEGIES]
    settings, largest = sum(one["settings"] for one in measured), max(one["difference"] for one in measured)
    return wrapped(
        f"Over {len(measured)} strategies and {settings} settings, the largest relative difference of the final "
        f"weights is **{_power(largest)}**."
    )


def _reference(name: str) -> Path:
    return REFERENCES / f"{name.replace('-', '_')}.py"


@lru_cache
def _differences() -> dict[str, dict[str, float]]:
    """What ``python tests/references/test_references.py`` has measured."""
    measured: dict[str, dict[str, float]] = json.loads((REFERENCES / "differences.json").read_text())
    return measured


def _deviation(file: Path) -> str:
    """What the docstring of a reference says after "Not as in the paper:"."""
    docstring = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8"))) or ""
    words = docstring.partition("Not as in the paper:")[2].partition("\n\n")[0]
    return " ".join(words.split())


def _power(number: float) -> str:
    """``3.2e-8`` as ``4 · 10⁻⁸``: rounded up, to one digit."""
    digit, _, exponent = f"{number:.1e}".partition("e")
    rounded, power = ceil(float(digit)), int(exponent)
    if rounded == 10:
        rounded, power = 1, power + 1
    return f"{rounded} · 10{str(power).translate(SUPERSCRIPTS)}"


def verdicts(_: Strategy) -> str:
    """How many published numbers have each verdict."""
    return wrapped(summary(reproduction.reproductions(), reproduction.last_results()))


def rule(_: Strategy) -> str:
    """What each verdict means."""
    return bullets(reproduction.RULE)


def reproductions(_: Strategy) -> str:
    """A row for each study with published numbers: its source, its command and its verdicts."""
    results, rows = reproduction.last_results(), []
    for name, study in reproduction.reproductions().items():
        published, last = study.published, results.get(name)
        arguments = last.command.removeprefix("manyhands reproduce ") if last else name
        seeds = max(value.n for value in last.numbers.values()) if last else 1
        effort = f"{published.takes}, {seeds} seeds" if seeds > 1 else published.takes
        counts = ", ".join(verdict_counts(published, last))
        rows.append([f"[{study.title}]({published.url})", f"`{arguments}` ({effort})", counts])
    return table(["study", "`manyhands reproduce …`", "verdicts"], rows)


def reasons(_: Strategy) -> str:
    """Why a study misses its published numbers, or has no result."""
    return bullets(
        f"`{name}`: {study.published.reason}"
        for name, study in reproduction.reproductions().items()
        if study.published.reason
    )


def missed(_: Strategy) -> str:
    """A row for each published number from which ours is far, unless the settings of its study are unknown."""
    results = reproduction.last_results()
    rows = [
        [f"`{name}`", *row]
        for name, study in reproduction.reproductions().items()
        if not study.published.unknown_settings
        for row in misses(study.published, results.get(name))
    ]
    return table(["study", "number", "published", "ours", "verdict"], rows)


def commands(_: Strategy) -> str:
    """All commands in the order of ``manyhands --help``, with links to their sections."""
    sections = {words[0]: "-".join(words) for words in reversed(list(option_reference.command_lines()))}
    rows = [[f"[`{name}`](#manyhands-{sections[name]})", about] for name, about in COMMANDS.items()]
    return table(["command", "what it answers or does"], rows)


def options(_: Strategy) -> str:
    """All options of all commands."""
    return option_reference.all_commands()


def values(_: Strategy) -> str:
    """All values that have a name, such as the partitions and the optimizers."""
    return option_reference.all_values()


def networks(_: Strategy) -> str:
    """The networks that have a name."""
    rows = [[f"`{kind.name}`", kind.bandwidth, kind.latency] for kind in NETWORKS.values()]
    return table(["name", "bandwidth", "latency"], rows)


def capabilities(_: Strategy) -> str:
    """What `distribute` accepts with each strategy. Strategies with the same answers share a row."""
    usages = {
        "without `steps`": Usage(length="unknown"),
        "`ranks_per_worker`": Usage(ranks_per_worker=2),
        "FSDP2": Usage(ranks_per_worker=2, is_sharded=True),
        "`weight`": Usage(is_weighted=True),
        "`offload`": Usage(offloads=True),
        "equal weights at all workers": Usage(needs_equal_replicas=("", "")),
    }
    names = [name for name, kind in STRATEGIES.items() if not obstacle(kind()) and kind is not Single]
    rows: dict[tuple[str, ...], list[str]] = {}
    for text in (*names, "all-reduce:compression=powersgd:2", "all-reduce:combine=adasum"):
        strategy = parse_strategy(f"{text}:period=50" if hasattr(parse_strategy(text), "period") else text)
        rows.setdefault(tuple(_accepts(strategy, usage) for usage in usages.values()), []).append(f"`{text}`")
    return table(["strategies", *usages], [[", ".join(texts), *answers] for answers, texts in rows.items()])


def _accepts(strategy: Strategy, usage: Usage) -> str:
    try:
        check_usage(strategy, usage)
    except UserError:
        return "no"
    return "yes"


def symbols(_: Strategy) -> str:
    """The meaning of the symbols in all formulas."""
    return table(["symbol", "meaning"], formula.SYMBOLS.items())


BLOCKS: dict[str, Callable[[Strategy], str]] = {
    block.__name__: block
    for block in (
        *(facts, details, held, symbols, references),
        *(verdicts, rule, reproductions, reasons, missed, commands, networks, capabilities),
        *(options, values),
    )
}


def updated(page: Path) -> str:
    """The page's text with new blocks. A block is about the strategy that the last heading before it names."""
    text = page.read_text(encoding="utf-8")

    def block(found: re.Match[str]) -> str:
        headings = re.findall(r"^## `([\w-]+)`$", found.string[: found.start()], re.MULTILINE)
        strategy = STRATEGIES[headings[-1]]() if headings else Single()
        return "\n".join(filter(None, [f"<!-- {found[1]} -->", BLOCKS[found[1]](strategy), "<!-- end -->"]))

    text = docstrings.with_entries(text)
    return re.sub(rf"<!-- ({'|'.join(BLOCKS)}) -->\n.*?<!-- end -->", block, text, flags=re.DOTALL)


if __name__ == "__main__":
    for page in [*map(Path, sys.argv[1:])] or PAGES:
        page.write_text(updated(page), encoding="utf-8")
