"""Decodes the images of a data set of the Hugging Face hub into one array."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.errors import UserError
from manyhands.system.machine_memory import check_memory
from manyhands.system.terminal import bar

Pixels = NDArray[np.uint8]
AT_ONCE = 32
"""images that are decoded or counted together; few, because photos can be large"""


def read_images(name: str, parts: Sequence[Any], size: int | None) -> Pixels:
    """The images in the only column of all parts, uint8 [n, channels, height, width]; in colour if any of them is.

    With ``size``, each is cropped to a square and resized. Raises UserError if they are damaged or differ in size.
    """
    count, images = sum(map(len, parts)), np.empty((0, 0, 0, 0), np.uint8)
    with bar("decoding", count, "images") as shown:
        for place, image in enumerate(_decoded(name, parts)):
            pixels = _pixels(name, image, size)
            if place and pixels.shape[1:] != images.shape[2:]:
                sizes = f"{images.shape[2:]} and {pixels.shape[1:]}"
                raise UserError(f"{name}: the images have different sizes, {sizes}: add an option such as size=32")
            if len(pixels) > images.shape[1]:  # the first image, or the first in colour
                grey, images = images[:place], _allocate(name, count, pixels)
                if place:
                    images[:place] = grey
            images[place] = pixels
            shown.move(place + 1)
    return images


def statistics(images: Pixels) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """The mean and standard deviation of each channel, on a scale from 0 to 1, without a copy of all images."""
    sums = np.zeros((2, images.shape[1]), np.int64)
    for start in range(0, len(images), AT_ONCE):
        some = images[start : start + AT_ONCE].astype(np.int64)
        sums += [some.sum((0, 2, 3)), (some * some).sum((0, 2, 3))]
    mean, square = sums / images[:, 0].size
    std = np.sqrt(np.maximum(square - mean**2, 0))
    return tuple((mean / 255).tolist()), tuple(np.maximum(std / 255, 1e-6).tolist())


def eight_bits(name: str, image: Any) -> Any:
    """The image; raises UserError if it has more bits, which Pillow would cut off."""
    if image.mode.startswith(("I", "F")):
        raise UserError(f"{name}: the images have more than 8 bits per channel: scale them in a task of your own")
    return image


def _allocate(name: str, count: int, like: Pixels) -> Pixels:
    """Room for this many images; raises UserError if the machine has too little memory."""
    advice = "size or part, such as size=32 or train=train[:10%]"
    check_memory(count * like.size, f"the {count:,} images of {name} need", advice)
    return np.empty((count, *like.shape), np.uint8)


def _decoded(name: str, parts: Sequence[Any]) -> Iterator[Any]:
    try:
        for part in parts:
            for batch in part.iter(AT_ONCE):
                yield from batch[part.column_names[0]]
    except Exception as error:  # each file format has its own errors
        raise UserError(f"{name}: cannot read an image: {' '.join(str(error).split())[:200]}") from None


def _pixels(name: str, image: Any, size: int | None) -> Pixels:
    """One image, uint8 [1 or 3, height, width]."""
    from PIL import Image, ImageOps

    if image is None:
        raise UserError(f"{name}: a sample has no image: remove it, or choose other parts with train= and test=")
    if not isinstance(image, Image.Image):
        raise UserError(f"{name}: the inputs are no images; for texts, use the model gpt")
    image = eight_bits(name, image).convert("L" if image.mode in ("1", "L", "LA") else "RGB")
    return np.atleast_3d(np.asarray(ImageOps.fit(image, (size, size)) if size else image)).transpose(2, 0, 1)
