"""Decides whether a stored run may go on with the code and the data of today."""

from collections.abc import Callable
from pathlib import Path

from manyhands._compat.legacy import Legacy
from manyhands.runs.folder import RunFolder, digest_of_weights
from manyhands.trainer.backend import backend_of
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.fingerprint import fingerprint_of, own_changes
from manyhands.trainer.specification import own_code
from manyhands.utils.errors import UserError
from manyhands.utils.observations import VALUE_OF, Observations, differences
from manyhands.utils.system import terminal


def check_same_task(
    folder: RunFolder, experiment: Experiment, prepare_again: Callable[[], Experiment], *, unchanged: bool
) -> None:
    """Raise UserError if the run in the folder has begun with other data, or with other code of the user.

    A difference in behaviour alone can be a false alarm. So it passes if the user says that the task is ``unchanged``.
    It only gets a warning if the task behaves differently once more when it is prepared again, or if just a variable
    differs, which may be one for a log.
    """
    legacy = Legacy(folder.read_run())
    experiment = backend_of(experiment.specification.cluster).as_stored(experiment, folder)
    today = fingerprint_of(experiment)
    stored = legacy.fingerprint_for(experiment, today)
    if not (stored and (changes := own_changes(stored, today))):
        return

    if stored["model"] != today["model"] and experiment.specification.pretrained:
        _check_pretrained(folder, Path(experiment.specification.pretrained))
    trust = " --trust" if own_code(legacy.record) else ""
    advice, way_on = "start again with another --out", f"call resume({str(folder.path)!r}, task=…, unchanged=True)"
    if legacy.record.get("command"):
        advice = f"start again with --from {folder.path}{trust}"
        way_on = f"run manyhands train --resume {folder.path}{trust} --unchanged"
    if not own_changes(stored | {"behaviour": {}}, today):
        if unchanged:
            return
        if doubt := _doubt(differences(stored["behaviour"], today["behaviour"]), today["behaviour"], prepare_again):
            terminal.warn(
                [f"{folder.path} goes on, although {doubt}; for a new run, choose another --out"], always=True
            )
            return
        advice += f". If you have changed nothing, {way_on}"
    raise UserError(f"{folder.path} cannot continue, because {changes}: {advice}")


def _doubt(changed: list[str], today: Observations, prepare_again: Callable[[], Experiment]) -> str:
    """Say why differences in behaviour are no proof that the task has changed; return "" if they are."""
    if not (observed := [name for name in changed if not name.startswith(VALUE_OF)]):
        return f"{changed[0]} changed"
    unsteady = differences(today, fingerprint_of(prepare_again())["behaviour"])
    if set(observed) <= set(unsteady):
        return f"its task gives another result for {observed[0]} each time"
    return ""


def _check_pretrained(folder: RunFolder, pretrained: Path) -> None:
    """Raise UserError unless these are known to be the weights with which the run has begun."""
    digest = folder.read_run().get("pretrained_digest")
    if digest == digest_of_weights(pretrained):
        return
    cause, advice = f"the weights of --pretrained {pretrained}", "restore them"
    if not digest:  # earlier releases have one digest for both
        cause = f"the model or {cause}"
        if kept := RunFolder(pretrained).shorter_runs():
            advice = f"repeat its command with --pretrained {' or '.join(map(str, kept))}"
    raise UserError(
        f"{folder.path} cannot continue, because {cause} changed: {advice}, or choose another --out to start anew"
    )


def adopt_behaviour(folder: RunFolder, experiment: Experiment) -> None:
    """Let a run be recognised by the task's present behaviour from now on. Its record says so."""
    record, today = folder.read_run(), fingerprint_of(experiment)["behaviour"]
    if changed := differences(record.get("source", {}).get("behaviour", {}), today):
        warning = f"this run was resumed with --unchanged, although {changed[0]} changed"
        warnings = list(dict.fromkeys([*record.get("warnings", ()), warning]))
        folder.update_run(source=record["source"] | {"behaviour": today}, warnings=warnings)
