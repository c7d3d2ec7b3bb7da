"""The folder of an advice: ``advice.json``, the report, the measured profile, and the runs as a study."""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from manyhands.advice.searching.budget import Budget
from manyhands.advice.searching.question import Device, Question
from manyhands.advice.searching.search import Search
from manyhands.advice.searching.trials import FEW_TESTS, signed
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.report.builders.advice import ADVICE, advice_sheet, read_advice
from manyhands.report.views import advice_text, write_sheet
from manyhands.runs.corrections import CORRECTIONS
from manyhands.runs.folder import INPUTS, RunFolder
from manyhands.runs.format import TrialRecord, timestamp
from manyhands.runs.migrations import NewerFormatError, stamped
from manyhands.tasks.names import plain_name
from manyhands.trainer.recognition import files
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.observations import short_digest
from manyhands.utils.terminal import terminal


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Advice:
    """The result of `manyhands.advise`. Print it to see what the command prints."""

    folder: Path
    """the folder with the answer"""
    report: Path
    """the HTML page"""
    content: Json
    """the content of ``advice.json``"""

    @property
    def sentence(self) -> str:
        """The recommendation, or why there is none."""
        return str(self.content["sentence"])

    @property
    def recommendation(self) -> Json | None:
        """The recommendation: ``strategy``, ``workers``, ``speedup``, the code for ``distribute`` and more."""
        recommendation: Json | None = self.content["recommendation"]
        return recommendation

    @property
    def ways(self) -> list[Json]:
        """The compared options: one device or host, the best exact method, and the best low-communication method."""
        return list(self.content.get("ways", ()))

    def __repr__(self) -> str:
        return f"<Advice: {self.sentence}>"

    def __str__(self) -> str:
        return advice_text(self.content)

    def _repr_html_(self) -> str:
        from manyhands.report.builders.sheets import alone
        from manyhands.report.renderers.notebook import render_notebook

        return render_notebook(alone(advice_sheet(self.content, trusted=True)))


class AdviceFolder:
    """The folder with the answer to the latest question, and with the runs for all questions.

    ``device``: the device that the user has named, if any.
    """

    def __init__(self, path: Path, question: Question, device: Device | None) -> None:
        self._folder, self._question = RunFolder(path), question
        self._stored: Json = {}
        self._profile = path / f"profile-{question.digest[:6]}.json"
        self._key = _key(question, device)
        self.study = path / "study"

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Keep other commands out. Raises UserError if the folder has something else than an advice."""
        folder = self._folder
        with folder.locked():
            if not (folder.path / ADVICE).exists():
                folder.require_empty()
            elif (stored := self._read()).get("question") == self._key:
                self._stored = stored
            elif stored and "reference" in stored:
                folder.write_json("quick-estimate.json", stored)
            yield

    def _read(self) -> Json:
        try:
            return read_advice(self._folder.path)
        except NewerFormatError:
            raise
        except UserError:
            file = self._folder.path / ADVICE
            terminal.warn([f"{file} is damaged: advise keeps it as {self._folder.set_aside(file).name}"])
            return {}

    def answer_within(self, budget: Budget, steps: int | None) -> Json | None:
        """The stored answer for a training of so many steps, unless this budget could improve it."""
        if self._stored.get("steps") != steps or self._stored.get("inputs", "") != self._inputs():
            return None
        if self._stored.get("status") in (None, "unfinished", "too expensive", "out of time"):
            return None
        before = self._stored["budget"]
        return None if before["hurried"] and budget.seconds > before["seconds"] else self._stored

    def _inputs(self) -> str:
        """A digest of the present sizes and times of the files that the runs have read; empty if there are none."""
        paths: set[str] = set()
        for file in self.study.rglob(INPUTS):
            with suppress(UserError):  # such a run is not used
                paths |= {row["path"] for row in files.inputs_of(RunFolder(file.parent))}
        return short_digest(*(f"{path} {files.stamp_of(path)}" for path in sorted(paths))) if paths else ""

    @property
    def epochs(self) -> int | None:
        """The epochs of one worker; None before the training begins. Then they stay fixed, and so does the target."""
        return None if self._stored.get("status") in (None, "too expensive") else int(self._stored["epochs"])

    def measured_device(self, profile: DeviceProfile) -> Device:
        """The first measurement of this model counts, so that the times of all runs fit together."""
        name = str(self._profile)
        return Device(name=name, profile=DeviceProfile.load(name) if self._profile.exists() else profile)

    def begin(self, content: Json, device: Device) -> None:
        """Before the first run."""
        self._write(content)
        if device.name == str(self._profile):
            self._folder.write_json(self._profile.name, stamped(device.profile.to_json()))

    def write_study(self, search: Search) -> None:
        """List the finalists' runs and the trials, for reports and the live page."""
        trials = [
            TrialRecord(
                method=str(candidate.setting),
                settings=f"lr {lr:g}, seed {seed}",
                score=signed(self._question.metric, outcome.best) if outcome.scores else None,
                seconds_to_target=outcome.seconds if outcome.reached else None,
                chosen=lr == candidate.lr,
            )
            for candidate in search.candidates
            for (lr, seed), outcome in candidate.trials.items()
        ]
        if runs := [
            outcome.folder for candidate in search.candidates for outcome in candidate.finals if outcome.folder
        ]:
            about = {"name": f"The finalists for {self._question.task.name}", "created": timestamp()}
            about["about"] = (
                "The finalists are ranked on validation data. "
                f"The test results are rough: they use only {FEW_TESTS} samples."
            )
            record = {"target": search.first.target, "trials": trials, "planned": len(runs), "runs": runs}
            RunFolder(self.study).write_json("study.json", stamped(about | record))

    def publish(self, content: Json) -> Advice:
        """Write the answer and its page."""
        return _with_page(self._folder.path, self._write(content))

    def _write(self, content: Json) -> Json:
        content = stamped(content | {"question": self._key, "inputs": self._inputs()})
        self._folder.write_json(ADVICE, content)
        return content


def default_folder(name: str) -> Path:
    """For the task, model or run of this name."""
    return Path(f"runs/advise-{plain_name(name)[-60:]}")


def publish(path: Path, content: Json) -> Advice:
    """Write an answer that needed no search, and its page. It replaces an earlier answer in the folder.

    Raises UserError if the folder has something else.
    """
    folder, content = RunFolder(path), stamped(content)
    with folder.locked():
        if not (path / ADVICE).exists():
            folder.require_empty()
        folder.write_json(ADVICE, content)
        return _with_page(path, content)


def _with_page(path: Path, content: Json) -> Advice:
    write_sheet(advice_sheet(content, trusted=True), page := path / "report.html")
    return Advice(folder=path, report=page, content=content)


def _key(question: Question, device: Device | None) -> str:
    """A digest of all on which the answer depends, except the budget."""
    reached = question.network.reached(question.per_host, stalls=False)
    link, settings = (reached.bandwidth, reached.latency), question.settings()
    code = []
    for setting in {type(one.strategy): one for one in settings}.values():
        with suppress(UserError):  # it is impossible, so its code does not matter
            code.append(question.code_of(replace(question.base, strategy=setting.strategy, workers=setting.workers)))
    parts: list[object] = [question.digest, question.base.to_json(), code, link, settings, question.target]
    parts += [question.per_host, question.slow, device and device.profile.digest, len(CORRECTIONS)]
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
