"""Texts as samples: windows of characters, each with the characters that follow one place later."""

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from manyhands.plugins.zoo.datasets.catalogue import Card
from manyhands.tasks.samples.tokens import IGNORED

Numbers = NDArray[np.int64]
TRAINED = 0.9
"""share of a text that is for training: its beginning"""
_SPEAKER = re.compile(r"(?:\A|(?<=\n\n))([^\n:]+):$", re.MULTILINE)
"""the line that begins a speech. It follows an empty line, unlike a verse that ends in a colon"""


def read(card: Card, folder: Path) -> tuple[tuple[Numbers, Numbers], tuple[Numbers, Numbers]]:
    """Inputs and targets [n, characters] for training, and for the test, as places in the card's classes."""
    if card.format == "sums":
        return _sums(card)
    codes = encode(_text(card, folder), card)
    start = int(TRAINED * len(codes))
    return windows(codes[:start], card.input_shape[0]), windows(codes[start:], card.input_shape[0])


def in_pieces(card: Card, length: int) -> Card:
    """The card of a text that is cut into samples of this length."""
    size = card.files[0].size  # each character is one byte
    start = int(TRAINED * size)
    train, test = ((part - 1) // length for part in (start, size - start))
    return replace(card, input_shape=(length,), train_size=train, test_size=test)


def encode(text: str, card: Card) -> Numbers:
    """The places of the characters in the card's classes, int64 [n]."""
    place = {character: place for place, character in enumerate(card.classes)}
    return np.array([place[character] for character in text], np.int64)


def speakers(card: Card, folder: Path) -> NDArray[np.str_]:
    """Who speaks at the beginning of each training sample of a play."""
    text = _text(card, folder)
    found = [(match.start(), match.group(1)) for match in _SPEAKER.finditer(text)]
    starts = _order(card.train_size) * card.input_shape[0]
    last = np.searchsorted([start for start, _ in found], starts, side="right") - 1
    names: NDArray[np.str_] = np.array([name for _, name in found])[np.maximum(last, 0)]
    return names


def example(card: Card, folder: Path) -> str:
    """The beginning of a text, or some sums."""
    if card.format == "text":
        return _text(card, folder)[:500]
    (inputs, targets), _ = _sums(card)
    lines = np.concatenate([inputs, targets[:, -1:]], axis=1)[:8]
    return "\n".join("".join(card.classes[place] for place in line) for line in lines)


def _text(card: Card, folder: Path) -> str:
    return (folder / card.files[0].path).read_text(encoding="utf-8")


def windows(codes: Numbers, length: int) -> tuple[Numbers, Numbers]:
    """The text in pieces, in random order, so that the first of them are like the others."""
    count = (len(codes) - 1) // length
    order = _order(count)
    inputs, targets = (codes[start : start + count * length].reshape(count, length) for start in (0, 1))
    return inputs[order], targets[order]


def _order(count: int) -> Numbers:
    return np.random.default_rng(0).permutation(count)


def _sums(card: Card) -> tuple[tuple[Numbers, Numbers], tuple[Numbers, Numbers]]:
    """``12+34=640``: all pairs of numbers below 100 in random order; the sum has its last digit first.

    Only the digits of the sum are targets. The order of writing is that of adding by hand.
    """
    lines = [f"{one:02}+{other:02}={f'{one + other:03}'[::-1]}" for one in range(100) for other in range(100)]
    codes = encode("".join(lines), card).reshape(len(lines), -1)
    codes = codes[_order(len(codes))]
    inputs, targets = codes[:, :-1], codes[:, 1:].copy()
    targets[:, :5] = IGNORED
    parts = slice(card.train_size), slice(card.train_size, None)
    return (inputs[parts[0]], targets[parts[0]]), (inputs[parts[1]], targets[parts[1]])
