"""Decides whether ``train`` or ``resume`` may go on with the run in a folder."""

from dataclasses import replace
from pathlib import Path

from manyhands.runs.folder import digest_of_weights
from manyhands.tasks.task import Guess
from manyhands.trainer.options.specification import own_code
from manyhands.trainer.recognition.data import data_digest
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.trainer.recognition.stored import StoredRun
from manyhands.trainer.recognition.verdict import RunVerdict, verdict_on
from manyhands.utils.errors import UserError


def check_same_run(stored: StoredRun, today: Fingerprint, *, unchanged: bool) -> RunVerdict:
    """Raise UserError unless a run has begun with today's data and code. You can declare the code ``unchanged``.

    A run that an earlier release has begun goes on without that, because it must open in every later release.
    """
    path, is_earlier = stored.folder.path, "earlier_rules" in stored.record
    verdict = _verdict_on_earlier_run(stored, today) if is_earlier else verdict_on(stored, today)
    if not verdict.change or verdict.lacks_digest or (unchanged and verdict.part == "code"):
        return verdict

    pretrained, digest = today.specification.pretrained, stored.record.get("pretrained_digest")
    if pretrained and digest and digest != digest_of_weights(Path(pretrained)):
        raise UserError(
            f"{path} cannot continue, because the weights of --pretrained {pretrained} changed: restore them, or "
            "choose another --out to start anew"
        )
    trust = " --trust" if own_code(stored.record) else ""
    advice, way_on = "start again with another --out", f"call resume({str(path)!r}, task=…, unchanged=True)"
    if stored.record.get("command"):
        advice = f"start again with --from {path}{trust}"
        way_on = f"run manyhands train --resume {path}{trust} --unchanged"
    if verdict.part == "code":
        advice += f". To go on anyway, {way_on}"
    raise UserError(f"{path} cannot continue, because {verdict.change}: {advice}")


def _verdict_on_earlier_run(stored: StoredRun, today: Fingerprint) -> RunVerdict:
    """An earlier release may have found other classes in the same samples, or have described these in another way."""
    record, task = stored.record, today.task
    if task.reduction == "mean":  # it averaged the parts of any loss, which today needs this option
        files = {"reduction": today.source["files"]["reduction"]} | record["source"]["files"]
        stored = StoredRun(stored.folder, record | {"source": record["source"] | {"files": files}})
    counts = {0, 2, record.get("understood", {}).get("classes") or 0}
    with_other_classes = [data_digest(replace(task, classes=Guess(map(str, range(count))))) for count in counts]
    verdict = verdict_on(stored, today, with_other_classes)
    if stored.fingerprints[0]["division"] is not None or not task.has_data:
        return verdict

    experiment = today.experiment()
    samples = [node["samples"] for node in record["nodes"] if node["role"] == "worker"]
    if samples != [experiment.split.sizes[rank] for rank in experiment.workers]:
        change = verdict.change if verdict.part == "data" else "the division of its data among the workers changed"
        return RunVerdict(change, "data")
    if verdict.part == "data" and record.get("corrections"):
        despite_data = verdict_on(stored, today, [record["source"]["data"]])
        if despite_data.part == "code":  # nothing else is known to differ, so you can overrule this
            return RunVerdict("the data changed, or an earlier version of manyhands read them in another way")
    return verdict


def note_going_on(stored: StoredRun, today: Fingerprint, verdict: RunVerdict, *, unchanged: bool) -> None:
    """Say what the ``verdict`` leaves open, and keep today's fingerprint. The run's folder must be locked."""
    if verdict.change:
        kept = "kept as unchanged" if unchanged else "kept"
        today.findings.warn(f"{stored.folder.path} is {kept}, although {verdict.change}")
    if verdict.change and unchanged:
        stored.folder.keep_warning(f"this run was resumed with --unchanged, although {verdict.change}")
    if unchanged or not verdict.change:
        stored.accept(today, is_declared=bool(verdict.change))
