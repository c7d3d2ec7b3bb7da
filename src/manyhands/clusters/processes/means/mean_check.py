"""Checks a coded mean before the optimizer gets it: in the first passes with a code, and then at growing intervals.

All ranks must have the same bits, and a sample must fit its exact mean. The errors of a right mean are small, and lean
neither towards the exact mean nor towards a rank's own gradient. The limits are so wide that noise alone practically
never exceeds them.
"""

from collections.abc import Sequence
from functools import partial
from math import sqrt
from random import Random
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.means.digests import digest
from manyhands.learner.fallback import failure
from manyhands.learner.safety_net import CODED_MEAN, is_look
from manyhands.updates.codes.eden import VARIANCES
from manyhands.updates.codes.eden_coder import EdenCoder
from manyhands.utils.pytorch.tensors import to_device
from manyhands.utils.terminal.notices import notify_on_host

EARLY_PASSES = (1, 2, 24)
"""DDP has its final buckets only from the second pass on"""
SAMPLED = 256
"""numbers of each tensor"""
ROUNDING = 0.05
"""errors and biases below this share of a tensor's typical number never count"""
DEVIATIONS, MOST_OUTLIERS = 3, 0.25
"""An error beyond so many of eden's standard deviations is an outlier. A tensor may have this share of them."""
CHANCE = 6
"""standard deviations by which the errors may lean to one side"""
MOST_GROWTH = 10
"""of a whole tensor's norm. This finds huge numbers and NaN outside of the sample"""


class _Bucket(NamedTuple):
    """A vector with gradients, and what this rank has contributed to its mean."""

    vector: Tensor
    sizes: list[int]
    noise: list[float]
    """for each tensor: the standard deviation of eden's errors, as a share of its typical number"""
    places: Tensor
    """of the sample"""
    share: float
    """of this rank's gradient in the mean"""
    sample: Tensor
    norms: Tensor
    kept: Tensor
    """a copy in the host's memory, from which an exact mean can be made"""


class MeanCheck:
    """Checks the means within a ``group``. All of its ranks must make each call together."""

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        self._group = group
        self._code: object = None
        self._passes = 0
        """with that code, without those that have overflowed while a check was due"""
        self._buckets: list[_Bucket] = []
        self._digests: list[Tensor] = []

    @property
    def is_open(self) -> bool:
        """Whether the present pass awaits `conclude`."""
        return bool(self._buckets)

    def note(self, vector: Tensor, numbers: Sequence[int], coder: EdenCoder, factor: float) -> None:
        """Look at a vector with the tensors of these numbers, before the mean of their multiples replaces them."""
        if (code := (coder.bits, coder.slicing)) != self._code:
            self._code, self._passes = code, 0
        if not (numbers and _is_due(self._passes + 1)):
            return
        sizes = [torch.Size(coder.shapes[number]).numel() for number in numbers]
        deviation = sqrt(VARIANCES[coder.bits] + VARIANCES[coder.slicing.bits_back if coder.slicing else coder.bits])
        noise = [0 if coder.is_exact(number) else deviation for number in numbers]
        places, share = to_device(_places(sizes), vector.device), factor / dist.get_world_size(self._group)
        kept = vector.to("cpu", copy=True)
        sample, norms = share * vector[places].float(), abs(share) * _norms(vector, sizes)
        self._buckets.append(_Bucket(vector, sizes, noise, places, share, sample, norms, kept))

    def note_mean(self, vector: Tensor) -> None:
        """Look at a mean as the coder has left it. Later arithmetic may round differently on another device."""
        self._digests.append(digest(vector))

    def skip(self) -> None:
        """End a pass that is not checked."""
        self._passes += 1

    def conclude(self) -> bool:
        """Return whether the means are right. Wrong ones become exact, at all ranks."""
        buckets, self._buckets = self._buckets, []
        digests, self._digests = self._digests, []
        own = torch.cat([bucket.sample for bucket in buckets])
        sums = torch.cat([own, *(bucket.norms for bucket in buckets)])
        dist.all_reduce(sums, group=self._group)
        exact, norms = sums[: len(own)].cpu(), sums[len(own) :].cpu()
        if not norms.max() < min(torch.finfo(bucket.vector.dtype).max for bucket in buckets) / MOST_GROWTH:
            return True  # an overflow, after which a scaler skips the step
        self._passes += 1
        trial = partial(_compare, buckets, own.cpu(), exact, norms)
        if CODED_MEAN.passes(trial, agree=partial(self._agree, digests), say=notify_on_host):
            return True
        for bucket in buckets:
            dist.all_reduce(bucket.vector.copy_(bucket.kept).mul_(bucket.share), group=self._group)
        return False

    def _agree(self, digests: Sequence[Tensor], fault: str) -> str:
        """Return this rank's fault, or else that of another rank, or else whether their means differ."""
        own = torch.stack([digests[0].new_full((), bool(fault)), *digests])
        extremes = torch.stack([own, ~own])
        dist.all_reduce(extremes, dist.ReduceOp.MAX, group=self._group)
        highest, inverted_lowest = extremes.cpu()
        if fault:
            return fault
        if highest[0]:
            return f"the coded mean is wrong at another rank. {CODED_MEAN.remedy}"
        if not highest.equal(~inverted_lowest):
            return f"the ranks have decoded different means from the same messages. {CODED_MEAN.remedy}"
        return ""


def _is_due(number: int) -> bool:
    """Whether this pass, from 1, is checked. Those in which ``auto`` times its trial are not."""
    return number in EARLY_PASSES or (number > EARLY_PASSES[-1] and is_look(number))


def _places(sizes: Sequence[int]) -> Tensor:
    """Draw a place in each of a tensor's equal stretches. A fixed stride would meet only few rows or columns."""
    places, start, random = [], 0, Random(0)  # the same with any PyTorch
    draws = torch.tensor([random.getrandbits(48) for _ in range(SAMPLED)], dtype=torch.int64, device="cpu")
    for size in sizes:
        count = min(size, SAMPLED)
        bounds = torch.arange(count + 1, device="cpu") * size // count
        places.append(start + bounds[:-1] + draws[:count] % bounds.diff())
        start += size
    return torch.cat(places)


def _norms(vector: Tensor, sizes: list[int]) -> Tensor:
    """Return the norm of each tensor in a vector, float32."""
    wide = torch.promote_types(vector.dtype, torch.float32)
    return torch.stack([torch.linalg.vector_norm(part, dtype=wide) for part in vector.split_with_sizes(sizes)]).float()


def _compare(buckets: Sequence[_Bucket], own: Tensor, exact: Tensor, norms: Tensor) -> None:
    """Raise TrialFailed if the vectors are too far from the ``exact`` sample. ``norms``: the means over the ranks."""
    sizes = torch.tensor([size for bucket in buckets for size in bucket.sizes], dtype=torch.int64, device="cpu")
    smallest = max(2.0**-60, *(torch.finfo(bucket.vector.dtype).tiny for bucket in buckets))
    typical = norms / sizes.float().sqrt() + smallest
    coded_norms = torch.cat([_norms(bucket.vector, bucket.sizes) for bucket in buckets]).cpu()
    if not (coded_norms <= MOST_GROWTH * typical * sizes.float().sqrt()).all():
        raise failure("the coded mean has numbers that are far too large")

    counts = sizes.clamp(max=SAMPLED)
    tensor_of = torch.repeat_interleave(counts)

    def sums(values: Tensor) -> Tensor:
        """Add up the values for each tensor, and last for all."""
        by_tensor = torch.zeros_like(norms).index_add_(0, tensor_of, values.float())
        return torch.cat([by_tensor, by_tensor.sum(0, keepdim=True)])

    coded = torch.cat([bucket.vector[bucket.places].float() for bucket in buckets]).cpu()
    errors = (coded - exact) / typical[tensor_of]
    noise = norms.new_tensor([noise for bucket in buckets for noise in bucket.noise])[tensor_of]
    if (sums(errors.abs() > DEVIATIONS * noise + ROUNDING) > MOST_OUTLIERS * sums(torch.ones_like(errors))).any():
        raise failure("the coded mean is too far from the exact one")
    for direction in (exact.sign(), own.sign()):
        leaning = errors.clamp(-1, 1) * direction
        limits = torch.maximum(CHANCE * sums(leaning.square()).sqrt(), ROUNDING * sums(direction.abs()))
        if (sums(leaning).abs() > limits).any():
            raise failure("the coded mean is biased")
