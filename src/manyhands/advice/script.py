"""What the run folder of a script says about its steps."""

from dataclasses import dataclass
from math import prod
from pathlib import Path

import torch

from manyhands.advice.step import MeasuredStep
from manyhands.clusters.simulated.hardware.gpus import UNCHECKED
from manyhands.learner.inspection.profiling import profile_of
from manyhands.runs.folder import read_record
from manyhands.runs.format import RunRecord, StepRecord
from manyhands.runs.pace import RunPace, pace_in
from manyhands.scripts.distribute.checkpoints.library_files import RUN_FOLDER
from manyhands.trainer.experiment import Experiment
from manyhands.utils.bounds import Count
from manyhands.utils.config.json_files import check_type, read_json
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import trainable

FEW_STEPS = 20
"""below which the timing is called uncertain"""


@dataclass(frozen=True, kw_only=True)
class Script:
    """What is known about a training from its steps."""

    name: str
    step: StepRecord
    ranks: int = 1
    """that took the step together"""
    ranks_per_worker: int = 1
    """If they are several, the step includes their communication, and they may have sharded the model."""
    batch_size: int | None = None
    """of one rank"""
    frozen: int = 0
    """parameters that are not trained"""
    optimizer: str = ""
    """its name in lower case"""
    momentum: float | None = None
    """if it is SGD, and the run has recorded it"""
    used_all_reduce: bool = False
    is_sharded: bool = False
    intervals: tuple[int, ...] = ()
    """the steps between evaluations and between saves, if a library has told them"""
    accumulation: int | None = None
    """the passes in a step, if the script uses Trainer"""

    @classmethod
    def read(cls, folder: Path) -> "Script":
        """Read the folder of `manyhands.distribute`, or that of a library around it, such as Trainer's ``output_dir``.

        Raises UserError unless it is the run of a script, and has the times of its steps.
        """
        if not (folder / "run.json").exists() and (folder / RUN_FOLDER).is_dir():
            folder /= RUN_FOLDER
        record = read_record(folder / "run.json", "run", RunRecord)
        run, file = record["specification"], folder / "step.json"
        if "script" not in record:
            raise UserError(f"{folder} is the run of a task, not of a script: use --task {run['task']}")
        if not file.is_file():
            raise UserError(
                f"{folder} has no times of steps, because it is too short or from an earlier release: run the script "
                f"again for at least {FEW_STEPS} steps, and end it with run.finish()"
            )
        step, batch_size, frozen = read_json(file), run.get("batch_size"), record.get("model", {}).get("frozen", 0)
        ranks_per_worker = run.get("ranks_per_worker", 1)
        told = record["script"]
        try:
            check_type(StepRecord, step)
            check_type(list[Count], [batch_size or 1, frozen or 1, ranks_per_worker])
            has_times = step["deviations"] and step["low"] > 0 and step["seconds"] > 0
            if not (has_times and step["shapes"] and len(step["shapes"]) == len(step["leads"])):
                raise UserError("its entries do not fit together")
        except UserError as error:
            raise UserError(f"{file} is damaged: {error}. Run the script again") from None
        return cls(
            name=run["task"],
            step=step,
            ranks=run["workers"] * ranks_per_worker,
            ranks_per_worker=ranks_per_worker,
            batch_size=batch_size and batch_size // ranks_per_worker,
            frozen=frozen,
            optimizer=str((run.get("optimizer") or {}).get("name")).lower(),
            momentum=(run.get("optimizer") or {}).get("momentum"),
            used_all_reduce=run["strategy"]["name"] == "all-reduce",
            is_sharded=bool(told.get("sharded")),
            intervals=tuple(told.get("intervals", ())),
            accumulation=told.get("accumulation"),
        )

    @classmethod
    def of_task(cls, experiment: Experiment, measured: MeasuredStep) -> "Script":
        """The script that would train a task with this step."""
        step, module = measured.first, experiment.architecture.meta_module
        seconds, backward = step.gradient + step.optimizer, measured.profile.backward_share * step.gradient
        ready = profile_of(experiment.task).passes.typical.cost.ready
        record: StepRecord = {
            "steps": FEW_STEPS,
            "seconds": seconds,
            "low": seconds / UNCHECKED,
            "high": seconds * UNCHECKED,
            "deviations": [0.0],
            "shapes": [list(parameter.shape) for parameter in trainable(module)],
            "itemsize": 4,
            "leads": [(1 - share) * backward for _, share in reversed(ready)],
        }
        if measured.device.type == "cuda":
            record["gpu"] = torch.cuda.get_device_name(measured.device)
        return cls(name=experiment.task.name, step=record, batch_size=step.batch)

    def steps_for(self, tokens: float, context: int | None) -> float:
        """The steps for so many tokens. Raises UserError unless the tokens of a step are known."""
        if not (self.total_batch and context):
            raise UserError(
                "--tokens needs the tokens of a sample as --context, and a script that gives distribute its "
                "`batch_size`: otherwise use --steps"
            )
        return tokens / (self.total_batch * context)

    @property
    def parameters(self) -> int:
        """The number of those that are trained."""
        return sum(map(prod, self.step["shapes"]))

    @property
    def gradient_bytes(self) -> int:
        return self.step["itemsize"] * self.parameters

    @property
    def bucket_bytes(self) -> int:
        """What DDP's buckets took in this run."""
        had_ddp = self.ranks_per_worker > 1 or (self.ranks > 1 and self.used_all_reduce)
        return self.gradient_bytes if had_ddp and not self.is_sharded else 0

    @property
    def pace(self) -> RunPace | None:
        return pace_in(self.step)

    @property
    def share(self) -> float:
        """The batch of rank 0, whose step was measured, relative to the mean one."""
        if not self.pace:
            return 1.0
        return self.pace.hosts[0]["share"] / self.pace.hosts[0]["ranks"] * self.ranks

    @property
    def total_batch(self) -> int | None:
        return self.batch_size and round(self.batch_size / self.share * self.ranks)
