"""Reads the size of a batch from the input of a model."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from typing import NamedTuple

from torch import Tensor

Lengths = tuple[int, int, int, int]
"""the first tensor's two first dimensions, and the lengths of the first list and tuple; 0 for what is missing"""


def lengths_of(inputs: object) -> Lengths:
    """Return the lengths that may count the samples."""
    shapes = (part.size() for part in _parts(inputs) if isinstance(part, Tensor) and part.dim() and not part.is_nested)
    shape: Sequence[int] = next(shapes, [])
    rows, columns = [*shape, 0, 0][:2]
    in_list = next((len(part) for part in _parts(inputs) if isinstance(part, list)), 0)
    in_tuple = next((len(part) for part in _parts(inputs) if type(part) is tuple), 0)  # a named one has fields
    return rows, columns, in_list, in_tuple


def _parts(value: object) -> Iterator[object]:
    yield value
    if isinstance(value, Mapping):
        value = tuple(value.values())
    elif is_dataclass(value):
        value = tuple(getattr(value, field.name, None) for field in fields(value))
    if isinstance(value, list | tuple):
        for part in value:
            yield from _parts(part)


class Gauge(NamedTuple):
    """One way in which an input can show the size: a place in its `Lengths`, and the entries for each sample."""

    place: int
    per_sample: int

    def shows(self, lengths: Lengths, size: int) -> bool:
        return lengths[self.place] == self.per_sample * size


def gauges_for(lengths: Lengths, size: int) -> list[Gauge]:
    """Return all ways in which these lengths show this size. The rows may hold several views of each sample."""
    gauges = Gauge(0, max(1, lengths[0] // size)), Gauge(1, 1), Gauge(2, 1), Gauge(3, 1)
    return [gauge for gauge in gauges if gauge.shows(lengths, size)]
