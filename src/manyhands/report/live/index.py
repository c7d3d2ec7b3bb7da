"""The runs, studies and findings in a folder, as the list shows them. Only changed files are read again."""

import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from manyhands.report import numbers
from manyhands.report.builders.advice import ADVICE
from manyhands.report.builders.bench import RESULT
from manyhands.report.builders.plan import PLAN
from manyhands.report.builders.prediction import PREDICTION
from manyhands.report.colours import INK
from manyhands.report.contents import read_sheet
from manyhands.report.document import Sentence
from manyhands.report.folders import with_later_options
from manyhands.report.numbers import Number
from manyhands.report.results.series import collect_series, run_colours, strategy_colours
from manyhands.report.results.target import goal, time_needed
from manyhands.runs.files import finite, last_row
from manyhands.runs.folder import has_diverged, read_record
from manyhands.runs.format import StudyRecord, clock_of
from manyhands.runs.reading import BASELINE, RunView, condition, read_present_record
from manyhands.runs.targets import score_at_target
from manyhands.trainer.options.specification import DEFAULT_EPOCHS, read_strategy
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import timestamp
from manyhands.utils.errors import UserError
from manyhands.utils.files import locks
from manyhands.utils.measures import primary_metric_of

KINDS = {ADVICE: "advice", PLAN: "plan", PREDICTION: "prediction", RESULT: "benchmark"}
"""of findings, by the file that such a folder has"""
PDF = "report.pdf"
MOST_FOLDERS = 20_000  # folders that are searched; the page says if there are more
PATIENCE, LONGEST_PATIENCE = 120.0, 7200.0
"""seconds without a change after which a run counts as stalled: three evaluations, but within these limits"""

Stamp = tuple[tuple[str, int, int], ...]
"""name, time of the last change (ns) and size of each file in a folder"""


class OutsideError(UserError):
    """A file that is outside the folder of the server."""


@dataclass(frozen=True)
class Changes:
    """Ids of runs and studies that are new or have changed, and of those that are gone."""

    changed: frozenset[str] = frozenset()
    gone: frozenset[str] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.changed or self.gone)

    @classmethod
    def between(cls, before: Mapping[str, object], now: Mapping[str, object]) -> "Changes":
        changed = frozenset(id_ for id_, stamp in now.items() if before.get(id_) != stamp)
        return cls(changed, frozenset(before.keys() - now.keys()))


@dataclass(eq=False)
class Index:
    """All runs and studies in ``root``, by id: the path of their folder from there, with slashes."""

    root: Path
    runs: dict[str, Json] = field(default_factory=dict)
    studies: dict[str, Json] = field(default_factory=dict)
    findings: dict[str, Json] = field(default_factory=dict)  # of the `KINDS`; advice can be a study too
    cut: bool = False  # whether there are more folders than `MOST_FOLDERS`

    def __post_init__(self) -> None:
        self.root = self.root.absolute()
        self._stamps: dict[str, Stamp] = {}
        self._records: dict[str, Json] = {}  # of the runs of studies
        self._to_colour: set[str] = set()  # studies whose records have changed
        self._lock = threading.Lock()

    def refresh(self) -> Changes:
        """Look at the folder again, and read what has changed."""
        with self._lock:
            study_of = dict(self._walk())
            stamps = {id_: _stamp(self.root / id_) for id_ in study_of}
            changes = Changes.between(self._stamps, stamps)
            for id_ in changes.gone:
                if (run := self.runs.get(id_)) and run["study"]:
                    self._to_colour.add(run["study"])
                for known in (self._stamps, self._records, self.runs, self.studies, self.findings):
                    known.pop(id_, None)
            for id_ in changes.changed:
                self._read(id_, study_of[id_], stamps[id_])
                self._stamps[id_] = stamps[id_]
            for id_ in self._to_colour & self.studies.keys():
                self._colour(id_)
            self._to_colour.clear()
            return changes

    def _read(self, id_: str, study: str | None, stamp: Stamp) -> None:
        path = self.root / id_
        names = {name for name, _, _ in stamp}
        files = {"has_pdf": PDF in names}
        if "run.json" in names:
            self.runs[id_] = self._run(id_, path, study, stamp) | files
            return
        if "study.json" in names:
            self.studies[id_] = self._study(id_, path) | files
            self._to_colour.add(id_)
        if file := next((name for name in KINDS if name in names), None):
            self.findings[id_] = self._finding(id_, path / file, stamp) | files
        else:
            self.findings.pop(id_, None)

    def _colour(self, study: str) -> None:
        """Give the runs of a study the colours that they have in its report."""
        ids = [id_ for id_ in self.runs_of(study) if id_ in self._records]
        colours = run_colours([_without_results(self.root / id_, self._records[id_]) for id_ in ids])
        self.studies[study] = self.studies[study] | {"colours": dict(zip(ids, colours, strict=True))}

    def colour(self, id_: str) -> str:
        """The colour of a run in the report of its study, or else the colour of its strategy."""
        run = self.runs[id_]
        return str(self.studies.get(run["study"], {}).get("colours", {}).get(id_, run["colour"]))

    def folder(self, id_: str) -> Path:
        """The folder of a run or study. Raises OutsideError if it is outside ``root``, UserError if there is none."""
        try:
            path = (self.root / id_).resolve()
        except ValueError, OSError:  # no file can have this name
            raise UserError(f"no run or study {id_!a} in {self.root}") from None
        if not path.is_relative_to(self.root.resolve()):
            raise OutsideError(f"{id_} is not in {self.root}")
        if id_ not in self._stamps:
            self.refresh()  # it may be new
        if id_ not in self._stamps:
            raise UserError(f"no run or study {id_} in {self.root}")
        self._check_links(path)
        return path

    @property
    def stamps(self) -> dict[str, Stamp]:
        """For each run and study, by id, a value that changes whenever its files change."""
        with self._lock:
            return dict(self._stamps)

    def stamp(self, id_: str, but: Sequence[str] = ()) -> object:
        """A value that changes whenever the files of this run change, except those named in ``but``."""
        return tuple(part for part in self._stamps.get(id_, ()) if part[0] not in but)

    def runs_of(self, study: str) -> list[str]:
        """The ids of the runs that the report of a study shows, in its order; all in its folder if it is damaged."""
        inside = {id_ for id_, run in list(self.runs.items()) if run["study"] == study}  # others may refresh
        return [id_ for id_ in self.studies.get(study, {}).get("runs", sorted(inside)) if id_ in inside]

    def in_order(self, ids: Sequence[str]) -> list[str]:
        """Sort runs as the report of their folder does. This order decides their colours."""
        places = {
            id_: (study, place)
            for study, summary in list(self.studies.items())
            for place, id_ in enumerate(summary.get("runs", ()))
        }
        return sorted(ids, key=lambda id_: places.get(id_, (id_, 0)))

    def _walk(self) -> Iterator[tuple[str, str | None]]:
        """The ids of findings, studies and runs, each with the id of its study. Links are not followed."""
        left: list[tuple[Path, str | None]] = [(self.root, None)]
        looked = 0
        self.cut = False
        while left:
            folder, study = left.pop()
            if looked >= MOST_FOLDERS:
                self.cut = True
                return
            looked += 1
            try:
                with os.scandir(folder) as entries:
                    inside = list(entries)
            except OSError:
                continue
            id_, names = folder.relative_to(self.root).as_posix(), {entry.name for entry in inside}
            if "run.json" in names:
                yield id_, study
                continue
            if "study.json" in names:
                yield id_, None
                study = id_
            elif not names.isdisjoint(KINDS):
                yield id_, None
            if ADVICE in names:  # its runs are trials, most of which it has stopped on purpose
                continue
            below = [entry for entry in inside if entry.is_dir(follow_symlinks=False) and entry.name[0] != "."]
            left += [(folder / entry.name, study) for entry in below]

    def _check_links(self, folder: Path) -> None:
        """Raises OutsideError if a file of the folder is a link to another place, and UserError if it is a pipe."""
        root = self.root.resolve()
        for path in folder.iterdir():
            if path.is_symlink() and not path.resolve().is_relative_to(root):
                raise OutsideError(f"{path.name} is a link to a place outside {self.root}: it is not read")
            if not (path.is_file() or path.is_dir()) and os.path.lexists(path):  # a temporary file may have gone
                raise UserError(f"{path.name} is not a file")

    def _run(self, id_: str, path: Path, study: str | None, stamp: Stamp) -> Json:
        touched = max((when for _, when, _ in stamp), default=0) / 1e9
        content: Json = {"id": id_, "name": path.name, "study": study, "touched": touched}
        damaged = content | {"status": "damaged", "strategy": "", "colour": INK}
        try:
            self._check_links(path)
            record = read_present_record(path)
        except (UserError, OSError) as error:
            return damaged | {"problem": _problem(error, path)}
        if study and self._records.get(id_) != record:
            self._records[id_] = record
            self._to_colour.add(study)
        try:
            return content | _described(record) | _progress(path, record, touched)
        except Exception as error:  # one run must not hide all others
            return damaged | {"problem": f"cannot be shown: {error!r}"}

    def _study(self, id_: str, path: Path) -> Json:
        content: Json = {"id": id_, "name": path.name, "planned": None, "problem": None}
        try:
            self._check_links(path)
            record = read_record(path / "study.json", "study", StudyRecord)
        except (UserError, OSError) as error:
            return content | {"problem": _problem(error, path)}
        known = {"title": str(record.get("name") or path.name), "created": _text(record.get("created"))}
        runs = [Path(id_, name).as_posix() for name in record["runs"]]
        planned = finite(record.get("planned")) or len(runs)
        return content | known | {"planned": planned, "runs": runs, "target": finite(record.get("target"))}

    def _finding(self, id_: str, file: Path, stamp: Stamp) -> Json:
        touched = next(when for name, when, _ in stamp if name == file.name) / 1e9
        content: Json = {"id": id_, "kind": KINDS[file.name], "touched": touched}
        try:
            self._check_links(file.parent)
            sheet = read_sheet(file.parent)
        except (UserError, OSError) as error:
            return content | {"title": file.parent.name, "problem": _problem(error, file.parent)}
        sentence = next((sentence.text for sentence in sheet.find(Sentence)), "")
        return content | {"title": sheet.title, "sentence": sentence}


def _problem(error: UserError | OSError, folder: Path) -> str:
    return error.describe_within(folder) if isinstance(error, UserError) else str(error)


def _without_results(folder: Path, record: Json) -> RunView:
    """A view of a run with only what decides its series."""
    return with_later_options(RunView.without_results(folder, record))


def _described(record: Json) -> Json:
    """The settings of a run, from its specification."""
    given = record["specification"]
    strategy = str(given["strategy"]["name"])
    try:
        one = read_strategy(given["strategy"])  # to check a whole specification can take long
        written, unit = str(one), one.unit
        total = given.get("rounds") or traits_of(one).rounds(given.get("epochs") or DEFAULT_EPOCHS)
    except UserError, TypeError, ValueError:  # from another version, or with a strategy of the user
        written, unit, total = strategy, "epoch", None
    return {
        "strategy": strategy,
        "written": written,
        "options": written.removeprefix(strategy).lstrip(":"),
        "colour": strategy_colours([strategy])[strategy],
        "task": str(given["task"]),
        "workers": int(given["workers"]),
        "clock": clock_of(record),
        "timing": numbers.timing(clock_of(record)),
        "network": "" if strategy == BASELINE else numbers.network_of(given["cluster"]),
        "condition": "own data" if given["cluster"].get("name") == "sites" else condition(given),
        "seed": int(given.get("seed") or 0),
        "unit": unit,
        "total": total,
        "created": _text(record.get("created")),
    }


def _progress(path: Path, record: Json, touched: float) -> Json:
    """How far a run is, from its last evaluation. Quantities are pairs of a number and its text."""
    row, headline = last_row(path) or {}, primary_metric_of(record)
    completed = finite(row.get("completed", row.get("round") if row.get("round") is not None else row.get("epoch")))
    lasted = touched - timestamp(record.get("created"), touched)
    scores = {} if record.get("status") in ("failed", "stopped") else row  # the list must not sort these among results
    return {
        "status": _text(record.get("status")) or "unknown",
        "host": "" if (host := _text(record.get("host"))) == socket.gethostname() else host,
        "error": _text(record.get("error")) or None,
        "diverged": has_diverged(record),
        "completed": completed,
        "patience": min(LONGEST_PATIENCE, max(PATIENCE, 3 * lasted / completed if completed else 0.0)),
        "epoch": _told(row, "epoch", numbers.general),
        "score": _told(scores, headline.key, partial(numbers.measured, headline)),
        "metric": headline.name,
        "loss": _told(scores, "test_loss", numbers.plain),
        "seconds": _told(row, "seconds", numbers.duration),
        "bytes": _told(row, "bytes", numbers.size),
        "at_target": _at_target(path, record),
    }


def _at_target(path: Path, record: Json) -> Json | None:
    """The time and the score by which a report ranks a finished run that has a target; None for other runs."""
    target = finite(record["specification"].get("until"))
    if target is None or record.get("status") != "finished":
        return None
    try:
        run = RunView.read(path)
    except UserError:
        return None
    if (time := time_needed(collect_series([run])[0], target)) is None:
        return None
    score = score_at_target(run, target)
    return {
        "goal": goal(target, run.headline),
        "seconds": (time.at_most, time.text(numbers.duration)),
        "score": (score, numbers.measured(run.headline, score)),
    }


def _told(row: Json, key: str, write: Callable[[Number], str]) -> tuple[Number, str]:
    value = finite(row.get(key))
    return value, write(value)


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""


def _stamp(folder: Path) -> Stamp:
    """The stamp of the visible files, and of whether the owner of the folder lives: a killed one changes no file."""
    stamp = []
    try:
        with os.scandir(folder) as entries:
            for entry in entries:
                if entry.name[0] != ".":
                    facts = entry.stat(follow_symlinks=False)
                    stamp.append((entry.name, facts.st_mtime_ns, facts.st_size))
                elif locks.is_claim(entry.name) and entry.is_file(follow_symlinks=False):
                    stamp.append((entry.name, 0, locks.has_living_owner(folder)))
    except OSError:
        return ((".", time.time_ns(), 0),)
    return tuple(sorted(stamp))
