"""The jobs of `worth_script.py` on more hosts than a machine can emulate."""

import json
from dataclasses import dataclass, replace
from math import ceil
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from manyhands import Simulated, Task, lab
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.clusters.simulated.hardware.gpus import PAYLOAD
from manyhands.clusters.simulated.hardware.profile import BackendCosts, DeviceProfile
from manyhands.runs.folder import RunFolder
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from worth_jobs import Job, Training

FEWEST_STEPS = 4


@dataclass(frozen=True)
class Simulation:
    """Hosts whose devices take ``device_seconds`` for their share of the batch, and code as fast as a nominal core."""

    job: Job
    hosts: int
    network: str
    device_seconds: float
    seed: int

    def predict(self, way: str) -> dict:
        """Return the simulated times of "auto" or "DDP", and of one host. This trains nothing."""
        task = self._task(self.job.first_rate)
        with TemporaryDirectory() as folder:
            profile = Path(folder, "device.json")
            profile.write_text(json.dumps(self._device(task).to_json()))
            cluster = Simulated(network=self.network, profile=str(profile))
            run = self._run("auto" if way == "auto" else "all-reduce", self.hosts, cluster)
            run = lab.outline(run, task).specification
            seconds, seconds_alone = self._seconds(run, task), self._seconds(self._run("single", 1, cluster), task)
        return {
            "chose": str(run.strategy),
            "step_seconds": seconds / self.job.steps,
            "seconds": seconds,
            "seconds_alone": seconds_alone,
        }

    def _seconds(self, run: Specification, task: Task) -> float:
        """Extend the times of two short runs, each of whole cycles of the strategy, to all steps."""
        cycle = traits_of(run.strategy).cycle(run.size)
        steps = cycle * ceil(FEWEST_STEPS / cycle)
        short, long = (
            dry_run(lab.outline(replace(run, samples=length * self.job.batch), task)).rows[-1].seconds
            for length in (steps, 2 * steps)
        )
        return short + (self.job.steps - steps) * (long - short) / steps

    def train(self, method: str, lr: float) -> float:
        """Return the final test loss with a strategy, or with "ddp"."""
        run = self._run("all-reduce" if method == "ddp" else method, self.hosts, Simulated())
        with TemporaryDirectory() as folder:
            trained = lab.train(run, task=self._task(lr), out=Path(folder, "run"), quiet=True)
            return RunFolder(trained).read_history()[-1]["test_loss"]

    def _run(self, strategy: str, workers: int, cluster: Simulated) -> Specification:
        options = {"workers": workers, "batch_size": self.job.batch // workers, "seed": self.seed}
        return Specification(strategy=strategy, cluster=cluster, epochs=1, evaluate_early=False, **options)

    def _task(self, lr: float) -> Task:
        """Return the job as one epoch over the samples that one host trains with, from the same weights."""
        job, ((inputs, targets), test) = self.job, self.job.samples
        rows = torch.cat(list(job.batches(Training("alone", job.steps, lr, self.seed))))
        torch.manual_seed(self.seed)
        return Task(
            model=job.model(),
            train=(inputs[rows].float(), targets[rows].long()),  # a task would divide bytes by 255
            test=(test[0].float(), test[1].long()),
            step=lambda model, batch: job.loss(model, *batch),
            optimizer=lambda model: job.optimizer(list(model.parameters()), lr),
            scheduler=lambda optimizer: job.scheduler(optimizer, job.steps),
        )

    def _device(self, task: Task) -> DeviceProfile:
        core = replace(DeviceProfile.load("nominal"), overhead_seconds=0.0, backend=BackendCosts(efficiency=PAYLOAD))
        cost = lab.outline(self._run("single", 1, Simulated()), task).architecture.passes().typical.cost
        seconds = core.step_ns(cost.forward_flops, self.job.batch // self.hosts) / 1e9
        return replace(core, flops_per_second=core.flops_per_second * seconds / self.device_seconds)
