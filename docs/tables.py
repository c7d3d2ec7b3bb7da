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
from math import ceil
from pathlib import Path
from textwrap import fill

import docstrings

from manyhands import Specification
from manyhands.cli.main import GROUPS
from manyhands.lab import dry_run
from manyhands.nodes.ledger import Ledger
from manyhands.optim.optimizers import OPTIMIZERS
from manyhands.own_loop.suitability import Usage, check_usage, obstacle
from manyhands.report.charts.time import PURPOSES
from manyhands.report.numbers import listed, size
from manyhands.strategies import STRATEGIES, Single, Strategy, formula, parse_strategy
from manyhands.studies import reproduction
from manyhands.studies.reproduction_tables import misses, summary, verdict_counts
from manyhands.tasks.registry import outline_task
from manyhands.trainer.networks import NETWORKS
from manyhands.utils.config.options import Option, options_of
from manyhands.utils.errors import UserError

DOCS = Path(__file__).parent
PAGES = [
    *sorted((DOCS / "reference/strategies").glob("*.md")),
    DOCS / "reference/api.md",
    DOCS / "reference/cli.md",
    DOCS / "how-to/large-models.md",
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
EXPLAINED = {"aggregation", "cohort", "compression", "privacy", "topology"}
"""options whose values have a table of their own in the manual, so that a list of options does not repeat them"""
WITHOUT_ROUNDS = ("cohort", "deadline", "over-selection", "bucket", "privacy", "secure")
REFUSED = {
    "ditto": ("privacy dp-sgd",),
    "fedasync": WITHOUT_ROUNDS,
    "fedbuff": WITHOUT_ROUNDS,
    "fednova": ("privacy dp",),
    "fedrep": ("privacy dp-sgd",),
    "fedsgd": ("local-epochs", "local-steps"),
    "moon": ("privacy dp-sgd",),
}
"""the options of `fedavg`, or single values of them, that a federated method refuses"""
GUIDES = {
    "compare": "how-to/studies.md",
    "advise": "how-to/advise.md",
    "train": "reference/cli.md#train",
    "plan": "how-to/large-models.md#plan-a-training-on-gpus",
    "launch": "how-to/two-machines.md",
    "invite": "how-to/sites.md",
    "join": "how-to/sites.md",
    "nvflare": "how-to/sites.md#sites-over-nvflare",
    "report": "how-to/reports.md",
    "ui": "how-to/reports.md#the-live-page",
    "evaluate": "how-to/use-the-model.md#predict-from-files",
    "generate": "reference/task.md#language-models",
    "export": "how-to/reports.md#tensorboard-mlflow-and-wb",
    "predict": "how-to/advise.md#predict-without-training",
    "retime": "reference/cli.md#retime-a-run",
    "schedule": "how-to/large-models.md#pipeline-schedules",
    "bench": "how-to/bench.md",
    "calibrate": "how-to/multi-node.md#measure-your-network",
    "validate": "evidence/predictions.md#step-times-on-cpus",
    "reproduce": "evidence/reproductions.md",
    "strategies": "reference/strategies/index.md",
}
"""where the manual explains a command"""


def facts(strategy: Strategy) -> str:
    """Links to the paper, the source file, and the plain loop with which tests compare the strategy."""
    source = Path("src", *type(strategy).__module__.split(".")).with_suffix(".py").as_posix()
    loop = f"references/{_reference(strategy.name).name}"
    return f"[{strategy.paper}]({strategy.url}) · [source](../../../{source}) · [plain loop](../../../{loop})"


def details(strategy: Strategy) -> str:
    """A list of where the strategy differs from its paper, what it sends, and its options."""
    items = []
    if deviation := _deviation(_reference(strategy.name)):
        items.append(f"**Not as in the paper:** {deviation}")
    items.append(f"**Traffic:** {_traffic(strategy)}")
    options = list(_options(strategy))
    if strategy.name in VARIANTS:  # a whole family shares these, so the page explains them
        items += [f"{_with_default(option)}: {_about(option)}" for option in options]
    elif options:
        items.append(f"**Options:** {', '.join(map(_with_default, options))}.")
    if strategy.name in REFUSED:
        flags = [f"`--strategy.{option}`" for option in REFUSED[strategy.name]]
        items.append(f"It refuses {listed(flags)}.")
    return "\n".join(_wrapped(f"- {item}", indent="  ") for item in items)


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
        if is_inherited or (name == "compression" and strategy.compression.lossless):
            continue
        yield option


def _with_default(option: Option) -> str:
    """Return the option's flag, with its default if it has one."""
    if str(option.default) and not isinstance(option.default, bool):
        return f"`{option.flag}` (default `{option.default}`)"
    return f"`{option.flag}`"


def held(_: Strategy) -> str:
    """What a worker holds and sends, depending on what is divided."""
    lines = [_row(["strategy", "splits", *PURPOSES, "a worker sends"]), _row(["---"] * (3 + len(PURPOSES)))]
    for name, what in HELD.items():
        ledgers = _divided(name)
        memory = max((ledger.memory for ledger in ledgers), key=lambda memory: sum(memory.values()))
        sizes = [size(memory[purpose]) for purpose in PURPOSES]
        lines.append(_row([f"`{name}`", what, *sizes, size(_sent(ledgers))]))
    return "\n".join(lines)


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
    return _wrapped(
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
    return _wrapped(summary(reproduction.reproductions(), reproduction.last_results()))


def rule(_: Strategy) -> str:
    """What each verdict means."""
    return "\n".join(_wrapped(f"- {line}", indent="  ") for line in reproduction.RULE)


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
    return _table(["study", "`manyhands reproduce …`", "verdicts"], rows)


def reasons(_: Strategy) -> str:
    """Why a study misses its published numbers, or has no result."""
    return "\n".join(
        _wrapped(f"- `{name}`: {study.published.reason}", indent="  ")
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
    return _table(["study", "number", "published", "ours", "verdict"], rows)


def commands(_: Strategy) -> str:
    """All commands in the groups of ``manyhands --help``, with links to their guides."""
    lines = []
    for title, group in GROUPS.items():
        links = [f"[`{name}`](../{GUIDES[name]})" if name in GUIDES else f"`{name}`" for name in group]
        lines.append(_wrapped(f"- {title.capitalize()}: {', '.join(links)}", indent="  "))
    return "\n".join(lines)


def networks(_: Strategy) -> str:
    """The networks that have a name."""
    rows = [[f"`{kind.name}`", kind.bandwidth, kind.latency] for kind in NETWORKS.values()]
    return _table(["name", "bandwidth", "latency"], rows)


def _about(option: Option) -> str:
    """The help of an option, without a list of values that the manual has elsewhere."""
    if option.field.name in EXPLAINED:
        return option.help.removesuffix(": " + ": ".join(option.usages))
    return option.help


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
    return _table(["strategies", *usages], [[", ".join(texts), *answers] for answers, texts in rows.items()])


def _accepts(strategy: Strategy, usage: Usage) -> str:
    try:
        check_usage(strategy, usage)
    except UserError:
        return "no"
    return "yes"


def symbols(_: Strategy) -> str:
    """The meaning of the symbols in all formulas."""
    return _table(["symbol", "meaning"], formula.SYMBOLS.items())


BLOCKS: dict[str, Callable[[Strategy], str]] = {
    block.__name__: block
    for block in (
        *(facts, details, held, symbols, references),
        *(verdicts, rule, reproductions, reasons, missed, commands, networks, capabilities),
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


def _wrapped(words: str, indent: str = "") -> str:
    """A paragraph in lines of 120 columns, which never break within code."""
    unbreakable = re.sub("`.*?`", lambda code: code[0].replace(" ", "\0"), words)
    lines = fill(unbreakable, 120, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return lines.replace("\0", " ")


def _table(header: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    return "\n".join(map(_row, [header, ["---"] * len(header), *rows]))


def _row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |"


if __name__ == "__main__":
    for page in [*map(Path, sys.argv[1:])] or PAGES:
        page.write_text(updated(page), encoding="utf-8")
