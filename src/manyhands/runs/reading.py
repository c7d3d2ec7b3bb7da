"""Reads the folders of runs and studies, for tables, charts and reports. Nothing here writes or imports torch.

A run may still be going on, or may have stopped or been damaged. Everything readable is returned, and ``problems``
names the rest. Only an unusable ``run.json``, or a history that is too large, raises UserError.
"""

import math
import re
import socket
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from heapq import merge
from pathlib import Path, PurePosixPath
from pkgutil import resolve_name
from typing import Literal

import numpy as np

from manyhands.nodes.accounts import trace
from manyhands.runs.files import (
    IgnoredPart,
    check_episode,
    check_evaluation,
    check_ledger,
    check_operations,
    check_partition,
    check_sites,
    clients_row,
    finite,
    history_row,
    read_history,
    read_optional_rows,
    read_part,
    workers_row,
)
from manyhands.runs.folder import (
    CLIENTS,
    EARLY,
    EPISODE,
    LEFT_OUT,
    OPERATIONS,
    SITES,
    WORKERS,
    has_diverged,
    read_record,
)
from manyhands.runs.format import RunRecord, StudyRecord, clock_of, identity
from manyhands.runs.guessing import POOR_RESULT, beats_frequencies, has_rare_class, tells_classes_apart
from manyhands.runs.pace import RunPace, read_pace
from manyhands.utils.config.json_files import Json, read_json
from manyhands.utils.errors import UserError
from manyhands.utils.files import locks
from manyhands.utils.measures import ACCURACY, Measure, primary_metric_of
from manyhands.utils.observations import Observations

_AS_HTML = "manyhands.report.views:run_html"
_AS_SENTENCE = "manyhands.report.builders.run:run_sentence"
"""functions that take a `RunView` and return its display. Reports build on this module, so it finds them by name"""
BASELINE = "single"
OWN_MODELS = "the clients’ own models"
"""the fact ``tested`` of runs in which each client has a model of its own, tested on its own samples"""
NOT_BEGUN, DAMAGED = "not begun", "damaged"
"""the statuses of planned runs without a readable ``run.json``"""
KILLED = "its process was killed, or its machine was shut down"
_NAME_IN_STUDY = re.compile(r"-x\d+-seed\d+-[0-9a-f]{6}")
"""the part that the folder of a run has in its name if a study has made it"""
LEAST_FALL = 0.02
"""the share by which a test loss must fall to show that a model learns"""
LEAST_GAIN = 1e-4
"""of a share, such as an accuracy. Reports write less as 0.00 %"""


def read_present_record(folder: Path) -> Json:
    """Read ``run.json``. If the run's process on this host has died before it could say so, the run has failed."""
    record = read_record(folder / "run.json", "run", RunRecord)
    runs_here = record.get("status") == "running" and record.get("host") == socket.gethostname()
    if not runs_here or locks.has_living_owner(folder):
        return record
    latest = read_record(folder / "run.json", "run", RunRecord)  # it may have ended properly just now
    return record | {"status": "failed", "error": KILLED} if latest == record else latest


@dataclass(frozen=True, kw_only=True, repr=False)
class RunView:
    """The content of a run's folder at the time of reading.

    ``ledger``, ``partition`` and ``evaluation`` are None if their file is missing or damaged.
    """

    folder: Path
    """the folder of the run"""
    record: Json
    """the content of ``run.json``"""
    history: list[Json]
    """one row per evaluation; quantities that are missing or not finite numbers are None"""
    clients: list[Json]
    """in strategies with rounds: the rows of ``clients.jsonl``, with the results of each client"""
    worker_losses: list[Json]
    """in strategies without rounds: the rows of ``workers.jsonl``, with the training loss of each worker"""
    ledger: Json | None
    """the content of ``ledger.json``: the seconds and bytes that each node spent"""
    partition: Json | None
    """the content of ``partition.json``: each worker's samples by class"""
    evaluation: Json | None
    """the content of ``evaluation.json``: the final model's results by class; None without a confusion matrix"""
    problems: tuple[str, ...]
    """a description of each file that is missing or damaged"""
    early: list[Json] = field(default_factory=list)
    """the rows of evaluations within epochs"""
    sites: Json | None = None
    """``sites.json`` of a run at sites"""
    scores_without_matrix: Json | None = None
    """the content of ``evaluation.json`` if the task has too many classes for a confusion matrix"""
    client_metrics: Json = field(default_factory=dict)
    """by the name of a task's own metric: its value for the saved model at each client, or None"""

    @classmethod
    def read(cls, folder: Path | str) -> "RunView":
        """Read a run's folder; raises UserError if ``run.json`` is missing, damaged or of a newer format."""
        folder = Path(folder)
        record = read_present_record(folder)
        problems: list[str] = []
        of_task = [] if "script" in record else problems  # a script keeps its data and its evaluation to itself
        evaluation = read_part(folder / "evaluation.json", check_evaluation, of_task)
        by_class = evaluation if evaluation and "classes" in evaluation else {}
        return cls(
            folder=folder,
            record=record,
            history=read_history(folder / "history.jsonl", problems),
            clients=read_optional_rows(folder / CLIENTS, clients_row, problems),
            worker_losses=read_optional_rows(folder / WORKERS, workers_row, problems),
            early=read_optional_rows(folder / EARLY, history_row, problems),
            ledger=read_part(folder / "ledger.json", check_ledger, problems),
            partition=read_part(folder / "partition.json", check_partition, of_task, "partition"),
            evaluation=by_class if "confusion" in by_class else None,
            scores_without_matrix=by_class if by_class and "confusion" not in by_class else None,
            client_metrics=(evaluation or {}).get("by_client", {}),
            sites=read_part(folder / SITES, check_sites, problems) if (folder / SITES).exists() else None,
            problems=tuple(problems),
        )

    @classmethod
    def without_results(cls, folder: Path, record: Json) -> "RunView":
        """Make the view of a run of which only the ``record`` is known."""
        return cls(
            folder=folder,
            record=record,
            history=[],
            clients=[],
            worker_losses=[],
            ledger=None,
            partition=None,
            evaluation=None,
            problems=(),
        )

    def __repr__(self) -> str:
        return f"<RunView of {self.folder}: {self.strategy}, {self.status}>"

    def _repr_html_(self) -> str:
        html: str = resolve_name(_AS_HTML)(self)
        return html

    @property
    def summary(self) -> str:
        """The result in one sentence."""
        sentence: str = resolve_name(_AS_SENTENCE)(self)
        return sentence.replace("\u00a0", " ")

    @cached_property
    def evaluations(self) -> list[Json]:
        """All evaluations in order of time: the rows of `history`, and the evaluations made during an epoch."""
        return list(merge(self.early, self.history, key=lambda row: finite(row.get("completed")) or 0))

    @property
    def is_script(self) -> bool:
        """Whether a user's own training loop made the run, and not the trainer from a task."""
        return "script" in self.record

    @cached_property
    def pace(self) -> RunPace | None:
        """The speed of a script's hosts; None for other runs."""
        return read_pace(self.folder) if self.is_script else None

    @property
    def ignored(self) -> list[str]:
        """The ``problems`` about what is there, but cannot be used."""
        return [problem for problem in self.problems if isinstance(problem, IgnoredPart)]

    @property
    def name(self) -> str:
        return str(self.record.get("name") or self.folder.name)

    @property
    def status(self) -> str:
        """running, finished, stopped or failed."""
        return str(self.record.get("status", "unknown"))

    @property
    def finished(self) -> bool:
        return self.status == "finished"

    @property
    def outcome(self) -> str:
        """The `status`, but ``diverged`` if the run failed because its loss or weights were no longer finite."""
        return "diverged" if has_diverged(self.record) else self.status

    @property
    def specification(self) -> Json:
        """The options of the run. Its compression is ``eden``, whether or not the record names the default bits."""
        specification = dict(self.record["specification"])
        strategy = specification.get("strategy")
        if isinstance(strategy, dict) and strategy.get("compression") == "eden:2":
            specification["strategy"] = strategy | {"compression": "eden"}
        return specification

    @property
    def given_options(self) -> Json:
        """The `specification` with only one of the batch size and the total batch, because the other follows."""
        specification = self.specification
        follows = "batch_size" if specification.get("total_batch") else "total_batch"
        return {name: value for name, value in specification.items() if name != follows}

    @property
    def at_clients(self) -> Json:
        """The last row of ``clients``, with the final results of each client; empty if there is none."""
        return self.clients[-1] if self.clients else {}

    @property
    def source(self) -> str:
        """A digest of the run's data, model and corrections; empty for a script's run, or one that has not begun."""
        source = self.record.get("source")
        return identity(None, source, self.record.get("corrections", ())) if source else ""

    @property
    def behaviour(self) -> Observations:
        """What was observed of the run's model."""
        observations: Observations = self.record.get("source", {}).get("behaviour", {})
        return observations

    @property
    def nodes(self) -> list[Json]:
        """``{"rank", "role", "samples"}`` of every node."""
        return list(self.record.get("nodes", []))

    @property
    def strategy(self) -> str:
        return str(self.specification["strategy"]["name"])

    @property
    def workers(self) -> int:
        return int(self.specification["workers"])

    @property
    def seed(self) -> int:
        return int(self.specification.get("seed", 0))

    @property
    def partition_text(self) -> str:
        """The partition of the samples, e.g. ``dirichlet:0.1``."""
        return str(self.specification.get("partition") or "iid")

    @property
    def stragglers(self) -> str:
        """The simulated stragglers with their factors, e.g. ``0:4+3:2``; empty if there are none."""
        return "+".join(self.specification["cluster"].get("slow", []))

    @property
    def faults(self) -> str:
        """The injected faults, e.g. ``sign-flip:0.2+drop-out:0.1``; empty if there are none."""
        return "+".join(self.specification.get("faults", []))

    @property
    def facts(self) -> dict[str, float | str]:
        """Properties of the strategy that were computed before the run, e.g. ``{"spectral_gap": 0.12}``."""
        facts = self.record.get("facts", {})
        return {key: value for key, value in facts.items() if isinstance(value, str) or finite(value) is not None}

    @property
    def has_own_models(self) -> bool:
        """Whether the metrics are means over models of the clients, each tested on its client's samples."""
        return self.facts.get("tested") == OWN_MODELS

    @property
    def headline(self) -> Measure:
        """The first metric of the task, by which runs are compared."""
        return primary_metric_of(self.record)

    @property
    def acts(self) -> bool:
        """Whether the workers make their own data, by acting in environments."""
        return any("environment_steps" in row for row in self.history)

    @property
    def mesh(self) -> tuple[int, int, int]:
        """The number of workers along the axes data, pipeline and tensor (`manyhands.learner.mesh`)."""
        sizes = dict(re.findall(r"(\w+)=(\d+)", str(self.facts.get("mesh"))))
        data, pipeline, tensor = (int(sizes.get(axis, 1)) for axis in ("data", "pipeline", "tensor"))
        known = data * pipeline * tensor == self.workers
        return (data, pipeline, tensor) if known else (self.workers, 1, 1)

    @property
    def warnings(self) -> list[str]:
        """Why the training was likely to diverge, as far as that was known before it."""
        return list(self.record.get("warnings", []))

    @cached_property
    def spans(self) -> dict[int, list[trace.Span]]:
        """What each node did over time, by rank; empty if ``trace.json`` is missing, as in old runs, or damaged."""
        try:
            return trace.decode(read_json(self.folder / "trace.json"))
        except UserError:
            return {}

    @cached_property
    def operations(self) -> Json | None:
        """What each node does, for `manyhands.report.findings.play`; None if it was not recorded or is damaged."""
        return read_part(self.folder / OPERATIONS, check_operations, [])

    @cached_property
    def episode(self) -> Json | None:
        """What the final policy does, for tasks whose workers act; None if it was not recorded or is damaged."""
        return read_part(self.folder / EPISODE, check_episode, [])

    @property
    def clock(self) -> str:
        """The clock that measures ``seconds``: ``simulated`` or ``real``."""
        if self.ledger is not None:
            return str(self.ledger["clock"])
        return clock_of(self.record)


class RunPath(Path):
    """The folder of a run. It is a ``Path``, and a notebook displays it as the run's results."""

    @property
    def summary(self) -> str:
        """The result in one sentence."""
        return RunView.read(self).summary

    @property
    def history(self) -> list[Json]:
        """The results, with one row per evaluation. To read the other files in the folder, use `RunView`."""
        return RunView.read(self).history

    def _repr_html_(self) -> str | None:
        try:
            return RunView.read(self)._repr_html_()
        except UserError:  # such as run / "model.safetensors"
            return None


@dataclass(frozen=True, kw_only=True)
class StudyView:
    """The content of a study's folder: ``record`` is ``study.json``, and ``folders`` are its runs in order."""

    folder: Path
    record: Json
    folders: tuple[Path, ...]

    @classmethod
    def read(cls, folder: Path) -> "StudyView":
        """Read a study's folder; raises UserError if ``study.json`` is missing, damaged or of a newer format."""
        folder = Path(folder)
        record = read_record(folder / "study.json", "study", StudyRecord)
        runs = record["runs"]
        if not all(map(_is_below, runs)):
            raise UserError(f"{folder / 'study.json'} is damaged: its 'runs' must list folders inside it")
        return cls(folder=folder, record=record, folders=tuple(folder / run for run in runs if (folder / run).exists()))

    @property
    def name(self) -> str:
        return str(self.record.get("name") or self.folder.name)

    @property
    def about(self) -> str:
        """What readers of a report must know, such as how the learning rates were chosen."""
        return str(self.record.get("about") or "")

    @property
    def target(self) -> float | None:
        """The value of the headline to which reports measure the time, if the study has one."""
        return finite(self.record.get("target"))

    @property
    def planned(self) -> list[Path]:
        """The folders of all its runs, whether or not they exist."""
        return [self.folder / name for name in self.record["runs"]]

    @property
    def copied(self) -> list[Path]:
        """The runs that were copied into the folder from another study.

        A study of an earlier release has none, because it has not marked the runs that it leaves out.
        """
        return self.unclaimed if self.record.get("marks_left_out") else []

    @property
    def unclaimed(self) -> list[Path]:
        """The runs in the folder that some study has made, and that this one has neither planned nor left out."""
        others = {record.parent for record in self.folder.glob("*/run.json")} - set(self.planned)
        of_studies = [run for run in sorted(others) if _NAME_IN_STUDY.search(run.name)]
        return [run for run in of_studies if not run.with_name(run.name + LEFT_OUT).exists()]


def condition(specification: Json) -> str:
    """The partition, the faults and the slow workers of a run, e.g. ``dirichlet:0.1, slow 0:4``."""
    faults, slow = "+".join(specification.get("faults", [])), "+".join(specification["cluster"].get("slow", []))
    return ", ".join(filter(None, [specification.get("partition", "iid"), faults, slow and f"slow {slow}"]))


def find_runs(path: Path, *, with_copied: bool = False) -> list[Path]:
    """The run folders at ``path``: the folder itself, the runs of a study in their order, or all runs inside, sorted.

    ``with_copied`` adds the runs that were `StudyView.copied` into a study. Raises UserError if there are none.
    """
    path = Path(path)
    if not path.is_dir():
        raise UserError(f"{path} is not a folder: give the folder of a run or a study")
    if (path / "run.json").exists():
        return [path]
    if (path / "study.json").exists():
        study = StudyView.read(path)
        runs = [*study.folders, *study.copied] if with_copied else list(study.folders)
    else:
        runs = sorted(record.parent for record in path.rglob("run.json"))
    if not runs:
        raise UserError(
            f"there is no run in {path}: the folder of a run contains run.json, that of a study study.json; "
            f"`manyhands compare --out {path}` creates some"
        )
    return runs


def final(run: RunView, quantity: str) -> float | None:
    """The value for the saved model, e.g. ``test_accuracy``; None if it is missing or not a finite number.

    That is the last evaluation, unless the run has kept the best on validation data. The test set selects nothing.
    """
    if not run.history:
        return None
    row = kept_row(run.record, run.history) if quantity.startswith(("test_", "validation_")) else run.history[-1]
    return row.get(quantity)


def is_validated(run: RunView) -> bool:
    """Whether the run has validation data."""
    return bool(run.history) and "validation_loss" in run.history[0]


def kept_row(record: Json, history: list[Json]) -> Json:
    """The row of the weights that a run has saved."""
    return next((row for row in history if "kept" in record and row["completed"] == record["kept"]), history[-1])


def seconds(run: RunView) -> float | None:
    """Seconds on the cluster's clock until the last evaluation; without a history, the total in the ledger."""
    if run.history:
        return final(run, "seconds")
    return None if run.ledger is None else float(run.ledger["seconds"])


def guessed(run: RunView) -> float:
    """The test accuracy of a model that always answers with the most frequent class; 0 if the run has no classes."""
    samples = [sum(row) for row in run.evaluation["confusion"]] if run.evaluation else []
    return max(samples) / sum(samples) if any(samples) else 0.0


def has_learned_nothing(run: RunView) -> bool:
    """Whether the final model is no better than guessing or, without classes, than the untrained one.

    An accuracy must exceed `guessed` by two standard errors. Any other metric must improve by 1 %. A rising share must
    also gain `LEAST_GAIN`. A model whose test loss has clearly fallen has learned, whatever its metric says.
    """
    headline, score = run.headline, final(run, run.headline.key)
    if score is None or not run.finished or _knows_rare_class(run) or _loss_has_fallen(run):
        return False
    if headline == ACCURACY and run.evaluation and 0 < (chance := guessed(run)) < 1:
        tested = sum(map(sum, run.evaluation["confusion"]))
        return score < min(1.0, chance + 2 * math.sqrt(chance * (1 - chance) / tested))
    start = run.history[0].get(headline.key) if run.history[0]["seconds"] == 0 and len(run.history) > 1 else None
    if start is None:
        return False
    if not headline.higher_is_better:
        return bool(start - score <= 0.01 * abs(start))
    return bool(score - start <= max(0.01 * abs(start), LEAST_GAIN if headline.share else 0.0))


def _loss_has_fallen(run: RunView) -> bool:
    """Whether the test loss has clearly fallen; with classes, to below that of guessing by their frequencies."""
    first, last = run.history[0].get("test_loss"), final(run, "test_loss")
    if run.history[0]["seconds"] != 0 or first is None or last is None or first - last <= LEAST_FALL * abs(first):
        return False
    return not run.evaluation or beats_frequencies(last, np.array(run.evaluation["confusion"], ndmin=2).sum(axis=1))


def _knows_rare_class(run: RunView) -> bool:
    """Whether a class is so rare that the accuracy says little, and the model is better than guessing in other ways."""
    if not run.evaluation:
        return False
    confusion = np.array(run.evaluation["confusion"], dtype=float, ndmin=2)
    counts = confusion.sum(axis=1)
    if not has_rare_class(counts) or any(warning.startswith(POOR_RESULT) for warning in run.warnings):
        return False
    knows_classes = tells_classes_apart(confusion.diagonal(), counts, confusion.sum(axis=0))
    return knows_classes or beats_frequencies(final(run, "test_loss"), counts)


def node_accounts(run: RunView) -> list[Json]:
    """Return the entry of each node in the ledger; nothing without a ledger."""
    return list(run.ledger["nodes"]) if run.ledger else []


def worker_accounts(run: RunView) -> list[Json]:
    """Return the `node_accounts` of the workers."""
    return [node for node in node_accounts(run) if node["role"] == "worker"]


def bytes_per_worker(run: RunView, direction: Literal["sent", "received"] = "sent") -> float | None:
    """Mean over the workers, without servers; None without a ledger."""
    workers = worker_accounts(run)
    return sum(node[f"bytes_{direction}"] for node in workers) / len(workers) if workers else None


BANDWIDTH_WORDS = "the bytes sent, divided by the time of the exposed and hidden communication, without waiting"


def bandwidth(accounts: Iterable[Json]) -> float | None:
    """Return the `BANDWIDTH_WORDS` (bytes/s), for these entries of ledgers together; None if they have sent nothing."""
    sent = seconds = 0.0
    for account in accounts:
        sent += account["bytes_sent"]
        seconds += sum(account["seconds"].get(f"{kind}_communication", 0.0) for kind in ("exposed", "hidden"))
    return sent / seconds if sent and seconds else None


def staleness(run: RunView) -> dict[int, int]:
    """The number of updates by staleness, in ascending order: how many versions old the weights were.

    Empty without a ledger and for strategies without stale updates.
    """
    counts: Counter[int] = Counter()
    for node in node_accounts(run):
        counts.update({int(versions): count for versions, count in (node.get("staleness") or {}).items()})
    return dict(sorted(counts.items()))


@dataclass(frozen=True)
class TimeShares:
    """The shares of the workers' time on the run's clock; they add up to 1."""

    compute: float
    communication: float
    waiting: float
    compression: float
    acting: float

    @property
    def in_communication(self) -> float:
        """(exposed communication + waiting) / all of this time."""
        return self.communication + self.waiting


def time_shares(run: RunView) -> TimeShares | None:
    """The shares of compute, acting, compression, exposed communication and waiting in the time of all workers.

    Hidden communication happens during compute, and evaluation is not on the clock, so neither has a share. None if
    there is no ledger, or no time in it.
    """
    parts = ("compute", "exposed_communication", "waiting", "compression", "acting")
    sums = [sum(float(node["seconds"].get(part, 0)) for node in worker_accounts(run)) for part in parts]
    total = sum(sums)
    return TimeShares(*[part / total for part in sums]) if total > 0 else None


def work(run: RunView) -> float | None:
    """The samples that all workers have trained on, or their steps in environments; None if they were not counted."""
    return final(run, "environment_steps" if run.acts else "samples") or None


def epoch_size_ratio(run: RunView, other: RunView) -> float:
    """How many times as many samples an epoch of the run has as one of the other run.

    It is 1 if that is unknown, or if they differ by no more than the padding of the workers' parts.
    """
    ours, theirs, our_epochs, their_epochs = work(run), work(other), final(run, "epoch"), final(other, "epoch")
    if not (ours and theirs and our_epochs and their_epochs):
        return 1.0
    ratio = (ours / our_epochs) / (theirs / their_epochs)
    return 1.0 if math.isclose(ratio, 1, rel_tol=0.01) else ratio


def throughput(run: RunView, baseline: RunView) -> float | None:
    """The speedup: the samples per second of this run, relative to those of the baseline.

    That is T₁ / Tₙ for the same number of samples. Each run counts as a whole, because its first epoch may have fewer
    exchanges than the others. None if the clocks differ, if no time passed, or if they learn from acting by different
    algorithms, which compute more or less for each step.
    """
    if run.clock != baseline.clock or run.facts.get("algorithm") != baseline.facts.get("algorithm"):
        return None
    ours, theirs = final(run, "epoch"), final(baseline, "epoch")
    if ours is None or theirs is None:  # a script need not say how long an epoch is
        rate, single_rate = _work_per_second(run), _work_per_second(baseline)
        return rate / single_rate if rate and single_rate else None
    single, many = seconds(baseline), seconds(run)
    if not (ours and theirs and single and many):
        return None
    return epoch_size_ratio(run, baseline) * (ours / theirs) * single / many


def samples_per_second(run: RunView) -> float | None:
    """The samples, or steps in environments, of all workers per second of simulated or measured time."""
    return _work_per_second(run) or (run.pace.samples_per_second if run.pace else None)


def _work_per_second(run: RunView) -> float | None:
    samples, time = work(run), seconds(run)
    return samples / time if samples and time else None


def efficiency(run: RunView, baseline: RunView) -> float | None:
    """The `throughput` divided by the number of workers: 1 is ideal."""
    value = throughput(run, baseline)
    return None if value is None else value / run.workers


def _is_below(path: str) -> bool:
    pure = PurePosixPath(path)
    return not pure.is_absolute() and ".." not in pure.parts
