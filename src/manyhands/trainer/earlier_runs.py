"""What a run with ``--pretrained`` inherits besides the weights: random numbers that are used up, and spent privacy.

Each ``run.json`` lists all runs that came before, so a chain of runs needs only the folder of its last link.
"""

from pathlib import Path

from manyhands.runs.folder import RunFolder
from manyhands.runs.format import EarlierRunRecord
from manyhands.tasks.task import Task
from manyhands.trainer.earlier_privacy import client_privacy, clients_of
from manyhands.trainer.specification import Specification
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
        if (privacy := client_privacy(record)) and (clients := clients_of(record)):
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
