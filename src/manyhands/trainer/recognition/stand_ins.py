"""What counts of objects that cannot be pickled, or whose pickles differ from process to process."""

import hashlib
import io
import os
import random
import threading
import weakref
from functools import cache, cached_property
from pathlib import PurePath
from pkgutil import resolve_name
from types import FunctionType
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from manyhands.tasks.keras_models import is_of_keras
from manyhands.tasks.shapes import hooks_on
from manyhands.utils.files.mapped_arrays import mapping_of
from manyhands.utils.pytorch.tensors import bytes_of
from manyhands.utils.user_code.reachable import enclosed_by

_OUTLETS = (
    *("_thread", "threading", "multiprocessing.synchronize", "multiprocessing.context", "concurrent", "filelock"),
    *("logging", "loguru", "tqdm", "rich", "matplotlib", "IPython", "ipykernel", "ipywidgets"),
    *("torch.utils.tensorboard", "tensorboardX", "mlflow", "torch._dynamo.eval_frame.OptimizeContext"),
    "_csv.writer",
)
"""modules and classes whose objects only wait, or only show and write results"""
_GLOBAL = os.environ, vars(random)["_inst"], vars(np.random.mtrand)["_rand"], torch.default_generator
"""The run seeds these generators. Of the environment, only the variables count that your code names"""
_Cached = type(cache(print))


def stand_in(value: Any) -> object:
    """Return what counts of a value; None if that is its pickle."""
    kind = type(value)
    name = f"{kind.__module__}.{kind.__qualname__}."
    if kind is threading.local:
        return vars(value)
    if any(name.startswith(f"{outlet}.") for outlet in _OUTLETS) or any(value is shared for shared in _GLOBAL):
        return ()
    if issubclass(kind, Tensor):
        return _of_tensor(value)
    if issubclass(kind, np.ndarray):
        return _of_array(value)
    if issubclass(kind, PurePath):
        return str(value)
    if issubclass(kind, io.IOBase) and not issubclass(kind, io.BytesIO):
        return () if value.closed or value.writable() else (getattr(value, "name", ""), value.tell())
    if issubclass(kind, weakref.ref):
        return [value()]
    if kind is FunctionType:  # a library has made it, usually around one of yours
        return value.__code__.co_qualname, enclosed_by(value), value.__defaults__, vars(value).get("__wrapped__")
    if kind is _Cached:
        return value.__wrapped__
    if issubclass(kind, property):
        return value.fget, value.fset
    if issubclass(kind, cached_property):
        return value.func
    return _of_library(value, name)


def _of_tensor(tensor: Tensor) -> object:
    if is_lazy(tensor):
        return ()
    if tensor.layout != torch.strided:
        return None
    content = b"" if tensor.is_meta else hashlib.sha256(bytes_of(tensor).cpu().numpy().data).digest()
    return str(tensor.dtype), list(tensor.shape), tensor.requires_grad, content, hooks_on(tensor), vars(tensor)


def _of_array(array: np.ndarray) -> object:
    if isinstance(array, np.memmap) and (mapping := mapping_of(array)):  # it may be larger than the memory
        return mapping
    if type(array) is not np.ndarray or array.dtype.hasobject:
        return None
    return str(array.dtype), list(array.shape), hashlib.sha256(array.ravel().view(np.uint8).data).digest()


def _of_library(value: Any, name: str) -> object:
    if name.endswith(".NpzFile.") and value.zip:
        return value.zip.filename
    if name.startswith("h5py._hl."):
        return (value.file.filename, value.name) if value else ()
    if name.startswith("wandb.sdk.wandb_run."):
        return dict(value.config)
    if name.startswith("wandb.sdk.wandb_config."):
        return dict(value)
    if name.startswith("transformers.") and "_original_object_hash" in getattr(value, "__dict__", ()):
        return vars(value) | {"_original_object_hash": None}  # Python salts it
    if name.startswith("manyhands.plugins.keras.archive.GivenModel."):
        return value.model
    if is_of_keras(value):  # its pickle is an archive with the time of day
        return resolve_name("manyhands.plugins.keras.parts:content_of")(value)
    return None
