"""Training and test samples as small PNG images, for reports."""

import struct
import zlib
from base64 import b64encode
from collections.abc import Sequence
from math import ceil
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.partition.base import Indices

if TYPE_CHECKING:
    from torch import Tensor


MOST_PIXELS = 64
"""usual height and width of a picture, at most; larger images keep every second pixel, or fewer"""
MOST_WORKERS = 20
"""largest number of workers whose samples are shown"""


def are_images(inputs: "Tensor") -> bool:
    """Whether inputs are [n, C, H, W] with 1 channel (grey) or 3 (red, green, blue)."""
    return inputs.dim() == 4 and inputs.shape[1] in (1, 3)


def picture(image: "Tensor", most: int = MOST_PIXELS) -> str:
    """An image [C, H, W], uint8 or numbers from 0 to 1, as a PNG file in base64; at most ``most`` pixels high and wide.

    If there are other numbers, the smallest becomes black and the largest white.
    """
    step = ceil(max(image.shape[1:]) / most)
    image = image[:, ::step, ::step].cpu()
    if image.is_floating_point():
        low, high = float(image.min()), float(image.max())
        if low < 0 or high > 1:
            image = (image - low) / ((high - low) or 1.0)
        image = (image * 255).round()
    return b64encode(png(image.permute(1, 2, 0).numpy().astype(np.uint8))).decode()


def png(pixels: NDArray[np.uint8]) -> bytes:
    """An image [H, W, C] with 1 or 3 channels as a PNG file (https://www.w3.org/TR/png-3/)."""
    height, width, channels = pixels.shape
    header = struct.pack(">IIBBBBB", width, height, 8, 0 if channels == 1 else 2, 0, 0, 0)
    rows = np.concatenate([np.zeros((height, 1), np.uint8), pixels.reshape(height, -1)], axis=1)  # 0: no filter
    chunks = ((b"IHDR", header), (b"IDAT", zlib.compress(rows.tobytes(), 9)), (b"IEND", b""))
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data)) for kind, data in chunks
    )


def sample_images(inputs: "Tensor", targets: Indices, parts: Sequence[Indices]) -> list[dict[str, Any]]:
    """One sample of each of some workers, ``{"worker": rank, "png": base64}``; empty if the inputs are not images.

    The samples show how the workers' images differ. They are all of one class, the one that most of these workers have;
    a worker without it shows its first sample. ``inputs`` are [n, C, H, W], uint8 or numbers from 0 to 1, ``targets``
    int64 [n], and ``parts[worker]`` the positions of a worker's samples.
    """
    if not are_images(inputs):
        return []
    count = min(MOST_WORKERS, len(parts))
    ranks = [round(place * (len(parts) - 1) / max(1, count - 1)) for place in range(count)]
    common = np.bincount(np.concatenate([np.unique(targets[parts[rank]]) for rank in ranks])).argmax()
    shown = []
    for rank in ranks:
        part = parts[rank]
        image = inputs[int(part[(targets[part] == common).argmax()])]
        shown.append({"worker": rank, "png": picture(image.clamp(0, 1) if image.is_floating_point() else image)})
    return shown
