"""Lets code that names a GPU, as in ``x.to(device)``, compute wherever its model is.

That is the processor during profiling, "meta" in a dry run, and another GPU for each worker of a machine.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map_only

from manyhands.utils.pytorch.defaults import replacing_default_gpu

_GPUS = ("cuda", "mps")
_MAY_MIX = ("__set__", "__deepcopy__", "copy_", "_has_compatible_shallow_copy_type")
"""functions with which modules are moved and copied"""
_BACKWARD = (Tensor.backward, torch.autograd.backward, torch.autograd.grad)


class Redirection(TorchFunctionMode):
    """In a ``with`` block, every GPU means ``device``. A tensor on a GPU is copied when it meets one on ``device``."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = _numbered(device)
        self.named: set[torch.device] = set()
        """the GPUs that the code has asked for, or has tensors on"""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        options = dict(options or {})
        if function in _BACKWARD:
            with self:  # an activation checkpoint runs the model's code again
                return torch.overrides.redispatch_function(function, types, arguments, options)  # type: ignore[no-untyped-call]
        if function is Tensor.cuda:
            asked = arguments[1] if len(arguments) > 1 else options.pop("device", None)
            function, arguments = Tensor.to, (arguments[0], "cuda" if asked is None else asked)
        if function is Tensor.to and len(arguments) > 1:
            arguments = arguments[0], self._instead(arguments[1]), *arguments[2:]
        if "device" in options and options.get("generator") is None:  # a generator draws only on its own device
            options["device"] = self._instead(options["device"])
        devices = _devices_in((*arguments, *options.values()))
        others = {device for device in devices - {self._device} if device.type in _GPUS}
        if others and self._device in devices and (name := getattr(function, "__name__", "")) not in _MAY_MIX:
            self.named |= others
            arguments, options = self._together(name, arguments, options, others)
        return function(*arguments, **options)

    def _instead(self, asked: Any) -> Any:
        """What replaces an argument that may be a device."""
        if not isinstance(asked, str | int | torch.device):
            return asked
        device = torch.device("cuda", asked) if isinstance(asked, int) else torch.device(asked)
        if device.type not in _GPUS:
            return asked
        self.named.add(device)
        return self._device

    def _together(self, name: str, arguments: Any, options: Any, others: set[torch.device]) -> Any:
        """The arguments and options of a function on one device. A tensor that it changes stays where it is."""
        in_place = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
        target = getattr(arguments[0], "device", self._device) if in_place and arguments else self._device
        moving = others | {self._device}
        return tree_map_only(Tensor, lambda one: one.to(target) if one.device in moving else one, (arguments, options))


@contextmanager
def redirected(device: torch.device, named: Collection[torch.device] | None = None) -> Iterator[Redirection | None]:
    """A `Redirection` if code needs one, since it slows down every operation. A default GPU also means ``device``.

    ``named``: the GPUs that the code is known to name. None: it may name any GPU of this machine.
    """
    if named is None:  # also one with an old driver, so that the code gets as far as our advice about it
        needed = torch.cuda.device_count() > 0 or torch.backends.mps.is_available()
    else:
        needed = any(one.type != device.type or _numbered(one) != _numbered(device) for one in named)
    with replacing_default_gpu(device), Redirection(device) if needed else nullcontext() as redirection:
        yield redirection


def _devices_in(values: Iterable[Any]) -> set[torch.device]:
    """The devices of all tensors among some arguments. ``tree_leaves`` would take longer than a small operation."""
    devices = set()
    for value in values:
        if isinstance(value, Tensor):
            devices.add(value.device)
        elif isinstance(value, list | tuple | dict):
            devices |= _devices_in(value.values() if isinstance(value, dict) else value)
    return devices


def _numbered(device: torch.device) -> torch.device:
    """The device as its tensors report it."""
    if device.index is not None or device.type not in _GPUS:
        return device
    return torch.device(device.type, torch.cuda.current_device() if device.type == "cuda" else 0)
