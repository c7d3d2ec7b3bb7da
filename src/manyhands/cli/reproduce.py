"""``manyhands reproduce``: repeat published numbers."""

import json
import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.cli.parser.flags import FLAT, POSITIONAL, Output, parse
from manyhands.studies.grid import with_rounds, with_seeds
from manyhands.utils.bounds import Count, Whole
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.studies.comparison import Study
    from manyhands.studies.reproduction import Reproduced, Reproduction

DESCRIPTION = """Repeat published numbers, and say how close ours are.

Without a NAME, this lists what can be repeated, how long it takes on two cores, and the last results. With a NAME, it
computes the numbers, and trains first if it must. If you stop it, the same command continues. The published settings
are the default; the options are for a quick try, or for more seeds."""

_ABOUT_OUTPUT = ("--save", "--json", "--quiet")


@dataclass(frozen=True, kw_only=True)
class Reproduce:
    """The options of ``manyhands reproduce``."""

    examples = ("manyhands reproduce", "manyhands reproduce zero-memory")

    name: str = field(default="", metadata=POSITIONAL)
    """what to repeat; default: list everything"""
    seed: tuple[Whole, ...] = ()
    """seeds of the runs"""
    epochs: Count | None = None
    """passes over the data, for strategies without rounds"""
    rounds: Count | None = None
    """rounds of federated strategies"""
    samples: Count | None = None
    """train on N samples that stand for the dataset"""
    jobs: Count | None = None
    """runs to compute side by side; default: one per core"""
    save: bool = False
    """keep the result as the last one, for the list and the documentation"""
    output: Output = field(default_factory=Output, metadata=FLAT)


def run(argv: Sequence[str]) -> int:
    options = parse(Reproduce, argv, "manyhands reproduce", DESCRIPTION)

    from manyhands.runs.environment import hardware
    from manyhands.studies.reproduction import Reproduced, find_reproduction, save_result

    output = options.output
    if not options.name:
        return _list(output)
    shorter = bool(options.epochs or options.rounds or options.samples)
    if shorter and options.save:
        raise UserError("--save is for results with the published settings: remove --epochs, --rounds and --samples")
    chosen = find_reproduction(options.name)
    command = shlex.join(["manyhands", "reproduce", *(word for word in argv if word not in _ABOUT_OUTPUT)])
    study = _train(chosen, options, command)
    with terminal.bar("computing", None, ""):
        numbers = chosen.measure(study.runs if study else ())
    machine = f"{hardware()['cores']} cores, {hardware()['cpu']}"
    today = date.today().isoformat()
    result = Reproduced(numbers=numbers, date=today, command=command, machine=machine, shorter=shorter)
    if options.save:
        seeds = ["--seed", *map(str, options.seed)] if options.seed else []
        anywhere = shlex.join(["manyhands", "reproduce", chosen.name, *seeds])  # without this machine's folders
        save_result(chosen.name, replace(result, command=anywhere))
    if output.json:
        print(json.dumps({"name": chosen.name, "report": str(study.report) if study else None, **asdict(result)}))
        return 0
    if not output.quiet:
        _show(chosen, result)
    if study:
        print(study.report)
    return 0


def _train(chosen: "Reproduction", options: Reproduce, command: str) -> "Study | None":
    """Train the runs that the reproduction needs, if any."""
    from manyhands.studies.comparison import run_and_report

    if not chosen.study:
        return None
    runs = with_seeds(chosen.study.specifications, options.seed) if options.seed else chosen.study.specifications
    if options.rounds:
        runs = with_rounds(runs, options.rounds)
    if options.epochs:
        runs = tuple(one if one.strategy.unit == "round" else replace(one, epochs=options.epochs) for one in runs)
    if options.samples:
        runs = tuple(replace(one, samples=options.samples) for one in runs)
    terminal.tell(f"with the published settings, this takes {chosen.published.takes} on two cores")
    study, out = replace(chosen.study, specifications=runs), options.output.out or Path("runs") / chosen.name
    try:
        done = run_and_report(study, out, command=command, data_dir=options.output.data_dir, jobs=options.jobs)
    except KeyboardInterrupt:
        raise KeyboardInterrupt("run the same command again to continue") from None
    if unfinished := [run for run in done.runs if not run.finished]:
        first = unfinished[0]
        raise RunError(f"no result, because {first.folder} has not finished: {first.record.get('error', first.status)}")
    return done


def _show(chosen: "Reproduction", result: "Reproduced") -> None:
    from manyhands.report.renderers.terminal_tables import for_terminal
    from manyhands.studies.reproduction import RULE
    from manyhands.studies.reproduction_tables import HEADER, rows

    published = chosen.published
    terminal.console().print(for_terminal(HEADER, rows(published, result), chosen.title))
    for text in (f"Published: {published.source}, {published.url}.", *published.remarks, *RULE):
        print(terminal.wrapped(text))


def _list(output: Output) -> int:
    from manyhands.report.renderers.terminal_tables import for_terminal
    from manyhands.studies.reproduction import last_results, reproductions
    from manyhands.studies.reproduction_tables import OVERVIEW, overview, summary

    known, results = reproductions(), last_results()
    if output.json:
        last = {name: asdict(result) for name, result in results.items()}
        facts = [
            {"name": name, "title": one.title, **asdict(one.published), "last": last.get(name)}
            for name, one in known.items()
        ]
        print(json.dumps({"reproductions": facts}))
    elif output.quiet:
        print("\n".join(known))
    else:
        terminal.console().print(for_terminal(OVERVIEW, overview(known, results), left=4))
        print(terminal.wrapped(summary(known, results)))
        print("manyhands reproduce NAME repeats one of them")
    return 0
