"""Everything that a report says about some runs, before it becomes a page or files."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from pathlib import Path

from manyhands.errors import UserError
from manyhands.experiment.specification import with_defaults
from manyhands.report import numbers
from manyhands.report.answers import Answers, comparison_tables, find_answers
from manyhands.report.charts import run_figures, study_figures, times_figures
from manyhands.report.charts.coursework import coursework_figures
from manyhands.report.charts.figure import Figure
from manyhands.report.charts.learning import TIME, curves, tested
from manyhands.report.charts.networks import ByNetwork
from manyhands.report.crashes import crash_tables
from manyhands.report.films import Film, films
from manyhands.report.run_section import ledger_tables
from manyhands.report.series import prefixes
from manyhands.report.tables import Row, Table, by_condition, summary_rows, summary_table
from manyhands.report.time_to_accuracy import RoundsTable, Times, rounds_tables, times_tables
from manyhands.runs.reading import RunView, StudyView, find_runs

MOST_FILMS = 8  # side by side


@dataclass(frozen=True, kw_only=True)
class Opening:
    """The first screen of a task."""

    answers: Answers
    accuracy: Figure | None
    """by time, of the series that compete, of other numbers of workers, and of the baseline"""
    timelines: Sequence[tuple[str, Figure]]
    """what the nodes did in the first run of each series, by its label"""
    films: Sequence[Film]
    """what the final policies do, for tasks whose workers act in environments"""

    @property
    def figures(self) -> list[Figure]:
        return [*([self.accuracy] if self.accuracy else []), *(figure for _, figure in self.timelines)]


def read_run(folder: Path) -> RunView:
    """A run with the defaults of options that were added since it was stored, so that it compares with new runs."""
    run = RunView.read(folder)
    return replace(run, record=run.record | {"specification": with_defaults(run.specification)})


@dataclass(frozen=True, eq=False)
class Contents:
    """``study`` is None unless all runs are of one study. ``problems`` name folders that cannot be read.

    ``target`` is the value of the headline for times and bytes; None: the report chooses one.
    """

    runs: tuple[RunView, ...]
    study: StudyView | None
    problems: tuple[str, ...]
    target: float | None

    @classmethod
    def read(cls, paths: Sequence[Path], target: float | None = None) -> "Contents":
        """Read the runs at the paths, or in folders below. The same folder twice is one run.

        The default target is that of the study. Raises UserError if a path has no run, or if no run can be read.
        """
        folders = {folder.resolve(): folder for path in paths for folder in find_runs(path)}
        runs, problems = [], []
        for folder in folders.values():
            try:
                runs.append(read_run(folder))
            except UserError as error:
                problems.append(str(error))
        if not runs:
            raise UserError(problems[0] if problems else "no run to report: name the folder of a run or a study")
        for run in runs:
            run.headline.check_target(target, "--target")
        is_study = len(paths) == 1 and (Path(paths[0]) / "study.json").exists()
        study = StudyView.read(Path(paths[0])) if is_study else None
        return cls(tuple(runs), study, tuple(problems), study.target if target is None and study else target)

    @property
    def title(self) -> str:
        if self.study is not None:
            return self.study.name
        return self.runs[0].name if len(self.runs) == 1 else f"{len(self.runs)} runs"

    @cached_property
    def rows(self) -> list[Row]:
        return summary_rows(self.runs, self.target)

    @cached_property
    def answers(self) -> list[Answers]:
        return find_answers(self.rows, self.study.about if self.study else "")

    @cached_property
    def openings(self) -> list[Opening]:
        names = prefixes([one.task for one in self.answers])
        return [self._opening(one, f"{name}first") for one, name in zip(self.answers, names, strict=True)]

    def _opening(self, answers: Answers, key: str) -> Opening:
        rows = [*answers.rows, *(row for _, group in answers.apart for row in group)]
        first = rows[0].series
        alike = [one for one in by_condition(rows).values() if any(row.series.runs == first.runs for row in one)]
        shown = [
            row.series
            for row in alike[0]
            if row.series.clock == first.clock and (row.series.is_baseline or row.series.condition == first.condition)
        ]
        accuracy = [replace(one, key=key) for one in curves(shown, tested(shown)[0], TIME, answers.target)]
        drawn = {run.folder: figures for run, figures in zip(self.runs, self.of_runs, strict=True)}
        timelines = [
            (row.series.label, figure)
            for row in rows
            for figure in drawn[row.series.runs[0].folder]
            if figure.key.endswith("timeline")
        ]
        acts = films([(row.series.runs[0], row.series) for row in rows[:MOST_FILMS]])
        return Opening(answers=answers, accuracy=next(iter(accuracy), None), timelines=timelines, films=acts)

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
        return [replace(one, key=f"{name}crashes") for one, name in zip(tables, names, strict=True)]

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
        return ByNetwork.of(self.rows) if len(self.answers) == 1 else None

    @cached_property
    def tuning(self) -> Table | None:
        """All trials with which the study has chosen the settings of its methods."""
        if not self.study or not (trials := self.study.record.get("trials")):
            return None
        headline, timed = self.runs[0].headline, any(one["seconds_to_target"] for one in trials)
        return Table(
            key="tuning",
            title="Tuning",
            words="Every method had the same budget of trials, with validation data and another seed.",
            header=("Method", "Settings", f"Last validation {headline.name}", *["Time to target"] * timed, "Chosen"),
            rows=[
                [
                    one["method"],
                    one["settings"],
                    "failed" if one["score"] is None else numbers.measured(headline, one["score"]),
                    *[numbers.duration(one["seconds_to_target"])] * timed,
                    "yes" * one["chosen"],
                ]
                for one in trials
            ],
        )

    @cached_property
    def _keys(self) -> list[str]:
        """The beginning of the keys of each run: what its series is called, with the seed if there are several."""
        labels = {run.folder: row.series.label for row in self.rows for run in row.series.runs}
        names = [labels.get(run.folder, run.name) for run in self.runs]
        if len({run.seed for run in self.runs}) > 1:
            names = [f"{name} seed {run.seed}" for name, run in zip(names, self.runs, strict=True)]
        return [prefix.strip("_") or "run" for prefix in prefixes(names)]

    @cached_property
    def of_runs(self) -> list[list[Figure]]:
        """The figures of each run."""
        return [run_figures(run, key) for run, key in zip(self.runs, self._keys, strict=True)]

    @property
    def figures(self) -> list[Figure]:
        """All figures in the order of the page."""
        return [*self.times_figures, *chain(*self.sections.values(), *self.of_runs)]

    @cached_property
    def files(self) -> list[list[Figure]]:
        """What `paper.choose` needs: figures of all runs, of the first run of each series, and of the others."""
        first = {row.series.runs[0].folder for row in self.rows}
        groups: list[list[Figure]] = [[*coursework_figures(self.rows), *self.times_figures], [], []]
        groups[0] += chain(*self.sections.values())
        for run, figures in zip(self.runs, self.of_runs, strict=True):
            groups[1 if run.folder in first else 2] += figures
        return groups

    @cached_property
    def ledgers(self) -> list[list[Table]]:
        """The tables of the ledger of each run."""
        return [ledger_tables(run, key) for run, key in zip(self.runs, self._keys, strict=True)]

    @property
    def tables(self) -> list[Table]:
        """All tables, including the numbers of the figures."""
        tables = [summary_table(self.rows), *self.comparisons, *self.crashes]
        tables += filter(None, [self.networks.table if self.networks else None, self.tuning])
        names = prefixes([f"{one.task} {one.clock}" for one in self.times])
        tables += [one.as_table(f"{name}time_to_accuracy") for one, name in zip(self.times, names, strict=True)]
        names = prefixes([f"{one.task} {one.clock}" for one in self.rounds])
        tables += [one.as_table(f"{name}rounds_to_accuracy") for one, name in zip(self.rounds, names, strict=True)]
        for one in self.figures:
            chart = one.chart
            tables.append(Table(key=one.key, title=one.title, words=one.caption, header=chart.header, rows=chart.rows))
        return tables + [table for group in self.ledgers for table in group]
