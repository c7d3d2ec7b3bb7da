"""Lists a folder of images, in which each class has a folder of its own.

The library ``datasets`` also takes words in file names for parts: with a ``cat/test_1.jpg`` it ignores all other files.
"""

import os
from pathlib import Path
from typing import Any

from manyhands.errors import UserError
from manyhands.tasks.datasets import hub

SUFFIXES = (".jpg", ".jpeg", ".jfif", ".png", ".bmp", ".gif", ".webp", ".avif", ".tif", ".tiff", ".ppm", ".pgm")
DESCRIBED = ("metadata.*", "*/metadata.*", "*.parquet", "*/*.parquet")
"""files with which a folder is in the format of the hub"""


def image_parts(folder: Path, test: str | None) -> dict[str, Any]:
    """Hugging Face data sets with the columns ``image`` and ``label``, by part; none if it is no such folder.

    The images are in ``CLASS/`` or in ``PART/CLASS/``. ``test`` is a part, or another folder. Raises UserError if an
    image has no class.
    """
    if not folder.is_dir() or any(any(folder.glob(pattern)) for pattern in DESCRIBED):
        return {}
    has_parts = any(len(file.parts) > 1 for file in _images(folder / "train"))
    places = {"train": folder / "train" if has_parts else folder}
    if test:
        places[test] = folder / test if has_parts and (folder / test).is_dir() else Path(test).expanduser()
    elif has_parts:
        places |= {part: folder / part for part in hub.TESTS if (folder / part).is_dir()}
    datasets, parts = hub.library(), {}
    for part, place in places.items():
        files = _images(place)
        if part == "train" and not files:
            return {}
        if part not in ("train", test):  # such as the test of a competition, which has no classes
            files = files if any(len(file.parts) > 1 for file in files) else []
        elif not files:
            raise UserError(f"there are no images in {place}: choose another folder with test=FOLDER")
        if loose := [file for file in files if len(file.parts) == 1]:
            raise UserError(f"{place / loose[0]} has no class: move it to a folder such as {place / 'CLASS'}")
        root = place.resolve()
        columns = {"image": [str(root / file) for file in files], "label": [file.parts[0] for file in files]}
        if files:
            parts[part] = datasets.Dataset.from_dict(columns).cast_column("image", datasets.Image())
    return parts


def _images(folder: Path) -> list[Path]:
    """The paths of all images from a folder, at any depth, without hidden ones."""
    found = []
    for parent, folders, names in os.walk(folder, followlinks=True):
        folders[:] = [name for name in folders if not name.startswith((".", "__"))]
        inside = Path(parent).relative_to(folder)
        found += [inside / name for name in names if name.lower().endswith(SUFFIXES) and name[0] != "."]
    return sorted(found)
