"""``manyhands data``: list, download, check and show datasets."""

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from manyhands.cli.parser.flags import POSITIONAL, AsJson, DataDir, parse
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.plugins.zoo.datasets.catalogue import Card

DESCRIPTION = "List, download, check and show datasets."


@dataclass(frozen=True, kw_only=True)
class Data:
    """The options of ``manyhands data``."""

    examples = ("manyhands data fetch cifar10", "manyhands data show mnist-mini")

    action: Literal["list", "fetch", "check", "show"] = field(default="list", metadata=POSITIONAL)
    """list: all datasets; fetch: copy or download missing or damaged files; check: compare sizes and
    checksums with the published ones, and read all samples; show: source, licence, classes and a few images"""
    name: str = field(default="", metadata=POSITIONAL)
    """dataset to fetch, check or show"""
    data_dir: DataDir = None
    json: AsJson = False
    quiet: bool = False
    """print only errors. With list, also print the names of the datasets that are here, and with fetch, the folder"""


def run(argv: Sequence[str]) -> int:
    options = parse(Data, argv, "manyhands data", DESCRIPTION)
    if options.action == "list":
        if options.name:
            raise UserError(f"list takes no name: try manyhands data show {options.name}")
        return _list(options)
    if not options.name:
        raise UserError(f"{options.action} needs the name of a dataset: see manyhands data list")
    return {"fetch": _fetch, "check": _check, "show": _show}[options.action](options)


def _list(options: Data) -> int:
    from rich import box
    from rich.table import Table

    from manyhands.plugins.zoo.datasets.fetch import fetch_command
    from manyhands.plugins.zoo.datasets.registry import data_folder, inventory

    found = inventory(options.data_dir)
    if options.json:
        rows = [
            {"name": here.card.name, "folder": str(here.folder), "missing": list(here.missing)} | _facts(here.card)
            for here in found
        ]
        print(json.dumps({"data_sets": rows}))
        return 0
    if options.quiet:
        for here in found:
            if not here.missing:
                print(here.card.name)
        return 0
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0), show_edge=False)
    for heading in ("dataset", "training", "test", "classes", "", ""):
        table.add_column(heading, justify="right" if heading in ("training", "test", "classes") else "left")
    for here in found:
        card = here.card
        state = "embedded" if card.embedded else "missing" if here.missing else "here"
        numbers = (f"{number:,}" for number in (card.train_size, card.test_size, len(card.classes)))
        table.add_row(card.name, *numbers, state, card.title)
    terminal.console().print(table)
    place = data_folder(options.data_dir)
    if os.path.isfile(place):
        print(f"in {place}; to download what is missing, name a folder with --data-dir")
    else:
        print(f"in {place}; {fetch_command('NAME', options.data_dir)} downloads what is missing")
    return 0


def _fetch(options: Data) -> int:
    from manyhands.plugins.zoo.datasets.registry import fetch

    folder = fetch(options.name, options.data_dir)
    print(json.dumps({"name": options.name, "folder": str(folder)}) if options.json else folder)
    return 0


def _check(options: Data) -> int:
    """Print the state of each file; raises UserError if one is missing or damaged."""
    from manyhands.plugins.zoo.datasets.fetch import fetch_command
    from manyhands.plugins.zoo.datasets.registry import check

    verdicts = check(options.name, options.data_dir)
    if options.json:
        files = [{"path": str(verdict.path), "fault": verdict.fault} for verdict in verdicts]
        print(json.dumps({"name": options.name, "whole": not any(file["fault"] for file in files), "files": files}))
    elif not options.quiet:
        for verdict in verdicts:
            print(f"{verdict.path} {verdict.fault or 'is whole'}")
    if faults := [verdict for verdict in verdicts if verdict.fault]:
        first = faults[0]
        raise UserError(
            f"{first.path} {first.fault}: run `{fetch_command(options.name, options.data_dir)}` to replace it"
        )
    return 0


def _show(options: Data) -> int:
    from manyhands.plugins.zoo.datasets.registry import show

    summary = show(options.name, options.data_dir)
    card = summary.card
    if options.json:
        counts = {"train_counts": summary.train_counts, "test_counts": summary.test_counts}
        print(json.dumps({"name": card.name} | _facts(card) | counts))
        return 0
    if options.quiet:
        return 0
    is_text = len(card.input_shape) == 1
    things = f"pieces of {card.input_shape[0]} characters" if is_text else f"images of {card.input_shape}"
    size = f"{card.train_size:,} training and {card.test_size:,} test {things}"
    print(terminal.wrapped(f"{card.title}: {size}"))
    for name, text in (("source", card.source), ("licence", card.licence), ("citation", card.citation)):
        print(terminal.wrapped(f"{name:<10}{text}", hanging=" " * 10))
    print()
    print(summary.picture)
    print(f"\n{'character' if is_text else 'class':<20}  training   test")
    for name, train, test in zip(card.classes, summary.train_counts, summary.test_counts, strict=True):
        print(f"{repr(name) if is_text else name:<20} {train:>9,} {test:>6,}")
    return 0


def _facts(card: "Card") -> dict[str, Any]:
    return {
        "title": card.title,
        "classes": list(card.classes),
        "input_shape": list(card.input_shape),
        "train_size": card.train_size,
        "test_size": card.test_size,
        "source": card.source,
        "licence": card.licence,
    }
