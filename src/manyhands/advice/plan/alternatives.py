"""Other jobs than the one that was asked for: on fewer GPUs if that is faster, and smaller ones if nothing fits."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import NamedTuple

from manyhands.advice.plan.catalogue import find_model
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.machines import Machines, memory_for_tensors
from manyhands.advice.plan.memory import needs_of
from manyhands.advice.plan.search import PredictedPlan, advisable, divisors, meshes_of, search
from manyhands.advice.plan.step import StepModel, StepTime
from manyhands.clusters.simulated.hardware.gpus import GPUS, USABLE
from manyhands.learner.lora import Lora
from manyhands.utils.config.units import format_size
from manyhands.utils.errors import UserError

USUAL_LORA = Lora(rank=16)


class SmallerCluster(NamedTuple):
    """A job on only some of its GPUs, with the plan that a search advises there. Model and batch stay the same."""

    job: TrainingJob
    plan: PredictedPlan


def on_fewer_gpus(job: TrainingJob, seconds: float) -> list[SmallerCluster]:
    """One GPU, one machine, and other parts of the cluster that could take less than so many seconds, if they fit."""
    parts, found = [replace(job, machines=machines) for machines in _parts_of(job.machines)], list[SmallerCluster]()
    if not parts:
        return []
    computing = StepModel(
        replace(job, machines=job.machines.fastest(1)), ParallelLayout(micro_batch=job.batch)
    ).compute_seconds
    for part in parts:
        size = part.machines.size
        is_of_interest = size in (1, job.machines.per_machine) or computing / size < seconds
        if is_of_interest and _least_memory(part) <= part.machines.memory:
            with suppress(UserError):  # so many GPUs cannot share the batch
                plans = search(part).plans
                if (plan := advisable(part, plans)).fits:
                    found.append(SmallerCluster(part, plan))
                    seconds = min(seconds, plan.seconds)
    return found


def _parts_of(machines: Machines) -> Iterator[Machines]:
    """Some GPUs of a host, then some hosts of a site, then some sites."""
    per_host, per_site = machines.per_host, machines.size // machines.sites
    units = ((1, per_host), (per_host, machines.hosts // machines.sites), (per_site, machines.sites))
    for size in sorted({unit * count for unit, most in units for count in _counts(most)} - {machines.size}):
        if size <= per_host and machines.unlike_hosts:  # a slower kind may have more memory
            yield from (host.fastest(size) for host in machines.unlike_hosts)
        else:
            yield machines.fastest(size)


def _counts(most: int) -> set[int]:
    return {*divisors(most), *(2**power for power in range(most.bit_length()))}


def in_turns(job: TrainingJob) -> PredictedPlan:
    """The plan of transformers' ``device_map="auto"``: each GPU has some layers, and only one computes at a time."""
    layout = ParallelLayout(pipeline=job.machines.size, recompute="full")
    job.check(1, layout.pipeline)
    of_sample = PredictedPlan.of(replace(job, batch=1), layout)
    return replace(of_sample, time=StepTime(job.batch * of_sample.seconds, 0.0, 0.0, 0.0, 0.0, 0.0), takes_turns=True)


def what_would_fit(job: TrainingJob, plans: Sequence[PredictedPlan]) -> str:
    """For a job of which no plan fits."""
    machines, least = job.machines, min(plans, key=lambda plan: plan.needs)
    ways = []
    for hosts in (machines.hosts * 2**power for power in range(1, 13)):
        more = replace(machines, size=hosts * machines.per_host, sites=1, uplink=None)
        if _least_memory(replace(job, machines=more, batch=more.size)) <= machines.memory:
            ways.append(f"--hosts {hosts}")
            break
    if machines.unlike_hosts:
        ways = ["only the largest --gpu"]
    elif machines.memory != memory_for_tensors(machines.profile, ""):
        ways.append("a larger --memory")
    elif roomy := [name for name, gpu in GPUS.items() if USABLE * gpu.memory >= least.needs]:
        ways.append(f"--gpu {min(roomy, key=lambda name: GPUS[name].memory)}")
    if job.model.tokens and least.needs - least.memory["activations"] < machines.memory:
        ways.append("a shorter --context")
    needs = {options: _least_memory(other) for options, other in _leaner(job)}
    leaner = [f"{options} ({format_size(size)})" for options, size in needs.items() if size <= machines.memory]
    use = f"To fine-tune here, add {' or '.join(leaner)}. Otherwise use" if leaner else "Use"
    return (
        f"no plan fits into the {format_size(machines.memory)} that a GPU has for tensors: the smallest, "
        f"{least.layout.name}, needs {format_size(least.needs)}. {use} {' or '.join(ways or ['a smaller model'])}"
    )


def _leaner(job: TrainingJob) -> Iterator[tuple[str, TrainingJob]]:
    """The job with fewer bits or fewer trained weights, each with the options that ask for it."""
    starts = {"": job}
    if not job.model.has_adapters:
        with suppress(UserError):  # it has no dense layers
            adapted = find_model(job.model.name, job.model.tokens, USUAL_LORA)
            options, other = f"--lora {USUAL_LORA}", replace(job, model=adapted)
            starts[f"{options} "] = other
            yield options, other
    for options, start in starts.items():
        for weights in ("bf16", "nf4") if start.model.has_adapters else ("bf16",):
            if weights != start.software.weights:
                yield f"{options}--weights {weights}", replace(start, stated={**job.stated, "weights": weights})


def _least_memory(job: TrainingJob) -> float:
    """The bytes that the fullest GPU needs with the most frugal layout; infinite if the GPUs cannot share the job."""
    frugal = (replace(mesh, zero=3, recompute="full") for mesh in meshes_of(job)[0])
    return min((needs_of(job, layout) for layout in frugal), default=inf)
