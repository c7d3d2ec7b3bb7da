"""Command-line options from dataclasses: each field is an option, and the text below it is its help."""

import re
from argparse import ArgumentParser
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from manyhands.cli.parser.list_reader import ListReader, listed_fields
from manyhands.cli.parser.reader import HELP_FLAGS, Reader, with_hyphens
from manyhands.utils.bounds import Count, check_bounds
from manyhands.utils.config.unstated import is_unstated
from manyhands.utils.config.values import Component
from manyhands.utils.errors import BOTH_BATCHES, UserError
from manyhands.utils.user_code.own_code import file_of

FLAT = {"flat": True}
"""metadata of a field whose own fields are options without a prefix"""
POSITIONAL = {"positional": True}
"""metadata of a field that is an argument without a name, as every field without a default is"""

# Options that several commands have, each with its help.
AsJson = Annotated[bool, "print one JSON object instead of text"]
TaskName = Annotated[str, "dataset and model, e.g. cifar10/resnet18:norm=group, or your own: FILE.py:NAME"]
FirstSamples = Annotated[Count | None, "train on N samples that stand for the dataset; default: all"]
DataDir = Annotated[Path | None, "folder of the datasets; default: MANYHANDS_DATA, then the user's cache"]
StrategyTexts = Annotated[
    tuple[str, ...],
    "training strategies, with options as in gossip:topology=complete, or all; default: a few very different ones",
]
BatchSizes = Annotated[tuple[Count, ...], "batch sizes of each worker"]
TotalBatches = Annotated[
    tuple[Count, ...],
    "samples of all workers together in a step, instead of --batch-size. The workers divide the batches that one "
    "worker would draw",
]
Strict = Annotated[bool, "fail, instead of warning, if the profile is from another task or machine"]
PerHost = Annotated[Count, "workers in each host, which share its --network"]
Augment = Annotated[bool, "crop and flip the training images at random"]


@dataclass(frozen=True, kw_only=True)
class Output:
    """Where the data are and where the results go."""

    data_dir: DataDir = None
    out: Path | None = None
    """a new folder for the results; default: one in runs/"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and where the results are"""


def parse[T](
    kind: type[T],
    argv: Sequence[str],
    prog: str,
    description: str,
    *,
    default: T | None = None,
    usual: Mapping[str, Component] | None = None,
) -> T:
    """Read options into a dataclass; raises UserError, one line, for the first mistake.

    A `Component`, such as a strategy, has an option for its name, and a group for its own options. ``usual`` can say,
    by option, whose options these are if no name is given. Options of the cluster need no prefix if no other option has
    the same name: ``--hosts`` means ``--cluster.hosts``. `manyhands.cli.parser.help` explains the attributes ``first``
    and ``examples`` of the dataclass. If it has a field whose metadata has ``lists``, see `ListReader`.
    """
    parser = ArgumentParser(prog=prog, description=description, allow_abbrev=False, exit_on_error=False, add_help=False)
    parser._negative_number_matcher = re.compile(r"-[\d.]")  # by default, -1e3 is an option
    try:
        words = list(map(with_hyphens, argv))
        reader = (ListReader if listed_fields(kind) else Reader)(parser, kind, usual or {}, words)
        build = reader.add_all(default)
        parser.usage = " ".join([prog, "[OPTIONS]", *reader.positional])
        if not HELP_FLAGS.isdisjoint(words):
            from manyhands.cli.parser.help import print_help  # rich is slow to import

            print_help(parser, kind, reader.flags, words)
            raise SystemExit(0)
        value: T = build(reader.read())
        check_bounds(value, "--")
    except UserError as error:
        raise UserError(f"{error} (see {prog} --help)") from None
    return value


def check_one_batch(batch_sizes: Sequence[int], total_batches: Sequence[int]) -> None:
    """Raise UserError if both kinds of batches are given. The default of ``batch_sizes`` must be `unstated`."""
    if total_batches and not is_unstated(batch_sizes[0]):
        raise UserError(BOTH_BATCHES)


def check_no_augment(argv: Sequence[str], tasks: Iterable[str], data_dir: Path | None) -> None:
    """Raise UserError if ``--no-augment`` cannot have its effect. A specification cannot tell it from the default."""
    if "--no-augment" not in map(with_hyphens, argv):
        return
    from manyhands.tasks.registry import load_task

    for name in dict.fromkeys(filter(file_of, tasks)):
        if load_task(name, data_dir).augmentation:
            raise UserError(f"--no-augment cannot switch off the augmentation of {name}: remove augmentation= from it")
