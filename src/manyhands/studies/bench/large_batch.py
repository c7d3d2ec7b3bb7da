"""Accuracy after a fixed number of epochs by total batch size, with several rules that scale the learning rate.

With a larger batch, an epoch has fewer steps. The linear rule multiplies the learning rate by the same factor (Goyal et
al. 2017, https://arxiv.org/abs/1706.02677), the square-root rule by its root (Krizhevsky 2014,
https://arxiv.org/abs/1404.5997). A warm-up avoids harm from the first large steps.
"""

import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import fmean

from manyhands import lab
from manyhands.optim.schedule import LrScaling, lr_scale
from manyhands.report.cells import Label
from manyhands.report.results.status import about_unfinished, status_of
from manyhands.runs.reading import RunView, final
from manyhands.runs.statistics import difference
from manyhands.studies.bench.results import BenchFolder, ResultColumn, ResultTable, Row, Spread, number, percent
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Task
from manyhands.trainer.callback import Observer
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError, UserError

Show = Callable[[str, Specification], AbstractContextManager[Observer | None]]
"""shows the progress of a run with this label"""

COLUMNS = (
    ResultColumn("rule", "Rule", short="rule").means("How the learning rate depends on the batch size."),
    ResultColumn("total", "Total batch", short="total\nbatch").means(
        "B = n · b, samples in a step of n workers with b each."
    ),
    ResultColumn("workers", "Workers", short="workers").means("n = B / b."),
    ResultColumn("lr", "Learning rate", short="learning\nrate").means(
        "none: η, as for one worker. linear: n · η. sqrt: √n · η. With a warm-up, it rises linearly from η."
    ),
    ResultColumn("steps", "Steps per epoch", short="steps/\nepoch").means("⌈N / B⌉ for N training samples."),
    ResultColumn("accuracy", "Test accuracy", short="test accuracy", spread=True, unit="share").means(
        "At the last evaluation, never the best of several. Mean over seeds with its 95 % interval, "
        "t(0.975; n − 1) · s / √n for n seeds with standard deviation s."
    ),
    ResultColumn("loss", "Test loss", short="test loss", spread=True).means(
        "Like the accuracy: mean and 95 % interval."
    ),
    ResultColumn("failed", "Diverged", short="diverged").means(
        "Seeds whose loss became infinite or NaN. Means skip them."
    ),
)


@dataclass(frozen=True, kw_only=True)
class LargeBatchRun:
    """One run of the benchmark."""

    rule: LrScaling
    specification: Specification

    @property
    def workers(self) -> int:
        return self.specification.size

    @property
    def total(self) -> int:
        """Samples in a step of all workers."""
        return self.workers * self.specification.batch_size

    @property
    def name(self) -> str:
        return f"{self.rule}-batch-{self.total}-seed-{self.specification.seed}"


def plan_runs(
    base: Specification, totals: Sequence[int], rules: Sequence[LrScaling], warm_up: float, seeds: Sequence[int]
) -> list[LargeBatchRun]:
    """All combinations. Each worker has the batch size of ``base``. The rule ``none`` has no warm-up.

    With one worker, all rules are the same, so there is only one such run per seed. Raises UserError if a total is not
    a multiple of the batch size.
    """
    batch = base.batch_size
    for total in totals:
        if total < batch or total % batch:
            raise UserError(
                f"--total-batch-size {total}: must be a multiple of --batch-size {batch}, the batch of one worker"
            )
    runs = []
    for seed, total, rule in product(dict.fromkeys(seeds), dict.fromkeys(totals), dict.fromkeys(rules)):
        if total == batch and rule != rules[0]:
            continue
        scaled = rule != "none" and total > batch
        specification = replace(
            base,
            workers=total // batch,
            seed=seed,
            lr_scaling=rule if scaled else "none",
            warm_up=warm_up if scaled else 0.0,
            evaluate_every=base.total,
        )
        runs.append(LargeBatchRun(rule=rule, specification=specification))
    return runs


def prepare(runs: Sequence[LargeBatchRun], task: Task | None, data_dir: Path | None) -> Task:
    """Check all runs before the first one starts. Returns their task."""
    specification = runs[0].specification
    task = task or load_task(specification.task, data_dir, augment=specification.augment)
    if not task.classes:
        raise UserError(f"{task.name} has no accuracy, which this benchmark measures")
    samples = specification.samples or len(task.train)
    for run in runs:
        if run.total > samples:
            raise UserError(f"--total-batch-size {run.total} is more than the {samples} training samples")
        lab.prepare(run.specification, task)
    return task


def measure_large_batches(bench: BenchFolder, runs: Sequence[LargeBatchRun], task: Task, show: Show) -> None:
    """Train all runs, each in its own run folder. Adds a table to the result, which grows with every run."""
    first = runs[0].specification
    samples = first.samples or len(task.train)
    words = (
        f"After {first.total} epochs of {samples:,} training samples. All runs see the same number of samples; with a "
        f"larger batch, they take fewer steps. Each worker has a batch of {first.batch_size}."
    )
    if warm_up := max(run.specification.warm_up for run in runs):
        words += f" A higher learning rate has a warm-up until epoch {warm_up:g}."
    words += f" Seeds: {', '.join(dict.fromkeys(str(run.specification.seed) for run in runs))}."
    earlier_tables, earlier_sentences = bench.result.tables, bench.result.sentences
    done: list[tuple[LargeBatchRun, RunView]] = []
    for run in runs:
        path = bench.run_path(run.name)
        try:
            with show(run.name, run.specification) as observer:
                lab.train(run.specification, task=task, out=path, observer=observer, quiet=True)
        except RunError:  # diverged
            if not (path / "run.json").exists():
                raise
        shutil.rmtree(path / "checkpoints", ignore_errors=True)  # nobody resumes these runs
        done.append((run, RunView.read(path)))
        rows = _rows(done, samples)
        table = ResultTable(
            key="large_batch", title="Accuracy by total batch size", words=words, columns=COLUMNS, rows=rows
        )
        bench.result.tables = [*earlier_tables, table]
        bench.result.sentences = [*earlier_sentences, *_sentences(rows, done)]


def _rows(done: Sequence[tuple[LargeBatchRun, RunView]], samples: int) -> list[Row]:
    rules = dict.fromkeys(run.rule for run, _ in done)
    totals = sorted({run.total for run, _ in done})
    rows: list[Row] = []
    for rule, total in product(rules, totals):
        group = [pair for pair in done if pair[0].total == total and (pair[0].rule == rule or pair[0].workers == 1)]
        if not group:
            continue
        run = group[0][0]
        finished = [view for _, view in group if view.finished]
        rows.append(
            {
                "rule": rule,
                "total": total,
                "workers": run.workers,
                "lr": group[0][1].specification["lr"] * lr_scale(rule, run.workers),
                "steps": -(-samples // total),
                "accuracy": Spread.of_mean(final(view, "test_accuracy") for view in finished),
                "loss": Spread.of_mean(final(view, "test_loss") for view in finished),
                "failed": len(group) - len(finished),
            }
        )
    return rows


def _sentences(rows: Sequence[Row], done: Sequence[tuple[LargeBatchRun, RunView]]) -> list[str]:
    """The accuracy at the smallest batch, and with each rule at the largest."""
    known = [row for row in rows if row["accuracy"] is not None and not row["failed"]]
    smallest, largest = (end(number(row["total"]) for row in rows) for end in (min, max))
    rules = {row["rule"]: number(row["accuracy"]) for row in known if row["total"] == largest}
    if not rules or smallest == largest:
        return []
    first = next((number(row["accuracy"]) for row in known if row["total"] == smallest), None)
    start = f"Accuracy with batch {smallest:,.0f}: {percent(first, 1)}. " if first is not None else ""
    ends = ", ".join(f"{percent(accuracy, 1)} ({rule})" for rule, accuracy in rules.items())
    sentence = f"{start}Accuracy with batch {largest:,.0f}: {ends}."
    if unfinished := about_unfinished(_rules_at(largest, done)):
        sentence += f" {unfinished}"
    if len(rules) == 1:
        return [sentence]
    accuracies: dict[str, dict[int, float]] = {}
    for run, view in done:
        if run.total == largest and run.rule in rules and (accuracy := final(view, "test_accuracy")) is not None:
            accuracies.setdefault(run.rule, {})[run.specification.seed] = accuracy
    return [f"{sentence} {_best_rule(accuracies)}"]


def _rules_at(total: float, done: Sequence[tuple[LargeBatchRun, RunView]]) -> list[Label]:
    """Name each rule at a total batch size, with the status of its seeds."""
    seeds: dict[str, list[RunView]] = {}
    for run, view in done:
        if run.total == total:
            seeds.setdefault(run.rule, []).append(view)
    return [Label(rule, status=status_of(views)) for rule, views in seeds.items()]


def _best_rule(accuracies: Mapping[str, Mapping[int, float]]) -> str:
    """Name the best rule only if its lead is more than chance. ``accuracies``: by rule and seed."""
    best, *others = sorted(accuracies, key=lambda rule: fmean(accuracies[rule].values()), reverse=True)
    close = [rule for rule in others if not difference(accuracies[best], accuracies[rule]).settled]
    if not close:
        return f"The best rule is {best}."
    return f"The lead of {best} over {' and '.join(close)} could be due to chance: more seeds would tell."
