"""What the page shows of one run, and of several runs side by side, as JSON: texts and charts."""

import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from manyhands.report import numbers
from manyhands.report.builders.comparison import comparison
from manyhands.report.charts import run_figures
from manyhands.report.charts.axes import Axis, thinned
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import ACTIVITIES, BarSegment, bars
from manyhands.report.charts.learning import (
    BYTES,
    EPOCH,
    ROUND,
    SENT,
    STEP,
    STEPS,
    TIME,
    consensus_figures,
    curves,
    logged,
    tested,
    training,
)
from manyhands.report.charts.partition import partition_figures
from manyhands.report.contents import Contents
from manyhands.report.document import Block, Figure, Priority, Sentence, Table
from manyhands.report.findings.run_section import plain
from manyhands.report.findings.sites import site_tables, untested
from manyhands.report.folders import absent_runs, as_recognised, read_run, studies_at
from manyhands.report.live.index import Index
from manyhands.report.live.stored import resuming
from manyhands.report.renderers.live import live_figures, render_live
from manyhands.report.renderers.spreadsheet import csv_address
from manyhands.report.results.series import Series, collect_series
from manyhands.report.results.status import naming_absent
from manyhands.runs import commands
from manyhands.runs.files import NotWrittenYet, accounts_so_far
from manyhands.runs.folder import RunFolder
from manyhands.runs.reading import RunView
from manyhands.utils.config.json_files import Json, flatten
from manyhands.utils.config.units import timestamp
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell

SCALES = {"steps": STEPS, "epoch": EPOCH, "round": ROUND, "step": STEP, "time": TIME, "bytes": BYTES}
"""what accuracy and loss are drawn against, by the name that the page uses"""
RATE = Axis(
    key="rate",
    title="Samples per second",
    about="Samples per second of the run’s simulated or measured time, of all workers, since the last evaluation.",
)
MOST_COMPARED = 60  # runs side by side
MOST_POINTS = 250  # of a line
MOST_NODES = 24  # with a bar each
KEPT = 64  # answers that are kept until their files change
_LISTED = {
    "Run": "id",
    "Strategy": "written",
    "Task": "task",
    "Workers": "workers",
    "Network": "network",
    "Data, faults": "condition",
    "Seed": "seed",
    "Status": "status",
    "Started": "created",
    "Clock": "timing",
    "Metric": "metric",
}
"""by their headings, the keys of the runs in the index that the file of the list has as they are"""


@dataclass(eq=False)
class Views:
    """Answers about the runs of an index. They are kept until the files that they were made from change."""

    index: Index
    _kept: "OrderedDict[tuple[Any, ...], tuple[object, Any]]" = field(default_factory=OrderedDict)

    def run(self, id_: str, scale: str) -> Json:
        """One run, even a damaged one. Raises UserError if it does not exist."""
        folder = self.index.folder(id_)
        summary = self.index.runs.get(id_)
        if summary is None:
            what = "a study, not a run" if id_ in self.index.studies else "not a run"
            raise UserError(f"{id_} is {what}")
        colour = self.index.colour(id_)
        detail = self._keep((id_, scale), (self.index.stamp(id_), colour), lambda: self._detail(folder, scale, colour))
        can_go_on = summary["status"] in ("stopped", "failed") and not summary["diverged"]
        resume = _how_to_resume(folder) if can_go_on and RunFolder(folder).checkpoints() else None
        return {"run": summary | {"colour": colour}, "resume": resume, **detail}

    def whole(self, id_: str) -> Json:
        """The figures of a run that do not show its history. They take long to make and seldom change."""
        folder = self.index.folder(id_)
        settled = self.index.stamp(id_, but=("history.jsonl", "early.jsonl", "sites.json", "checkpoints"))
        return {"figures": self._keep((id_, "whole"), settled, lambda: self._drawn(folder))}

    @staticmethod
    def _drawn(folder: Path) -> list[Json]:
        try:
            run = read_run(folder)
        except UserError:
            return []
        return live_figures([*run_figures(run, "run"), *partition_figures(collect_series([run]))])

    def compare(self, ids: Sequence[str], scale: str) -> Json:
        """Runs, and all runs of studies, side by side: one table, and one chart of each kind."""
        for id_ in ids:
            self.index.folder(id_)
        study = self.index.studies.get(ids[0]) if len(ids) == 1 else None
        each = [one for id_ in ids for one in (self.index.runs_of(id_) if id_ in self.index.studies else [id_])]
        if others := [id_ for id_ in each if id_ not in self.index.runs]:
            raise UserError(f"{others[0]} is neither a run nor a study: open it from the list")
        if len(each) > MOST_COMPARED:
            raise UserError(f"{len(each)} runs are too many to compare: select {MOST_COMPARED} or fewer")
        studies = [id_ for id_ in ids if id_ in self.index.studies]
        stamp = [self.index.stamp(id_) for id_ in (*each, *studies)]
        ordered, target = self.index.in_order(each), study.get("target") if study else None
        compared = self._keep(
            (*each, *studies, scale, target), stamp, lambda: self._compared(ordered, studies, scale, target)
        )
        runs = [self.index.runs[id_] for id_ in each]
        resume = _how_to_resume(self.index.folder(ids[0])) if study and _can_go_on(study, runs) else None
        return {"study": study, "runs": runs, "resume": resume, **compared}

    def list_table(self) -> Table:
        """All runs with the columns of the list, for a file."""
        rows = [
            [
                *(run.get(key) for key in _LISTED.values()),
                *((run.get("at_target") or run).get(key, [None])[0] for key in ("score", "seconds")),
                run.get("at_target") and run["at_target"]["goal"],
                run.get("bytes", [None])[0],
            ]
            for _, run in sorted(self.index.runs.items())
        ]
        header = [*_LISTED, "Test result", "Time (s)", "Target", "Sent by the end (B)"]
        return Table(key="runs", title="Runs", words="", header=(), rows=(), plain=(header, rows))

    def folders(self, ids: Sequence[str]) -> list[Path]:
        """The folders of runs and studies, for a report."""
        return [self.index.folder(id_) for id_ in self.index.in_order(ids)]

    def _keep(self, key: tuple[Any, ...], stamp: object, make: Callable[[], Any]) -> Any:
        known = self._kept.get(key)
        if known is None or known[0] != stamp:
            self._kept[key] = stamp, make()
        self._kept.move_to_end(key)
        while len(self._kept) > KEPT:
            self._kept.popitem(last=False)
        return self._kept[key][1]

    def _detail(self, folder: Path, scale: str, colour: str) -> Json:
        try:
            run = read_run(folder)
        except UserError as error:
            problem = error.describe_within(folder)
            return {"problems": [problem], "tiles": [], "scales": [], "figures": [], "nodes": [], "facts": []}
        nodes = run.ledger["nodes"] if run.ledger else accounts_so_far(folder, run.workers)
        problems = [problem for problem in run.problems if run.finished or not isinstance(problem, NotWrittenYet)]
        return {
            "problems": [*problems, *filter(None, [untested(run)])],
            "tiles": _tiles(run),
            "sites": [asdict(table) | {"csv": csv_address(table)} for table in site_tables(run)],
            "scales": _scales([run]),
            "figures": _figures([replace(one, colour=colour) for one in collect_series([_thinned(run)])], scale),
            "nodes": live_figures(accounts_figures(nodes, so_far=run.ledger is None)),
            "facts": [[key, plain(value)] for key, value in flatten(run.specification).items()],
            "command": commands.repeating(run.record, folder),
        }

    def _compared(self, ids: Sequence[str], studies: Sequence[str], scale: str, target: float | None) -> Json:
        runs, problems = [], []
        for id_ in ids:
            try:
                runs.append(read_run(self.index.folder(id_)))
            except UserError as error:
                problems.append(f"{id_}: {error}")
        shown = studies_at(map(self.index.folder, studies), runs)
        runs = as_recognised(shown, runs)
        absent, unplaced = absent_runs(shown, runs)
        contents = Contents(tuple(runs), None, tuple(problems), target, absent=absent, unplaced=unplaced)
        rows, target_leads = contents.rows, any(answers.target_leads for answers in contents.answers)
        document = comparison(contents, Priority.OVERVIEW, contents.first_figures if target_leads else ())
        if any(run.status == "running" for run in runs):
            document = document.changed(_unless_conclusion)
        return {
            "document": render_live(document),
            "problems": contents.problems,
            "first": live_figures(contents.first_figures),
            "target_leads": target_leads,
            "scales": _scales(runs),
            "figures": _figures(
                [replace(row.series, runs=tuple(map(_thinned, row.series.runs))) for row in rows], scale
            ),
            "differ": _differing(runs),
        }


def _can_go_on(study: Json, runs: Sequence[Json]) -> bool:
    """Whether a study has runs that are left to train, and nothing is working on it."""
    ended = sum(run["status"] == "finished" or run.get("diverged", False) for run in runs)
    return ended < (study["planned"] or 0) and all(run["status"] != "running" for run in runs)


def _how_to_resume(folder: Path) -> Json:
    """The ``command`` that continues a run or study, or the ``problem`` for which the page cannot."""
    try:
        return {"command": shell.join(["manyhands", *resuming(folder)])}
    except UserError as error:
        return {"problem": str(error)}


def _unless_conclusion(block: Block) -> Block | None:
    return None if isinstance(block, Sentence) and block.role in ("headline", "finding", "point") else block


# ---- charts


def _thinned(run: RunView) -> RunView:
    """The run with at most `MOST_POINTS` evaluations, and with the ``rate`` between two of them."""
    rows = thinned(run.history, MOST_POINTS)
    rates = [None, *(_rate(before, row) for before, row in pairwise(rows))]
    return replace(run, history=[row | {"rate": rate} for row, rate in zip(rows, rates, strict=False)])


def _rate(before: Json, row: Json) -> float | None:
    """Samples, or steps in environments, in a second of the cluster's clock."""
    work = "environment_steps" if "environment_steps" in row else "samples"
    if None in (before[work], row[work], before["seconds"], row["seconds"]):
        return None
    passed = row["seconds"] - before["seconds"]
    return float((row[work] - before[work]) / passed) if passed > 0 else None


def _scales(runs: Sequence[RunView]) -> list[str]:
    """What these runs can be drawn against; the first is the default."""
    rows = [row for run in runs for row in run.history]
    return [name for name, x in SCALES.items() if x in (EPOCH, TIME, BYTES) or any(row.get(x.key) for row in rows)]


def _figures(series: Sequence[Series], scale: str) -> list[Json]:
    """The headline, the losses and logged values on the chosen scale; consensus, throughput and bytes by epoch."""
    scales = _scales([run for one in series for run in one.runs])
    rate = replace(RATE, title="Environment steps per second", about="") if "steps" in scales else RATE
    senders = [one for one in series if any(row["bytes"] for run in one.runs for row in run.history)]
    quantities = [*tested(series), training(series)[1], *logged(series)]
    drawn = [figure for y in quantities for figure in curves(series, y, SCALES[scale or scales[0]])]
    drawn += [*consensus_figures(series), *curves(series, rate, EPOCH), *curves(senders, SENT, EPOCH)]
    return live_figures(naming_absent(drawn, [one.label for one in series]))


@or_note("Where each node’s time goes")
def accounts_figures(nodes: Sequence[Json], *, so_far: bool) -> list[Figure]:
    """What each node spent its time on. ``nodes`` are those of a ledger."""
    kinds = ("compute", "acting", "compression", "exposed_communication", "waiting")
    parts = {key: key.replace("_", " ") for key in kinds if any(node["seconds"].get(key) for node in nodes)}
    shown = nodes[:MOST_NODES]
    drawn = [
        BarSegment(
            name=f"{node['role']} {node['rank']}",
            value=node["seconds"].get(key, 0.0),
            part=part,
            colour=ACTIVITIES[part],
        )
        for node in shown
        for key, part in parts.items()
    ]
    if not drawn:
        return []
    caption = "Until the last checkpoint. " if so_far else ""
    caption += "Evaluation and communication that computation hides are not included."
    if len(shown) < len(nodes):
        caption += f" The chart shows the first {len(shown)} of {len(nodes):,} nodes."
    chart = bars(drawn, TIME, each="Node")
    sent = [[numbers.size(node["bytes_sent"]), numbers.size(node["bytes_received"])] for node in shown]
    chart = replace(
        chart,
        header=[*chart.header, "Sent", "Received"],
        rows=[[*row, *own] for row, own in zip(chart.rows, sent, strict=True)],
    )
    return [Figure(key="accounts", title="Where each node’s time goes", caption=caption, chart=chart, broad=True)]


# ---- texts


def _tiles(run: RunView) -> list[tuple[str, str, str]]:
    """The numbers at the top: name, value, and explanation."""
    if not run.history:
        return []
    last, first = run.history[-1], run.history[0]
    work = "environment_steps" if run.acts else "samples"
    taken, passed = (last[work] or 0) - (first[work] or 0), (last["seconds"] or 0) - (first["seconds"] or 0)
    tiles = [
        (
            f"Test {run.headline.name}",
            numbers.measured(run.headline, last.get(run.headline.key)),
            "at the last evaluation",
        ),
        ("Environment steps", numbers.exact(last["environment_steps"]), "of all workers")
        if run.acts
        else ("Test loss", numbers.plain(last["test_loss"]), "at the last evaluation"),
        ("Time", numbers.duration(last["seconds"]), numbers.timing(run.clock)),
        ("Throughput", _speed(taken, passed), f"{work.replace('_', ' ')}, in {numbers.timing(run.clock)} time"),
        ("Sent", numbers.size(last["bytes"]), "by all nodes"),
    ]
    if run.status == "running":  # later, the times of files may be those of a copy
        now = time.time()
        wall = (run.folder / "history.jsonl").stat().st_mtime - timestamp(run.record.get("created"), now)
        tiles.insert(4, ("On this machine", _speed(taken, wall), f"{work.replace('_', ' ')}, in measured wall time"))
    return tiles


def _speed(samples: float, seconds: float) -> str:
    if samples <= 0 or seconds <= 0:
        return numbers.NONE
    rate = samples / seconds
    return f"{rate:,.0f}/s" if rate >= 100 else f"{rate:.3g}/s"


def _differing(runs: Sequence[RunView]) -> Json:
    """The values of the specification that are not the same in all runs, a line for each."""
    flat = [flatten(run.specification) for run in runs]
    keys = dict.fromkeys(key for own in flat for key in own)
    written = {key: [plain(own.get(key)) for own in flat] for key in keys}
    lines = [[key, *values] for key, values in written.items() if len(set(values)) > 1]
    heading = ["Setting", *(run.name for run in runs)]
    table = Table(
        key="settings", title="Different settings", words="", header=heading, rows=lines, plain=(heading, lines)
    )
    return {"heading": heading, "lines": lines, "key": table.key, "csv": csv_address(table)}
