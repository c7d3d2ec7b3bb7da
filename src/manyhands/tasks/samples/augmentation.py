"""Random changes of the training inputs: the usual crops and flips, or a function of the user."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands.tasks.keras_models import as_augmentation, is_keras_model, seeding_keras_layers
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import tensor_of, to_device
from manyhands.utils.user_code.own_code import blaming, is_yours, without_addresses
from manyhands.utils.user_code.signatures import signature

MOST_CHANNELS = 4
_FORM = "a function or a module that takes a batch of inputs and returns a changed one"
_SCALERS = {
    "Normalize": "give the task mean= and std=",
    "Normalization": "begin the model with it",
    "Rescaling": "begin the model with it",
}
"""transforms of torchvision and layers of Keras that all data need, and what to do with each"""


class PartGenerator(torch.Generator):
    """The generator of a total batch, for some of its samples. These change as they would in the whole batch."""

    start: int
    """the place of the first of these samples"""
    total: int
    """the number of samples in the total batch"""


def _rows(generator: torch.Generator, samples: int) -> tuple[int, slice]:
    """Return the size of the batch for which a ``generator`` draws, and where so many ``samples`` are in it."""
    if isinstance(generator, PartGenerator):
        return generator.total, slice(generator.start, generator.start + samples)
    return samples, slice(0, samples)


def augmented(augmentation: Callable[..., Tensor], inputs: Tensor, generator: torch.Generator) -> Tensor:
    """Return the changed ``inputs``. A function for whole batches gets copies in the place of other workers' inputs."""
    total, rows = _rows(generator, len(inputs))
    takes_parts = type(augmentation) is Augmentation or getattr(augmentation, "per_image", False)
    if takes_parts or total == len(inputs):
        return augmentation(inputs, generator)
    places = (torch.arange(total, device=inputs.device) - rows.start) % len(inputs)
    return augmentation(inputs[places], generator)[rows]


@dataclass(frozen=True)
class Augmentation:
    """Random crops and flips of training images (He et al. 2016, section 4.2).

    Each image gets ``padding`` pixels of zeros on each side and is cropped to its old size at a random place. With
    ``flip`` it is then mirrored left to right with probability one half. With ``reflect``, the padding is a mirror
    image of the border instead of zeros. With ``channels_last``, the images are [H, W, C] instead of [C, H, W]. By
    default, a task sees this from the shape of its images. Raises UserError if the padding is negative.
    """

    padding: int = 4
    flip: bool = True
    reflect: bool = False
    channels_last: bool | None = field(default=None, repr=False)  # the fingerprints of stored runs have the repr

    def __post_init__(self) -> None:
        if self.padding < 0:
            raise UserError(f"padding must be at least 0 pixels, not {self.padding}")

    @classmethod
    def for_images(cls, shape: tuple[int, ...]) -> Self | None:
        """The usual one, which moves an image by up to an eighth of its size; None unless this is an image's shape."""
        if len(shape) != 3 or min(shape[0], shape[2]) > MOST_CHANNELS:
            return None
        channels_last = shape[2] < shape[0]
        size = min(shape[:2] if channels_last else shape[1:])
        return cls(padding=max(1, size // 8), channels_last=channels_last)

    def for_layout_of(self, shape: tuple[int, ...]) -> Self:
        """The same with ``channels_last`` if that is not stated, and images of this shape have their channels last."""
        usual = self.for_images(shape)
        is_last = self.channels_last is None and usual and usual.channels_last
        return replace(self, channels_last=True) if is_last else self

    def __call__(self, images: Tensor, generator: torch.Generator) -> Tensor:
        """New images of the same shape [b, C, H, W], type and device.

        ``generator`` is always a CPU generator, so the random numbers are the same on every device.
        """
        if self.channels_last:
            return self._cropped_and_flipped(images.movedim(3, 1), generator).movedim(1, 3).contiguous()
        return self._cropped_and_flipped(images, generator)

    def _cropped_and_flipped(self, images: Tensor, generator: torch.Generator) -> Tensor:
        batch, channels, height, width = images.shape  # index_select copies whole rows, which is faster than indexing
        total, own = _rows(generator, batch)
        if self.padding:
            top, left = torch.randint(2 * self.padding + 1, (2, total, 1, 1), generator=generator, device="cpu")[:, own]
            padded = F.pad(images, (self.padding,) * 4, mode="reflect" if self.reflect else "constant")
            all_rows = torch.arange(batch * channels * padded.shape[2], device="cpu").view(batch, channels, -1)
            rows = all_rows[:, :, :height] + top
            starts = to_device((rows * padded.shape[3] + left).flatten(), images.device)
            images = padded.flatten().unfold(0, width, 1).index_select(0, starts).view(images.shape)
        if self.flip:
            mirrored = torch.randint(2, (total,), generator=generator, dtype=torch.bool, device="cpu")[own]
            chosen = to_device(torch.arange(batch, device="cpu") + batch * mirrored, images.device)
            images = torch.cat([images, images.flip(3)]).index_select(0, chosen)
        return images


@dataclass(frozen=True, eq=False, repr=False)
class OwnAugmentation:
    """A function or a module of the user, which draws from the global random generators."""

    function: Callable[[Tensor], Any]
    settings: str
    """for the fingerprint of a run: how an object of a library was made"""
    per_image: bool = False
    """whether to call it for each sample. A transform of torchvision would change all images of a batch alike"""

    def __repr__(self) -> str:
        return f"OwnAugmentation({self.settings})"

    def __call__(self, inputs: Tensor, generator: torch.Generator) -> Tensor:
        """Changed inputs of the same shape. Raises UserError if the function fails, or returns something else."""
        seed = generator.initial_seed()
        if self.per_image and isinstance(generator, PartGenerator):
            images = enumerate(torch.split(inputs, 1), generator.start)
            return torch.cat([self._seeded(image, seeds.of_sample(seed, place)) for place, image in images])
        return self._seeded(inputs, seed)

    def _seeded(self, inputs: Tensor, seed: int) -> Tensor:
        with seeds.seeded(seed, inputs.device), seeding_keras_layers(inputs.device), torch.no_grad():
            if self.per_image:
                return torch.stack([self._changed(image) for image in inputs])
            return self._changed(inputs)

    def _changed(self, inputs: Tensor) -> Tensor:
        given = f"{str(inputs.dtype).removeprefix('torch.')} {list(inputs.shape)}"
        with blaming(f"augmentation= does not take a tensor of {given}"):
            result = self.function(inputs)
        if not isinstance(result, Tensor | np.ndarray):
            raise UserError(f"augmentation= must be {_FORM}, but it returns a {type(result).__name__}")
        changed = tensor_of(result.copy() if isinstance(result, np.ndarray) else result)  # a flipped array is a view
        if changed.shape != inputs.shape:
            raise UserError(
                f"augmentation= must keep the shape {list(inputs.shape)}, but it returns {list(changed.shape)}: "
                "resize the training and the test data in your Dataset instead"
            )
        return changed.to(inputs.device, torch.float32 if changed.is_floating_point() else inputs.dtype)

    def to(self, device: torch.device) -> Self:
        """The same with the buffers of its module on a device."""
        if isinstance(self.function, nn.Module) and device.type != "cpu":
            return replace(self, function=deepcopy(self.function).to(device))
        return self


def read_augmentation(given: Any) -> Any:
    """A function of a batch and a generator, from what a task was given. Raises UserError if that cannot be one."""
    if given is None or isinstance(given, Augmentation | OwnAugmentation):
        return given
    if isinstance(given, type):
        raise UserError(f"augmentation= must be {_FORM}, not a class: write {given.__name__}()")
    if not callable(given):
        advice = ""
        if isinstance(given, bool):
            advice = ": for crops and flips, write Specification(augment=True)"
        elif isinstance(given, list | tuple):
            advice = ": join its parts with Compose or Sequential"
        raise UserError(f"augmentation= must be {_FORM}, not {type(given).__name__}{advice}")
    if isinstance(given, nn.Module) and any(weight.requires_grad for weight in given.parameters()):
        raise UserError(
            "augmentation= has trainable parameters, which the run would not train: make it a part of the model, or "
            "freeze it"
        )
    parts = list(_parts_of(given))
    if scaler := next((type(part).__name__ for part in parts if type(part).__name__ in _SCALERS), None):
        raise UserError(f"augmentation= has a {scaler}, which the test data would not get: {_SCALERS[scaler]} instead")
    if is_keras_model(given):
        layers = as_augmentation(given)
        return OwnAugmentation(layers, layers.settings)
    if _takes_generator(given):
        return given
    if isinstance(given, nn.Module):
        given = deepcopy(given).train()  # in evaluation mode, it may do nothing
    per_image = any(type(part).__module__.startswith("torchvision.") for part in parts)
    is_of_library = not is_yours(type(given).__module__) and type(given).__module__ not in ("builtins", "functools")
    return OwnAugmentation(given, without_addresses(repr(given)) if is_of_library else "", per_image)


def _parts_of(given: Any) -> Iterator[Any]:
    """A function or a module, and all that is in it. Keras and torchvision keep their parts in plain lists."""
    for part in given.modules() if isinstance(given, nn.Module) else [given]:
        yield part
        listed = getattr(part, "layers" if is_keras_model(part) else "transforms", None)
        if isinstance(listed, list | tuple):
            for inner in listed:
                yield from _parts_of(inner)


def _takes_generator(function: Callable[..., Any]) -> bool:
    """Whether a function is called as an `Augmentation` is."""
    with suppress(ValueError, IndexError):  # it is compiled, or has a single parameter
        takes = signature(function.forward if isinstance(function, nn.Module) else function)
        second = list(takes.parameters.values())[1]
        is_required = second.default is second.empty and second.kind == second.POSITIONAL_OR_KEYWORD
        return is_required or second.name == "generator"
    return False
