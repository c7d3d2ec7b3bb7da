"""What a run with ``--pretrained`` inherits besides the weights: random numbers that are used up, and spent privacy.

Each ``run.json`` lists all runs that came before, so a chain of runs needs only the folder of its last link.
"""

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path

from manyhands.runs.folder import RunFolder
from manyhands.runs.format import EarlierRunRecord
from manyhands.tasks.task import Task
from manyhands.trainer.cluster import Sites
from manyhands.trainer.specification import Specification
from manyhands.updates.privacy import PRIVACIES, DifferentialPrivacy, NoisyRounds, epsilon_of_rounds
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError

MODELS_OF_A_RUN = ("model.safetensors", "model.pth")


def run_of(pretrained: Path) -> RunFolder | None:
    """Return the run that has trained the weights of ``--pretrained``; None for a file from elsewhere."""
    if pretrained.is_file():
        is_of_run = pretrained.name in MODELS_OF_A_RUN and pretrained.with_name("run.json").exists()
        return RunFolder(pretrained.parent) if is_of_run else None
    if pretrained.suffix and not pretrained.exists():
        raise UserError(f"--pretrained {pretrained} does not exist: give the folder of a run, or a file of weights")
    file = pretrained / "model.safetensors"
    if file.exists() and not (pretrained / "run.json").exists():
        raise UserError(f"--pretrained {pretrained} is not the folder of a run: name its file of weights, {file}")
    return RunFolder(pretrained)


def earlier_runs(specification: Specification) -> list[EarlierRunRecord]:
    """Return the runs that have made the weights with which this one starts, the oldest first."""
    if not specification.pretrained:
        return []
    if not (run := run_of(Path(specification.pretrained))):
        return [{"path": specification.pretrained}]
    record, history = run.read_run(), run.read_history()
    own: EarlierRunRecord = {"path": str(run.path), "task": record["specification"]["task"]}
    if history and (last := history[-1])["epoch"]:
        own["epoch_length"] = round((last.get("environment_steps") or last["samples"]) / last["epoch"])
        if (privacy := _client_privacy(record)) and (clients := _clients_of(record)):
            own["clients"], rate = clients, record["facts"]["sampling_rate"]
            own["noisy_rounds"] = {"noise": privacy.noise, "rate": rate, "rounds": last["completed"]}

    before: list[EarlierRunRecord] = record.get("earlier_runs", [])
    if not before and (unrecorded := record["specification"].get("pretrained")):  # by an earlier release
        before = [{"path": unrecorded}]
    return [*before, own]


def generation_of(specification: Specification, task: Task) -> int:
    """Return the number of earlier runs if one of them may have had these data, and otherwise 0.

    Each generation draws its own clients, batches and noise. The test is generous, because new random numbers do no
    harm: data count as the same if their name or their size is, and a server of sites knows neither.
    """

    def may_have_had_the_data(run: EarlierRunRecord) -> bool:
        if "task" not in run:
            return False
        has_same_name = run["task"] == task.name and not task.name.startswith("custom/")
        return has_same_name or not task.has_data or run.get("epoch_length") in (None, task.epoch_length)

    runs = earlier_runs(specification)
    return len(runs) if any(map(may_have_had_the_data, runs)) else 0


# ---- privacy. ``record`` is the ``run.json`` of the later run


def with_earlier_rounds(record: Json, phases: Sequence[tuple[float, int]]) -> Json:
    """Return the facts of a run, with an ε that includes the earlier runs on the same clients.

    ``phases``: the sampling rates of the run itself, each with its number of rounds.
    """
    facts: Json = record["facts"]
    runs = [run["noisy_rounds"] for run in record.get("earlier_runs", ()) if _is_counted(run, record)]
    counted = [NoisyRounds(run["noise"], run["rate"], run["rounds"]) for run in runs]
    if not (counted and (privacy := _client_privacy(record))):
        return facts
    own = [NoisyRounds(privacy.noise, rate, rounds) for rate, rounds in phases]
    epsilon = epsilon_of_rounds([*counted, *own], privacy.delta)
    return facts | {"epsilon": epsilon, "earlier_rounds": sum(earlier.rounds for earlier in counted)}


def uncounted_runs_warnings(record: Json) -> list[str]:
    """Return a warning if a run has privacy, and its ε lacks some of the training that has made its weights."""
    has_privacy = record["specification"]["strategy"].get("privacy", "none") != "none"
    uncounted = [run["path"] for run in record.get("earlier_runs", ()) if not _is_counted(run, record)]
    if not (has_privacy and uncounted):
        return []
    return [
        f"--pretrained: ε does not include the training of {', '.join(uncounted)}; if that has used data of these "
        "clients, the model has less privacy than ε says"
    ]


def _is_counted(run: EarlierRunRecord, record: Json) -> bool:
    return "noisy_rounds" in run and run.get("clients") == _clients_of(record) and _has_plain_dp(record)


def _has_plain_dp(record: Json) -> bool:
    name, _, _ = record["specification"]["strategy"].get("privacy", "").partition(":")
    return bool(name == DifferentialPrivacy.name)


def _client_privacy(record: Json) -> DifferentialPrivacy | None:
    """Return the options of a run that states an ε for the built-in privacy of clients."""
    if not (_has_plain_dp(record) and "epsilon" in record.get("facts", {})):
        return None
    privacy = PRIVACIES.parse(record["specification"]["strategy"]["privacy"])
    assert isinstance(privacy, DifferentialPrivacy)
    return privacy


def _clients_of(record: Json) -> str:
    """Return a digest of the data and their split among the clients; empty if the run does not know them."""
    options = record["specification"]
    if options["cluster"]["name"] == Sites.name or not record.get("source"):
        return ""
    parts = [record["source"]["data"], options["workers"], options["partition"], options["seed"]]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]
