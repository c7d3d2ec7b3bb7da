"""The speed and the memory that a script would find on each device of a cluster."""

import re
from dataclasses import replace
from itertools import pairwise
from math import inf, sqrt

from manyhands.advice.resources import Resources
from manyhands.advice.script import Script
from manyhands.advice.step import GLOO
from manyhands.advice.timing import Range
from manyhands.clusters.simulated.hardware.gpus import GPUS
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.report import numbers
from manyhands.utils.errors import UserError

UNKNOWN_GPU = "a100-pcie"
"""lends its links and its memory's speed to a GPU that has no profile"""
NCCL_BYTES = 2**29
"""what NCCL takes of each GPU; an assumption"""


class ScriptDevices:
    """They are those of ``--gpu`` and ``--slow``, or else those of the run. Further ones are like its fastest.

    Raises UserError if the step cannot tell the time on a named device, or does not fit there.
    """

    def __init__(self, script: Script, resources: Resources) -> None:
        self._script, self._named, slow = script, resources.profiles, resources.slow_factors()
        self.ran_on = _gpu_in(script.step.get("gpu", ""))
        self.profile = replace(DeviceProfile.load("nominal"), name="measured", backend=GLOO, source="step.json")
        if "gpu" in script.step:
            self.profile = DeviceProfile.load(self.ran_on or UNKNOWN_GPU)
        self.scale = Range(1.0, 1.0, 1.0)
        """how many times as long as the measured step the same samples take on the usual device"""
        self.factors = [slow.get(rank, 1.0) for rank in range(resources.size)]
        """by rank, how many times as long as on the usual device"""
        self.shares = [1.0] * resources.size
        """by rank, its batch relative to the mean one"""
        if self._named:
            self._take_named(resources.in_host)
        elif not slow:
            self._take_measured()
        self.free_memory = self._free_memory()
        """the bytes that the fullest device has left for DDP's buckets and for a strategy"""

    def _take_named(self, per_host: int) -> None:
        scales = list(map(self._scale_to, self._named))
        self.scale = min(scales)
        self.profile = self._named[scales.index(self.scale)]
        if len(scales) > 1:
            self.factors = [scale.value / self.scale.value for scale in scales for _ in range(per_host)]

    def _take_measured(self) -> None:
        if not (pace := self._script.pace):
            return
        size, ranks = len(self.factors), [host for host in pace.hosts for _ in range(host["ranks"])]
        shares = [host["share"] / host["ranks"] * len(ranks) for host in ranks]
        seconds = [host["seconds"] / share for host, share in zip(ranks, shares, strict=True)]
        self.scale = self.scale.times(min(seconds) * self._script.share / self._script.step["seconds"])
        factors = [time / min(seconds) for time in seconds]
        self.factors = sorted(factors)[:size] if size < len(ranks) else factors + self.factors[len(ranks) :]
        if size == len(ranks):
            self.shares = shares

    def _scale_to(self, profile: DeviceProfile) -> Range:
        """How many times as long the step takes on another GPU: between the ratios of its arithmetic and its memory.

        A GPU without a profile counts as the first one that is named.
        """
        step = self._script.step
        if bool(profile.gpu) != ("gpu" in step):
            raise UserError(
                f"the script ran on {step.get('gpu', 'no CUDA GPU')}, which does not tell its time on "
                f"{profile.name}: remove --gpu, run it on such a device, or use --model"
            )
        old, new = GPUS[self.ran_on] if self.ran_on else self._named[0].gpu, profile.gpu
        if not (old and new):
            return Range(1.0, 1.0, 1.0)
        low, high = sorted((old.peak / new.peak, old.bandwidth / new.bandwidth))
        return Range(sqrt(low * high), min(low, 1.0), max(high, 1.0))  # a slow data loader would not change at all

    def _free_memory(self) -> float:
        script, step = self._script, self._script.step
        if "free_memory" not in step:
            return inf
        free = float(step["free_memory"] + step.get("kept_memory", 0) + script.bucket_bytes)
        had = GPUS[self.ran_on].memory if self.ran_on else None
        if "used_memory" in step:
            had = step["used_memory"] + step["free_memory"]
        if had and (gpus := [profile.gpu for profile in self._named if profile.gpu]):
            smallest = min(gpus, key=lambda gpu: gpu.memory)
            if (used := had - free) > smallest.memory:
                raise UserError(
                    f"the script used {numbers.size(used)} of its GPU, but the {smallest.title} has only "
                    f"{numbers.size(smallest.memory)}: run it again with smaller batches, and accumulate more of them"
                )
            free = smallest.memory - used
        return max(0.0, free - NCCL_BYTES) if script.ranks == 1 else free


def _gpu_in(name: str) -> str | None:
    """The key in `GPUS` for a name that CUDA gives, such as ``NVIDIA A100-SXM4-80GB``."""
    words = re.findall("[a-z0-9]+", name.lower())
    if "laptop" in words:  # a slower chip under the same number
        return None
    known = {*words, *map("".join, pairwise(words))}
    return max((key for key in GPUS if known.issuperset(key.split("-"))), key=len, default=None)
