"""Tasks that fine-tune a transformers model: ``hf:DATA/hf:MODEL``.

An image model classifies images. A text model classifies texts, or predicts the next token if they have no labels.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from manyhands.plugins.tabular.parts import TARGETS, check_options
from manyhands.plugins.tabular.reading.files import files_of
from manyhands.plugins.tabular.reading.readers import read_rows
from manyhands.plugins.tabular.reading.rows import Rows, names_in
from manyhands.plugins.tabular.reading.words import is_number
from manyhands.plugins.zoo.datasets import hub
from manyhands.plugins.zoo.datasets.folders import tell_classes
from manyhands.plugins.zoo.datasets.hub_images import WHITES, decode, decoded, eight_bits, is_deep, white_of
from manyhands.plugins.zoo.models import pretrained
from manyhands.tasks.names import HUB, parse_name, whole_option
from manyhands.tasks.task import Task
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import bar, tell, warn

OPTIONS = dict.fromkeys(("inputs", "targets", "groups", "config", "train", "test", "revision"), ()) | {
    "dtype": ("float32", "bfloat16")
}
"""with their values; empty if any text is allowed. Text models also take ``context``"""
TEXTS, IMAGES = ("text", "sentence", "content"), ("image", "img", "file_name")
"""the usual names of the column with the inputs"""
CONTEXT = 128
"""tokens in a sample of a language model, unless the task says otherwise"""
IGNORED = -100
"""the label of a token that does not count, in transformers"""
AT_ONCE = 1000
"""texts that are tokenized together"""


@dataclass(frozen=True, eq=False)
class Labelled:
    """The samples of a Hugging Face ``Dataset`` in a fixed random order, each read when a batch needs it."""

    part: Any
    """has only the columns of the inputs"""
    order: NDArray[np.int64]
    targets: NDArray[np.int64]
    """the classes, in that order"""

    def __len__(self) -> int:
        return len(self.order)

    def __getitem__(self, place: int) -> dict[str, Any]:
        return {"inputs": list(self.part[int(self.order[place])].values()), "labels": int(self.targets[place])}


@dataclass(frozen=True, eq=False)
class TextBatch:
    """Tokenizes texts, or pairs of texts, and pads them to the longest."""

    tokenizer: Any
    context: int

    def __call__(self, items: Sequence[Mapping[str, Any]]) -> dict[str, Tensor]:
        texts = [[text or "" for text in column] for column in zip(*(item["inputs"] for item in items), strict=True)]
        tokens = self.tokenizer(*texts, padding=True, truncation=True, max_length=self.context, return_tensors="pt")
        return {**tokens, "labels": torch.tensor([item["labels"] for item in items], dtype=torch.int64, device="cpu")}


@dataclass(frozen=True, eq=False)
class ImageBatch:
    """Decodes images, and prepares them as the model's processor says."""

    processor: Any
    mode: str
    """of Pillow: RGB, or L for grey"""
    white: int
    """in images with 16 bits"""

    def __call__(self, items: Sequence[Mapping[str, Any]]) -> dict[str, Tensor]:
        images = [eight_bits(*decode(item["inputs"][0]), self.white).convert(self.mode) for item in items]
        pixels = self.processor(images, return_tensors="pt")["pixel_values"]
        labels = torch.tensor([item["labels"] for item in items], dtype=torch.int64, device="cpu")
        return {"pixel_values": pixels, "labels": labels}


@dataclass(frozen=True, eq=False)
class TokenBatch:
    """Pads pieces of text at their end. The model predicts each of their tokens from those before."""

    tokenizer: Any

    def __call__(self, pieces: Sequence[NDArray[np.int32]]) -> dict[str, Tensor]:
        labels = pad_sequence([torch.tensor(piece, dtype=torch.int64, device="cpu") for piece in pieces], True, IGNORED)
        real = labels != IGNORED
        tokens = labels.where(real, self.tokenizer.pad_token_id)
        return {"input_ids": tokens, "attention_mask": real.long(), "labels": labels}


def load_fine_tuning_task(name: str, data_dir: Path | None) -> Task:
    """The task ``DATA/hf:MODEL``, where MODEL is a name on the hub or a folder.

    Raises UserError if a library, the model or the data set is missing, or if they do not fit each other.
    """
    dataset, source, options = parse_name(name)
    dataset, source = dataset.removeprefix(HUB), source.removeprefix(HUB)
    check_options(name, options, OPTIONS | {"context": ()})
    source, dtype = str(Path(source).expanduser()) if source[0] == "~" else source, options.get("dtype", "float32")
    config = pretrained.config_of(source, options.get("revision"))
    commit = pretrained.commit_of(source, options.get("revision"))
    images = pretrained.takes_images(config)
    if images and "context" in options:
        raise UserError(f"task '{name}': context is a number of tokens, but {source} takes images: remove it")
    parts, inputs, chosen = _data(name, dataset, options, data_dir, images)
    offered = hub.offer_groups(dataset, parts[0], parts[1], chosen)
    chosen |= offered
    groups = [_groups(name, part, chosen) for part in parts]
    if "targets" in chosen:
        collate: Any
        if images:
            mode = "L" if getattr(config, "num_channels", 3) == 1 else "RGB"
            collate = ImageBatch(pretrained.processor_of(source, commit), mode, _white(name, parts, inputs))
        else:
            collate = text_batch(source, config, options, commit)
        samples, groups, classes = _classified(name, parts, inputs, groups, chosen, config)
        tell_classes(dataset, classes, samples[0].targets, samples[1].targets)
        model = pretrained.classifier(source, config, classes, dtype, commit)
        collate([samples[0][0]])  # a tokenizer changes its settings in the first call, which threads must not share
    else:
        if not pretrained.predicts_tokens(config) or len(inputs) > 1:
            columns = ", ".join(parts[0].column_names)
            raise UserError(f"{name}: choose the column of the classes with targets=COLUMN, one of {columns}")
        if "targets" not in options and set(parts[0].column_names) - {*inputs, chosen.get("groups")}:
            tell(f"{source} learns to predict the next token of {dataset}. To classify, add targets=COLUMN.")
        tokenizer = pretrained.tokenizer_of(source, config, commit)
        context = _context(source, options, pretrained.longest(tokenizer, config), CONTEXT)
        pieces = [_pieces(name, *both, inputs[0], tokenizer, context) for both in zip(parts, groups, strict=True)]
        samples, groups = [one for one, _ in pieces], [one for _, one in pieces]
        model = pretrained.Pretrained(source, "AutoModelForCausalLM", config, dtype, commit)
        collate, classes = TokenBatch(tokenizer), ()
    model.check()
    return Task(
        name=name,
        model=model,
        train=samples[0],
        test=samples[1],
        collate=collate,
        classes=classes,
        groups=groups[0] if "groups" in chosen else None,
        test_groups=groups[1] if "groups" in chosen else None,
        offers_groups=bool(offered),
    )


def text_batch(source: str, config: Any, options: Mapping[str, str], commit: str | None = None) -> TextBatch:
    """What tokenizes the texts for a classifier."""
    tokenizer = pretrained.tokenizer_of(source, config, commit)
    return TextBatch(tokenizer, _context(source, options, pretrained.longest(tokenizer, config), 512))


def _white(name: str, parts: Sequence[Any], inputs: Sequence[str]) -> int:
    """The value of white in images with 16 bits. It takes a pass over them, so that needs the first to be one."""
    columns = [part.select_columns(inputs) for part in parts]
    _, first = next(decoded(name, columns))
    return white_of(image for _, image in decoded(name, columns)) if is_deep(first) else WHITES[-1]


def _context(source: str, options: Mapping[str, str], most: int, usual: int) -> int:
    context = whole_option("context", options.get("context", min(most, usual)), most)
    if context < 4:
        raise UserError(f"context={context} is too short for {source}: use at least 4 tokens")
    return context


def _data(
    name: str, dataset: str, options: Mapping[str, str], data_dir: Path | None, images: bool
) -> tuple[Sequence[Any], list[str], dict[str, str]]:
    """The parts for training and test, the columns of the inputs, and the options with the columns that were found.

    These have no ``targets`` if the samples have no classes.
    """
    datasets, chosen = hub.library(), dict(options)
    unlabelled = chosen.get("targets") == "none" and chosen.pop("targets")
    load: hub.Load
    if files := files_of(dataset, options.get("test")):
        if wrong := {"train", "config"} & options.keys():
            raise UserError(
                f"task '{name}': remove {wrong.pop()}=, which is for the hub; for fewer samples, use --samples"
            )
        known, chosen = _of_files([read_rows(file) for file in files], chosen, images, labelled=not unlabelled)
        chosen.pop("test", None)
        load = partial(hub.select, dataset, known)
    else:
        load = hub.loader(dataset, chosen, data_dir, images=images, built_in=False)
        columns = (load(chosen["train"]) if "train" in chosen else next(iter(load(None).values()))).column_names
        if not unlabelled and (usual := [column for column in TARGETS if column in columns]):
            chosen.setdefault("targets", usual[0])
        chosen.setdefault("inputs", next((one for one in (IMAGES if images else TEXTS) if one in columns), ""))
    parts = hub.parts_of(
        name, dataset, load, chosen, partial(hub.labelled, name, chosen) if "targets" in chosen else lambda x: x
    )
    inputs = [chosen["inputs"]] if chosen["inputs"] in parts[0].column_names else chosen["inputs"].split("+")
    if len(set(inputs)) < len(inputs) or len(inputs) > 2 - images:
        raise UserError(f"{name}: the inputs must be one column of images, or one or two columns of texts")
    for part in parts:
        for column in inputs:
            feature = part.features[hub.column_of(name, part, "inputs", {"inputs": column})]
            if not (isinstance(feature, datasets.Image) if images else "string" in str(getattr(feature, "dtype", ""))):
                kind = "images" if images else "texts"
                raise UserError(f"{name}: the model takes {kind}, but '{column}' has none: choose another with inputs=")
    if images:
        parts = tuple(part.cast_column(inputs[0], datasets.Image(decode=False)) for part in parts)
    return parts, inputs, chosen


def _of_files(
    tables: Sequence[Rows], options: Mapping[str, str], images: bool, labelled: bool
) -> tuple[dict[str, Any], dict[str, str]]:
    """The files as Hugging Face data sets by the name of their part, and the options with the columns that were found.

    The paths of images are relative to their file.
    """
    datasets, first = hub.library(), tables[0]
    inputs = input_columns(first, options.get("inputs", ""), IMAGES if images else TEXTS)
    chosen = {role: first.column(role, [options[role]]) for role in ("targets", "groups") if role in options}
    if labelled and (usual := first.find(TARGETS)):
        chosen.setdefault("targets", usual)
    columns: list[dict[str, Any]] = [{column: [None] * len(rows) for column in first.columns} for rows in tables]
    for role, column in chosen.items():
        names = names_in(tables, role, column)
        if role == "targets" and all(isinstance(one, str) and is_number(one) for one in names if one is not None):
            raise UserError(f"{first.file}: '{column}' must have classes, which are words or whole numbers")
        for rows, own in zip(tables, columns, strict=True):
            own[column], names = names[: len(rows)], names[len(rows) :]
            if None in own[column]:
                problem = f"{rows.where(own[column].index(None))}: '{column}' is missing"
                if role == "groups":
                    raise UserError(f"{problem}: fill it in, or remove the row")
                warn([f"{problem}, so the row is skipped ({own[column].count(None):,} in all)"])
    parts = {}
    for part, rows, own in zip(("train", "test"), tables, columns, strict=False):
        own |= {column: rows.texts(rows.column("inputs", [column])) for column in inputs}
        if images:
            own[inputs[0]] = _image_files(rows, own[inputs[0]])
        elif empty := [row for row, text in enumerate(own[inputs[0]]) if not text.strip()]:
            if len(empty) == len(rows):
                raise UserError(f"{rows.file}: '{inputs[0]}' is empty: choose another column with inputs=COLUMN")
            warn([f"{rows.where(empty[0])}: '{inputs[0]}' is empty ({len(empty):,} rows in all)"])
        try:
            parts[part] = datasets.Dataset.from_dict(own)
        except UnicodeError as error:  # JSON can have half of a character
            raise UserError(f"{rows.file} has a damaged text: {error}") from None
        if images:
            parts[part] = parts[part].cast_column(inputs[0], datasets.Image())
    return parts, chosen | {"inputs": "+".join(inputs)}


def _image_files(rows: Rows, cells: Sequence[str]) -> list[str]:
    files = [rows.file.parent / cell.strip().replace("\\", "/") for cell in cells]
    for row, file in enumerate(files):
        if not os.path.isfile(file):  # also false for a name that is too long
            raise UserError(f"{rows.where(row)}: the model takes images, but there is no file {str(file)!r:.100}")
    return [str(file.resolve()) for file in files]


def _groups(name: str, part: Any, chosen: Mapping[str, str]) -> NDArray[Any]:
    """The group of each sample; all the same if the task has none."""
    if "groups" not in chosen:
        return np.zeros(len(part), np.int64)
    groups = hub.values_of(name, part, "groups", chosen)
    if None in groups:
        raise UserError(f"{name}: sample {groups.index(None):,} has no '{chosen['groups']}': give each sample a group")
    return np.array(groups)


def _classified(
    name: str,
    parts: Sequence[Any],
    inputs: Sequence[str],
    groups: Sequence[NDArray[Any]],
    chosen: Mapping[str, str],
    config: Any,
) -> tuple[list[Any], list[NDArray[Any]], tuple[str, ...]]:
    """The samples and the groups of each part, and the classes.

    The samples are shuffled, so that the first ones are like the others: folders of images are sorted by class.
    """
    labels, classes = hub.classes_of(name, parts, chosen)
    if len(classes) < 2:
        raise UserError(f"{name}: all samples have the class '{classes[0]}': choose another column with targets=")
    known = [str(config.id2label[number]).casefold() for number in range(config.num_labels)]
    if sorted(known) == sorted(map(str.casefold, classes)) and len(set(known)) == len(known):
        places = np.array([known.index(one.casefold()) for one in classes])  # the model's head knows these classes
        labels, classes = [places[one] for one in labels], tuple(classes[place] for place in places.argsort())
    orders = [np.random.default_rng(0).permutation(len(part)) for part in parts]
    samples = [
        Labelled(part.select_columns(inputs), order, own[order])
        for part, order, own in zip(parts, orders, labels, strict=True)
    ]
    return samples, [own[order] for own, order in zip(groups, orders, strict=True)], classes


def _pieces(
    name: str, part: Any, groups: NDArray[Any], column: str, tokenizer: Any, context: int
) -> tuple[list[NDArray[np.int32]], NDArray[Any]]:
    """Pieces of at most ``context`` tokens in a fixed random order, and their groups.

    The texts of a group are joined, each with the token for the end of a text. No piece has texts of two groups.
    """
    end = [] if tokenizer.eos_token_id is None else [tokenizer.eos_token_id]
    joined: dict[Any, list[NDArray[np.int32]]] = {}
    with bar("tokenizing", len(part), "texts") as shown:
        for number, batch in enumerate(part.select_columns(column).iter(AT_ONCE)):
            texts = [text or "" for text in batch[column]]
            tokenized = tokenizer(texts, verbose=False)["input_ids"]
            for group, text, tokens in zip(groups[number * AT_ONCE :], texts, tokenized, strict=False):
                if text.strip():
                    joined.setdefault(group, []).append(np.array(tokens + end * (tokens[-1:] != end), np.int32))
            shown.move(number * AT_ONCE + len(texts))
    pieces = [
        (tokens[start : start + context], group)
        for group, tokens in zip(joined, map(np.concatenate, joined.values()), strict=True)
        for start in range(0, len(tokens) - 1, context)  # a single token has nothing to predict
    ]
    if not pieces:
        raise UserError(f"{name}: the texts in '{column}' are empty: choose another column with inputs=COLUMN")
    order = np.random.default_rng(0).permutation(len(pieces))
    return [pieces[place][0] for place in order], np.array([pieces[place][1] for place in order])


def input_columns(rows: Rows, option: str, usual: Sequence[str]) -> list[str]:
    """The columns that the option ``inputs`` names, such as ``title+body``; without it, one with a ``usual`` name."""
    if not option:
        return [rows.column("inputs", usual)]
    names = [option] if rows.find([option]) else option.split("+")
    return [rows.column("inputs", [name]) for name in names]
