"""Lists a folder of images, in which each class has a folder of its own: ``CLASS/`` or ``PART/CLASS/``."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from manyhands.plugins.tabular.parts import part_named, without_part
from manyhands.plugins.tabular.reading.files import nearest_tables
from manyhands.plugins.tabular.reading.words import loose, respelled
from manyhands.plugins.zoo.datasets.folders import Columns, files_in, in_order
from manyhands.tasks.samples.spelling import tidy
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import warn

SUFFIXES = (
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".apng", ".bmp", ".dib", ".gif", ".webp", ".avif", ".tif", ".tiff"),
    *(".ppm", ".pgm", ".pbm", ".pnm", ".jp2", ".j2k", ".jpf", ".jpx", ".tga", ".pcx", ".ico", ".psd", ".dds", ".xbm"),
)
UNREADABLE = (".heic", ".heif", ".dng", ".cr2", ".nef", ".arw", ".dcm", ".svg", ".jxl")
"""images that Pillow cannot decode"""
LEVELS = ("outer", "inner")
"""values of the option ``targets`` that say which folders are the classes, if there are folders in folders"""
SITE = "site_folder"
"""the column with the folders around those of the classes, such as the hospital in ``HOSPITAL/train/CLASS/``"""

Images = dict[Path, tuple[str, ...]]
"""for the path of each image, the folders around it of which one is its class, the outermost first"""


def image_parts(folder: Path, files: Sequence[Path], options: Mapping[str, str], as_hub: bool) -> dict[str, Columns]:
    """The columns ``image``, ``label`` and any `SITE` of each part; nothing if the files of the folder are no images.

    The option ``test`` can name another folder. ``as_hub`` follows the library ``datasets`` in the order of the images,
    and in taking the inner folders for the classes if in doubt. Raises UserError if a class or a part is unclear.
    """
    if not (images := images_among(folder, files)):
        return {}
    parts = _split(folder, images)
    test = options.get("test", "")
    places = [
        place for place in (folder / test, Path(test).expanduser()) if test not in ("", *parts) and place.is_dir()
    ]
    for place in places[:1]:
        tested = {place / file: file.parts[:-1] for file in images_among(place, files_in(place))}
        if not tested:
            raise UserError(f"there are no images in {place}: choose another folder with test=FOLDER")
        if (inside := place.resolve()).is_relative_to(folder.resolve()) and inside != folder.resolve():
            parts = _split(folder, [file for file in images if not (folder.resolve() / file).is_relative_to(inside)])
        parts[test] = tested
    main = "train" if "train" in parts else max(parts, key=lambda part: len(parts[part]))
    others = [images for part, images in parts.items() if part != main]
    level = _level(folder, parts[main], others, options.get("targets"), as_hub)
    _check_no_test_inside(parts[main], level)
    classes = {tidy(folders[level]) for folders in parts[main].values() if len(folders) > level}
    _warn_of_copies(parts[main], level)
    has_sites = len(set(_sites(folder, parts[main], level).values())) > 1
    found = {}
    for part, own in in_order(parts).items():
        own_level = level if part == main else _level_of(classes, own)
        if own_level is not None:
            sites = _sites(folder, own, own_level) if has_sites else {}
            found[part] = _columns(own, own_level, classes, as_hub, sites)
        elif part == test:
            raise UserError(f"{next(iter(own))} is in no folder of a class such as '{min(classes)}': check test={test}")
        elif part in classes:  # west/cat beside north/train/cat
            _skip(list(own), "it is in no folder of a part such as train")
        else:  # such as the test of a competition
            _skip(list(own), f"it is in no folder of a class such as '{min(classes)}'")
    _warn_of_twins(folder, classes)
    return {
        part: columns | {options["targets"]: columns["label"]} if options.get("targets") in LEVELS else columns
        for part, columns in found.items()
    }


def images_among(folder: Path, files: Sequence[Path]) -> list[Path]:
    unreadable = [folder / file for file in files if file.suffix.lower() in UNREADABLE]
    images = [file for file in files if file.suffix.lower() in SUFFIXES]
    if unreadable and not images:
        raise UserError(f"cannot read images such as {unreadable[0]}: convert them to JPEG or PNG")
    _skip(unreadable, "its format cannot be read; convert it to JPEG or PNG")
    return images


def _skip(files: Sequence[Path], reason: str) -> None:
    warn(f"{file} is skipped ({len(files):,} in all): {reason}" for file in files[:1])


# ---- the parts


def _split(folder: Path, files: Sequence[Path]) -> dict[str, Images]:
    """The images by their part. Folders beside those of the parts are parts with their own names."""
    parts: dict[str, Images] = {}
    if (level := _level_of_parts(files)) is None:
        own_parts = _parts_in_names(files)
        unnamed = [folder / file for file, part in own_parts.items() if not part]
        _skip(unnamed, "its name does not say if it is for training")
        for file, part in own_parts.items():
            if part:
                parts.setdefault(part, {})[folder / file] = file.parts[:-1]
        return parts
    _skip([folder / file for file in files if len(file.parts) <= level + 1], "it is in no folder of a part")
    inside = _by_folder(files, level)
    classes_inside = any(_is_nested(own, level) for name, own in inside.items() if part_named(name))
    named = {name: part_named(name) for name in inside}
    if {part for part in named.values() if part} == {"test"}:
        named |= {name: "train" for name in inside if loose(name) in ("train_val", "train_valid", "train_validation")}
    for name, own in inside.items():
        around = slice(level + 1, -1) if classes_inside else slice(level)
        parts.setdefault(named[name] or tidy(name), {}).update({folder / file: file.parts[around] for file in own})
    for part in parts:
        if len(names := [name for name in inside if part_named(name) == part]) > 1:
            warn([f"{folder}: the folders {' and '.join(names):.100} together are the part {part}"])
    return parts


def _parts_in_names(files: Sequence[Path]) -> Mapping[Path, str | None]:
    """The part of each image if most are called like cat/train_1.png and cat/test_1.png; otherwise all are to train."""
    named = {file: part_named(file.stem) for file in files}
    trained = {file.parent for file, part in named.items() if part == "train"}
    mixed = any(file.parent in trained for file, part in named.items() if part not in ("train", None))
    return named if mixed and 2 * sum(map(bool, named.values())) > len(files) else dict.fromkeys(files, "train")


def _by_folder(files: Sequence[Path], level: int) -> dict[str, list[Path]]:
    inside: dict[str, list[Path]] = {}
    for file in files:
        if len(file.parts) > level + 1:
            inside.setdefault(file.parts[level], []).append(file)
    return inside


def _is_nested(files: Sequence[Path], level: int) -> bool:
    """Whether most images of a folder are in further folders."""
    return 2 * sum(len(file.parts) > level + 2 for file in files) > len(files)


def _level_of_parts(files: Sequence[Path]) -> int | None:
    """How many folders are around those of the parts; None if there are no such folders.

    A folder called train is a class, unless it has the classes, or all folders beside it are parts too.
    """
    branched = False
    for level in range(max((len(file.parts) for file in files), default=0) - 1):
        if len(inside := _by_folder(files, level)) < 2:
            continue
        named = {name: part for name in inside if (part := part_named(name))}
        several = len(set(named.values())) > 1
        nested = [name for name in named if _is_nested(inside[name], level)]
        plain = [name for name in inside if name not in named and not _is_nested(inside[name], level)]
        with_classes = any(
            part_named(name, only=True) and len(_by_folder(inside[name], level + 1)) > 1 for name in nested
        )
        if not branched or 2 * sum(len(inside[name]) for name in named) > len(files):
            if (several and nested and (len(plain) < 2 or len(nested) > 1)) or (with_classes and len(plain) < 2):
                return level
            if several and all(part_named(name, only=True) for name in inside):
                return level
        branched = True
    return None


def _check_no_test_inside(images: Images, level: int) -> None:
    """Raise UserError if some images for training are in a folder called test that is not their class."""
    counts = Counter(name for folders in images.values() for name in {*folders[:level], *folders[level + 1 :]})
    for name, count in counts.items():
        if count < len(images) and part_named(name, only=True) in ("test", "validation"):
            file = next(file for file, folders in images.items() if name in (*folders[:level], *folders[level + 1 :]))
            raise UserError(
                f"{file} is in a folder called {name}, but would be trained on: if it is a copy, move it out of the "
                "data set; otherwise rename that folder, or arrange the images as train/CLASS/ and test/CLASS/"
            )


# ---- the classes


def _names_by_level(images: Images) -> list[set[str]]:
    paths = set(images.values())
    return [{tidy(path[level]) for path in paths if len(path) > level} for level in range(max(map(len, paths)))]


def _level(folder: Path, images: Images, others: Sequence[Images], wanted: str | None, as_hub: bool) -> int:
    """Which of the folders around an image for training is its class."""
    names = _names_by_level(images)
    levels = [level for level, own in enumerate(names) if len(own) > 1]
    if not levels:
        about_tables = "; to train on its tables instead, move the images elsewhere" if nearest_tables(folder) else ""
        raise UserError(
            f"{folder} has no classes: put images such as {next(iter(images))} into one folder for each class, or "
            f"list them in a metadata.csv with the columns file_name and label{about_tables}"
        )
    if wanted in LEVELS:
        return levels[0 if wanted == "outer" else -1]
    if len({len(folders) for folders in images.values()}) > 1:
        return levels[0]
    elsewhere = {loose(name) for other in others for own in _names_by_level(other) for name in own}
    levels = [level for level in levels if elsewhere & set(map(loose, names[level]))] or levels
    level, other = (levels[-1], levels[0]) if as_hub else (levels[0], levels[-1])
    if level != other:
        warn(
            [
                f"{folder} has folders in folders, and the classes are those like '{min(names[level])}': for those "
                f"like '{min(names[other])}', add the option targets={LEVELS[other > level]}"
            ]
        )
    return level


def _level_of(classes: Collection[str], images: Images) -> int | None:
    """Which of the folders around an image has the names of these classes most often; None if none has."""
    known = set(map(loose, classes))
    levels = Counter(level for path in set(images.values()) for level, name in enumerate(path) if loose(name) in known)
    return max(sorted(levels), key=levels.__getitem__, default=None)


def _columns(images: Images, level: int, classes: Collection[str], as_hub: bool, sites: Mapping[Path, str]) -> Columns:
    """The images in the order that they would have if all folders were spelled like the classes."""
    for file, folders in images.items():
        if len(folders) == level:
            raise UserError(f"{file} has no class: move it to a folder such as {file.parent / min(classes)}")
    _skip([file for file, folders in images.items() if len(folders) < level], "it is in no folder of a class")
    files = [file for file, folders in images.items() if len(folders) > level]
    labels = respelled([tidy(images[file][level]) for file in files], classes)

    def place(sample: tuple[Path, str]) -> tuple[str, ...]:
        file, label = sample
        names = [label if name == images[file][level] else name for name in file.parts]
        return ("/".join(names),) if as_hub else tuple(names)

    samples = sorted(zip(files, labels, strict=True), key=place)
    columns = {"image": [str(file.absolute()) for file, _ in samples], "label": [label for _, label in samples]}
    if sites:
        columns[SITE] = [sites[file.parent] for file, _ in samples]
    return columns


def _above(place: Path, folders: tuple[str, ...]) -> Path:
    """The path up to ``folders``, which are around the images in ``place``. A part can follow them: cat/train."""
    innermost = next(path for path in (place, *place.parents) if path.parts[-len(folders) :] == folders)
    return innermost.parents[len(folders) - 1]


def _places(images: Images, level: int) -> dict[Path, tuple[str, ...]]:
    """Like ``images``, but with one entry for each folder, and only for those with a class."""
    return {file.parent: folders for file, folders in images.items() if len(folders) > level}


def _sites(folder: Path, images: Images, level: int) -> dict[Path, str]:
    """For each folder with images, the names above its class, without the part: north for north/train/cat."""
    sites = {}
    for place, folders in _places(images, level).items():
        above = _above(place, folders)
        outer = above.relative_to(folder).parts if above.is_relative_to(folder) else ()
        sites[place] = "/".join(filter(None, map(without_part, map(tidy, (*outer, *folders[:level])))))
    return sites


def _warn_of_copies(images: Images, level: int) -> None:
    """Archives often hold a data set, or a class, a second time in a subfolder."""
    places = _places(images, level)
    paths = {place: tuple(map(loose, folders[level:])) for place, folders in places.items()}
    known = set(paths.values())
    inner: dict[Path, set[str]] = {}
    for place, folders in places.items():
        path = paths[place]
        if repeated := {path[start] for start in range(1, len(path)) if path[start:] in known}:
            inner.setdefault(_above(place, folders).joinpath(*folders[: level + 1]), set()).update(repeated)
    for place, names in list(inner.items())[:3]:
        if (loose(place.name),) in known:
            problem = f"has a subfolder that is called like the class '{min(names)}'"
        else:
            problem = f"counts as a class, but has folders of other classes, such as '{min(names)}'"
        warn([f"{place} {problem}: if it is a copy, move it out of the data set"])


def _warn_of_twins(folder: Path, classes: Collection[str]) -> None:
    """Names such as Delta and delta can be different classes, so they stay apart."""
    spelled: dict[str, str] = {}
    twins = [(first, name) for name in sorted(classes) if (first := spelled.setdefault(loose(name), name)) != name]
    warn(
        f"{folder}: '{first}' and '{name}' count as two classes: if they are the same, put their images into one folder"
        for first, name in [pair for pair in twins if len(pair[0]) > 1][:3]
    )
