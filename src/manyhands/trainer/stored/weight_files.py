"""Reads the weights of ``--pretrained``. No code in a file is run, and none of its classes is imported."""

import pickle
import re
import zipfile
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from torch import Tensor

from manyhands.runs.folder import RunFolder
from manyhands.utils.errors import UserError
from manyhands.utils.files.files import read_tensors

_HOW_TO_SAVE = "give the folder of a run, a .safetensors file, or a file from torch.save(model.state_dict(), …)"
_DEPTH = 3
"""of the dictionaries and lists in a checkpoint that are searched for weights"""
_BESIDE_THE_WEIGHTS = re.compile(
    r"(argparse|datetime|numpy|omegaconf|pathlib)\..*|collections\.(defaultdict|deque)|types\.SimpleNamespace"
    r"|typing\.Any|builtins\.(bool|dict|float|frozenset|int|list|range|slice|str|tuple)|.*\.(AttributeDict|EasyDict)"
    r"|torch\.torch_version\.TorchVersion|torch\.nn\.modules\.loss\.\w+"
)
"""the classes of the options, scores, paths and losses that people save in a checkpoint. Their objects are skipped"""

State = Mapping[str, Tensor]


def read_entries(path: Path) -> dict[str, State]:
    """Return each set of named tensors in a run or a file, by its place in the checkpoint. There is at least one."""
    if not path.is_file():
        return {"": RunFolder(path).read_model()}
    try:
        if is_safetensors(path):
            return {"": read_tensors(path)}
        entries = dict(_states_in(_unpickled(path)))
    except OSError as error:
        raise UserError(f"cannot read --pretrained {path}: {error.strerror or error}") from None
    except SafetensorError as error:
        raise UserError(f"--pretrained {path} is damaged, or has no weights ({error}): {_HOW_TO_SAVE}") from None
    if not entries:
        raise UserError(f"--pretrained {path} has no state_dict: {_HOW_TO_SAVE}")
    return entries


def is_safetensors(file: Path) -> bool:
    """Whether a header of JSON follows the first eight bytes, whatever the file is called."""
    with file.open("rb") as opened:
        return opened.read(9)[8:] == b"{"


def _unpickled(file: Path) -> object:
    """Return the content of a file of ``torch.save``."""
    if not zipfile.is_zipfile(file):
        raise UserError(
            f"--pretrained {file} is damaged, or has no weights, or has the format from before PyTorch 1.6, which is "
            f"not safe to load: {_HOW_TO_SAVE}"
        )
    try:
        named = torch.serialization.get_unsafe_globals_in_checkpoint(file)
        stand_ins: list[Any] = [(_stand_in(name), name) for name in named if _BESIDE_THE_WEIGHTS.fullmatch(name)]
        with torch.serialization.safe_globals(stand_ins):
            return torch.load(file, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as error:
        problem = "has more than tensors and plain values, or is no file of weights"
        if refused := re.search(r"GLOBAL ([\w.]{1,100})", str(error), re.ASCII):
            problem = f"has more than tensors: it is not safe to load its {refused[1]}"
        raise UserError(f"--pretrained {file} {problem}: {_HOW_TO_SAVE}") from None
    except Exception:  # torch raises many kinds of errors for a file that it cannot parse
        raise UserError(f"--pretrained {file} is damaged, or has no weights: {_HOW_TO_SAVE}") from None


def _stand_in(name: str) -> type:
    """Return a class that takes the place of another one, and whose objects do nothing."""
    if name.lower().endswith("dict"):
        return _PlainDictionary
    return _PlainList if name.endswith(("list", "deque")) else _Skipped


class _Skipped:
    def __init__(self, *_: object) -> None:
        pass

    def __setstate__(self, state: object) -> None:
        pass


class _PlainDictionary:
    def __new__(cls, *_: object) -> Any:  # torch fills only these kinds of containers
        return OrderedDict()


class _PlainList:
    def __new__(cls, *_: object) -> Any:
        return []


def _states_in(content: object, place: tuple[str, ...] = ()) -> Iterator[tuple[str, State]]:
    if isinstance(content, list | tuple):
        content = {str(number): entry for number, entry in enumerate(content) if isinstance(entry, Mapping)}
    if not isinstance(content, Mapping):
        return
    named = {name: entry for name, entry in content.items() if isinstance(name, str)}
    if tensors := {name: entry for name, entry in named.items() if isinstance(entry, Tensor)}:
        yield "/".join(place), tensors
    if len(place) < _DEPTH:
        for name, entry in named.items():
            yield from _states_in(entry, (*place, name))
