"""Jobs for the tests of plans."""

from typing import Any

from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.machines import Machines, memory_for_tensors
from manyhands.advice.plan.model import PlannedModel
from manyhands.advice.plan.transformer import SHAPES
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.studies.networks import link_inside
from manyhands.trainer.options.networks import parse_network

LLAMA = SHAPES["llama-3.2-1b"].model("llama", 2048)
SLOW_RATE = 0.95 * 1e8 / 8 / 1.08
"""bytes/s that 100 Mbit/s carry, without headers and stalls"""


def job_of(
    model: PlannedModel = LLAMA,
    hosts: int = 2,
    per_host: int = 4,
    network: str = "10Gbit/s",
    batch: int = 256,
    gpu: str = "a100",
    **more: Any,
) -> TrainingJob:
    profile = DeviceProfile.load(gpu)
    machines = Machines(
        profile=profile,
        memory=memory_for_tensors(profile, ""),
        size=hosts * per_host,
        per_host=per_host,
        inside=link_inside(profile, ""),
        network=parse_network(network),
        **more,
    )
    return TrainingJob(model, machines, batch)
