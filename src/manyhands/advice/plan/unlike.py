"""Jobs on machines of different speeds."""

from collections.abc import Sequence
from dataclasses import replace

from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.machines import memory_for_tensors
from manyhands.advice.plan.step import StepModel
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.runs.pace import apportion


def on_gpus(job: TrainingJob, by_host: Sequence[DeviceProfile], memory: str = "") -> TrainingJob:
    """The job with a kind of GPU for each host. All count as the fastest kind, slowed down, with the least memory."""
    machines = job.machines
    kinds = {
        gpu.name: replace(machines.fastest(machines.per_host), profile=gpu, memory=memory_for_tensors(gpu, memory))
        for gpu in by_host
    }
    if len(kinds) < 2:
        return job
    seconds = {
        name: StepModel(replace(job, machines=host), ParallelLayout()).compute_seconds for name, host in kinds.items()
    }
    fastest = min(seconds, key=seconds.__getitem__)
    factors = [seconds[gpu.name] / seconds[fastest] for gpu in by_host for _ in range(machines.per_host)]
    mixed = replace(
        machines,
        profile=kinds[fastest].profile,
        memory=min(host.memory for host in kinds.values()),
        slow={rank: round(factor, 2) for rank, factor in enumerate(factors) if factor > 1},
        unlike_hosts=tuple(kinds.values()),
    )
    return replace(job, machines=mixed)


def balanced(job: TrainingJob) -> TrainingJob | None:
    """The job if faster machines take more passes in a step, as with ``weight``. None if that changes nothing."""
    machines, ranks = job.machines, job.machines.per_machine
    if not machines.slow or job.batch % machines.size:
        return None
    factors = [max(machines.factors[first : first + ranks]) for first in range(0, machines.size, ranks)]
    shares = apportion(job.batch // ranks, [1 / factor for factor in factors])
    if len(set(shares)) == 1:
        return None
    even = job.batch // machines.size
    slow = {rank: factor * shares[rank // ranks] / even for rank, factor in enumerate(machines.factors)}
    return replace(job, machines=replace(machines, slow=slow), shares=tuple(shares), rounds_gradients=False)
