"""Data sets of the Hugging Face hub as tasks: ``hf:NAME/MODEL``, such as ``hf:ylecun/mnist/lenet5``."""

import os
import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from manyhands.plugins.tabular.parts import numbered, one_in_ten, part_named
from manyhands.plugins.zoo.datasets.folders import Columns, files_in, is_for_the_library, stamp, tell_classes
from manyhands.plugins.zoo.datasets.hub_images import read_images, statistics
from manyhands.plugins.zoo.datasets.image_folder import SITE, image_parts
from manyhands.plugins.zoo.datasets.image_table import described_parts
from manyhands.plugins.zoo.datasets.text_folder import TEXT as TEXT_FILE
from manyhands.plugins.zoo.datasets.text_folder import text_parts
from manyhands.tasks.names import HUB, parse_name, whole_option
from manyhands.tasks.samples.spelling import listed, shortened
from manyhands.utils.config.values import read
from manyhands.utils.errors import UserError
from manyhands.utils.machine.packages import optional
from manyhands.utils.terminal.terminal import tell, warn

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from manyhands.tasks.task import Task

COLUMNS = {"inputs": ("image", "img", "text"), "targets": ("label", "labels", "fine_label", "character"), "groups": ()}
"""options of a task that name a column, and the usual names"""
OF_TEXTS = ("config", "train", "test", "inputs", "context", "join_accents")
OF_IMAGES = ("config", "train", "test", *COLUMNS, "size", "normalise")
"""options that are not for the model; ``config``, ``train`` and ``test`` select the parts of the data set"""
TESTS = ("test", "validation", "valid", "val")
"""the usual names of the part for the test"""
CONTEXT = 64
"""characters of a sample, unless the task says otherwise"""

Load = Callable[[str | None], Any]
"""returns one part of a data set, such as ``train[:10%]``, or all by name"""


def load_hub_task(name: str, data_dir: Path | None) -> "Task":
    """The task with this name. Images have classes. Texts are for models that predict the next character.

    Raises UserError if the library or the data set is missing, or if a column or its content does not fit.
    """
    from manyhands.plugins.zoo.models import TEXT, build
    from manyhands.tasks.shapes import without_weights
    from manyhands.tasks.task import Task

    dataset, model, options = parse_name(name)
    dataset = dataset.removeprefix(HUB)
    options = dict(options)
    chosen = {key: options.pop(key) for key in (OF_TEXTS if model in TEXT else OF_IMAGES) if key in options}
    if model in TEXT:
        if "groups" in options:
            raise UserError(f"{name}: only data sets of images can have groups: remove this option")
        return _text(name, dataset, model, tuple(options.items()), data_dir, stamp(dataset), **chosen)
    data = _image_data(dataset, data_dir, stamp(dataset), **chosen)
    make = partial(build, model, data["train"][0].shape[1:], len(data["classes"]), **options)
    without_weights(make)  # checks the options
    return Task(name=name, model=make, **data)


@lru_cache(maxsize=1)
def _image_data(dataset: str, data_dir: Path | None, version: int, **chosen: str) -> dict[str, Any]:
    """The fields of a task that do not depend on its model. Decoding is slow, so tasks share them.

    ``version`` is different after the files have changed.
    """
    name, normalise = f"hf:{dataset}", read("normalise", bool, chosen.get("normalise", "true"))
    size = whole_option("size", chosen["size"]) if "size" in chosen else None
    load_part = loader(dataset, chosen, data_dir, images=True, built_in=True)
    train, test = parts_of(name, dataset, load_part, chosen, partial(labelled, name, chosen))
    parts = train, test.select(np.random.default_rng(0).permutation(len(test)))  # for --test-samples: many are sorted
    labels, classes = classes_of(name, parts, chosen)
    tell_classes(dataset, classes, *labels)
    offered = offer_groups(dataset, train, test, chosen)
    chosen |= offered
    groups = [values_of(name, part, "groups", chosen) if "groups" in chosen else None for part in parts]
    images = read_images(name, [part.select_columns(column_of(name, part, "inputs", chosen)) for part in parts], size)
    mean, std = statistics(images[: len(train)]) if normalise else (None, None)
    return {
        "train": (images[: len(train)], labels[0]),
        "test": (images[len(train) :], labels[1]),
        "classes": classes,
        "mean": mean,
        "std": std,
        "groups": groups[0],
        "test_groups": groups[1],
        "offers_groups": bool(offered),
    }


def offer_groups(dataset: str, train: Any, test: Any, chosen: Mapping[str, str]) -> dict[str, str]:
    """The option that makes the sites in a folder of images the groups, if there are any. Says how to use them."""
    if "groups" in chosen or len(sites := sorted(_sites_in(train))) < 2:
        return {}
    tell(
        f"{dataset}: the folders {listed(sites, 6)} are groups. With --partition groups --workers {len(sites)}, "
        "each is a client; other partitions mix their images."
    )
    untested = sorted(set(sites) - _sites_in(test))
    if 0 < len(untested) < len(sites):
        warn([f"{dataset}: the test has no images of {listed(untested, 6)}, so the score covers only the other groups"])
    return {"groups": SITE}


def _sites_in(part: Any) -> set[str]:
    """``part.unique`` would first copy a selection, with a progress bar."""
    return set(part.select_columns(SITE)[:][SITE]) if SITE in part.column_names else set()


def _lines(name: str, part: Any, chosen: Mapping[str, str]) -> list[str]:
    """The texts of a part, without the missing ones."""
    lines = [line for line in values_of(name, part, "inputs", chosen) if line is not None]
    if not all(isinstance(line, str) for line in lines):
        raise UserError(f"{name}: the inputs are not texts: choose another column with inputs=COLUMN, or another model")
    return lines


@lru_cache(maxsize=1)
def _text(
    name: str,
    dataset: str,
    model: str,
    options: tuple[tuple[str, str], ...],
    data_dir: Path | None,
    version: int,
    **chosen: str,
) -> "Task":
    """The texts one after another, in samples of the same length. The characters are those of the training text."""
    from manyhands.plugins.zoo.datasets.texts import windows
    from manyhands.plugins.zoo.models import build, text_option
    from manyhands.plugins.zoo.models.text import METRICS
    from manyhands.tasks.next_token import next_character
    from manyhands.tasks.shapes import without_weights
    from manyhands.tasks.task import Samples, Task

    context = text_option("context", chosen.get("context", str(CONTEXT)))
    parts = parts_of(name, dataset, loader(dataset, chosen, data_dir, images=False, built_in=True), chosen)
    whole_texts = ["\n".join(_lines(name, part, chosen)) for part in parts]
    joins = read("join_accents", bool, chosen.get("join_accents", "true"))
    if joins:  # é can be one character or two, depending on the program that has written it
        whole_texts = [unicodedata.normalize("NFC", text) for text in whole_texts]
    characters = sorted(set(whole_texts[0]))
    place = {character: number for number, character in enumerate(characters)}
    codes = [np.array([place.get(character, 0) for character in text], np.int64) for text in whole_texts]
    if min(map(len, codes)) <= context:
        raise UserError(f"{name}: the texts are shorter than a sample of {context} characters: choose another context")
    make = partial(build, model, (context,), len(characters), **dict(options))
    without_weights(make)  # checks the options
    return Task(
        name=name,
        model=make,
        train=Samples.of(windows(codes[0], context)),
        test=Samples.of(windows(codes[1], context)),
        loss=next_character,
        metrics=METRICS["text"],
    )


def parts_of(
    name: str,
    dataset: str,
    load: Load,
    chosen: Mapping[str, str],
    usable: Callable[[Any], Any] = lambda part: part,
) -> tuple[Any, Any]:
    """The samples for training and those for the test: the chosen parts, or those with the usual names.

    ``usable`` selects the samples of a part that count. If no part has any for the test, one of every ten training
    samples is for the test. For a folder, a line says what was found.
    """
    is_folder = os.path.isdir(os.path.expanduser(dataset))
    known = {} if "train" in chosen and "test" in chosen and not is_folder else load(None)
    if "train" not in chosen and "train" not in known:
        advice = f"choose the part for training with train=PART, one of {', '.join(known)}"
        if is_folder:
            advice += f"; or move all data for training into {Path(dataset, 'train')}"
        raise UserError(f"{name}: {advice}")
    trained = chosen.get("train", "train")
    whole = load(trained) if "train" in chosen else known["train"]
    train = usable(whole)
    if not len(train):
        problem = "has no labelled samples" if len(whole) else "is empty"
        advice = "choose another with train=PART" if len(known) != 1 else "check the data"
        raise UserError(f"{name}: the part for training {problem}: {advice}")
    taken = {part_named(word, only=True) or word for word in re.findall(r"\w+", trained)}
    others = [part for part in TESTS if part in known and part_named(part) not in taken]
    for tested in [chosen["test"]] if "test" in chosen else others:
        if len(test := usable(load(tested) if "test" in chosen else known[tested])):
            break
    else:
        if "test" in chosen:
            raise UserError(f"{name}: there are no labelled samples for the test: choose a part with test=PART")
        if len(train) < 10:
            raise UserError(
                f"{name}: one sample in ten is for the test, but there are only {len(train)} (of a text, each line is "
                "one): add more, or choose a part with test=PART"
            )
        trains, tests = one_in_ten(len(train))
        train, test, tested = train.select(trains), train.select(tests), "one in ten of these, which it keeps apart"
    if is_folder:
        unit = "images" if any(isinstance(one, library().Image) for one in train.features.values()) else "texts"
        found = ", ".join(f"{part} ({len(samples):,} {unit})" for part, samples in known.items())
        tell(f"{dataset}: found {found:.300}. The run trains on {trained} and tests on {tested}.")
    return train, test


def library() -> Any:
    """The module ``datasets``; raises UserError if it is not installed."""
    return optional("datasets", "hf: needs the library datasets", install="datasets pillow")


def loader(dataset: str, chosen: Mapping[str, str], data_dir: Path | None, *, images: bool, built_in: bool) -> Load:
    """What loads a data set of images or of texts, for a built-in model or a pretrained one.

    The library reads the hub and copies of its data sets. Other folders are read here.
    """
    datasets, parts = library(), {}
    try:
        for part, columns in _found(Path(os.path.expanduser(dataset)), chosen, images, built_in).items():
            parts[part] = datasets.Dataset.from_dict(columns)
            if images:
                parts[part] = parts[part].cast_column(next(iter(columns)), datasets.Image())
    except UnicodeError as error:
        raise UserError(f"{dataset} has a damaged name or text: {error}") from None
    return partial(select, dataset, parts) if parts else partial(_load, dataset, chosen.get("config"), data_dir)


def _found(path: Path, chosen: Mapping[str, str], images: bool, built_in: bool) -> dict[str, Columns]:
    """The parts of a folder, with the inputs in their first column; nothing if only the library can read it."""
    if not os.path.isdir(path):
        is_text = not images and path.suffix.lower() == TEXT_FILE and os.path.isfile(path)
        return text_parts(path.parent, [Path(path.name)], chosen, tables=False) if is_text else {}
    files = files_in(path)
    if chosen.get("config", "default") != "default" or is_for_the_library(path, files):
        return {}
    if images:
        return described_parts(path, files, chosen) or image_parts(path, files, chosen, as_hub=built_in)
    return text_parts(path, files, chosen, tables=built_in)


def select(dataset: str, parts: Mapping[str, Any], part: str | None) -> Any:
    """A `Load` of parts that are in memory."""
    if part is None or part in parts:
        return parts[part] if part else parts
    datasets = library()
    wanted = re.sub(r"\w+", lambda word: part_named(word[0], only=True) or word[0], part)
    try:
        instruction = datasets.ReadInstruction.from_spec("+".join(parts) if part == "all" else wanted)
        pieces = instruction.to_absolute({name: len(samples) for name, samples in parts.items()})
    except ValueError, AssertionError:
        raise UserError(
            f"{dataset} has no part '{part}': choose from {', '.join(parts)}, or write train[:10%]"
        ) from None
    chosen = [parts[piece.splitname].select(range(piece.from_, piece.to)) for piece in pieces]
    return datasets.concatenate_datasets(chosen)


def _load(dataset: str, config: str | None, data_dir: Path | None, part: str | None) -> Any:
    """A `Load` from the hub, or from a folder in the same format."""
    datasets = library()
    cache_dir = str(data_dir / "huggingface") if data_dir else None
    path = os.path.abspath(os.path.expanduser(dataset))  # the library cannot take this for a name on the hub
    if (is_here := os.path.exists(path)) and not os.path.isdir(path):
        raise UserError(f"this model cannot read {dataset}: name a table, a .txt file or a folder that suits it")
    try:
        return datasets.load_dataset(path if is_here else dataset, config, split=part, cache_dir=cache_dir)
    except Exception as error:  # the library raises its own errors, and those of the network and of file formats
        what = f"{part} of {dataset}" if part else dataset
        origin = "" if is_here else " from the Hugging Face hub"
        raise UserError(f"cannot load {what}{origin}: {shortened(error)}") from None


def column_of(name: str, part: Any, role: str, chosen: Mapping[str, str]) -> str:
    """The column for a role: the given one, or the first that has a usual name."""
    known: list[str] = part.column_names
    for column in (chosen[role],) if role in chosen else COLUMNS[role]:
        if column in known:
            return column
    raise UserError(f"{name}: choose the column of the {role} with {role}=COLUMN, one of {', '.join(known)}")


def values_of(name: str, part: Any, role: str, chosen: Mapping[str, str]) -> list[Any]:
    """The whole numbers or texts in the column for a role; missing ones are None."""
    column = column_of(name, part, role, chosen)
    if not re.fullmatch(r"u?int\d+|bool|null|\w*string\w*", str(getattr(part.features[column], "dtype", ""))):
        raise UserError(f"{name}: '{column}' has neither texts nor whole numbers: choose another with {role}=COLUMN")
    return list(part.select_columns(column)[:][column])


def labelled(name: str, chosen: Mapping[str, str], part: Any) -> Any:
    """The samples that have a class. The hub marks the others with -1, but plain numbers can also be -1 and 1."""
    labels = values_of(name, part, "targets", chosen)
    signs = set(labels) - {None} == {-1, 1} and not _class_names(name, part, chosen)
    return part.select([place for place, label in enumerate(labels) if label is not None and (signs or label != -1)])


def _class_names(name: str, part: Any, chosen: Mapping[str, str]) -> tuple[str, ...]:
    """Empty unless the data set lists them."""
    return tuple(getattr(part.features[column_of(name, part, "targets", chosen)], "names", ()))


def classes_of(
    name: str, parts: Sequence[Any], chosen: Mapping[str, str]
) -> tuple[list["NDArray[np.int64]"], tuple[str, ...]]:
    """The classes of the samples of each part, int64 [n], and their names."""
    columns = [values_of(name, part, "targets", chosen) for part in parts]
    if names := _class_names(name, parts[0], chosen):
        return [np.array(column, np.int64) for column in columns], names
    return numbered(columns)
