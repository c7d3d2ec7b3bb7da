"""Reads the weights of ``--pretrained``."""

import pickle
import zlib
from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError
from torch import Tensor

from manyhands.runs.folder import RunFolder
from manyhands.utils.errors import UserError
from manyhands.utils.system.files import read_tensors

_HOW_TO_SAVE = "give the folder of a run, a .safetensors file, or a file from torch.save(model.state_dict(), …)"

State = Mapping[str, Tensor]


def checksum_of_values(state: State) -> int:
    """Return a positive number that depends on the values, and not on their names, their order or the kind of file."""
    checksums = set()  # some kinds of files store tied weights twice
    for tensor in state.values():
        values = tensor.float() if tensor.is_floating_point() else tensor
        checksums.add(zlib.crc32(values.detach().contiguous().view(-1).view(torch.uint8).numpy().data))
    return 1 + sum(checksums) % 2**30


def read_weights(path: Path) -> State:
    """Return the named tensors of a run or a file. No code in the file is run."""
    if not path.is_file():
        return RunFolder(path).read_model()
    try:
        return read_tensors(path) if is_safetensors(path) else _read_pickled(path)
    except OSError as error:
        raise UserError(f"cannot read --pretrained {path}: {error.strerror or error}") from None
    except SafetensorError as error:
        raise UserError(f"--pretrained {path} is damaged, or has no weights ({error}): {_HOW_TO_SAVE}") from None


def is_safetensors(file: Path) -> bool:
    """Whether a header of JSON follows the first eight bytes, whatever the file is called."""
    with file.open("rb") as opened:
        return opened.read(9)[8:] == b"{"


def _read_pickled(file: Path) -> State:
    """Return the ``state_dict`` in a file of ``torch.save``. It may be one entry of a checkpoint."""
    try:
        content = torch.load(file, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError:
        problem = "has more than tensors and plain values, or is no file of weights"
        raise UserError(f"--pretrained {file} {problem}: {_HOW_TO_SAVE}") from None
    except Exception:  # torch raises many kinds of errors for a file that it cannot parse
        raise UserError(f"--pretrained {file} is damaged, or has no weights: {_HOW_TO_SAVE}") from None

    if _is_state(content):
        return dict(content)
    entries = content.items() if isinstance(content, Mapping) else ()
    states = {name: entry for name, entry in entries if _is_state(entry)}
    if len(states) > 1:
        several = " and ".join(map(repr, list(states)[:2]))
        raise UserError(f"--pretrained {file} has several sets of weights, such as {several}: save one of them alone")
    if not states:
        raise UserError(f"--pretrained {file} has no state_dict: {_HOW_TO_SAVE}")
    (state,) = states.values()
    return dict(state)


def _is_state(content: object) -> bool:
    if not (isinstance(content, Mapping) and content):
        return False
    return all(isinstance(name, str) and isinstance(tensor, Tensor) for name, tensor in content.items())
