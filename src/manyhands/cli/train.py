"""``manyhands train``: train one model with one strategy."""

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from manyhands.cli.export import Format, check_formats, export, show_viewers
from manyhands.cli.parser.flags import FLAT, Output, check_no_augment, parse
from manyhands.cli.parser.reader import value_of
from manyhands.runs.folder import SITES, RunFolder, new_run_path, read_record
from manyhands.runs.format import LedgerRecord, RunRecord, SitesRecord, clock_of
from manyhands.runs.memory import peak_bytes
from manyhands.runs.run_summary import RunSummary
from manyhands.strategies import STRATEGIES, Strategy
from manyhands.trainer.options.cluster import Simulated, Sites
from manyhands.trainer.options.specification import (
    Specification,
    own_code,
    read_specification,
    usual_optimizer,
    without_batch_size,
)
from manyhands.utils.bounds import NotNegative
from manyhands.utils.config.json_files import read_json
from manyhands.utils.config.units import format_count, format_size
from manyhands.utils.errors import UserError
from manyhands.utils.processes import launcher, shell
from manyhands.utils.processes.output import dropped_if_lost
from manyhands.utils.processes.signals import ignore_repeated_termination, termination_postponed
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import split_name

PROG = "manyhands train"
DESCRIPTION = """Train one model with one strategy, on simulated workers, on real processes, or at sites.

Writes a folder of results. If --out has this run already, the command continues it, so you can repeat it until it
succeeds. With more --epochs or --rounds, a finished run goes on.

A strategy, cluster or optimizer takes its options after its name, as in --strategy gossip:topology=complete, or as
flags, as in --strategy.topology complete. This help shows those of the chosen ones; try --strategy gossip --help."""


@dataclass(frozen=True, kw_only=True)
class Train:
    """The options of ``manyhands train``."""

    first = (
        "--task --strategy --workers --epochs --rounds --batch-size --lr --partition --cluster --network --out --resume"
    )
    examples = (
        "manyhands train --task mnist-mini/cnn --strategy local-sgd:period=8",
        "manyhands train --task mine.py:task --cluster processes --workers 2",
        "manyhands train --strategy gossip --help",
    )

    specification: Specification = field(metadata=FLAT)
    from_: Path | None = None
    """start a new run with the options in this run.json or run folder. Options that you add replace the stored ones"""
    resume: Path | None = None
    """continue the stopped run in this folder, with its stored options"""
    replay: Path | None = None
    """repeat the real run in this folder as a simulation, with the same order of messages and the same crashes. For a
    run at sites, --task must have the data of all sites"""
    trust: bool = False
    """allow --from, --resume or --replay to run the Python files of the stored run, such as its task or strategy"""
    unchanged: bool = False
    """let --resume go on although your code or a file that it reads has changed"""
    grace: NotNegative = 5.0
    """seconds for which a run may continue after SIGTERM, to reach its next checkpoint. A simulation that has not
    saved its last evaluation always continues to the next one"""
    export: tuple[Format, ...] = ()
    """also write the run for these tools, or its model as a .pth file; see manyhands export"""
    output: Output = field(default_factory=Output, metadata=FLAT)


def parse_specification(argv: Sequence[str], prog: str, description: str, start: Specification | None = None) -> Train:
    """Read the options of a run; those that are not given have the values of ``start``."""
    named = split_name(value_of(argv, "--strategy", start.strategy.name if start else ""))[0]
    strategy = STRATEGIES.get(STRATEGIES.load(named), Strategy)
    optimizer = (start and start.optimizer) or usual_optimizer(value_of(argv, "--task"), strategy)
    if start and split_name(value_of(argv, "--optimizer", optimizer.name))[0] != optimizer.name:
        start = replace(start, lr=None)  # another optimizer needs another learning rate
    if start and value_of(argv, "--batch-size", ""):
        start = replace(start, total_batch=None)
    elif start and (start.total_batch or value_of(argv, "--total-batch", "")):
        start = without_batch_size(start)
    default = Train(specification=start) if start else None
    return parse(Train, argv, prog, description, default=default, usual={"optimizer": optimizer})


def run(argv: Sequence[str]) -> int:
    saved = value_of(argv, "--from", "")
    trust = "--trust" in argv
    start = read_specification(_record_of(Path(saved)), trust=trust) if saved else None
    training = parse_specification(argv, PROG, DESCRIPTION, start)
    check_formats(training.export)
    if resume := training.resume:
        only_memory = Specification(cluster=Simulated(memory=_memory(training)))
        if training.specification != only_memory or training.output.out or saved:
            has_length = training.specification.epochs or training.specification.rounds
            longer = f". To make this run longer, also add --out {resume}" if has_length else ""
            raise UserError(
                "--resume continues a run as it was: remove the options of a new run, or start one with them and "
                f"--from {resume}{longer}"
            )
        return _train(read_specification(RunFolder(resume), trust=trust), training, resume=resume)
    if training.unchanged:
        raise UserError("--unchanged is for a stored run: add --resume FOLDER")
    if replay := training.replay:
        at_sites = RunFolder(replay).read_run()["specification"]["cluster"]["name"] == Sites.name
        with_data = value_of(argv, "--task", "") if at_sites else ""  # the server's task need not have any
        specification = read_specification(RunFolder(replay), trust=trust, task=with_data)
        if (task := value_of(argv, "--task", specification.task)) != specification.task:
            raise UserError(f"{replay} is a run of {specification.task}, so it cannot be replayed with {task}")
        if training.specification != Specification(task=training.specification.task) or saved:
            raise UserError("--replay repeats a run as it was: remove the options of a new run")
        return _train(specification, training, replay=replay)
    check_no_augment(argv, [training.specification.task], training.output.data_dir)
    repeated = _record_of(Path(saved)) if training.specification == start else None
    return _train(training.specification, training, repeated=repeated)


def _record_of(path: Path) -> Path:
    """The ``run.json`` of a folder; a file can have any name."""
    if path.suffix.lower() in (".yaml", ".yml"):
        raise UserError(f"--from takes a run.json: load {path} in Python, and call train(Specification(**config))")
    is_file = os.path.isfile(path) or (path.suffix.lower() == ".json" and not os.path.isdir(path))
    return path if is_file else path / "run.json"


def _memory(training: Train) -> str:
    """``--memory``, the one option that a run can change when it is resumed."""
    cluster = training.specification.cluster
    return cluster.memory if isinstance(cluster, Simulated) else ""


def _train(
    specification: Specification,
    training: Train,
    *,
    resume: Path | None = None,
    replay: Path | None = None,
    repeated: Path | None = None,
) -> int:
    from manyhands import lab
    from manyhands.studies.progress import watching
    from manyhands.tasks.registry import load_task

    output, trust = training.output, training.trust
    out = resume or output.out or new_run_path(Path("runs"), specification.strategy.name)
    if _has_finished(RunFolder(out), specification) and not (output.quiet or output.json):
        print(f"{out} is finished already")
    if launcher.is_launched() and specification.cluster.clock == "simulated":
        terminal.warn(["each process of the launcher simulates a whole run: add --cluster processes to share one"])
    if launcher.is_launched():
        ignore_repeated_termination()
    with (
        dropped_if_lost(),
        termination_postponed(training.grace, RunFolder(out).checkpoints),
        terminal.silenced(not _speaks(specification)),
        watching(1, summary=RunSummary()) as watcher,
        watcher.run(specification.strategy.name, specification) as observer,
    ):
        try:
            if resume:
                folder = lab.resume(
                    resume,
                    data_dir=output.data_dir,
                    observer=observer,
                    trust=trust,
                    memory=_memory(training),
                    unchanged=training.unchanged,
                )
            elif replay:
                task = None
                if isinstance(specification.cluster, Sites):
                    task = load_task(specification.task, output.data_dir, augment=specification.augment)
                folder = lab.replay(
                    replay, task=task, out=out, data_dir=output.data_dir, observer=observer, trust=trust
                )
            else:
                folder = lab.train(specification, out=out, data_dir=output.data_dir, observer=observer)
        except KeyboardInterrupt as stop:
            raise KeyboardInterrupt(how_to_resume(str(stop))) from None
    if folder != Path():  # of all processes under torchrun only the lead has one
        if repeated:
            _warn_if_corrected(repeated, folder)
        _show(folder, output, export([folder], training.export, folder.parent))
    return 0


def _has_finished(run: RunFolder, specification: Specification) -> bool:
    """Whether the folder has a finished run, and the command states no other length for it."""
    if not run.is_finished():
        return False
    stored = run.read_run()["specification"]
    return specification.epochs in (None, stored.get("epochs")) and specification.rounds in (None, stored.get("rounds"))


def _warn_if_corrected(original: Path, folder: Path) -> None:
    """Say why a run may differ from the one that it has repeated, whose record is in the file ``original``."""
    from manyhands.runs.corrections import corrections_in_words

    is_other_run = original.resolve() != (folder / "run.json").resolve()
    if is_other_run and (change := corrections_in_words(read_record(original, "run", RunRecord))):
        original = original.parent if original.name == "run.json" else original
        terminal.warn([f"the results may differ from those of {original}, because {change}"], always=True)


def _speaks(specification: Specification) -> bool:
    """Whether this process shows the progress; under torchrun only the lead does."""
    from manyhands.clusters.processes.start.worker_process import ProcessRank

    workers, servers = range(specification.size), range(specification.size, specification.nodes)
    place = ProcessRank.of_torchrun()
    return place is None or place.rank == specification.strategy.coordinators(workers, servers)[0]


def how_to_resume(folder: str) -> str:
    """The command that continues a stopped run; empty if there is nothing to continue from."""
    run = RunFolder(Path(folder))
    if not folder or not run.checkpoints():
        return ""
    trust = ["--trust"] if own_code(run.read_run()) else []
    return f"continue with: {shell.join(['manyhands', 'train', '--resume', folder, *trust])}"


def _told(change: Mapping[str, Any], clock: str) -> str:
    """Who has crashed or returned, in one line."""
    from manyhands.report.numbers import timed

    who = ", ".join(map(str, change["crashed"]))
    news = f"worker {who} crashed" if who else "workers have returned"
    if "waited" in change:
        news += f", and the others waited for {timed(change['waited'], clock)}"
    away = ", ".join(map(str, change["away"]))
    return f"after {change['step']} steps: {news}{f'; away: {away}' if away else ''}"


def _untested(run: RunFolder, row: Mapping[str, Any]) -> list[str]:
    """The sites that were away at the evaluation of a row, or do not share their metrics."""
    sites = [site for site in read_json(run.path / SITES, SitesRecord)["sites"] if site["state"] != "open"]
    return [site["name"] for site in sites if site.get("test", {}).get("completed") != row["completed"]]


def _measured_memory(run: RunFolder) -> str:
    """What the largest real process has needed, beside what the ledger has computed for it."""
    nodes = read_json(run.path / "ledger.json", LedgerRecord)["nodes"] if (run.path / "ledger.json").exists() else []
    for where, words in (("gpu", "on a GPU"), ("process", "in a process, with Python and torch")):
        if peak := max((node.get("peak_memory", {}).get(where, 0) for node in nodes), default=0):
            computed = max(map(peak_bytes, nodes))
            return f"peak memory: measured {format_size(peak)} {words}; computed {format_size(computed)} for training"
    return ""


def _saved_nothing(specification: Mapping[str, Any]) -> str:
    """Say that the workers have sent decompressed updates, and how a quantisation avoids that."""
    compression, workers = specification["strategy"]["compression"], specification["workers"]
    line = f"{compression} saves no bytes with {workers} workers, so they sent the decompressed updates"
    name, _, options = compression.partition(":")
    if name not in ("int8", "e3m0", "qsgd"):
        return line
    separator = "," if options else ":"
    return f"{line}: try --strategy.compression {compression}{separator}reduce=slices"


def _length(row: Mapping[str, Any], specification: Mapping[str, Any]) -> str:
    """Say how far a run was at a row: in rounds if it has any, and in epochs unless it was given rounds."""
    epochs = "1 epoch" if row["epoch"] == 1 else f"{row['epoch']:.4g} epochs"
    if row.get("round") is None:
        return epochs
    rounds = format_count(row["round"], "round")
    return rounds if specification.get("rounds") else f"{rounds} ({epochs})"


def _show(folder: Path, output: Output, viewers: dict[str, str]) -> None:
    from manyhands.report.findings.shared_cores import about_shared_cores
    from manyhands.report.findings.summary import guarantee
    from manyhands.report.numbers import measured, network, network_of, timed
    from manyhands.report.results.clients import in_words
    from manyhands.runs.client_models import CLIENT_MODELS, INDEX
    from manyhands.runs.guessing import FOR_RARE_CLASSES
    from manyhands.runs.reading import RunView, kept_row
    from manyhands.tasks.names import is_table
    from manyhands.utils.measures import ACCURACY, primary_metric_of

    run = RunFolder(folder)
    last, record = run.read_last_row(), run.read_run()
    row = kept_row(record, run.read_history())
    if output.json:
        content = {"folder": str(folder), "facts": record["facts"], "warnings": record.get("warnings", [])}
        content["reached"] = record.get("reached")
        content |= {part: record[part]["chosen"] for part in ("device", "precision") if part in record}
        print(json.dumps(content | row | ({"viewers": viewers} if viewers else {})))
        return
    if not output.quiet:
        if record["hardware"]["accelerator"] and "device" in record:
            print(f"device {record['device']['chosen']}, {record['device']['why']}")
        if record["specification"]["precision"] == "auto":
            print(f"precision {record['precision']['chosen']}, {record['precision']['why']}")
        headline, clock = primary_metric_of(record), clock_of(record)
        found: dict[str, str] = {headline.name: measured(headline, row[headline.key])}
        found |= {} if row["test_loss"] is None else {"loss": f"{row['test_loss']:.4f}"}
        told = ", ".join(f"{name} {value}" for name, value in found.items())
        link = network_of(record["specification"]["cluster"])
        at = "" if link in ("", network(Simulated.bandwidth)) else f" at {link}"
        print(f"test {told} after {_length(row, record['specification'])}, {timed(row['seconds'], clock)}{at}")
        if others := [metric for metric in FOR_RARE_CLASSES if metric != headline and metric.key in row]:
            others += [ACCURACY] if headline.key != ACCURACY.key and ACCURACY.key in row else []
            print("test " + ", ".join(f"{metric.name} {measured(metric, row[metric.key])}" for metric in others))
            if is_table(task := record["specification"]["task"]) and "weights=" not in task:
                print("to predict a rare class more often, add weights=balanced to the task")
        if headline.validation_key in row:
            best = ""
            if "kept" in record:
                best = f"; the run has saved these weights, the best in {_length(last, record['specification'])}"
            print(f"validation {headline.name} {measured(headline, row[headline.validation_key])}{best}")
        if record["specification"]["cluster"]["name"] == Sites.name and (without := _untested(run, last)):
            print(f"the last evaluation lacks the test samples of {', '.join(without)}")
        if record["clock"] == "real" and (memory := _measured_memory(run)):
            print(memory)
        if record["clock"] == "real" and (shared := about_shared_cores([RunView.read(folder)])):
            print(terminal.wrapped(shared[0].replace("\u00a0", " ")))
        if (folder / INDEX).exists():
            print(f"each client's own model is in {folder / CLIENT_MODELS}; model.safetensors has what they share")
        for change in record.get("changes", []):
            print(_told(change, clock))
        if "changes" not in record and any(fault.startswith("crash:") for fault in record["specification"]["faults"]):
            print("no worker has crashed: the training ended before")
        if (reached := record.get("reached")) is not None:
            target = measured(headline, record["specification"]["until"])
            print(f"the target of {target} was {'' if reached else 'not '}reached")
        if replies := in_words([last]):
            print(replies)
        if (row.get("figures") or {}).get("uncompressed"):
            print(_saved_nothing(record["specification"]))
        if overflows := (last.get("figures") or {}).get("overflows"):
            print(f"steps skipped because a gradient overflowed in fp16, summed over all workers: {overflows:,.0f}")
        if "epsilon" in (facts := record["facts"]):
            earlier = f", with {facts['earlier_rounds']} rounds of --pretrained" if "earlier_rounds" in facts else ""
            print(f"{facts.get('privacy_unit', 'client')}-level differential privacy with {guarantee(facts)}{earlier}")
        show_viewers(viewers)
    print(folder)
