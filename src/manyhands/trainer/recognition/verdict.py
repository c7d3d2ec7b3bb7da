"""Compares a stored run with that of today. In doubt, it counts as another run."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from manyhands.runs.folder import digest_of_weights
from manyhands.runs.format import CodeRecord, DigestRecord
from manyhands.trainer.recognition import data, files, options
from manyhands.trainer.recognition.fingerprint import Fingerprint, model_digest
from manyhands.trainer.recognition.snapshot import UNNAMED_LAYER
from manyhands.trainer.recognition.stored import StoredRun
from manyhands.utils.config.json_files import Json
from manyhands.utils.observations import differences

NO_DIGEST = "an earlier version of manyhands stored no digest of your code"


@dataclass(frozen=True)
class RunVerdict:
    """Whether a stored run is that of today. Without a ``change``, it is."""

    change: str = ""
    """what differs, or cannot be compared, to follow the word "because" """
    part: Literal["options", "data", "code"] = "code"
    """to which the change belongs. Only for the code can you overrule it"""


def verdict_on(run: StoredRun, today: Fingerprint) -> RunVerdict:
    """Compare all but the specification, with each fingerprint by which the run is known."""
    verdicts = [_compare(run, stored, today) for stored in reversed(run.fingerprints)]
    verdict = min(verdicts, key=lambda verdict: (bool(verdict.change), verdict.part != "code"))
    if verdict.change and run.old_names(today).keys() - {"task"}:  # only equal code shows that it is the same method
        return RunVerdict("its name changed", "options")
    if not verdict.change and (file := files.changed_file(run.folder)):
        return RunVerdict(f"the file {file} changed")
    return verdict


def _compare(run: StoredRun, stored: Json, today: Fingerprint) -> RunVerdict:
    if change := _other_setting(run, stored, today):
        return RunVerdict(f"{change} changed", "options")
    if change := _other_data(run, stored, today):
        return RunVerdict(f"{change} changed", "data")
    if _has_other_division(run, stored, today):
        part: Literal["code", "data"] = "code" if data.divides_at_random(today.experiment()) else "data"
        return RunVerdict("the division of its data among the workers changed", part)
    if not (today.findings.code and "code" in stored) and not _has_same_model(run, stored, today):
        return RunVerdict("the model changed", "code" if today.findings.code else "options")
    if change := _other_code(stored.get("code"), today.source.get("code")):
        return RunVerdict(change)
    if changed := differences(stored.get("behaviour", {}), today.source["behaviour"]):
        return RunVerdict(f"{changed[0]} changed")
    return RunVerdict()


def _other_setting(run: StoredRun, stored: Json, today: Fingerprint) -> str:
    """Return what differs of the options that no specification has."""
    now, specification = today.source, today.specification
    option = run.record["specification"]["strategy"].get("version")  # of a method from an earlier release
    if stored.get("versions", [] if option is None else [str(option)]) != now["versions"]:
        return "its version"
    changed = differences(stored.get("options", {}), now["options"])
    if stored:
        changed += [name for name in options.TASK_SETTINGS if stored["files"].get(name) != now["files"].get(name)]
    selects = specification.may_stop_early or specification.keep == "best"
    if "behaviour" in stored and today.code:
        changed += options.missing_metrics(today.task, run.record, selects=selects)
    return changed[0] if changed else ""


def _other_data(run: StoredRun, stored: Json, today: Fingerprint) -> str:
    now, pretrained, digest = today.source, today.specification.pretrained, run.record.get("pretrained_digest")
    if pretrained and digest and digest != digest_of_weights(Path(pretrained)):
        return f"the weights of --pretrained {pretrained}"
    if "hub_revision" in stored and stored["hub_revision"] != now.get("hub_revision"):
        return "the model's revision on the hub"
    if stored.get("sampling", now["sampling"]) != now["sampling"]:
        return "the DataLoader"
    if stored and stored["data"] != now["data"] and not run.legacy.has_data_of(today.task, stored):
        return "the data"
    return ""


def _has_other_division(run: StoredRun, stored: Json, today: Fingerprint) -> bool:
    if "division" in stored:
        return bool(stored["division"] != today.source["division"])
    partition = today.specification.partition.assigning
    may_differ = "partition" in today.source["names"] or bool(getattr(partition, "file", ""))
    may_differ = may_differ or bool(today.code and not stored)  # the first release has no digest of the data
    return may_differ and run.legacy.has_other_division(run.folder, today.experiment)


def _has_same_model(run: StoredRun, stored: Json, today: Fingerprint) -> bool:
    """Compare the layers. Only without a digest of your code, because they have the names of its classes."""
    if not stored:
        return bool(run.record["model"]["parameters"] == today.experiment().layout.parameters)
    if stored["model"] == today.source["model"]:
        return True
    experiment = today.experiment()
    layers = run.legacy.in_other_torch(str(experiment.architecture.meta_module))
    return bool(stored["model"] == model_digest(layers, experiment))


def _other_code(stored: CodeRecord | None, today: CodeRecord | None) -> str:
    if not stored:
        return NO_DIGEST if today else ""
    if not today:
        return "your code is no longer used"
    if stored["python"] != today["python"]:
        return f"your code ran with {stored['python']}, and cannot be compared under {today['python']}"
    optional = "the metric", UNNAMED_LAYER  # you may drop a metric, and code names a layer once it has imported it
    required = [role for role in stored["roles"] if not role.startswith(optional)]
    for role in dict.fromkeys([*today["roles"], *required]):
        before, now = stored["roles"].get(role), today["roles"].get(role)
        if not (before and now):
            return f"{role} changed"
        if before["digest"] != now["digest"]:
            return now.get("unknown") or before.get("unknown") or f"{_other_names(before, now) or role} changed"
    return ""


def _other_names(before: DigestRecord, now: DigestRecord) -> str:
    """Return the first two parts that differ. One that only has a new name does not."""
    old, new = before["parts"], now["parts"]
    edited = [name for name in new if old.get(name, new[name]) != new[name]]
    return " and ".join((edited or [name for name in new if new[name] not in old.values()])[:2])
