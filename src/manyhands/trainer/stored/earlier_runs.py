"""What a run with ``--pretrained`` inherits besides the weights: random numbers that are used up, and spent privacy.

Each ``run.json`` lists all runs that came before, so a chain of runs needs only the folder of its last link.
"""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from manyhands.runs.folder import RunFolder
from manyhands.runs.format import EarlierRunRecord
from manyhands.tasks.task import Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.split import split_data
from manyhands.trainer.stored.earlier_privacy import client_privacy, clients_of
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
        if (privacy := client_privacy(record)) and (clients := clients_of(record)):
            own["clients"], rate = clients, record["facts"]["sampling_rate"]
            own["noisy_rounds"] = {"noise": privacy.noise, "rate": rate, "rounds": last["completed"]}

    before: list[EarlierRunRecord] = record.get("earlier_runs", [])
    if not before and (unrecorded := record["specification"].get("pretrained")):  # by an earlier release
        before = [{"path": unrecorded}]
    return [*before, own]


def generation_of(specification: Specification, task: Task) -> int:
    """Return a number that no earlier run has had, if one of them may have had these data, and otherwise 0.

    Each generation draws its own clients, batches and noise. The number is that of the earlier runs. A file does not
    tell how many runs have made it, so then the number follows from the weights.
    """
    runs = earlier_runs(specification)
    if not any(may_have_had_the_data(run, task) for run in runs):
        return 0
    if all("task" in run for run in runs):
        return len(runs)
    assert task.pretrained_checksum, "without it, the run would repeat the noise of the earlier ones"
    return task.pretrained_checksum


def may_have_had_the_data(run: EarlierRunRecord, task: Task) -> bool:
    """Whether the name or the size of the data is the same, or is unknown. New random numbers do no harm."""
    if "task" not in run or not task.has_data:
        return True
    has_same_name = run["task"] == task.name and not task.name.startswith("custom/")
    return has_same_name or run.get("epoch_length") in (None, task.epoch_length)


def other_split_warnings(experiment: Experiment, record: Json) -> list[str]:
    """Return a warning if only the seed keeps a run from having the partition of its ``--pretrained``."""
    specification, task = experiment.specification, experiment.task
    if not (specification.pretrained and task.has_data and (run := run_of(Path(specification.pretrained)))):
        return []
    earlier = run.read_run()
    before, now = earlier["specification"], record["specification"]
    has_same_data = (earlier.get("source") or {}).get("data") == record["source"]["data"]
    has_same_options = all(before.get(option) == now[option] for option in ("workers", "partition"))
    if not (has_same_data and has_same_options) or (seed := before.get("seed", 0)) == specification.seed:
        return []
    with suppress(UserError):  # then this strategy cannot have that split
        split = split_data(replace(specification, seed=seed), task, experiment.mesh)
        if not all(map(np.array_equal, map(np.sort, split.train), map(np.sort, experiment.split.train))):
            problem = f"the workers have other samples than in {run.path}"
            return [f"--pretrained: {problem}; to keep its partition, use --seed {seed}"]
    return []
