"""Feature skew: the samples of different workers look different, in training and in tests.

Either the inputs of each worker are changed, or workers have different natural groups, such as writers or phones.
"""

import io
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from manyhands.tasks.partition.base import PARTITIONS, FeatureSkew, Indices, Partition
from manyhands.tasks.plugins import tabular
from manyhands.utils.bounds import Finite, Positive, Whole
from manyhands.utils.config.json_files import Json, read_json, strict
from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import check_size, read_bytes, read_text

if TYPE_CHECKING:
    from torch import Tensor


_AT_ONCE = 1000
"""number of samples changed at once; keeps temporary tensors small"""


@PARTITIONS.register("noise")
@dataclass(frozen=True)
class Noise(FeatureSkew):
    """Gaussian noise in the inputs: worker i of N, counted from 0, has standard deviation sigma * i / (N - 1).

    The noise-based feature imbalance of NIID-Bench, Li et al. 2022 (https://arxiv.org/abs/2102.02079), as in the
    authors' code (https://github.com/Xtra-Computing/NIID-Bench), which gave the published numbers; the text of the
    paper has a variance of sigma * i / N. The code draws new noise whenever it reads an image, and keeps values below 0
    and above 1. This partition changes each input once, and rounds and clips uint8 images to 0 to 255.
    """

    sigma: Positive
    """standard deviation of the last worker's noise, where images are numbers from 0 to 1"""

    def change(self, inputs: "Tensor", worker: int, workers: int, rng: np.random.Generator) -> "Tensor":
        import torch

        if worker == 0:
            return inputs
        level = self.sigma * worker / (workers - 1)
        noise = torch.from_numpy(rng.standard_normal(tuple(inputs.shape), dtype=np.float32))
        return inputs + level * noise.to(inputs.device)


@PARTITIONS.register("rotation")
@dataclass(frozen=True)
class Rotation(FeatureSkew):
    """Rotated images: those of worker i, counted from 0, are turned counter-clockwise by i * degrees.

    With ``groups``, the angle is (i mod groups) * degrees: ``rotation:90,groups=4`` gives the rotated MNIST and
    CIFAR-10 of Ghosh et al. 2020 (https://arxiv.org/abs/2006.04088). Images turn about their centre with bilinear
    interpolation; pixels from outside the image are 0.
    """

    degrees: Finite
    """the angle between the images of one worker and those of the next"""
    groups: Whole = 0
    """number of different angles; 0 gives each worker its own"""

    def check(self, inputs: "Tensor") -> None:
        super().check(inputs)
        if inputs.dim() != 4:
            raise UserError(
                f"partition '{self}' can rotate only images [C, H, W], not inputs {list(inputs.shape[1:])}: use noise"
            )

    def change(self, inputs: "Tensor", worker: int, workers: int, rng: np.random.Generator) -> "Tensor":
        import torch
        import torch.nn.functional as F

        turns = worker % self.groups if self.groups else worker
        angle = math.radians(turns * self.degrees % 360)
        if not angle:
            return inputs
        height, width = inputs.shape[-2:]
        cosine, sine = math.cos(angle), math.sin(angle)
        # Maps positions in the rotated image to positions in the original, both from -1 to 1 in each direction.
        places = [[cosine, -sine * height / width, 0.0], [sine * width / height, cosine, 0.0]]
        theta = torch.tensor(places, dtype=torch.float32, device=inputs.device).expand(len(inputs), 2, 3)
        grid = F.affine_grid(theta, list(inputs.shape), align_corners=False)
        return F.grid_sample(inputs, grid, mode="bilinear", padding_mode="zeros", align_corners=False)


def skewed(
    partition: Partition, inputs: "Tensor", parts: Sequence[Indices], stream: Callable[[int], np.random.Generator]
) -> "Tensor":
    """The inputs [n, …] after the changes of the partition; ``parts[worker]`` are the positions of a worker's samples.

    ``stream`` returns the random generator of a worker. Inputs of type uint8 are changed as numbers from 0 to 1, then
    rounded and clipped to uint8 again. If the partition changes nothing, the same tensor is returned.
    """
    if not partition.skews:
        return inputs

    import torch

    changed = inputs.clone()
    whole = inputs.dtype == torch.uint8
    for worker, part in enumerate(parts):
        rng = stream(worker)
        for start in range(0, len(part), _AT_ONCE):
            places = torch.from_numpy(part[start : start + _AT_ONCE]).to(inputs.device)
            own = inputs[places].float() / 255 if whole else inputs[places]
            for skew in partition.skews:
                own = skew.change(own, worker, len(parts), rng)
            changed[places] = (own * 255).round().clamp(0, 255).to(torch.uint8) if whole else own
    return changed


@PARTITIONS.register("groups")
@dataclass(frozen=True)
class Groups(Partition):
    """Each worker has natural groups of samples, such as writers: group i, counted from 0, goes to worker i mod N.

    LEAF's FEMNIST is split like this (Caldas et al. 2018, https://arxiv.org/abs/1812.01097). The groups come from the
    task, ``Task(..., groups=...)``, or from a file with one group per training sample: lines of text, a table, or a
    NumPy array (.npy). A .json or .npy file can also list the positions of each group's samples. The groups are
    numbered in ascending order.
    """

    file: str = ""
    """file with the group of each training sample; default: the groups of the task"""

    def _owners_by(self, groups: Indices | None, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        if self.file:
            groups = read_groups(Path(self.file), len(targets))
        if groups is None:
            raise UserError("the task has no groups: use groups:FILE, where FILE has one group per training sample")
        names, numbers = np.unique(groups, return_inverse=True)
        if len(names) < workers:
            raise UserError(
                f"partition '{self}' needs a group for each worker: use at most {len(names):,} workers, not {workers:,}"
            )
        owners: Indices = numbers.reshape(-1) % workers
        return owners


def read_groups(file: Path, samples: int) -> Indices:
    """The number of each sample's group, int64 [samples], in ascending order of the groups.

    Raises UserError if the file cannot be read or does not have one group per sample.
    """
    if file.suffix.lower() == ".npy":
        groups = _array(file)
        is_listed = np.ndim(groups) == 2 and groups.dtype.kind in "iuf"
        return (
            _of_lists(file, dict(enumerate(groups.tolist())), samples)
            if is_listed
            else check_groups(groups, samples, str(file))
        )
    if file.suffix.lower() == ".json":
        return _of_json(file, samples)
    names = tabular().read_groups(file, samples)
    numbers = {name: number for number, name in enumerate(sorted(set(names)))}
    return check_groups(np.array([numbers[name] for name in names], np.int64), samples, str(file))


def _of_json(file: Path, samples: int) -> Indices:
    """Read a list of positions for each group, in an object or in a list; or a list with the group of each sample."""
    is_list = strict(read_text(file)).lstrip().startswith("[")
    content = read_json(file, list[Any] if is_list else Json)
    if not is_list:
        key = int if all(name.isdecimal() and len(name) < 20 for name in content) else str
        return _of_lists(file, {name: content[name] for name in sorted(content, key=key)}, samples)
    if any(isinstance(entry, list | dict) for entry in content):
        return _of_lists(file, dict(enumerate(content)), samples)
    return check_groups(content, samples, str(file))


def _of_lists(file: Path, lists: Mapping[Any, Any], samples: int) -> Indices:
    """Return the group of each sample, from the positions of each group's samples."""
    groups = np.full(samples, -1, np.int64)
    rule = f"list each sample from 0 to {samples - 1:,} once, as in [[0, 3], [1, 2]], or give one group per sample"
    for number, (name, places) in enumerate(lists.items()):
        if not isinstance(places, list):
            raise UserError(f"{file}: the group {name!r:.40} is no list of samples: {rule}")
        for entry in places:
            place = int(entry) if isinstance(entry, float) and entry.is_integer() else entry  # as NumPy joins lists
            if type(place) is not int or not 0 <= place < samples or groups[place] >= 0:
                again = " again" if type(place) is int and 0 <= place < samples else ""
                raise UserError(f"{file}: the group {name!r:.40} has the sample {place!r:.40}{again}: {rule}")
            groups[place] = number
    if (groups < 0).any():
        raise UserError(f"{file}: no group has the sample {groups.argmin():,}: {rule}")
    return check_groups(groups, samples, str(file))


def _array(file: Path) -> Any:
    check_size(file)
    try:
        return np.load(io.BytesIO(read_bytes(file)), allow_pickle=False)
    except UserError:
        raise
    except Exception:  # NumPy raises many kinds of errors for a damaged header
        raise UserError(f"{file} has no groups: save one whole number or string per sample with np.save") from None


def check_groups(groups: Any, samples: int, where: str) -> Indices:
    """The number of each sample's group, int64 [samples]; raises UserError unless there is one group per sample."""
    groups = np.asarray(groups)
    if groups.ndim == 1 and len(groups) != samples:
        raise UserError(f"{where} has {len(groups):,} groups for {samples:,} training samples: give one per sample")
    if groups.dtype.kind not in "iuU" or groups.ndim != 1:
        raise UserError(
            f"the groups of {where} must be whole numbers or strings [n], not {groups.dtype} {list(groups.shape)}"
        )
    numbers: Indices = np.unique(groups, return_inverse=True)[1].reshape(-1).astype(np.int64)
    return numbers


def match_groups(groups: Any, test_groups: Any, samples: int) -> Indices:
    """The number that each test sample's group has in training, int64 [samples]; -1 if it has no training samples."""
    if groups is None or np.shape(test_groups) != (samples,):
        raise UserError(f"test_groups needs one group for each of the {samples:,} test samples, and a task with groups")
    numbers = {name: number for number, name in enumerate(np.unique(groups).tolist())}
    return np.array([numbers.get(name, -1) for name in np.asarray(test_groups).tolist()], np.int64)
