"""Decides whether ``train`` or ``resume`` may go on with the run in a folder."""

from pathlib import Path

from manyhands.runs.folder import RunFolder, digest_of_weights
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.trainer.recognition.stored import StoredRun
from manyhands.trainer.recognition.verdict import NO_DIGEST, RunVerdict, verdict_on
from manyhands.trainer.specification import own_code
from manyhands.utils.errors import UserError


def check_same_run(stored: StoredRun, today: Fingerprint, *, unchanged: bool) -> RunVerdict:
    """Raise UserError unless a run has begun with today's data and code. You can declare the code ``unchanged``.

    A run that an earlier release has begun goes on without that, because it must open in every later release.
    """
    verdict, path = verdict_on(stored, today), stored.folder.path
    if verdict.change in ("", NO_DIGEST) or (unchanged and verdict.part == "code"):
        return verdict

    has_other_model = stored.record.get("source", {}).get("model") != today.source["model"]
    if has_other_model and today.specification.pretrained:
        _check_pretrained(stored, Path(today.specification.pretrained))
    trust = " --trust" if own_code(stored.record) else ""
    advice, way_on = "start again with another --out", f"call resume({str(path)!r}, task=…, unchanged=True)"
    if stored.record.get("command"):
        advice = f"start again with --from {path}{trust}"
        way_on = f"run manyhands train --resume {path}{trust} --unchanged"
    if verdict.part == "code":
        advice += f". To go on anyway, {way_on}"
    raise UserError(f"{path} cannot continue, because {verdict.change}: {advice}")


def _check_pretrained(stored: StoredRun, pretrained: Path) -> None:
    """Raise UserError unless these are known to be the weights with which the run has begun."""
    digest = stored.record.get("pretrained_digest")
    if digest == digest_of_weights(pretrained):
        return
    cause, advice = f"the weights of --pretrained {pretrained}", "restore them"
    if not digest:  # earlier releases have one digest for both
        cause = f"the model or {cause}"
        if kept := RunFolder(pretrained).shorter_runs():
            advice = f"repeat its command with --pretrained {' or '.join(map(str, kept))}"
    raise UserError(
        f"{stored.folder.path} cannot continue, because {cause} changed: {advice}, or choose another --out to start "
        "anew"
    )


def note_going_on(stored: StoredRun, today: Fingerprint, verdict: RunVerdict, *, unchanged: bool) -> None:
    """Say what the ``verdict`` leaves open, and keep today's fingerprint. The run's folder must be locked."""
    if verdict.change:
        kept = "kept as unchanged" if unchanged else "kept"
        today.findings.warn(f"{stored.folder.path} is {kept}, although {verdict.change}")
    if verdict.change and unchanged:
        stored.folder.keep_warning(f"this run was resumed with --unchanged, although {verdict.change}")
    if unchanged or not verdict.change:
        stored.accept(today, is_declared=bool(verdict.change))
