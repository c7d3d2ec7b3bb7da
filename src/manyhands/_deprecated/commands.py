"""Old options of the command line. They are rewritten before a command reads its options, so no help shows them."""

import shlex
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from manyhands._deprecated.imports import after_import
from manyhands._deprecated.strategies import sends_in_turn
from manyhands._deprecated.values import EXECUTORS
from manyhands._deprecated.warning import on_the_command_line, warn_of_option
from manyhands.errors import UserError

if TYPE_CHECKING:
    from manyhands.cli.compare import Compare

RENAMED = {
    "advise": {"--strategies": "--strategy", "--stragglers": "--slow"},
    "bench batch-size": {"--batch-sizes": "--batch-size"},
    "bench communication": {"--processes": "--workers"},
    "bench large-batch": {"--totals": "--total-batch-size", "--rules": "--lr-scaling", "--seeds": "--seed"},
    "bench scaling": {"--strategies": "--strategy", "--seeds": "--seed"},
    "compare": {"--strategies": "--strategy", "--seeds": "--seed"},
    "predict": {"--strategies": "--strategy", "--stragglers": "--slow"},
    "validate": {
        "--calibrated": "--calibration-network",
        "--networks": "--network",
        "--profiles": "--profile",
        "--strategies": "--strategy",
        "--tasks": "--task",
    },
}
"""for each command, its old options and their names today"""

PLANNED = "planned.json"
"""in a study of the first release: a copy of its ``study.json``, because today's does not list the specifications"""


@after_import("cli.main")
def _take_old_options(module: ModuleType) -> None:
    run: Callable[[Sequence[str]], int] = module._run

    @wraps(run)
    def run_any(argv: Sequence[str]) -> int:
        with on_the_command_line():
            words = _Words(argv)
            _rename(words)
            _rename_executor(words)
            _stream_fragments(words)
            if words[:1] != ["compare"] or not {"-h", "--help"}.isdisjoint(words):
                return run(words)
            if words.find("--resume") is not None:
                return _resume_study(words, run_any)
            if words.value("--cluster") == "mixed":
                return _compare_mixed(words)
            return run(words)

    vars(module)["_run"] = run_any


class _Words(list[str]):
    """A command line. An option may have underscores for hyphens, and ``=`` before its value."""

    def find(self, option: str) -> int | None:
        """Its last position, which is the one that counts."""
        found = [place for place, word in enumerate(self) if word.partition("=")[0].replace("_", "-") == option]
        return found[-1] if found else None

    def value(self, option: str) -> str | None:
        """Its first value; empty if it has none, None if the option is not there."""
        if (place := self.find(option)) is None:
            return None
        _, equals, value = self[place].partition("=")
        following = self[place + 1] if place + 1 < len(self) else "--"
        return value if equals or following.startswith("--") else following

    def take(self, option: str) -> str:
        """Remove an option with one value, and return that; raises UserError if there is none."""
        last = self.value(option)
        while (place := self.find(option)) is not None:
            if not self.value(option):
                raise UserError(f"{option} needs a value")
            del self[place : place + (1 if "=" in self[place] else 2)]
        return last or ""


def _rename(words: _Words) -> None:
    command = " ".join(words[: 2 if words[:1] == ["bench"] else 1])
    for old, new in RENAMED.get(command, {}).items():
        if words.find(old) is not None and words.find(new) is not None:
            raise UserError(f"{old} is the old name of {new}: use only {new}")
        while (place := words.find(old)) is not None:
            warn_of_option(old, new)
            words[place] = "".join([new, *words[place].partition("=")[1:]])


def _rename_executor(words: _Words) -> None:
    for option in ("--cluster.executor", "--executor"):
        if (old := words.value(option)) in EXECUTORS:
            warn_of_option(f"{option} {old}", f"{option} {EXECUTORS[old]}")
            words += [option, EXECUTORS[words.take(option)]]


def _stream_fragments(words: _Words) -> None:
    if words.value("--strategy") != "diloco" or words.find("--strategy.fragments") is None:
        return
    old, fragments = "--strategy diloco --strategy.fragments", words.take("--strategy.fragments")
    if not sends_in_turn(fragments, words.value("--strategy.period") or "epoch"):
        warn_of_option(old, "--strategy diloco alone, which is the same here")
        return
    words.take("--strategy")
    new = ["--strategy", "streaming-diloco", "--strategy.fragments", fragments, "--strategy.overlap", "0"]
    warn_of_option(old, " ".join(new))
    words += new


def _compare_mixed(words: _Words) -> int:
    """``--cluster mixed``: all-reduce on two real processes, the others simulated, and a baseline for each."""
    from manyhands.cli import compare

    warn_of_option("--cluster mixed", "--cluster simulated processes, which runs every strategy on both")
    command = shlex.join(["manyhands", *words])
    words.take("--cluster")
    words += ["--cluster", "simulated"]
    options = _compare_options(words[1:])
    compare.check(replace(options, cluster=("simulated", "processes")))
    if options.print or options.ray:
        raise UserError("--print and --ray do not work with --cluster mixed: use --cluster simulated processes")
    study = compare.study_of(options, words[1:])
    runs = [run for run in study.specifications if run.strategy.name != "all-reduce"]
    if len(runs) < len(study.specifications):
        real = replace(options, cluster=("processes",), workers=(), strategy=options.strategy or ("all-reduce",))
        on_processes = compare.study_of(real, words[1:]).specifications
        runs = runs if any(run.strategy.name != "single" for run in runs) else []
        runs += [run for run in on_processes if run.strategy.name in ("single", "all-reduce")]
    compare.train_and_show(replace(study, specifications=tuple(runs)), options, command)
    return 0


def _resume_study(words: _Words, run: Callable[[Sequence[str]], int]) -> int:
    """``compare --resume FOLDER``: continue the study that the folder describes."""
    from manyhands.cli.compare import train_and_show
    from manyhands.experiment.specification import Specification
    from manyhands.runs.folder import RunFolder
    from manyhands.studies.grid import StudyPlan, load_study

    folder, trust = Path(words.take("--resume")), "--trust" in words
    warn_of_option("compare --resume", "the command that started the study, with its folder as --out")
    others = [word for word in words[1:] if word != "--trust"]
    allowed = ("--target", "--export", "--data-dir", "--json", "--quiet")
    for option in others:
        if option.startswith("--") and option.partition("=")[0].replace("_", "-") not in allowed:
            raise UserError(f"--resume continues a study as it was: remove {option}; you can use {', '.join(allowed)}")
    others += ["--out", str(folder)]

    record = _read_study(RunFolder(folder), "study.json")
    command = _Words(_split(record.get("command")))
    if command[:2] == ["manyhands", "compare"] and command.find("--resume") is None:
        _check_trust(folder, shlex.join(command), trust)
        return run([*command[1:], *others])

    if "specifications" not in record and (folder / PLANNED).exists():
        record = _read_study(RunFolder(folder), PLANNED)
    planned, file = record.get("specifications"), record.get("file")
    if not isinstance(planned, list) or not planned or not all(isinstance(one, dict) for one in planned):
        raise UserError(f"{folder} does not say which runs were planned: start the study again, with the same folder")
    _check_trust(folder, f"{file or ''} {' '.join(str(one.get('task')) for one in planned)}", trust)
    if trust and isinstance(file, str) and Path(file).exists():
        load_study(Path(file))  # it may define strategies
    options, target = _compare_options(others), record.get("target")
    study = StudyPlan(
        name=str(record.get("name")),
        specifications=tuple(map(Specification.from_json, planned)),
        target=options.target or (target if isinstance(target, int | float) else None),
    )
    if not (folder / PLANNED).exists():
        RunFolder(folder).write_json(PLANNED, record)
    train_and_show(study, options, shlex.join(["manyhands", "compare", "--resume", str(folder)]))
    return 0


def _read_study(folder: Any, name: str) -> dict[str, Any]:
    record = folder.read_json(name)
    if not isinstance(record, dict):
        raise UserError(f"{folder.path / name} is damaged: it must hold one JSON object")
    return record


def _split(command: object) -> list[str]:
    try:
        return shlex.split(str(command))
    except ValueError:
        return []


def _check_trust(folder: Path, stored: str, trust: bool) -> None:
    """A folder may come from anybody, so it must not choose the code that runs."""
    if not trust and (file := next((word for word in stored.split() if ".py" in word), None)):
        raise UserError(f"{folder} uses the code in {file}: read that file, then add --trust to run it")


def _compare_options(argv: Sequence[str]) -> "Compare":
    from manyhands.cli import compare
    from manyhands.cli.flags import parse
    from manyhands.export import check_tools

    options = parse(compare.Compare, argv, "manyhands compare", compare.DESCRIPTION)
    check_tools(options.export)
    return options
