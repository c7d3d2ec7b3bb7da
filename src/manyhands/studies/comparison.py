"""Compare runs from Python: ``study = compare(…)``. The command ``manyhands compare`` does the same."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Unpack, overload

from manyhands.report import numbers
from manyhands.report.contents import Contents
from manyhands.report.cover import Cover
from manyhands.report.paper import Look, picture_of
from manyhands.report.renderers.page import preload
from manyhands.report.renderers.pictures import NOTEBOOK_WIDTH, WIDTH, Picture
from manyhands.report.results import tidy
from manyhands.report.results.series import Bands
from manyhands.report.results_table import ResultsTable, results_table
from manyhands.report.views import study_html, study_sentences, with_cover, write_page
from manyhands.runs import reading
from manyhands.runs.folder import LEFT_OUT
from manyhands.runs.format import TrialRecord
from manyhands.runs.reading import RunView
from manyhands.runs.run_summary import RunSummary
from manyhands.studies.baselines import with_baselines
from manyhands.studies.grid import StudyPlan, title, with_seeds
from manyhands.studies.search import SearchLists, search
from manyhands.trainer.options.specification import Specification
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.keywords import explaining_keywords
from manyhands.utils.config.values import accept
from manyhands.utils.errors import UserError
from manyhands.utils.machine.packages import optional
from manyhands.utils.terminal import jupyter, terminal

if TYPE_CHECKING:
    import pandas

    from manyhands.tasks.task import Task


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Study:
    """The runs of a comparison and their results. A notebook displays the top of the report."""

    folder: Path
    report: Path
    """the HTML page"""
    contents: Contents

    @classmethod
    def read(cls, folder: Path | str) -> "Study":
        """Read the study or the runs in a folder, without training or writing anything.

        It includes the runs that you have copied into the folder from another study, such as more seeds from another
        machine.
        """
        folder = Path(accept("folder", Path, folder))
        contents = Contents.read([folder])
        if contents.study and (unclaimed := contents.study.unclaimed) != contents.study.copied:
            skipped = numbers.count(len(unclaimed), "run")
            terminal.warn(
                [
                    f"the study in {folder} skips {skipped}, such as {unclaimed[0].name}. It is from an earlier "
                    "release, which cannot tell copied runs from outdated ones. To include a run, repeat the "
                    f"comparison, and delete that run's file NAME{LEFT_OUT}"
                ]
            )
        return cls(folder=folder, report=folder / "report.html", contents=contents)

    def __repr__(self) -> str:
        return f"<Study: {self.contents.title}; {len(self.runs)} runs in {self.folder}>"

    def _repr_html_(self) -> str:
        note = f"The whole report is {self.report}." if self.report.exists() else ""
        return study_html(self.contents, note)

    @property
    def summary(self) -> str:
        """The main result in words, as at the top of the report."""
        return "\n".join(study_sentences(self.contents)).replace("\u00a0", " ")

    @property
    def runs(self) -> tuple[RunView, ...]:
        """All runs of the study, each as a `RunView`."""
        return self.contents.runs

    @property
    def trials(self) -> list[TrialRecord]:
        """The trials of the tuning, each with its method, its settings, its validation score, and whether it won."""
        return list(self.contents.study.record.get("trials", ())) if self.contents.study else []

    def frame(self, *, history: bool = False) -> "pandas.DataFrame":
        """A pandas DataFrame with a row per run or, with ``history``, a row per evaluation.

        The first columns are the strategy, the number of workers, the seed, and the options in which the runs differ,
        such as ``lr`` or ``strategy.period``. The next columns hold the results: ``accuracy`` (0 to 1) or the task's
        first metric, ``loss``, ``seconds``, ``bytes_per_worker``, ``speedup_per_epoch``, ``efficiency`` and
        ``samples_per_second``. With ``history=True``, the result columns are the fields of ``history.jsonl`` instead.
        Each quantity that the strategy records with ``node.log`` gets a column too. With ``history=False``, this column
        holds the last recorded value. A run that has not finished has its ``status``, and no results.

        If the study has a target, ``seconds_to_target_low`` and ``seconds_to_target_high`` are bounds for the time at
        which a run reached it. ``seconds_to_target`` is an estimate between these bounds. It is left empty if the
        bounds are far apart.
        """
        contents = self.contents
        make_frame = optional("pandas", "frame() needs pandas", install="pandas").DataFrame
        if history:
            return make_frame(tidy.with_options(self.runs, _history))
        return make_frame(tidy.with_options(contents.planned, lambda run: [tidy.results(run, contents.rows)]))

    def table(
        self,
        columns: Sequence[str] | str = (),
        *,
        labels: Mapping[str, str] | None = None,
        by: Sequence[str] | str = (),
        rows: Sequence[str] | str = (),
        bold: bool = False,
        math: bool = False,
        target: float | None = None,
    ) -> ResultsTable:
        """A table for a paper: a row for each method, with the mean and standard deviation over its seeds.

        By default, the ``columns`` are the task's first metric, what the report ranks by, and the rounds or epochs to
        the target. You can choose any metric, a name that you pass to ``node.log``, or another quantity, such as
        ``seconds``, ``rounds_to_target`` or ``bytes_received_per_worker``. ``lr`` is the given or tuned rate, and
        ``last_5`` the mean of the last five evaluations. ``best`` is the result of the ``best_round``, which is marked
        if the test data have chosen it. If a seed has not finished, its row says so, and is never bold.

        ``by`` gives each value of a setting its own columns, as in ``by="partition"``. With several settings, as in
        ``by=["task", "partition"]``, each combination gets them. ``rows`` chooses methods and their order, and ``bold``
        marks the winners. ``labels`` renames methods, columns and values, as in ``{"fedavg": "FedAvg"}``. With
        ``math``, the parts of your labels between dollar signs are treated as LaTeX.

        ``target`` replaces that of the study in columns such as ``rounds_to_target``. Nothing is trained for it.

        Raises UserError for an unknown name, and lists all known ones.
        """
        names, chosen, by = _texts("columns", columns), _texts("rows", rows), _texts("by", by)
        contents = self.contents
        if (target := accept("target", float | None, target)) is not None:
            for run in self.runs:
                run.headline.check_target(target, "target")
            contents = replace(contents, target=target)
        return results_table(contents.rows, names, labels or {}, by=by, chosen=chosen, bold=bold, math=math)

    @overload
    def figure(
        self, name: str, out: Path | str, width: str = "", *, bands: Bands = "range", **look: Unpack[Look]
    ) -> Path: ...
    @overload
    def figure(self, name: str, *, width: str = "", bands: Bands = "range", **look: Unpack[Look]) -> Picture: ...
    def figure(
        self, name: str, out: Path | str | None = None, width: str = "", *, bands: Bands = "range", **look: Unpack[Look]
    ) -> Path | Picture:
        """One figure of the report, as a ``Picture``. With ``out``, write the figure and return its path instead.

        `manyhands.write_figure` explains the options. The default ``width`` is 3.3in for a file, and otherwise 6in.
        """
        picture = picture_of(self.contents, name, width or (NOTEBOOK_WIDTH if out is None else WIDTH), bands, look)
        return picture if out is None else picture.save(out)


def _texts(argument: str, given: Sequence[str] | str) -> Sequence[str]:
    """One text is one name, even if it has spaces."""
    return [given] if isinstance(given, str) else accept(argument, tuple[str, ...], given)


def _history(run: RunView) -> list[Json]:
    return [tidy.flat(row) | tidy.status(run) for row in run.history]


@explaining_keywords
def compare(
    runs: Iterable[Specification],
    *,
    seeds: Sequence[int] | str = (),
    out: Path | str = "runs/compare",
    name: str = "",
    target: float | None = None,
    networks: Sequence[str] = (),
    task: "Task | None" = None,
    data_dir: Path | str | None = None,
    jobs: int | None = None,
    quiet: bool = False,
    tune: bool | SearchLists = False,
    unchanged: bool = False,
) -> Study:
    """Train all runs, and write a report about them. If you give ``seeds``, each run trains once with each seed.

    The folder ``out`` keeps the runs, and a repeated call trains only those that are missing. So you can continue after
    an interruption, or add runs. A run is trained again if you change its data, your code, or a file that your code
    reads. With ``unchanged``, the runs of earlier code are kept, and stand for the new code from now on.

    If the runs include ``single``, a run that differs from it in its kernels, precision or threads gets a baseline of
    its own. So does a pipeline or a split layer, unless a ``single`` has the batch of all its workers together.

    ``name`` is the title of the report. The report leads with the time to the accuracy ``target`` if you give one, and
    else with the training time. It also gives these times for each of the ``networks``, such as ``home-dsl`` and
    ``10G``. If none of the runs sets a network, they all train on the first network in the list, or on ``1G`` if the
    list includes it.

    ``task`` replaces the tasks that the runs name. ``jobs`` is the number of simulated runs to compute at once, by
    default one per core. It does not affect the results. ``quiet`` hides the progress and the run summaries.

    With ``tune``, each method's hyperparameters are first tuned on validation data. Every method gets the same number
    of trials. Pass the values to try, as in ``tune={"lr": [0.01, 0.1], "strategy.period": [2, 8]}``. ``tune=True``
    tries five learning rates. A method can have its own grid, as in ``tune={"fedprox": {"strategy.mu": [0.1, 1]}}``. A
    later call with another method or target does not change what the methods in the folder were tuned to.

    Raises UserError, before anything is trained, if a run is impossible. If a run fails during its training, the other
    runs continue. Check the ``status`` of each run in the study's ``runs``.
    """
    from manyhands.lab import check_arguments
    from manyhands.studies.networks import on_named_network

    runs = tuple(runs) if isinstance(runs, Iterable) else (runs,)
    for run in runs:
        check_arguments(run, task)
    if isinstance(seeds, int) and seeds:
        raise UserError(f"seeds takes a list: write seeds=range({seeds}) for so many, or seeds=[{seeds}] for this one")
    chosen = accept("--seed", tuple[int, ...], () if seeds is None else seeds)
    networks = accept("--network", tuple[str, ...], networks)
    target, jobs = accept("--target", float | None, target), accept("--jobs", int | None, jobs)
    specifications = with_seeds(runs, chosen) if chosen else runs
    if not specifications:
        raise UserError("there is nothing to compare: give at least one Specification")
    specifications = tuple(with_baselines(specifications, keeps_unused=True))
    values_to_try = {} if isinstance(tune, bool) else tune
    described = StudyPlan(
        name=name or title(specifications, task.name if task else ""),
        specifications=on_named_network(specifications, networks),
        target=target,
        networks=tuple(networks),
        tuning=search(values_to_try, specifications) if tune else None,
    )
    with terminal.silenced(quiet), jupyter.interruptible(lambda _: "To continue the study, run the cell again."):
        data_dir = Path(data_dir) if data_dir else None
        return run_and_report(described, Path(out), task=task, data_dir=data_dir, jobs=jobs, unchanged=unchanged)


def run_and_report(
    study: StudyPlan,
    out: Path,
    *,
    command: str = "",
    task: "Task | None" = None,
    data_dir: Path | None = None,
    jobs: int | None = None,
    unchanged: bool = False,
) -> Study:
    """Compute what is missing of a study, and write its report, which shows the ``command`` that repeats it."""
    from manyhands.studies.pooled import with_pooled_length
    from manyhands.studies.progress import watching
    from manyhands.studies.retime import add_networks, retime_for
    from manyhands.studies.study import StudyTasks, run_study
    from manyhands.studies.tuning import tune
    from manyhands.trainer.options.networks import parse_network
    from manyhands.trainer.recognition.snapshot import CodeSnapshot

    networks = [parse_network(one) for one in study.networks]
    summary = RunSummary(workers=False, rates=_shares_rate(study))
    targets = (study.target, *(one.until for one in study.specifications))
    snapshot = CodeSnapshot(out)
    tasks = StudyTasks(task, data_dir, next((target for target in targets if target is not None), None), snapshot)

    def run(plan: StudyPlan, folder: Path) -> None:
        shown = partial(watching, scored_on=plan.scored_on, summary=summary)
        run_study(
            plan,
            folder,
            command=command,
            tasks=tasks,
            jobs=jobs,
            watching=shown,
            tell=terminal.tell,
            retime=retime_for if networks else None,
            when_idle=preload,
            unchanged=unchanged,
        )

    prepare = partial(tasks.prepare, out=out)
    with snapshot.running(*study.specifications):
        study = replace(study, specifications=with_pooled_length(study.specifications, prepare))
        if study.tuning:
            study = tune(study, out, run, terminal.tell, prepare)
            runs = with_baselines(study.specifications, keeps_unused=True)  # each method may have chosen another batch
            study = replace(study, specifications=tuple(runs))
        run(study, out)
        if networks:
            with terminal.bar("computing the times on other networks", None, ""):
                add_networks(reading.find_runs(out), networks, task=task, data_dir=data_dir)
    with terminal.bar("making the report", None, ""):
        contents = Contents.read([out])
        report = _write_page_as_before(contents, out / "report.html")
    return Study(folder=out, report=report, contents=contents)


def _write_page_as_before(contents: Contents, page: Path) -> Path:
    """Write the page with what it remembers. A mistake in the author's text must not cost the study its result."""
    try:
        contents = with_cover(contents, Cover().completed(page), page)
    except UserError as error:
        terminal.warn([f"the page lacks your text: {error}"])
    return write_page(contents, page)


def _shares_rate(study: StudyPlan) -> bool:
    """Whether all runs with the same optimizer have the same learning rate."""
    runs = study.specifications
    return not study.tuning and all(run.lr == runs[0].lr and run.lr_scaling == "none" for run in runs)
