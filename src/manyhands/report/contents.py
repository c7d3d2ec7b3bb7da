"""Everything that a report says about some runs and benchmarks, before it becomes a page or files."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import get_args

from manyhands.report import numbers
from manyhands.report.builders.advice import ADVICE, advice_sheet, read_advice
from manyhands.report.builders.bench import RESULT, bench_sheet
from manyhands.report.builders.plan import PLAN, plan_sheet, read_plan
from manyhands.report.builders.prediction import prediction_sheet, read_prediction
from manyhands.report.builders.sheets import kept_apart
from manyhands.report.cells import Label
from manyhands.report.charts import asked_figures, divided, placed, run_figures, study_figures, times_figures
from manyhands.report.charts.coursework import coursework_figures
from manyhands.report.charts.deciding import on_the_way
from manyhands.report.charts.joining import joining_figures
from manyhands.report.charts.learning import federated_curves, timing_words, whole_curves
from manyhands.report.charts.networks import ByNetwork
from manyhands.report.charts.sweeps import Sweep
from manyhands.report.document import Figure, Section, Table
from manyhands.report.findings.answers import Answers, comparison_tables, find_answers
from manyhands.report.findings.crashes import crash_tables
from manyhands.report.findings.joining import joining_table
from manyhands.report.findings.ledger import ledger_tables
from manyhands.report.findings.overheads import overhead_tables
from manyhands.report.findings.roles import role_tables
from manyhands.report.findings.sharding import ShardedRow, sharded_rows, sharding_table
from manyhands.report.findings.sites import site_tables
from manyhands.report.findings.uncompared import why_not_compared
from manyhands.report.findings.worth import worth_tables
from manyhands.report.folders import (
    absent_runs,
    as_recognised,
    find_folders,
    named_apart,
    read_run,
    skipped_runs,
    studies_at,
)
from manyhands.report.renderers.own_text import AuthorText
from manyhands.report.results.class_scores import class_tables
from manyhands.report.results.joining import find_joinings
from manyhands.report.results.labels import labelled
from manyhands.report.results.rows import Row, by_condition, labels_of, summary_rows
from manyhands.report.results.series import Bands, prefixes
from manyhands.report.results.status import naming_absent, with_empty_rows
from manyhands.report.results.tidy import summary_table
from manyhands.report.results.time_to_accuracy import RoundsTable, Times, rounds_tables, times_tables
from manyhands.runs import commands
from manyhands.runs.format import SolutionRecord
from manyhands.runs.reading import RunView, StudyView
from manyhands.runs.targets import with_headline_for
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell


@dataclass(frozen=True, kw_only=True)
class TableWithFigures:
    """A table of a task with its figures. Its title names the task and the condition if there are several."""

    task: str
    table: Table
    figures: Sequence[Figure]


def read_sheet(folder: Path) -> Section:
    """Of a benchmark, an advice, a plan or a prediction. Raises UserError if it is damaged."""
    if (folder / RESULT).is_file():
        return bench_sheet(folder)
    if (folder / ADVICE).is_file():
        return advice_sheet(read_advice(folder))
    if (folder / PLAN).is_file():
        return plan_sheet(read_plan(folder))
    return prediction_sheet(read_prediction(folder))


def _named_sheet(folder: Path) -> tuple[str, Section]:
    return folder.resolve().name, read_sheet(folder)


def _read_all[T](folders: Iterable[Path], read: Callable[[Path], T], problems: list[str]) -> list[T]:
    """What can be read, each folder once; adds the others to the ``problems``."""
    found = []
    for folder in {folder.resolve(): folder for folder in folders}.values():
        try:
            found.append(read(folder))
        except UserError as error:
            problems.append(str(error))
    return found


@dataclass(frozen=True, eq=False)
class Contents:
    """``study`` is None unless all runs are of one study. ``problems`` name folders that cannot be read.

    ``target`` is the value of the headline for times and bytes; None: the report chooses one. ``sheets`` are the
    benchmarks and predictions. If there are some, there may be no runs.
    """

    runs: tuple[RunView, ...]
    study: StudyView | None
    problems: tuple[str, ...]
    target: float | None
    sheets: tuple[Section, ...] = ()
    own_title: str = ""
    author: str = ""
    text: AuthorText | None = None
    bands: Bands = "range"
    labels: Mapping[str, str] | None = None
    """other names for series, see `labelled`"""
    absent: Sequence[RunView] = ()
    """the planned runs of studies that have not begun, or cannot be read"""
    unplaced: Sequence[Label] = ()
    """the names of such runs if their series is not known, as in a study of an earlier release"""
    skipped: Sequence[Path] = ()
    """the runs in the folder of a study or a run that are not part of it"""

    def __post_init__(self) -> None:
        if self.bands not in get_args(Bands):
            raise UserError(f"bands must be {' or '.join(get_args(Bands))}, not {self.bands!r}")

    @classmethod
    def read(cls, paths: Sequence[Path], target: float | None = None) -> "Contents":
        """Read the runs, benchmarks and predictions at the paths, or in folders below. Each folder counts once.

        The default target is that of the study. Raises UserError if a path has none of them, or if none can be read.
        """
        paths = list(map(Path, paths))
        found = list(map(find_folders, paths))
        run_folders = [folder for own, _ in found for folder in own]
        sheet_folders = [folder for _, own in found for folder in own]
        problems: list[str] = []
        runs = _read_all(run_folders, read_run, problems)
        sheets = _read_all(sheet_folders, _named_sheet, problems)
        if not runs and not sheets:
            raise UserError(problems[0] if problems else "no run to report: name the folder of a run or a study")
        runs = with_headline_for(target, runs)
        for run in runs:
            run.headline.check_target(target, "--target")
        with_runs = [path for path, (own, _) in zip(paths, found, strict=True) if own]
        is_study = len(with_runs) == 1 and (with_runs[0] / "study.json").exists()
        study = StudyView.read(with_runs[0]) if is_study else None
        target = study.target if target is None and study else target
        studies = studies_at(paths, runs)
        runs = as_recognised(studies, runs)
        absent, unplaced = absent_runs(studies, runs)
        return cls(
            named_apart(runs),
            study,
            tuple(problems),
            target,
            kept_apart(sheets),
            absent=absent,
            unplaced=unplaced,
            skipped=skipped_runs(paths, run_folders, sheet_folders),
        )

    @property
    def planned(self) -> tuple[RunView, ...]:
        """The ``runs``, and those that are ``absent``."""
        return (*self.runs, *self.absent)

    @property
    def title(self) -> str:
        if self.own_title:
            return self.own_title
        if len(self.sheets) > 1 or (self.sheets and self.runs):
            runs = [numbers.count(len(self.runs), "run")] if self.runs else []
            kinds = Counter(sheet.noun for sheet in self.sheets)
            return numbers.listed([*runs, *(numbers.count(number, kind) for kind, number in kinds.items())])
        if self.sheets:
            return self.sheets[0].title
        if self.study is not None:
            return self.study.name
        return self.runs[0].name if len(self.runs) == 1 else f"{len(self.runs)} runs"

    @cached_property
    def rows(self) -> list[Row]:
        rows = summary_rows(self.planned, self.target)
        series = labelled([replace(row.series, bands=self.bands) for row in rows], self.labels or {})
        return [replace(row, series=one) for row, one in zip(rows, series, strict=True)]

    @cached_property
    def sweeps(self) -> list[TableWithFigures]:
        """For each task and condition whose runs vary a number, such as the workers."""
        parts = []
        for prefix, where, rows in divided(self.rows):
            if sweep := Sweep.of(rows):
                table = replace(sweep.table, key=f"{prefix}sweep", title=": ".join(filter(None, [sweep.title, where])))
                table = with_empty_rows(table, labels_of(rows))
                figures = placed(naming_absent(sweep.figures, labels_of(rows)), prefix, where)
                parts.append(TableWithFigures(task=sweep.rows[0].series.task, table=table, figures=figures))
        return parts

    @cached_property
    def answers(self) -> list[Answers]:
        return find_answers(self.rows, self.study.about if self.study else "", self.unplaced)

    @cached_property
    def sharding(self) -> list[ShardedRow]:
        """The memory, bubble and bytes of each row, if all have the same task and some of them shard."""
        return sharded_rows(self.answers[0].shown) if len(self.answers) == 1 else []

    @cached_property
    def uncompared(self) -> list[str]:
        """Why some runs are not compared with others."""
        return why_not_compared(self.runs, self.rows, self.answers)

    @cached_property
    def first_figures(self) -> list[Figure]:
        """For each of the `answers`, the chart of the way to the target: by round if federated, and else by time."""
        figures = []
        for answers, key in zip(self.answers, self.first_keys, strict=True):
            is_federated = answers.shown[0].is_federated
            figures += first_curves(answers, key)[:1] if is_federated else first_by_time(answers, key)
        return figures

    @cached_property
    def joinings(self) -> list[TableWithFigures]:
        """What the clients gain by joining, for each series of ``alone`` that a method can be compared with."""
        found = [
            (answers.task, joining)
            for answers in self.answers
            for joining in find_joinings([row.series for row in answers.shown])
        ]
        names = [joining.alone.label for _, joining in found]
        parts = []
        for (task, joining), prefix in zip(found, prefixes(names), strict=True):
            where = ", ".join(joining.alone.label.parts[1:]) if prefix else ""
            table = joining_table(joining, f"{prefix}joining", where)
            parts.append(TableWithFigures(task=task, table=table, figures=joining_figures(joining, prefix, where)))
        return parts

    @property
    def first_keys(self) -> list[str]:
        """For each of the `answers`, the beginning of the keys of its first figures."""
        return [f"{name}first" for name in prefixes([one.task for one in self.answers])]

    @cached_property
    def second_views(self) -> list[Table]:
        """The `Answers.second_view` of each task that has one. With several tasks, keys and titles name theirs."""
        names, tables = prefixes([one.task for one in self.answers]), []
        for answers, name in zip(self.answers, names, strict=True):
            if table := answers.second_view:
                title = f"{table.title}: {answers.task}" if name else table.title
                tables.append(replace(table, key=name + table.key, title=title))
        return tables

    @cached_property
    def comparisons(self) -> list[Table]:
        return comparison_tables(self.answers)

    @cached_property
    def times(self) -> list[Times]:
        return times_tables(self.rows)

    @cached_property
    def rounds(self) -> list[RoundsTable]:
        return rounds_tables(self.rows)

    @cached_property
    def crashes(self) -> list[Table]:
        tables = crash_tables(self.rows)
        names = prefixes([one.title for one in tables])
        tables = [replace(one, key=f"{name}crashes") for one, name in zip(tables, names, strict=True)]
        return [with_empty_rows(table, labels_of(self.rows)) for table in tables]

    @cached_property
    def class_scores(self) -> list[Table]:
        return class_tables(self.rows)

    @property
    def solutions(self) -> list[SolutionRecord]:
        """The strategies that the study has checked as solutions of an exercise."""
        return list(self.study.record.get("solutions", ())) if self.study else []

    @cached_property
    def roles(self) -> list[Table]:
        """The bytes of each role, if a run has a class of your own: no formula gives its traffic."""
        has_own_class = any(run.record.get("source", {}).get("own") for run in self.runs)
        tables = role_tables([row.series for row in self.rows]) if has_own_class else []
        return [with_empty_rows(table, labels_of(self.rows)) for table in tables]

    @cached_property
    def sites(self) -> list[Table]:
        """The tables of each run at sites."""
        return self._of_each_run(site_tables)

    @cached_property
    def scripts(self) -> list[Table]:
        """The comparison of the runs of scripts, and the tables of each."""
        return [*worth_tables(self.runs), *self._of_each_run(overhead_tables)]

    def _of_each_run(self, tables_of: Callable[[RunView, str], Iterable[Table]]) -> list[Table]:
        several = len(self.runs) > 1
        return [
            replace(table, title=f"{table.title} of {run.name}") if several else table
            for run, key in zip(self.runs, self._keys, strict=True)
            for table in tables_of(run, f"{key}_" if several else "")
        ]

    @cached_property
    def times_figures(self) -> list[Figure]:
        return times_figures(self.times)

    @cached_property
    def sections(self) -> dict[str, list[Figure]]:
        """The figures that compare runs, by heading."""
        return study_figures(self.rows)

    @cached_property
    def networks(self) -> ByNetwork | None:
        """The answer by network, if all runs have the same task and were timed on other networks."""
        if self.study and self.study.record.get("networks") == []:  # an earlier study in its folder has timed them
            return None
        return ByNetwork.of(self.rows) if len(self.answers) == 1 else None

    @property
    def networks_table(self) -> Table | None:
        """The table of the `networks`, which also names the series that cannot compete."""
        return with_empty_rows(self.networks.table, labels_of(self.rows)) if self.networks else None

    @property
    def leading_networks(self) -> ByNetwork | None:
        """`networks`, which come before the `answers`, unless they have only the network of these."""
        if self.networks and len(self.networks.rates) == 1:
            (name,) = self.networks.rates
            if all(series.ran_on(name) for series in self.networks.series):
                return None
        return self.networks

    @property
    def next_command(self) -> str:
        """For a comparison of the default task on the default network: the command that adds two other networks."""
        words = commands.harmless_words(self.study.record) if self.study else []
        is_default_task = {run.specification["task"] for run in self.runs} == {Specification.task}
        is_chosen = any(word.startswith(("--network", "--cluster", "--from", "--resume")) for word in words)
        is_timed = any(row.seconds_to_target and row.series.workers > 1 for row in self.rows)
        if not (words[1:2] == ["compare"] and is_default_task and is_timed) or is_chosen:
            return ""
        return shell.join([*words, "--network", "100Mbit/s", "1G", "10G"])

    @cached_property
    def tuning(self) -> Table | None:
        """All trials with which the study has chosen the settings of its methods."""
        if not self.study or not (trials := self.study.record.get("trials")):
            return None
        headline = self.runs[0].headline
        is_timed = any(trial["seconds_to_target"] for trial in trials)
        words = "Every method had the same budget of trials, with validation data and another seed."
        header = ["Method", "Settings", f"Last validation {headline.name}"]
        if is_timed:
            words += f" {timing_words([row.series for row in self.rows])}"
            header.append("Time to target")
        rows = []
        for trial in trials:
            score = numbers.measured(headline, trial["score"])
            if trial["score"] is None:
                score = trial.get("outcome", "failed")
            cells = [trial["method"], trial["settings"], score]
            if is_timed:
                cells.append(numbers.duration(trial["seconds_to_target"]))
            rows.append([*cells, "yes" if trial["chosen"] else ""])
        return Table(key="tuning", title="Tuning", words=words, header=(*header, "Chosen"), rows=rows)

    @cached_property
    def _keys(self) -> list[str]:
        """The beginning of the keys of each run: what its series is called, with the seed if there are several."""
        labels = {run.folder: row.series.label.bare for row in self.rows for run in row.series.planned}
        names = [labels.get(run.folder, run.name) for run in self.runs]
        if len({run.seed for run in self.runs}) > 1:
            names = [f"{name} seed {run.seed}" for name, run in zip(names, self.runs, strict=True)]
        return [prefix.strip("_") or "run" for prefix in prefixes(names)]

    @cached_property
    def of_runs(self) -> list[list[Figure]]:
        """The figures of each run."""
        series = [row.series for row in self.rows if len(self.rows) > 1]
        labels = {run.folder: one.label for one in series for run in one.planned}
        return [
            [replace(figure, where=labels.get(run.folder, "")) for figure in run_figures(run, key)]
            for run, key in zip(self.runs, self._keys, strict=True)
        ]

    @cached_property
    def _compared(self) -> list[Figure]:
        """The figures that compare runs. A sweep shows some of those of the sections again."""
        figures = {one.key: one for one in chain(self.times_figures, *self.sections.values())}
        parts = [*self.sweeps, *self.joinings]
        return [*figures.values(), *(one for part in parts for one in part.figures if one.key not in figures)]

    @cached_property
    def files(self) -> list[list[Figure]]:
        """What `paper.choose` needs: figures of all runs, of the first run of each series, and of the others."""
        first = {row.series.runs[0].folder for row in self.rows}
        groups: list[list[Figure]] = [[*coursework_figures(self.rows), *self._compared], [], []]
        groups[0] += chain(*(sheet.figures for sheet in self.sheets))
        for run, figures in zip(self.runs, self.of_runs, strict=True):
            groups[1 if run.folder in first else 2] += figures
        return groups

    def files_for(self, names: Sequence[str]) -> list[list[Figure]]:
        """`files`, and the curves among the ``names`` that the page does not have, such as ``drift_by_step``."""
        known = {one.key for group in self.files for one in group}
        asked = {one.key: one for name in names for one in asked_figures(self.rows, name.replace("-", "_"))}
        first, *others = self.files
        return [[*first, *(one for key, one in asked.items() if key not in known)], *others]

    @cached_property
    def ledgers(self) -> list[list[Table]]:
        """The tables of the ledger of each run."""
        return [ledger_tables(run, key) for run, key in zip(self.runs, self._keys, strict=True)]

    @property
    def results(self) -> list[Table]:
        """The tables that compare the runs."""
        if not self.runs:
            return []
        tables = [summary_table(self.rows), *self.second_views, *(part.table for part in self.sweeps)]
        tables += [*self.comparisons, *self.crashes, *(part.table for part in self.joinings)]
        tables += [sharding_table(self.sharding, is_narrow=False)] if self.sharding else []
        tables += filter(None, [self.networks_table, self.tuning])
        names = prefixes([f"{one.task} {one.clock}" for one in self.times])
        tables += [one.as_table(f"{name}time_to_accuracy") for one, name in zip(self.times, names, strict=True)]
        names = prefixes([f"{one.task} {one.clock}" for one in self.rounds])
        tables += [one.as_table(f"{name}rounds_to_accuracy") for one, name in zip(self.rounds, names, strict=True)]
        return [with_empty_rows(table, self.unplaced) for table in tables]

    @property
    def tables(self) -> list[Table]:
        """All tables of the runs, including the numbers of the figures."""
        tables = self.results + self.class_scores + self.roles + self.sites + self.scripts
        for one in chain(self._compared, *self.of_runs):
            chart = one.chart
            tables.append(Table(key=one.key, title=one.title, words=one.caption, header=chart.header, rows=chart.rows))
        return tables + [table for group in self.ledgers for table in group]


def first_curves(answers: Answers, key: str) -> list[Figure]:
    rows = _charted(answers)
    if rows[0].is_federated:
        figures = federated_curves(rows)
    elif rows[0].target_leads:
        figures = []
    else:
        figures = whole_curves([row.series for row in rows])
    return [replace(one, key=f"{key}_{one.key}") for one in naming_absent(figures, labels_of(rows))]


def first_by_time(answers: Answers, key: str) -> list[Figure]:
    rows = _charted(answers)
    return [replace(one, key=key) for one in naming_absent(on_the_way(rows), labels_of(rows))]


def _charted(answers: Answers) -> list[Row]:
    """The rows with the clock of the first. If a strategy ran under several conditions, only those of the first."""
    first = answers.shown[0].series
    alike = [one for one in by_condition(answers.shown).values() if any(row.series.runs == first.runs for row in one)]
    return [row for row in alike[0] if row.series.clock == first.clock]
