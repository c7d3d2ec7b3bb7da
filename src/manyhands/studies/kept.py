"""Finds the planned runs of a study among those that its folder has already."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from manyhands.runs.corrections import corrections_in_words
from manyhands.runs.folder import RunFolder, free_path
from manyhands.runs.migrations import NewerFormatError
from manyhands.runs.reading import StudyView
from manyhands.studies.planned import PlannedRun
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import with_defaults
from manyhands.trainer.recognition.stored import StoredRun
from manyhands.trainer.recognition.verdict import RunVerdict, verdict_on
from manyhands.trainer.stored.growth import with_stored_length
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError


class Match(NamedTuple):
    """A stored run that a planned one keeps."""

    run: StoredRun
    overruled: str = ""
    """the change of its code that you have declared to be none"""


class KeptRuns:
    """The runs in the folder ``out`` of a study. Each stands for at most one of the ``planned`` runs.

    With ``unchanged``, differences in your code and its files do not count. In a folder of ``trials``, a run that has
    diverged needs no checkpoint, because that is its result. Raises UserError if a run has a newer format.
    """

    def __init__(
        self, out: Path, planned: Sequence[PlannedRun], *, unchanged: bool = False, trials: bool = False
    ) -> None:
        self.out, self._unchanged, self._has_trials = out, unchanged, trials
        self.damaged: dict[Path, str] = {}
        """the folders of runs that cannot be read or cannot continue, each with a line that says so"""
        self.stored = self._read()
        """first those that the study has shown last, and otherwise the newest first"""
        self.matches: dict[PlannedRun, Match] = {}
        self.changes: dict[PlannedRun, RunVerdict] = {}
        """why a run with the same options is not kept"""
        self._taken: set[Path] = set()
        self._names = {name for run in planned for name in run.fingerprint.source["names"].values()}

        for run in planned:  # a run with just the same options comes before one that had another name, for example
            self._claim(run, filter(run.has_options_of, self._free(run)))
        for run in planned:
            if run not in self.matches:
                self._claim(run, [one for one in self._free(run) if self._options(one, run) == run.content])

    def _read(self) -> list[StoredRun]:
        stored = []
        for file in sorted(self.out.glob("*/run.json"), key=lambda file: -file.stat().st_mtime_ns):
            folder = RunFolder(file.parent)
            try:
                record = folder.read_run()
                if folder.is_finished():
                    folder.read_last_row()
                elif not (self.has_ended(folder) or folder.is_busy()) and folder.has_progress():
                    folder.read_last_checkpoint()
            except NewerFormatError:
                raise
            except UserError as error:
                self.damaged[folder.path] = f"{error.problem}: the study leaves that folder as it is"
                continue
            if "source" in record:  # the run of a script has none
                stored.append(StoredRun(folder, record | {"specification": with_defaults(record["specification"])}))
        shown: dict[Path, int] = {}
        with suppress(UserError):
            shown = {path: place for place, path in enumerate(StudyView.read(self.out).planned)}
        return sorted(stored, key=lambda run: shown.get(run.folder.path, len(shown)))

    def has_ended(self, folder: RunFolder) -> bool:
        """Whether a run has its result: it has finished, or it is a trial that has diverged."""
        with suppress(UserError):
            return folder.is_finished() or (self._has_trials and folder.has_diverged())
        return False

    def _of_seed(self, planned: PlannedRun) -> list[StoredRun]:
        return [run for run in self.stored if run.record["specification"]["seed"] == planned.content["seed"]]

    def _free(self, planned: PlannedRun) -> list[StoredRun]:
        return [run for run in self._of_seed(planned) if run.folder.path not in self._taken]

    def _options(self, stored: StoredRun, planned: PlannedRun) -> Json:
        return stored.options_for(planned.fingerprint, self._names)

    def _claim(self, planned: PlannedRun, candidates: Iterable[StoredRun]) -> None:
        if match := self._choose(planned, candidates, is_same_length=True):
            self.matches[planned] = match
            self._taken.add(match.run.folder.path)

    def _choose(self, planned: PlannedRun, candidates: Iterable[StoredRun], *, is_same_length: bool) -> Match | None:
        """Return the first run that is the planned one. With ``unchanged``, the first with other code may stand in.

        It also comes before an unfinished run, which you have stopped in order to keep the earlier one.
        """
        same, declared = None, None
        for run in candidates:
            verdict = verdict_on(run, planned.fingerprint)
            may_be_kept = not verdict.change or verdict.lacks_digest or (self._unchanged and verdict.part == "code")
            if may_be_kept and (corrections := corrections_in_words(run.record)):
                verdict = RunVerdict(corrections, "options")
            if not verdict.change:
                same = same or Match(run)
                if not self._unchanged or self.has_ended(run.folder):
                    return Match(run)
            elif self._unchanged and verdict.part == "code":
                declared = declared or Match(run, verdict.change)
            elif is_same_length and not run.old_names(planned.fingerprint):
                self.changes.setdefault(planned, verdict)
        return declared if declared and (not same or self.has_ended(declared.run.folder)) else same

    def folder_for(self, planned: PlannedRun) -> RunFolder:
        """Return the folder of a run, or a new one. All commands that share the study choose the same."""
        if planned in self.matches:
            return self.matches[planned].run.folder
        known = {*self._taken, *self.damaged, *(run.folder.path for run in self.stored)}

        def is_free(path: Path) -> bool:
            try:
                folder = RunFolder(path)
                return path not in known and not (folder.is_begun() and planned.why_not(StoredRun(folder)))
            except UserError:  # what is left of a run without its run.json
                return False

        self._taken.add(path := free_path(self.out / planned.name, is_free))
        return RunFolder(path)

    def on_other_network(self, planned: PlannedRun) -> Match | None:
        """Return a finished run that differs only in its network. None with faults, which can depend on the time."""
        cluster = planned.specification.cluster
        if not isinstance(cluster, Simulated) or planned.specification.faults:
            return None
        candidates = []
        for run in self._of_seed(planned):
            options = self._options(run, planned)
            there = options["cluster"] | {"bandwidth": cluster.bandwidth, "latency": cluster.latency}
            if run.record.get("status") == "finished" and options | {"cluster": there} == planned.content:
                candidates.append(run)
        return self._choose(planned, candidates, is_same_length=False)

    def shorter(self, planned: PlannedRun) -> Match | None:
        """Return the run that has come furthest of those that differ only in having fewer epochs or rounds."""
        longer, progress = planned.fingerprint.specification, {}
        for run in self._of_seed(planned):
            stored = with_stored_length(longer, self._options(run, planned))
            is_shorter = stored is not None and stored.total < longer.total
            if is_shorter and not run.folder.is_busy() and (history := run.folder.read_history()):
                progress[run] = history[-1]["completed"]
        furthest_first = sorted(progress, key=lambda run: -progress[run])
        match = self._choose(planned, furthest_first, is_same_length=False)
        if match and match.overruled:  # the furthest may be of earlier code
            return self._choose(planned, progress, is_same_length=False)
        return match

    def why_again(self, planned: PlannedRun) -> str:
        """Return why a run is repeated that the folder has already; nothing if it is new, or continues."""
        if match := self.matches.get(planned):
            return "it failed" if match.run.record.get("status") == "failed" else ""
        return self.changes.get(planned, RunVerdict()).change
