"""Compares a stored run with that of today. Only a proven difference counts; in doubt, the run is kept."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from math import dist, hypot
from pathlib import Path
from typing import Literal

from manyhands._compat.legacy import Legacy
from manyhands.learner.inspection.behaviour import dropout_mask
from manyhands.learner.inspection.sketches import MARGIN
from manyhands.runs.folder import RECOGNISED, RunFolder, digest_of_weights
from manyhands.runs.format import RecognisedRecord
from manyhands.trainer.recognition import data, options
from manyhands.trainer.recognition.fingerprint import Fingerprint, model_digest
from manyhands.trainer.recognition.own_parts import own_values
from manyhands.trainer.recognition.rehearsal import GENTLE_LOSSES, INITIAL_WEIGHTS, LOSSES, Rehearsal
from manyhands.trainer.split import split_data
from manyhands.utils import seeds
from manyhands.utils.config.json_files import Json, read_json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.observations import VALUE_OF, Observations, differences

DISTURBANCES = 4e-6, 1e-5, 2e-5
"""shares of each weight. They are far above the rounding of float32, and far below any edit"""
TO_STATE_A_CHANGE = "To train anew, give your strategy or your task a new version"
_WITH_NAMES = "the class of the optimizer", "the groups of the optimizer"
"""observations of the probe that a new name changes"""


@dataclass(frozen=True)
class RunVerdict:
    """Whether a stored run is that of today. Without a ``change``, it is kept."""

    change: str = ""
    """what differs, to follow the word "because" """
    part: Literal["options", "data", "code"] = "code"
    """to which the change belongs. Only for the code can you overrule it"""
    doubt: str = ""
    """why the run is kept without proof, to follow the word "although" """
    remark: str = ""
    """the same for a run whose training is proven to be today's"""
    overruled: str = ""
    """the change that you have declared to be none"""
    is_settled: bool = True
    """whether today's fingerprint may stand for the run from now on"""


class StoredRun:
    """A run in its folder, with all fingerprints by which it is known.

    The first is in its ``run.json``, which stays as it is. A second file has those of other machines that have
    recognised the run, of new names, and of code that you have declared unchanged.
    """

    def __init__(self, folder: RunFolder, record: Json | None = None) -> None:
        self.folder, self.record = folder, record or folder.read_run()
        self.legacy = Legacy(self.record)

    @cached_property
    def _later(self) -> list[Json]:
        with suppress(UserError):  # without that file, the run is recognised by its first fingerprint
            return list(read_json(self.folder.path / RECOGNISED, RecognisedRecord)["fingerprints"])
        return []

    @property
    def _fingerprints(self) -> list[Json]:
        """The oldest first. That of an earlier release counts only as long as there is no other."""
        first = self.record.get("source") or {}
        return [first, *self._later] if "division" in first or not self._later else self._later

    @property
    def _comparable(self) -> list[Json]:
        """The fingerprints, without those from before the run has grown: their rehearsals are too short."""
        latest = _rehearsed_length(self._fingerprints[-1])
        return [one for one in self._fingerprints if not 0 < _rehearsed_length(one) < latest]

    def options_for(self, today: Fingerprint, names_in_use: Collection[str] = ()) -> Json:
        """Return the run's specification, with the values of ``today`` for all that changes no training."""
        run = today.specification
        stored = self.legacy.options(today.options)
        inherited = {getattr(base, "name", "") for part in own_values(run) for base in type(part).__mro__[1:]}
        for known in self._fingerprints:
            names = known.get("names", {})
            if not _rehearsed_length(self._fingerprints[-1]):  # then only its name says what a method is
                names = {kind: name for kind, name in names.items() if kind == "task"}
            stored = options.with_new_names(stored, names, today.plain["names"], {*names_in_use, *inherited})
        return options.without_idle_options(stored, self.record, run, today.options)

    def verdict(self, today: Fingerprint, *, unchanged: bool = False) -> RunVerdict:
        """Compare all but the specification. With ``unchanged``, a difference in what the code does is overruled."""
        fingerprints = self._comparable
        if change := self._other_settings(today):
            return RunVerdict(change, "options")
        of_this_machine = [one for one in fingerprints if one.get("machine") == today.plain.get("machine")]
        verdicts = []
        for stored in reversed(of_this_machine or fingerprints[-1:]):
            verdicts.append(_FingerprintComparison(self, stored, today).verdict())
            if not verdicts[-1].change:
                return self._with_old_names(verdicts[-1], today)
        if unchanged and not self.old_names(today) and any(verdict.part == "code" for verdict in verdicts):
            return RunVerdict(overruled=verdicts[0].change)
        return verdicts[0]

    def correction(self, today: Fingerprint) -> str:
        """Return the fixes of manyhands since this run that may change its results, in words; or nothing."""
        return self.legacy.correction(today.plain, self.folder)

    def _other_settings(self, today: Fingerprint) -> str:
        """Return what differs of the options that no specification has."""
        stored, now, run = self._fingerprints[-1], today.plain, today.specification
        option = self.record["specification"]["strategy"].get("version")  # of a method from an earlier release
        if stored.get("versions", [] if option is None else [str(option)]) != now["versions"]:
            return "its version changed"
        changed = differences(stored.get("options", {}), now["options"])
        if stored:
            changed += [name for name in options.TASK_SETTINGS if stored["files"].get(name) != now["files"].get(name)]
        if "behaviour" in stored and today.has_own_code:
            selects = run.may_stop_early or run.keep == "best"
            if metric := options.missing_metric(today.task, self.record, selects=selects):
                changed.append(f"the metric '{metric}'")
        return f"{changed[0]} changed" if changed else ""

    def old_names(self, today: Fingerprint) -> dict[str, str]:
        """Return the names of the run's task and classes that differ from today's, unless it is known by those too."""
        known, now = [one.get("names", {}) for one in self._fingerprints], today.plain["names"]
        return {} if now in known else {kind: name for kind, name in known[-1].items() if now.get(kind, name) != name}

    def _with_old_names(self, verdict: RunVerdict, today: Fingerprint) -> RunVerdict:
        """A new name of a class needs proof. Even then, it may be another method, which differs only late."""
        classes = [name for kind, name in self.old_names(today).items() if kind != "task"]
        if not classes:
            return verdict
        if verdict.doubt:
            return RunVerdict("its name changed", "options")
        return replace(verdict, remark=f"the name was {classes[0]}, because a rehearsal shows no other difference")

    def accept(self, today: Fingerprint, verdict: RunVerdict) -> None:
        """Let the run be known by today's fingerprint too, if that tells anything new. The folder may be read-only."""
        known, now = self._comparable, today.plain
        is_new_machine = all(one.get("machine") != now.get("machine") for one in known)
        has_new_names = any(known[-1].get(entry) != now[entry] for entry in ("names", "options"))
        is_new = is_new_machine or has_new_names or verdict.doubt or verdict.overruled or self._has_outgrown(today)
        is_all_built_in = "machine" not in now and not now["names"]
        if is_all_built_in or not (verdict.is_settled and is_new):
            return
        with suppress(UserError, RunError):
            if not self._later and (damaged := self.folder.path / RECOGNISED).exists():
                self.folder.set_aside(damaged)
            self._later.append(today.to_json())
            self.folder.write_json(RECOGNISED, {"fingerprints": self._later})

    def _has_outgrown(self, today: Fingerprint) -> bool:
        """Whether the run has grown so much that its rehearsal would now be longer."""
        length = _rehearsed_length(self._comparable[-1])
        if "grown_from" not in self.record or not length or length >= today.rehearsable_length:
            return False
        return _rehearsed_length(today.to_json()) > length


def _rehearsed_length(fingerprint: Json) -> int:
    """Return the epochs or rounds of a fingerprint's rehearsal; 0 if it has none."""
    return int(fingerprint.get("rehearsal", {}).get("size", {}).get("length", 0))


@dataclass(frozen=True)
class _FingerprintComparison:
    """Compares one fingerprint of a run with today's."""

    run: StoredRun
    stored: Json
    today: Fingerprint

    def verdict(self) -> RunVerdict:
        if change := self._other_inputs():
            return RunVerdict(change, "data")
        has_other_division = self._has_other_division()
        if has_other_division and not self._divides_at_random():
            return RunVerdict("the division of its data among the workers changed", "data")
        verdict = self._by_rehearsal() if self._is_rehearsed else self._without_rehearsal()
        if verdict.change and self._is_rehearsed and self.run.correction(self.today):
            verdict = self._by_probe("its rehearsal differs, which a fix of manyhands may explain")
        if has_other_division and not (verdict.change or verdict.doubt):
            return RunVerdict(doubt="the partition divides the data differently each time", is_settled=False)
        return verdict

    @property
    def _is_rehearsed(self) -> bool:
        return "size" in self.stored.get("rehearsal", ()) and self.today.has_own_code

    @property
    def _is_same_machine(self) -> bool:
        return bool(self.stored.get("machine") == self.today.plain.get("machine"))

    # ---- the data

    def _other_inputs(self) -> str:
        stored, now, record = self.stored, self.today.plain, self.run.record
        pretrained, digest = self.today.specification.pretrained, record.get("pretrained_digest")
        if pretrained and digest and digest != digest_of_weights(Path(pretrained)):
            return f"the weights of --pretrained {pretrained} changed"
        if "hub_revision" in stored and stored["hub_revision"] != now.get("hub_revision"):
            return "the model's revision on the hub changed"
        if stored.get("sampling", now["sampling"]) != now["sampling"]:
            return "the DataLoader changed"
        return "the data changed" if self._has_other_data() else ""

    def _has_other_data(self) -> bool:
        stored, today = self.stored, self.today
        if samples := stored.get("samples"):
            if data.other_samples(samples, today.samples(with_sketches=False), allows_rounding=False):
                if self._is_same_machine:
                    return True
                return data.other_samples(samples, today.samples(with_sketches=True), allows_rounding=True)
            if self._is_rehearsed and "task" in today.plain["names"]:  # that shows how the samples are prepared
                return False
        if not stored or stored["data"] == today.plain["data"]:
            return False
        return not self.run.legacy.has_data_of(today.task, stored)

    def _has_other_division(self) -> bool:
        if "division" in self.stored:
            return bool(self.stored["division"] != self.today.plain["division"])
        partition = self.today.specification.partition.assigning
        may_differ = "partition" in self.today.plain["names"] or bool(getattr(partition, "file", ""))
        may_differ = may_differ or (self.today.has_own_code and not self.stored)  # the first release has no digest
        return may_differ and self.run.legacy.has_other_division(self.run.folder, self.today.experiment)

    def _divides_at_random(self) -> bool:
        """Whether the partition draws from another generator than the one that it is given."""
        experiment = self.today.experiment()
        with seeds.seeded(1):
            again = split_data(experiment.specification, experiment.task, experiment.mesh)
        return any(list(one) != list(other) for one, other in zip(experiment.split.train, again.train, strict=True))

    # ---- the code

    def _by_rehearsal(self) -> RunVerdict:
        stored = self.stored["rehearsal"]
        if differences({"": self.stored["schedule"]}, {"": self.today.schedule}):
            return _shown_by("the schedule")
        rehearsal = self.today.rehearsal_of(stored["size"])
        if not rehearsal or rehearsal.outcome.problem:
            problem = rehearsal.outcome.problem if rehearsal else "it takes no made-up samples"
            return self._by_probe(f"the code cannot be rehearsed ({problem})")
        if not self._is_same_machine:
            return self._on_other_machine(stored["rough"], rehearsal)
        if not (changed := differences(stored["exact"], rehearsal.exact)):
            return _of_logs(stored["logged"], rehearsal)
        unsteady = differences(rehearsal.outcome.exact, rehearsal.repeated.exact)
        if not (unsteady or rehearsal.repeated.problem):
            causes = differences(self.stored["behaviour"], self._probed(self.today.plain))
            return _shown_by([*causes, *changed][0])
        if INITIAL_WEIGHTS in changed and INITIAL_WEIGHTS not in unsteady:
            return _shown_by(INITIAL_WEIGHTS)
        return self._by_probe("the code gives another result in each rehearsal")

    def _on_other_machine(self, stored: Observations, rehearsal: Rehearsal) -> RunVerdict:
        """A difference counts if it is above its tolerance, and far above all that a disturbance makes."""
        now, by_probe = rehearsal.rough(), self._by_probe()
        if by_probe.change:
            return by_probe
        distances = {name: dist(stored[name]["values"], now[name]["values"]) for name in stored.keys() & now.keys()}
        unexplained = {name for name in distances if distances[name] > LOSSES * hypot(*stored[name]["values"])}
        if not unexplained:
            return RunVerdict()
        is_open = GENTLE_LOSSES in unexplained
        for disturbance in DISTURBANCES:
            disturbed = rehearsal.rough(disturbance)
            noise = {
                name: dist(now[name]["values"], disturbed[name]["values"]) for name in distances.keys() & disturbed
            }
            unexplained = {name for name in unexplained & noise.keys() if distances[name] > MARGIN * noise[name]}
            if not unexplained:
                break
        changed = [name for name in now if name in unexplained and distances[name] > stored[name]["tolerance"]]
        if changed and self._draws_alike() and not differences(rehearsal.outcome.exact, rehearsal.repeated.exact):
            return _shown_by(changed[0])
        if is_open or unexplained:
            return RunVerdict(
                doubt="rounding on this machine leaves open whether the code has changed", is_settled=False
            )
        return RunVerdict()

    def _draws_alike(self) -> bool:
        """Whether both machines get the same dropout from a seed. That depends on how PyTorch is built."""
        return bool(self.stored["rehearsal"]["dropout"] == dropout_mask())

    def _without_rehearsal(self) -> RunVerdict:
        """For a run that is built in, that cannot be rehearsed, or that an earlier release has stored."""
        stored, today = self.stored, self.today
        is_probed = today.has_own_code and INITIAL_WEIGHTS in stored.get("behaviour", ())  # the digest has names too
        if not is_probed and not self._has_same_model():
            return RunVerdict("the model changed", "code" if today.has_own_code else "options")
        if not today.has_own_code:
            return self._by_probe()
        if "rehearsal" not in stored:
            verdict = self._by_probe(
                "an earlier version of manyhands stored no rehearsal, so the code cannot be compared in full"
            )
            return replace(verdict, is_settled=True)
        verdict = self._by_probe(f"the code could not be rehearsed ({stored['rehearsal']['problem']})")
        return replace(verdict, is_settled="size" in today.rehearsal)

    def _has_same_model(self) -> bool:
        if not self.stored:
            return bool(self.run.record["model"]["parameters"] == self.today.experiment().layout.parameters)
        if self.stored["model"] == self.today.plain["model"]:
            return True
        experiment = self.today.experiment()
        layers = self.run.legacy.in_other_torch(str(experiment.architecture.meta_module))
        return bool(self.stored["model"] == model_digest(layers, experiment))

    def _by_probe(self, doubt: str = "") -> RunVerdict:
        """Compare the single step of the task that profiling observes, as far as that repeats itself."""
        now = self._probed(self.today.plain)
        if changed := differences(self.stored.get("behaviour", {}), now):
            profile = self.today.prepare_again().task.profile
            unsteady = differences(now, profile.behaviour if profile else {})
            if steady := [name for name in changed if name not in unsteady]:
                return _shown_by(steady[0])
            doubt = doubt or f"the task gives another result for {changed[0]} each time"
        return RunVerdict(doubt=doubt, is_settled=not doubt)

    def _probed(self, fingerprint: Json) -> Observations:
        observations: Observations = fingerprint["behaviour"]
        if not self._is_rehearsed:
            return observations
        return {name: one for name, one in observations.items() if not name.startswith((VALUE_OF, *_WITH_NAMES))}


def _shown_by(observation: str) -> RunVerdict:
    return RunVerdict(f"its code changed: a rehearsal shows a difference in {observation.removeprefix(VALUE_OF)}")


def _of_logs(stored: Observations, rehearsal: Rehearsal) -> RunVerdict:
    """What a method logs changes no training. Some of it, such as a wall time, is never the same."""
    now = rehearsal.outcome.logged
    other = [name for name in now if stored.get(name) != now[name]]
    if other and (steady := [name for name in other if rehearsal.repeated.logged.get(name) == now[name]]):
        return RunVerdict(remark=f"'{steady[0]}' was not logged as today's code logs it", is_settled=False)
    return RunVerdict()


def warning_of(verdict: RunVerdict) -> str:
    """Return what you should know about a run that is kept, to follow the word "is"; or nothing."""
    if verdict.overruled:
        return f"kept as unchanged, although {verdict.overruled}"
    reason = verdict.doubt or verdict.remark
    return reason and f"kept, although {reason}. {TO_STATE_A_CHANGE}"
