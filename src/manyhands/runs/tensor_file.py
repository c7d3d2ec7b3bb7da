"""Writes and reads safetensors files one tensor at a time, so that a file takes no memory of its own.

The library builds a whole file in memory, or maps it, and Windows cannot replace a file that is mapped. The format is
described at https://github.com/huggingface/safetensors#format.
"""

import json
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping
from copy import copy
from pathlib import Path
from typing import NamedTuple, Self

import torch
from torch import Tensor

from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.paging import windows

TYPES = {
    "U64": torch.uint64,
    "I64": torch.int64,
    "F64": torch.float64,
    "C64": torch.complex64,
    "F32": torch.float32,
    "U32": torch.uint32,
    "I32": torch.int32,
    "BF16": torch.bfloat16,
    "F16": torch.float16,
    "U16": torch.uint16,
    "I16": torch.int16,
    "F8_E5M2FNUZ": torch.float8_e5m2fnuz,
    "F8_E4M3FNUZ": torch.float8_e4m3fnuz,
    "F8_E8M0": torch.float8_e8m0fnu,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
"""by their names in a file, and in their order there"""
WORTH_COMPARING = 2**16
"""bytes from which identical tensors are stored once"""

_NAMES = {dtype: name for name, dtype in TYPES.items()}
_ORDER = {dtype: place for place, dtype in enumerate(TYPES.values())}


def pieces(tensors: Mapping[str, Tensor], metadata: Mapping[str, str] | None = None) -> Iterator[bytes | memoryview]:
    """The content of a file: joined, these are the bytes of ``safetensors.torch.save``.

    The tensors may share memory. They are not copied, so they must not change meanwhile.
    """
    if unknown := [name for name, tensor in tensors.items() if tensor.dtype not in _NAMES]:
        raise RunError(f"'{unknown[0]}' is {tensors[unknown[0]].dtype}, which cannot be saved: use another type")
    names = sorted(tensors, key=lambda name: (_ORDER[tensors[name].dtype], name))
    header: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    end = 0
    for name in names:
        tensor = tensors[name]
        start, end = end, end + tensor.nbytes
        header[name] = {"dtype": _NAMES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [start, end]}
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)
    yield len(text).to_bytes(8, "little") + text
    for name in names:
        yield from _contents(tensors[name])


def _contents(tensor: Tensor) -> Iterator[memoryview]:
    """The bytes of a tensor, a few million at a time."""
    return (content_of(piece).numpy().data for (piece,) in windows(tensor))


def repeated(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """For each large tensor that has the same bits as an earlier one, the name of that one."""
    large = {name: tensor for name, tensor in tensors.items() if tensor.nbytes >= WORTH_COMPARING}
    beginnings = {name: zlib.crc32(next(_contents(tensor))[:WORTH_COMPARING]) for name, tensor in large.items()}
    occurrences = Counter(beginnings.values())
    large = {name: tensor for name, tensor in large.items() if occurrences[beginnings[name]] > 1}  # saves a pass
    first: dict[object, str] = {}
    same: dict[str, str] = {}
    for name, tensor in large.items():
        if (earlier := first.get(id(tensor))) is not None:
            same[name] = same.get(earlier, earlier)
            continue
        first[id(tensor)] = name
        checksum = tuple(map(zlib.crc32, _contents(tensor)))
        earlier = first.setdefault((tensor.dtype, tensor.shape, checksum), name)
        if earlier != name and all(content_of(a).equal(content_of(b)) for a, b in windows(tensor, large[earlier])):
            same[name] = earlier
    return same


def content_of(tensor: Tensor) -> Tensor:
    """The bytes of a tensor, uint8 [n] on the CPU; a view if possible."""
    dense = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


class _Entry(NamedTuple):
    dtype: torch.dtype
    shape: list[int]
    start: int
    """in the file"""


class TensorFile(Mapping[str, Tensor]):
    """The tensors of a file that is not damaged. Each access reads a new tensor; the file is closed in between."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with path.open("rb") as file:
            length = int.from_bytes(file.read(8), "little")
            header = json.loads(file.read(length))
        header.pop("__metadata__", None)
        self._entries = {
            name: _Entry(TYPES[entry["dtype"]], entry["shape"], 8 + length + entry["data_offsets"][0])
            for name, entry in header.items()
        }

    def under(self, names: Mapping[str, str]) -> Self:
        """Some of its tensors under other names: ``names`` has the present name for each new one."""
        view = copy(self)
        view._entries = {new: self._entries[present] for new, present in names.items()}
        return view

    def shape_of(self, name: str) -> torch.Size:
        """The shape of a tensor, without reading it."""
        return torch.Size(self._entries[name].shape)

    def __getitem__(self, name: str) -> Tensor:
        dtype, shape, start = self._entries[name]
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        try:
            with self._path.open("rb") as file:
                file.seek(start)
                read = sum(map(file.readinto, _contents(tensor)))
        except OSError as error:
            raise RunError(f"cannot read {self._path}: {error.strerror}") from None
        if read != tensor.nbytes:
            raise RunError(f"{self._path} has changed while it was read")
        return tensor

    def __contains__(self, name: object) -> bool:
        return name in self._entries

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)
