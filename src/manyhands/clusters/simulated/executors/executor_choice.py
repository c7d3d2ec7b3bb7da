"""Chooses what computes for the simulated nodes: threads, processes, cohorts or a Ray cluster."""

from dataclasses import dataclass
from pkgutil import resolve_name

from manyhands.learner.reader import holds_open_files
from manyhands.optim.optimizers import FromTask
from manyhands.tasks.samples.sources import Items
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.record_privacy import record_privacy
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import UserError
from manyhands.utils.machine.cores import available_cores
from manyhands.utils.machine.plain import IS_PLAIN, wants_plain
from manyhands.utils.pytorch.forks import why_no_fork

WHY_NO_COHORTS = "manyhands.kernels.batched.cohorts:why_no_cohorts"
WHY_NO_RAY = "manyhands.plugins.ray.connection:why_no_ray"
"""the function of Ray's plug-in that says why Ray cannot be used; it works without Ray"""

FEW_BATCHES = 2000
"""a run with fewer takes a second or two"""
FEW_CORES = 4
"""with fewer, processes are only faster for clients that take several steps at a time"""


@dataclass(frozen=True)
class Choice:
    """What computes for the simulated nodes, and why."""

    name: str
    """threads, processes, cohorts or ray"""
    why: str
    """the reason, in one line"""

    def to_json(self) -> dict[str, str]:
        """The entry ``executor`` of ``run.json``."""
        return {"name": self.name, "why": self.why}


def choose_executor(runtime: Runtime) -> Choice:
    """What the specification says, or with ``auto`` what is probably faster; raises UserError if it is impossible."""
    wanted = runtime.experiment.specification.cluster.require(Simulated).executor
    if wanted == "auto":
        return _for_processor(runtime) if runtime.device.type == "cpu" else _for_gpu(runtime)
    if obstacle := _obstacle(wanted, runtime):
        raise UserError(f"--cluster.executor {wanted} is impossible: {obstacle}")
    return Choice(wanted, "asked for")


def _for_gpu(runtime: Runtime) -> Choice:
    if obstacle := _obstacle("cohorts", runtime):
        return Choice("threads", f"auto: one client after another, because {obstacle}")
    return Choice("cohorts", "auto: a GPU computes many small clients as fast as one")


def _for_processor(runtime: Runtime) -> Choice:
    experiment, specification = runtime.experiment, runtime.experiment.specification
    strategy, kernels = specification.strategy, runtime.hardware.kernels.name
    cores = specification.cluster.require(Simulated).threads or available_cores()
    if kernels == "native":
        return Choice("threads", "auto: native kernels do not need Python's lock")
    if kernels in ("winograd", "dense") and (cores < FEW_CORES or strategy.cohort_size(specification.size) < cores):
        return Choice("threads", "auto: the kernels share the cores")
    if obstacle := _obstacle("processes", runtime):
        return Choice("threads", f"auto: {obstacle}")
    epochs = experiment.plan.total * traits_of(strategy).epochs_per_round()
    if epochs * len(experiment.task.train) < FEW_BATCHES * specification.batch_size:
        return Choice("threads", "auto: starting processes would take longer than this run")
    if cores < FEW_CORES and (cores == 1 or strategy.unit != "round"):
        return Choice("threads", "auto: on so few cores, sending each gradient to another process takes too long")
    return Choice("processes", "auto: threads would wait for each other, because PyTorch needs Python's lock")


def _obstacle(name: str, runtime: Runtime) -> str:
    """Why the executor with this name cannot compute a run; empty if it can."""
    if name == "processes":
        return why_no_fork() or _not_elsewhere(runtime)
    if name == "ray":
        return resolve_name(WHY_NO_RAY)() or _not_elsewhere(runtime)
    if name == "cohorts":
        if wants_plain():
            return IS_PLAIN
        if record_privacy(runtime.experiment.specification):
            return "DP-SGD needs the gradient of each record"
        return str(resolve_name(WHY_NO_COHORTS)(runtime))
    return ""


def _not_elsewhere(runtime: Runtime) -> str:
    """Why other processes cannot compute for the simulation; empty if they can."""
    experiment = runtime.experiment
    if runtime.device.type != "cpu":
        return "processes cannot share a GPU"
    if runtime.hardware.precision.name == "fp16":
        return "the loss scales of the workers are in this process"
    if experiment.task.acting:
        return "the environments of the workers are in this process"
    if experiment.has_own_update:
        return "your own code takes the steps, with state in this process"
    if isinstance(experiment.specification.chosen_optimizer, FromTask):
        return "the task's optimizer is in this process"
    if isinstance(experiment.task.train, Items) and holds_open_files(experiment.task.train):
        return "they would share the open files of the Dataset"
    return ""
