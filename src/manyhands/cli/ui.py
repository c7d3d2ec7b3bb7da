"""``manyhands ui``: a local page about a folder of runs."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.cli.advise import Advise
from manyhands.cli.compare import Compare, check, study_of
from manyhands.cli.parser.flags import POSITIONAL, parse
from manyhands.cli.parser.reader import value_of
from manyhands.cli.train import how_to_resume, parse_specification
from manyhands.tasks.names import parse_name
from manyhands.trainer.options.specification import Specification, read_specification
from manyhands.utils.bounds import Port
from manyhands.utils.config.units import format_count
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell
from manyhands.utils.processes.output import dropped_if_lost

if TYPE_CHECKING:
    from manyhands.report.live.form import Form

DESCRIPTION = """Watch runs on a local page, while they train: list, filter, compare and report them.

Only this machine can open the page, with the token at the end of its address. With --allow-launch, the page can also
start, stop and resume runs and studies."""


@dataclass(frozen=True, kw_only=True)
class Ui:
    """The options of ``manyhands ui``."""

    examples = ("manyhands ui runs --allow-launch",)

    folder: Path = field(default=Path("runs"), metadata=POSITIONAL)
    """folder that contains the runs, at any depth"""
    allow_launch: bool = False
    """let the page start, stop and resume runs; otherwise it only reads"""
    port: Port = 8765
    """port on this machine; if it is taken, the next free one; 0: any free port"""
    no_browser: bool = False
    """print the address, but do not open a browser"""


def run(argv: Sequence[str]) -> int:
    options = parse(Ui, argv, "manyhands ui", DESCRIPTION)
    if not options.folder.is_dir() and (options.folder != Ui().folder or options.folder.exists()):
        raise UserError(f"{options.folder} is not a folder: name one for runs")

    from manyhands.report.live.server import Application, serve

    application = Application(options.folder, forms(), allow_launch=options.allow_launch)
    interrupted = serve(
        application,
        options.port,
        tell=lambda text: print(text, flush=True),
        open_browser=not options.no_browser and sys.stdout.isatty(),
    )
    for job in interrupted:
        again = f"continue with: {shell.join(['manyhands', *job.words])}" if job.folder.exists() else ""
        told = how_to_resume(str(job.folder)) if job.words[0] == "train" else again
        with dropped_if_lost():  # the terminal may have been closed
            print("; ".join(filter(None, [f"stopped {job.id}", told])), file=sys.stderr)
    return 0


def forms() -> "dict[str, Form]":
    """The forms of the page, for a run, a study and advice."""
    from manyhands.report.live.form import Form

    return {
        "train": Form(
            command="train",
            title="A run",
            about="Train one model with one strategy.",
            kind=Specification,
            check=_units,
        ),
        "compare": Form(
            command="compare",
            title="A study",
            about="Train with several strategies and compare them. Several values give all combinations.",
            kind=Compare,
            check=_count,
            omit=frozenset({"from_", "lists", "output"}),
        ),
        "advise": Form(
            command="advise",
            title="Advice",
            about="Find out whether and how to distribute your training. Give a model, a script’s run or a task.",
            kind=Advise,
            check=_advised,
            omit=frozenset({"output"}),
        ),
    }


def _check_task(name: str) -> None:
    """Raise UserError for a wrong name of a built-in task. Other tasks are checked when they are loaded."""
    from manyhands.tasks.registry import KINDS

    if not any(is_of_kind(name) for is_of_kind in KINDS):
        parse_name(name)


def _units(argv: Sequence[str]) -> str:
    saved = value_of(argv, "--from")
    start = read_specification(Path(saved, "run.json")) if saved else None
    specification = parse_specification(argv, "manyhands train", "", start).specification
    _check_task(specification.task)
    return f"{format_count(specification.total, specification.strategy.unit)} on {specification.nodes:,} nodes"


def _count(argv: Sequence[str]) -> str:
    options = parse(Compare, argv, "manyhands compare", "")
    check(options)
    runs = study_of(options, argv).specifications
    for task in {run.task for run in runs}:
        _check_task(task)
    return f"{format_count(len(runs), 'run')}, one after another"


def _advised(argv: Sequence[str]) -> str:
    options = parse(Advise, argv, "manyhands advise", "")
    options.check(has_task=options.task is not None or (options.model, options.run) == (None, None))
    if options.task is not None:
        _check_task(options.task)
    return "the answer appears above the list of runs"
