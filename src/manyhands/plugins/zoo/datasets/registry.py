"""Find, fetch, load, check and show datasets by name."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import platformdirs
from numpy.typing import NDArray

from manyhands.plugins.zoo.datasets import texts
from manyhands.plugins.zoo.datasets.catalogue import CARDS, TEXTS, Card, File
from manyhands.plugins.zoo.datasets.checksums import fault, fault_in, fingerprint
from manyhands.plugins.zoo.datasets.copies import FoundCopies, search, usual_places
from manyhands.plugins.zoo.datasets.fetch import faulty_files, fetch_command, fetch_files
from manyhands.plugins.zoo.datasets.formats import join_records, read_idx_pair, read_records
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

EMBEDDED = Path(__file__).parent
"""folder of the datasets that are part of the package"""


class Split(NamedTuple):
    """Images uint8 [n, C, H, W] and their labels int64 [n]; or texts, both int64 [n, characters]."""

    inputs: NDArray[Any]
    targets: NDArray[np.int64]


def find_card(name: str) -> Card:
    """The card of a dataset; raises UserError with a list of names if there is none."""
    known = CARDS | TEXTS
    if name not in known:
        raise UserError(f"unknown dataset '{name}': choose from {', '.join(known)}")
    return known[name]


def data_folder(data_dir: Path | None = None) -> Path:
    """The folder of all datasets: `data_dir`, else MANYHANDS_DATA from the environment, else the user's cache."""
    if named := data_dir or os.environ.get("MANYHANDS_DATA"):
        return Path(os.path.expanduser(named))
    return platformdirs.user_cache_path("manyhands")


def home(card: Card, data_dir: Path | None = None) -> Path:
    """The folder to which the paths in the card are relative."""
    return EMBEDDED if card.embedded else data_folder(data_dir)


def fetch(name: str, data_dir: Path | None = None) -> Path:
    """Copy or download the missing and damaged files of a dataset; returns the folder that contains them.

    Raises UserError if the name is unknown, the download fails or the folder is not writeable.
    """
    card = find_card(name)
    folder = home(card, data_dir)
    if card.embedded or not faulty_files(card, folder):
        return folder
    nearby = _search_nearby(card, folder)
    if _missing(card, folder) and _can_stay(nearby, folder):
        _tell_origin(nearby, data_dir)
    else:
        fetch_files(card, folder, nearby)
    return folder


def _can_stay(nearby: FoundCopies, folder: Path) -> bool:
    """Whether the folder has the whole dataset in another program's layout, so that a second copy gains nothing."""
    is_inside = nearby.is_complete and all(path.is_relative_to(folder) for path in nearby.paths)
    return is_inside and not _is_worth_unpacking(nearby, folder)


def _is_worth_unpacking(nearby: FoundCopies, folder: Path) -> bool:
    is_writeable = not os.path.exists(folder) or (os.path.isdir(folder) and os.access(folder, os.W_OK))
    return nearby.is_in_large_archive and is_writeable


def _missing(card: Card, folder: Path) -> tuple[str, ...]:
    """The paths of the card that do not exist in the folder, or that this user may not see."""
    return tuple(file.path for file in card.files if not os.path.isfile(folder / file.path))


def _search_nearby(card: Card, folder: Path) -> FoundCopies:
    """Search the usual places. If the user has named an archive, raises UserError unless that has the dataset."""
    if not os.path.isfile(folder):
        return search(card, usual_places(folder))
    result = search(card, [folder])
    if not result.is_complete:
        raise UserError(f"{folder} is damaged, or does not hold all of {card.name}: name a folder with --data-dir")
    return result


def load(dataset: str | Card, data_dir: Path | None = None) -> tuple[Split, Split]:
    """The training set and the test set; if a file is missing, from another program's copy or a download.

    Raises UserError if a file is damaged, or missing and cannot be downloaded.
    """
    card = find_card(dataset) if isinstance(dataset, str) else dataset
    folder = home(card, data_dir)
    if not card.embedded and _missing(card, folder):
        nearby = _search_nearby(card, folder)
        if nearby.is_complete:
            _tell_origin(nearby, data_dir)
            return _from_copies(nearby, card.train_files), _from_copies(nearby, card.test_files)
        fetch_files(card, folder, nearby)
    try:
        if card.name in TEXTS:
            _check_files([folder / file.path for file in card.files], card.files)
            train, test = texts.read(card, folder)
            return Split(*train), Split(*test)
        read = _read_embedded if card.embedded else _read
        return (
            read(card, folder, card.train_files, card.train_size),
            read(card, folder, card.test_files, card.test_size),
        )
    except UserError as error:
        remedy = "reinstall this package" if card.embedded else f"run `{fetch_command(card.name, data_dir)}`"
        raise UserError(f"{error}: {remedy} to replace it") from None


def _tell_origin(nearby: FoundCopies, data_dir: Path | None) -> None:
    line = f"{nearby.card.name}: using the copy in {nearby.origin}"
    if _is_worth_unpacking(nearby, data_folder(data_dir)):
        line += f". To start faster, unpack it once with `{fetch_command(nearby.card.name, data_dir)}`"
    _tell_once(line)


@cache  # a comparison loads its dataset many times
def _tell_once(line: str) -> None:
    terminal.tell(line)


def _from_copies(nearby: FoundCopies, files: Sequence[File]) -> Split:
    arrays = [nearby.copies[file].array for file in files]
    if nearby.card.format == "idx":
        images, labels = arrays[0].copy()[:, None], arrays[1]
    else:
        images, labels = join_records(arrays)
    return Split(images, labels.astype(np.int64))


def _read(card: Card, folder: Path, files: Sequence[File], size: int) -> Split:
    paths = [folder / file.path for file in files]
    _check_files(paths, files)
    if card.format == "idx":
        images, labels = read_idx_pair(paths)
    else:  # CIFAR-100 has a coarse label before the fine one
        label_bytes = 2 if card.format == "cifar100" else 1
        images, labels = join_records([read_records(path, label_bytes) for path in paths])
    if images.shape != (size, *card.input_shape):
        raise UserError(
            f"{paths[0]} has {len(images):,} images of shape {images.shape[1:]}, "
            f"but {card.name} has {size:,} of shape {card.input_shape}"
        )
    if len(labels) != size:
        raise UserError(f"{paths[-1]} has {len(labels):,} labels, but {card.name} has {size:,}")
    if labels.max() >= len(card.classes):
        raise UserError(f"{paths[-1]} has a label {labels.max()}, but {card.name} ends at {len(card.classes) - 1}")
    if card.format == "idx":
        for file, array in zip(files, (images, labels), strict=True):
            if file.contents and fingerprint(array) not in file.contents:
                _warn_of_other_data(folder / file.path)
    return Split(images, labels.astype(np.int64))


_read_once = cache(_read)


def _read_embedded(card: Card, folder: Path, files: tuple[File, ...], size: int) -> Split:
    """Read a split that is part of the package, with a cache: unpacking it takes as long as a small run."""
    images, labels = _read_once(card, folder, files, size)
    return Split(images.copy(), labels.copy())


def _check_files(paths: Sequence[Path], files: Sequence[File]) -> None:
    for path, file in zip(paths, files, strict=True):
        if path.suffix == ".gz" or not (wrong := fault(path, file)):  # the former are checked once unpacked
            continue
        if fault(path, replace(file, contents=())):
            raise UserError(f"{path} {wrong}")
        _warn_of_other_data(path)


@cache
def _warn_of_other_data(path: Path) -> None:
    """No error, because people put drop-in replacements such as KMNIST under these names, and have runs with them."""
    terminal.warn([f"{path} has other data than the published dataset, so results do not compare with those of others"])


@dataclass(frozen=True, kw_only=True)
class Presence:
    """Whether the files of a dataset exist, or another program's copy of them."""

    card: Card
    folder: Path
    missing: tuple[str, ...]
    """paths in the folder that should exist"""


def inventory(data_dir: Path | None = None) -> list[Presence]:
    """Every known dataset, and which of its files are missing."""
    return [_presence(card, home(card, data_dir)) for card in (*CARDS.values(), *TEXTS.values())]


def _presence(card: Card, folder: Path) -> Presence:
    missing = _missing(card, folder)
    if missing and search(card, usual_places(folder)).is_complete:
        missing = ()
    return Presence(card=card, folder=folder, missing=missing)


@dataclass(frozen=True, kw_only=True)
class FileVerdict:
    """One file compared with the published one."""

    path: Path
    fault: str | None
    """e.g. "is missing"; None if the file is correct"""


def check(name: str, data_dir: Path | None = None) -> list[FileVerdict]:
    """Compare the size and checksum of each file with the published ones, then load the dataset.

    Raises UserError if the name is unknown, or if files of the right size have the wrong content.
    """
    card = find_card(name)
    folder = home(card, data_dir)
    if _missing(card, folder) and (nearby := _search_nearby(card, folder)).is_complete:
        return [FileVerdict(path=path, fault=None) for path in sorted(nearby.paths)]
    verdicts = [FileVerdict(path=folder / file.path, fault=fault_in(folder, card, file)) for file in card.files]
    if not any(verdict.fault for verdict in verdicts):
        load(name, data_dir)
    return verdicts


@dataclass(frozen=True, kw_only=True)
class DatasetSummary:
    """A dataset at a glance."""

    card: Card
    train_counts: tuple[int, ...]
    """training images per class; of texts, how often each character occurs"""
    test_counts: tuple[int, ...]
    picture: str
    """a few training images, drawn with characters"""


def show(name: str, data_dir: Path | None = None, columns: int = 80) -> DatasetSummary:
    """Card, class counts and a few images for a terminal with this many `columns`; raises UserError as `load` does."""
    card = find_card(name)
    train, test = load(name, data_dir)
    counted = [split.inputs.ravel() if name in TEXTS else split.targets for split in (train, test)]
    train_counts, test_counts = (tuple(np.bincount(one, minlength=len(card.classes)).tolist()) for one in counted)
    if name in TEXTS:
        picture = texts.example(card, home(card, data_dir))
    else:
        across = max(1, columns // (card.input_shape[2] + 1))
        picture = sketch(train.inputs[:across])
    return DatasetSummary(card=card, train_counts=train_counts, test_counts=test_counts, picture=picture)


_SHADES = np.array(list(" ░▒▓█"))


def sketch(images: NDArray[np.uint8]) -> str:
    """Images uint8 [n, C, H, W] side by side in shades of grey; a character is one pixel wide and two high."""
    grey = images.mean(axis=1)
    even = grey[:, : grey.shape[1] // 2 * 2]
    halved = (even[:, ::2] + even[:, 1::2]) / 2
    shades = _SHADES[(halved * len(_SHADES) / 256).astype(int)]
    return "\n".join(" ".join("".join(row) for row in line) for line in shades.swapaxes(0, 1))
