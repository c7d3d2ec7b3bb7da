"""Decodes the images of a Hugging Face data set as a viewer shows them, with 8 bits for each channel."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.samples.spelling import shortened
from manyhands.utils.errors import UserError
from manyhands.utils.machine.machine_memory import check_memory
from manyhands.utils.terminal.terminal import bar

Pixels = NDArray[np.uint8]
AT_ONCE = 32
"""images that are decoded or counted together; few, because photos can be large"""
WHITES = (2**8 - 1, 2**12 - 1, 2**16 - 1)
"""the values that white can have in files with 16 bits: many cameras and scanners use only 12"""
LIGHT = 200
"""the mean brightness, of 255, from which a drawing would hardly be seen on white"""


def read_images(name: str, parts: Sequence[Any], size: int | None) -> Pixels:
    """The images in the only column of all parts, uint8 [n, channels, height, width]; in colour if any of them is.

    With ``size``, each is cropped to a square and resized. Raises UserError if they are damaged or differ in size.
    """
    count, images = sum(map(len, parts)), np.empty((0, 0, 0, 0), np.uint8)
    white, first = 0, ""
    with bar("decoding", count, "images") as shown:
        for place, (file, image) in enumerate(decoded(name, parts)):
            if is_deep(image) and not white:
                white = white_of(image for _, image in decoded(name, parts))
            pixels, first = _pixels(eight_bits(file, image, white), size), first or file
            if place and pixels.shape[1:] != images.shape[2:]:
                sizes = f"{first} has {_size(images.shape)} pixels, and {file} has {_size(pixels.shape)}"
                raise UserError(f"{name}: the images have different sizes: add an option such as size=32; {sizes}")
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


def decoded(name: str, parts: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Decode each image in the only column of all parts; yields words for it, and the image of Pillow."""
    from datasets import Image

    for part in parts:
        column = part.column_names[0]
        if not isinstance(feature := part.features[column], Image):
            raise UserError(f"{name}: the inputs are no images; for texts, use the model gpt")
        for batch in part.cast_column(column, Image(decode=False)).iter(AT_ONCE):
            yield from (decode(stored, feature.mode) for stored in batch[column])


def decode(stored: Mapping[str, Any] | None, mode: str | None = None) -> tuple[str, Any]:
    """Words for an image, and the image of Pillow, turned as its EXIF says; raises UserError if it is damaged."""
    from datasets import Image

    if stored is None:
        raise UserError("a sample has no image: remove it, or choose other parts with train= and test=")
    file = f"the image {stored['path']}" if stored.get("path") else "an image"
    try:
        return file, Image(mode=mode).decode_example(dict(stored))
    except Exception as error:  # each file format has its own errors
        raise UserError(f"cannot read {file}: {shortened(error)}") from None


def is_deep(image: Any) -> bool:
    """Whether an image has more than 8 bits, which Pillow would cut off."""
    return bool(image.mode.startswith(("I", "F")))


def white_of(images: Iterable[Any]) -> int:
    """The least of `WHITES` that no pixel of the deep images exceeds. One scale for all keeps dark images dark."""
    brightest = 0
    for image in filter(is_deep, images):
        if (brightest := max(brightest, np.asarray(image).max())) > WHITES[-2]:
            break
    return next((white for white in WHITES if brightest <= white), WHITES[-1])


def eight_bits(file: str, image: Any, white: int) -> Any:
    """An image in the mode L or RGB; ``white`` is for those with 16 bits. Raises UserError if it has other numbers.

    What is transparent becomes white, or black if the rest is nearly white.
    """
    from PIL import Image

    if is_deep(image):
        values = np.asarray(image)
        if image.mode == "F" or values.min() < 0 or values.max() > white:
            raise UserError(f"{file} has pixels that are not whole numbers from 0 to {white:,}: save it with 8 bits")
        return Image.fromarray(np.rint(values * (255 / white)).astype(np.uint8))
    mode = "L" if image.mode in ("1", "L", "LA") else "RGB"
    if image.has_transparency_data:
        image = image.convert("RGBA")
        if (opacity := np.asarray(image.getchannel("A"))).min() < 255:
            is_light = opacity.any() and np.average(np.asarray(image.convert("L")), weights=opacity / 255) >= LIGHT
            image = Image.alpha_composite(Image.new("RGBA", image.size, "black" if is_light else "white"), image)
    return image.convert(mode)


def fitted(image: Any, channels: int, height: int, width: int) -> Pixels:
    """An image with 8 bits, cropped and resized: uint8 [channels, height, width]."""
    from PIL import ImageOps

    return _pixels(ImageOps.fit(image, (width, height)).convert("L" if channels == 1 else "RGB"), None)


def _allocate(name: str, count: int, like: Pixels) -> Pixels:
    """Room for this many images; raises UserError if the machine has too little memory."""
    advice = "size or part, such as size=32 or train=train[:10%]"
    check_memory(count * like.size, f"the {count:,} images of {name} need", advice)
    return np.empty((count, *like.shape), np.uint8)


def _size(shape: Sequence[int]) -> str:
    return f"{shape[-1]} × {shape[-2]}"


def _pixels(image: Any, size: int | None) -> Pixels:
    """One image, uint8 [1 or 3, height, width]."""
    from PIL import ImageOps

    return np.atleast_3d(np.asarray(ImageOps.fit(image, (size, size)) if size else image)).transpose(2, 0, 1)
