"""Compares a stored run with that of today. In doubt, it counts as another run."""

import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from manyhands.runs.folder import digest_of_weights
from manyhands.runs.format import CodeRecord, DigestRecord
from manyhands.trainer.recognition import data, files, options
from manyhands.trainer.recognition.fingerprint import Fingerprint, model_digest
from manyhands.trainer.recognition.stored import StoredRun
from manyhands.utils.config.json_files import Json
from manyhands.utils.observations import differences


@dataclass(frozen=True)
class RunVerdict:
    """Whether a stored run is that of today. Without a ``change``, it is."""

    change: str = ""
    """what differs, or cannot be compared, to follow the word "because" """
    part: Literal["options", "data", "code"] = "code"
    """to which the change belongs. Only for the code can you overrule it"""
    lacks_digest: bool = False
    """whether nothing is known to differ, but the run has no digest of your code"""


def verdict_on(run: StoredRun, today: Fingerprint, same_data: Collection[str] = ()) -> RunVerdict:
    """Compare all but the specification, with each fingerprint by which the run is known.

    ``same_data``: further digests that count as those of today's data.
    """
    verdicts = [_compare(run, stored, today, same_data) for stored in reversed(run.fingerprints)]
    verdict = min(verdicts, key=lambda verdict: (bool(verdict.change), verdict.part != "code"))
    if verdict.change and run.old_names(today).keys() - {"task"}:  # only equal code shows that it is the same method
        return RunVerdict("its name changed", "options")
    if not verdict.change and (file := files.changed_file(run.folder)):
        return RunVerdict(f"the file {file} changed")
    return verdict


def _compare(run: StoredRun, stored: Json, today: Fingerprint, same_data: Collection[str]) -> RunVerdict:
    """A digest that the run's release has not stored is None, and shows no difference."""
    now = today.source
    if change := _other_setting(run, stored, today):
        return RunVerdict(f"{change} changed", "options")
    if change := _other_data(run, stored, today, same_data):
        return RunVerdict(f"{change} changed", "data")
    if stored["division"] not in (None, now["division"]):
        part: Literal["code", "data"] = "code" if data.divides_at_random(today.experiment()) else "data"
        return RunVerdict("the division of its data among the workers changed", part)
    if not (today.findings.code and "code" in stored) and not _has_same_model(run, stored, today):
        return RunVerdict("the model changed", "code" if today.findings.code else "options")
    if "code" in now and "code" not in stored:
        return RunVerdict("an earlier version of manyhands stored no digest of your code", lacks_digest=True)
    if "code" in stored and (change := _other_code(stored["code"], now.get("code"))):
        return RunVerdict(change)
    if changed := differences(stored["behaviour"], now["behaviour"]):
        return RunVerdict(f"{changed[0]} changed")
    return RunVerdict()


def _other_setting(run: StoredRun, stored: Json, today: Fingerprint) -> str:
    """Return what differs of the options that no specification has."""
    now, specification = today.source, today.specification
    if stored["versions"] != now["versions"]:
        return "its version"
    changed = differences(stored["options"], now["options"])
    changed += [name for name in options.TASK_SETTINGS if stored["files"].get(name) != now["files"].get(name)]
    if today.code:
        selects = specification.may_stop_early or specification.keep == "best"
        changed += options.missing_metrics(today.task, run.record, selects=selects)
    return changed[0] if changed else ""


def _other_data(run: StoredRun, stored: Json, today: Fingerprint, same_data: Collection[str]) -> str:
    now, pretrained, digest = today.source, today.specification.pretrained, run.record.get("pretrained_digest")
    if pretrained and digest and digest != digest_of_weights(Path(pretrained)):
        return f"the weights of --pretrained {pretrained}"
    if "hub_revision" in stored and stored["hub_revision"] != now.get("hub_revision"):
        return "the model's revision on the hub"
    if stored["sampling"] not in (None, now["sampling"]):
        return "the DataLoader"
    return "" if stored["data"] in (None, now["data"], *same_data) else "the data"


def _has_same_model(run: StoredRun, stored: Json, today: Fingerprint) -> bool:
    """Compare the layers. Only without a digest of your code, because they have the names of its classes."""
    if stored["model"] == today.source["model"]:
        return True
    experiment = today.experiment()
    if stored["model"] is None or (stored["division"] is None and today.task.wrapper_prefix):  # it may have kept that
        return bool(run.record["model"]["parameters"] == experiment.layout.parameters)
    return bool(stored["model"] == model_digest(_in_other_torch(str(experiment.architecture.meta_module)), experiment))


def _in_other_torch(layers: str) -> str:
    """Return a model as another version of PyTorch prints it. Older ones print a norm layer without ``bias``."""
    without_bias, norms = re.subn(r"(affine=\w+), bias=\w+", r"\1", layers)
    return without_bias if norms else re.sub(r"(affine=)(\w+)", r"\1\2, bias=\2", layers)


def _other_code(stored: CodeRecord, today: CodeRecord | None) -> str:
    if not today:
        return "your code is no longer used"
    if stored["python"] != today["python"]:
        return f"your code ran with {stored['python']}, and cannot be compared under {today['python']}"
    required = [role for role in stored["roles"] if role not in stored.get("optional", ())]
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
