"""Create the files of mnist-mini: ``python scripts/make_mnist_mini.py FOLDER_OF_MNIST``.

Then copy the printed sizes and checksums to catalogue.py and mnist-mini/CARD.md.
"""

import hashlib
import sys
from pathlib import Path

from manyhands.plugins.zoo.datasets.catalogue import CARDS
from manyhands.plugins.zoo.datasets.formats import read_idx, write_idx
from manyhands.plugins.zoo.datasets.registry import EMBEDDED


def make(mnist: Path, destination: Path) -> list[Path]:
    """Write the first images and labels of the MNIST in the folder `mnist` to `destination`; returns the paths."""
    destination.mkdir(parents=True, exist_ok=True)
    whole, mini = CARDS["mnist"], CARDS["mnist-mini"]
    paths = []
    for files, size in ((whole.train_files, mini.train_size), (whole.test_files, mini.test_size)):
        for file, dimensions in zip(files, (3, 1), strict=True):
            paths.append(destination / file.name)
            write_idx(paths[-1], read_idx(mnist / file.name, dimensions)[:size])
    return paths


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    for path in make(Path(sys.argv[1]), EMBEDDED / "mnist-mini"):
        print(path.name, path.stat().st_size, hashlib.md5(path.read_bytes()).hexdigest())
