"""An emulated GPU, which shows on any machine what a real one would refuse, or wait for.

Its tensors have their numbers in the processor's memory, but are opaque, as those of a GPU are. So whole trainings run,
with real results. What a GPU would refuse is done all the same, and noted with its place in the package.

    with emulated_gpu("cuda") as gpu:
        train(Specification(device="cuda", …))
    assert not gpu.faults

A process that keeps its GPU for good, see `turn_on`, gets a stricter one: autograd runs in the GPU's own thread.
``emulated_nccl.py`` connects several such processes.

It cannot see races between streams, NCCL, autocast, TF32, how long anything takes, how much memory there is, or what
the kernels of a GPU support, apart from those that torch lists as missing on MPS. It uses private parts of torch; a
version of torch without them skips the tests that need it.
"""

import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils import _device, backend_registration
from torch.utils._python_dispatch import TorchDispatchMode

import manyhands
from manyhands.clusters.processes import wire
from manyhands.clusters.simulated.executors.executor import Executor
from manyhands.kernels.gpu.exchange import forget_trials
from manyhands.scripts.distribute.start import checks
from manyhands.scripts.distribute.steps.node import ScriptNode

Kind = Literal["cuda", "mps"]
PACKAGE = Path(manyhands.__file__).parent
META = torch.device("meta", 1)
"""a device that allows every operation. Nobody else uses the index"""
CAN_REGISTER = hasattr(backend_registration, "_setup_privateuseone_for_python_backend")
"""whether torch lets Python add a kind of device"""
aten = torch.ops.aten
CPU = torch.device("cpu")


class EmulatedGPU:
    """What happened on it; each entry has a place in the package."""

    def __init__(self, kind: Kind, index: int, stand_in: torch.device) -> None:
        self.device = torch.device(kind, index)
        self.stand_in = stand_in
        """the device under which torch's own code knows it"""
        self._names = {kind, str(self.device), str(stand_in), *{stand_in.type} - {"meta"}}
        self._of_thread = threading.local()
        self.side_stream: Stream | None = None
        """the current stream, if it is not the default one"""
        self.faults: Counter[str] = Counter()
        """what a GPU refuses"""
        self.waits: Counter[str] = Counter()
        """where the processor waits until the GPU has finished"""
        self.seeds: dict[bool, set[int]] = {True: set(), False: set()}
        """of random generators on the GPU, and on the processor"""
        self.graph: Graph | None = None
        """what records the operations now"""
        self.replays = 0
        """how often recorded operations were repeated"""
        self.capability = 8, 0
        """that of an A100"""
        self.hangs = False
        """whether it never gets to the events that are recorded from now on"""
        self.collectives: Counter[tuple[str, tuple[int, ...]]] = Counter()
        """the operations that nodes have asked for, by backend and ranks, after `own_gpus`"""
        self.check_collective: Callable[[str, list[Any]], None] = lambda name, arguments: None
        """sees each operation of torch.distributed, also those of DDP and FSDP"""

    @property
    def current(self) -> int:
        """The index of this thread's current device. Python's threads begin with 0, but torch sets it in its own."""
        is_torchs = isinstance(threading.current_thread(), threading._DummyThread)
        return getattr(self._of_thread, "current", self.device.index if is_torchs else 0)

    @current.setter
    def current(self, index: int) -> None:
        self._of_thread.current = index

    def has(self, device: object) -> bool:
        """Whether a device, or its name, is this GPU."""
        return isinstance(device, (str, torch.device)) and str(device) in self._names

    def fault(self, what: str) -> None:
        self.faults[f"{_place()}: {what}"] += 1

    def wait(self, what: str) -> None:
        self.waits[f"{_place()}: {what}"] += 1


_gpu: EmulatedGPU | None = None
"""the one that is on"""


def the_gpu() -> EmulatedGPU:
    assert _gpu is not None, "a tensor of an emulated GPU is used after it was turned off"
    return _gpu


def _place() -> str:
    """The innermost line of the package that is being run."""
    frame = sys._getframe(2)
    while frame.f_back:
        if file := _in_package(frame.f_code.co_filename):
            return f"{file}:{frame.f_lineno}"
        frame = frame.f_back
    return "elsewhere"


@cache
def _in_package(file: str) -> Path | None:
    """The path of a file within the package, if it is there."""
    return Path(file).relative_to(PACKAGE) if Path(file).is_relative_to(PACKAGE) else None


# ---- tensors and what is done with them


class OnGPU(Tensor):
    """A tensor that says it is on the GPU; ``host`` has its numbers."""

    host: Tensor

    @staticmethod
    def __new__(cls, host: Tensor) -> "OnGPU":
        made: OnGPU = torch.Tensor._make_wrapper_subclass(  # type: ignore[attr-defined]
            cls,
            host.size(),
            strides=host.stride(),
            storage_offset=host.storage_offset(),
            dtype=host.dtype,
            device=the_gpu().stand_in,
        )
        made.host = host
        return made

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, gpu = kwargs or {}, the_gpu()
        match getattr(function, "__self__", None), getattr(function, "__name__", ""):
            case torch.Tensor.device, _:
                return gpu.device
            case (torch.Tensor.is_cuda | torch.Tensor.is_mps | torch.Tensor.is_meta) as asked, _:
                return asked is getattr(torch.Tensor, f"is_{gpu.device.type}")
            case torch.Tensor.data, "__set__":
                with torch._C.DisableTorchFunctionSubclass():
                    function(*args)
                args[0].host = args[1].host
                return None
        if function in (torch.Tensor.numpy, torch.Tensor.__array__):
            gpu.fault("numpy cannot read a tensor of a GPU")
            return args[0].host.detach().numpy()
        if function in (torch.Tensor.data_ptr, torch.Tensor.untyped_storage):
            return function(args[0].host)
        if function is torch.Tensor.tolist:
            gpu.wait("tolist")
            return args[0].host.tolist()
        if function is torch.Tensor.new_tensor:  # torch takes no numbers from it for a tensor without any
            return torch.tensor(args[1], dtype=args[0].dtype, device=CPU).to(gpu.stand_in)
        if function in (torch.Tensor.__getitem__, torch.Tensor.__setitem__):  # nor from a list of places
            places = tuple(map(_as_index, args[1])) if isinstance(args[1], tuple) else _as_index(args[1])
            args = args[0], places, *args[2:]
        if function is torch.Tensor.to and _stays(args[0], [*args[1:], *kwargs.values()]) and not kwargs.get("copy"):
            return args[0]
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _carry_out(function, args, kwargs or {})

    def __reduce_ex__(self, protocol: Any) -> Any:
        """As if it were loaded with ``map_location="cpu"``."""
        the_gpu().wait("copies from the GPU")
        return self.host.__reduce_ex__(protocol)

    def __repr__(self) -> str:  # type: ignore[override]
        return f"OnGPU({self.host!r})"


def _as_index(places: Any) -> Any:
    """Copy a list or an array of places to the GPU, as torch does."""
    if not isinstance(places, list | range | np.ndarray) or any(isinstance(one, slice | Tensor) for one in places):
        return places
    index = torch.as_tensor(places, device=CPU)
    return (index if index.dtype == torch.bool else index.long()).to(the_gpu().stand_in)


def _stays(tensor: Tensor, wanted: list[Any]) -> bool:
    """Whether ``tensor.to(*wanted)`` is the tensor itself."""
    return all(
        value == tensor.dtype
        if isinstance(value, torch.dtype)
        else the_gpu().has(value)
        if isinstance(value, torch.device | str)
        else isinstance(value, bool) or (isinstance(value, OnGPU) and value.dtype == tensor.dtype)
        for value in wanted
    )


PRIVATE = ("DisableTorchFunctionSubclass", "Generator", "_set_only_lift_cpu_tensors")
MIXES = {aten.copy_, aten._to_copy, aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_, aten.lift_fresh,
         aten._unsafe_index, aten.set_, aten.resize_}  # fmt: skip
"""operations that take tensors of both devices"""
WAITING = {aten.nonzero, aten.equal, aten.masked_select, aten.bincount, aten.unique_dim, aten._unique2}
"""operations that wait for the GPU, because the shape of their result depends on numbers there"""
CONTAINERS = (list, tuple, dict)
INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}


def _each(change: Callable[[Any], Any], value: Any) -> Any:
    """The value with everything in it changed, however deep in lists, tuples and dictionaries."""
    if not isinstance(value, CONTAINERS):
        return change(value)
    if isinstance(value, dict):
        return {key: _each(change, one) for key, one in value.items()}
    return type(value)([_each(change, one) for one in value])


def _leaves(values: Iterable[Any]) -> list[Any]:
    """Everything in some values, however deep."""
    found = []
    for value in values:
        if isinstance(value, CONTAINERS):
            found += _leaves(value.values() if isinstance(value, dict) else value)
        else:
            found.append(value)
    return found


def _carry_out(function: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Any operation of torch's, on either device."""
    gpu, packet, arguments = the_gpu(), function.overloadpacket, _leaves((*args, *kwargs.values()))
    if packet is aten.is_pinned:
        return getattr(args[0], "pinned", False)
    if kwargs.get("pin_memory"):  # as DDP asks for it
        return _pinned(_carry_out(function, args, kwargs | {"pin_memory": False}))
    if function.namespace in ("c10d", "_c10d_functional"):
        gpu.check_collective(packet.__name__, arguments)
    tensors = [value for value in arguments if isinstance(value, Tensor)]
    on_gpu = [value for value in tensors if isinstance(value, OnGPU)]
    others = [value for value in tensors if not isinstance(value, OnGPU) and not value.is_meta]
    assert not on_gpu or len(on_gpu) + len(others) == len(tensors), f"{packet} has got a tensor without its numbers"
    asked = kwargs.get("device")
    to_gpu = bool(on_gpu) if asked is None else gpu.has(asked)
    if to_gpu and asked is not None:
        kwargs = kwargs | {"device": CPU}
    if on_gpu or to_gpu:
        _check(gpu, packet, args, kwargs, others if on_gpu else [], to_gpu)
        _note_waits(gpu, packet, args, kwargs, on_gpu, others, to_gpu)
    elif not (generator := kwargs.get("generator")) or generator.initial_seed() in gpu.seeds[False]:
        return function(*args, **kwargs)
    else:
        gpu.fault(f"{packet.__name__} on the processor with a generator of the GPU")

    host_args, host_kwargs = _each(lambda value: value.host if isinstance(value, OnGPU) else value, (args, kwargs))
    result = function(*host_args, **host_kwargs)
    if gpu.graph and to_gpu:
        gpu.graph.operations.append((function, host_args, host_kwargs, result))
    known = {id(tensor.host): tensor for tensor in on_gpu}  # what is written in place is the same tensor
    given = {id(value) for value in others}

    def wrap(value: Any) -> Any:
        if not isinstance(value, Tensor) or not to_gpu or id(value) in given:
            return value
        if value.dtype == torch.float64 and gpu.device.type == "mps":
            gpu.fault(f"MPS has no float64 ({packet.__name__})")
        return known[id(value)] if id(value) in known else OnGPU(value)

    return _each(wrap, result)


def _check(
    gpu: EmulatedGPU, packet: Any, args: Any, kwargs: dict[str, Any], others: list[Tensor], to_gpu: bool
) -> None:
    """Note what the GPU would refuse."""
    if packet not in MIXES and any(value.dim() for value in others):
        gpu.fault(f"{packet.__name__} of tensors on different devices")
    generator = kwargs.get("generator")
    if generator is not None and generator.initial_seed() not in gpu.seeds[True]:
        gpu.fault(f"{packet.__name__} on the GPU with a generator of the processor")
    if gpu.device.type == "mps" and packet.__name__ in missing_on_mps():
        gpu.fault(f"MPS has no {packet.__name__}")


def _note_waits(
    gpu: EmulatedGPU, packet: Any, args: Any, kwargs: dict[str, Any], on_gpu: list[Any], others: list[Any], to_gpu: bool
) -> None:
    """Note if the processor must wait until the GPU has finished."""
    if packet is aten._local_scalar_dense:
        gpu.wait("reads a number")
    elif packet in (aten._to_copy, aten.copy_):
        source = args[0] if packet is aten._to_copy else args[1]
        target_on_gpu = to_gpu if packet is aten._to_copy else isinstance(args[0], OnGPU)
        if isinstance(source, OnGPU) != target_on_gpu:
            overlaps = kwargs.get("non_blocking") or (packet is aten.copy_ and len(args) > 2 and args[2])
            pinned = getattr(source if target_on_gpu else args[0], "pinned", False)
            if gpu.device.type == "mps" and overlaps:
                gpu.fault("a copy to or from MPS that is not waited for")
            if not (overlaps and pinned):
                gpu.wait("copies to the GPU" if target_on_gpu else "copies from the GPU")
    elif packet in WAITING:
        gpu.wait(packet.__name__)
    elif packet in INDEXING:
        if any(index is not None and index.dtype in (torch.bool, torch.uint8) for index in args[1]):
            gpu.wait("uses a mask as an index")
        elif any(index is not None and not isinstance(index, OnGPU) for index in args[1]):
            gpu.wait("copies an index to the GPU")


@cache
def missing_on_mps() -> frozenset[str]:
    """The operations that torch has no MPS kernels for, by its own table of them."""
    table = Path(torch.__file__).parents[1] / "torchgen" / "packaged" / "ATen" / "native" / "native_functions.yaml"
    entries = {entry.partition("(")[0]: entry for entry in table.read_text().split("\n- func: ")[1:]}

    def works(name: str) -> bool:
        _, found, kernels = entries[name].partition("dispatch:")
        if delegate := re.search(r"structured_delegate: (\S+)", entries[name]):
            return works(delegate[1])
        return not found or bool(re.search(r"\bMPS\b|Composite", kernels))

    there = {name.partition(".")[0] for name in entries if works(name)}
    return frozenset({name.partition(".")[0] for name in entries} - there)


# ---- how torch is made to believe in it


WRAPPERS = ("DTensor", "AsyncCollectiveTensor")
"""tensors that hold others"""
PLACE = {Tensor.device, Tensor.is_cuda, Tensor.is_mps, Tensor.is_meta}
"""the properties that say where a tensor is"""


class Everywhere(TorchDispatchMode):
    """Sees also the operations that get no tensor of the GPU."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # to switch it off for each operation takes longer than most of them

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(kind.__name__ in WRAPPERS for kind in types):
            return NotImplemented  # they call this again with what they wrap
        if torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE):  # DTensor works out a shape
            return function(*args, **(kwargs or {}))
        if not _consists_of_others(function):
            return _carry_out(function, args, kwargs or {})
        with self:  # such operations arrive in inference mode
            return function.decompose(*args, **(kwargs or {}))


@cache
def _consists_of_others(function: Any) -> bool:
    return bool(function._can_decompose())


class Translate(TorchFunctionMode):
    """Calls the device by its registered name, before torch looks for a GPU that is not there."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, gpu = kwargs or {}, the_gpu()
        if function == torch.Tensor.data.__set__ and isinstance(args[0], OnGPU) != isinstance(args[1], OnGPU):
            return _move_in_place(*args)
        if args and type(args[0]).__name__ in WRAPPERS and getattr(function, "__self__", None) in PLACE:
            return OnGPU.__torch_function__(function, types, args) if _is_there(args[0]) else function(*args)
        if function is torch.Tensor.cuda:
            function, args, kwargs = torch.Tensor.to, (args[0], gpu.device), {}
        if function is torch.Tensor.pin_memory:
            return _pinned(args[0].clone())
        if kwargs.get("pin_memory"):
            return _pinned(function(*args, **(kwargs | {"pin_memory": False})))
        stays = function is torch.device or getattr(function, "__name__", "") in ("__get__", "__set__")
        if not stays and any(map(gpu.has, _leaves((*args, *kwargs.values())))):
            args, kwargs = _each(_translated, (tuple(args), kwargs))
        return _keeping_numbers(function, args, kwargs)


def _keeping_numbers(function: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Call a function. ``torch.tensor`` would drop its numbers for a meta device, which stands in for the GPU."""
    is_from_numbers = function in (torch.tensor, torch.as_tensor) and args and not isinstance(args[0], Tensor)
    if not is_from_numbers or not the_gpu().has(kwargs.get("device")):
        return function(*args, **kwargs)
    made = function(*args, **(kwargs | {"device": CPU}))
    return made.detach().to(kwargs["device"]).requires_grad_(made.requires_grad)


def _translated(value: Any) -> Any:
    if not (gpu := the_gpu()).has(value):
        return value
    if str(value) == "cuda" and gpu.current != gpu.device.index:
        gpu.fault("'cuda' without a number is another GPU")
    return gpu.stand_in


def _is_there(wrapper: Tensor) -> bool:
    with torch._C.DisableTorchFunction():
        return wrapper.device == the_gpu().stand_in


def _with_default_device(context: Any, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
    """What ``torch.set_default_device`` does to each call. torch always lets it come after `Translate`."""
    kwargs = kwargs or {}
    if function in _device._device_constructors() and kwargs.get("device") is None:
        kwargs["device"] = _translated(context.device)
    return _keeping_numbers(function, args, kwargs)


def _move_in_place(tensor: Tensor, values: Tensor) -> None:
    """``tensor.data = values``, which torch allows between the processor and a GPU."""
    moved = values.detach().requires_grad_(tensor.requires_grad)
    if isinstance(tensor, torch.nn.Parameter):
        moved = torch.nn.Parameter(moved, tensor.requires_grad)
    torch.utils.swap_tensors(tensor, moved)


def _pinned(tensor: Any) -> Any:
    tensor.pinned = True
    return tensor


class Generator(torch._C.Generator):
    """``torch.Generator`` for both devices. Operations get a copy of it, so its seed tells on which device it is."""

    def __new__(cls, device: Any = "cpu") -> "Generator":
        made: Generator = super().__new__(cls, "cpu")
        made.on_gpu = the_gpu().has(device)
        return made.manual_seed(made.initial_seed())

    on_gpu: bool

    def manual_seed(self, seed: int) -> "Generator":
        the_gpu().seeds[self.on_gpu].add(seed)
        super().manual_seed(seed)
        return self


class Event:
    """The time on the processor's clock, because the emulated GPU computes at once."""

    def __init__(self, enable_timing: bool = False, blocking: bool = False) -> None:
        self.when = 0.0

    def record(self, stream: "Stream | None" = None) -> None:
        if (stream or Stream()).index != the_gpu().device.index:
            the_gpu().fault("an event is recorded on another GPU")
        self.when, self._reached = time.perf_counter(), not the_gpu().hangs

    def query(self) -> bool:
        return self._reached

    def wait(self, stream: "Stream | None" = None) -> None:
        """The emulated GPU computes at once."""

    def synchronize(self) -> None:
        """The same."""

    def elapsed_time(self, end: "Event") -> float:
        return 1e3 * (end.when - self.when)


class Stream:
    """``torch.cuda.Stream``: it belongs to the device that is current when it is made."""

    def __init__(self, device: torch.device | None = None, priority: int = 0) -> None:
        self.index = the_gpu().current if device is None else device.index
        self.device = torch.device("cuda", self.index)
        self.stream_id, self.device_index, self.device_type = 0, self.index, 1  # for an op of FSDP2 that CUDA ignores

    def synchronize(self) -> None:
        """The emulated GPU computes at once."""

    def wait_stream(self, other: "Stream") -> None:
        """The same."""

    def wait_event(self, event: Event) -> None:
        """The same."""

    def is_capturing(self) -> bool:
        return the_gpu().graph is not None

    def record_event(self) -> Event:
        (event := Event()).record(self)
        return event

    @contextmanager
    def selected(self) -> Iterator[None]:
        """``torch.cuda.stream``."""
        gpu = the_gpu()
        before, gpu.side_stream = gpu.side_stream, self
        try:
            yield
        finally:
            gpu.side_stream = before


class Selected:
    """``torch.cuda.device``."""

    def __init__(self, device: torch.device) -> None:
        self._other = device.index

    def __enter__(self) -> None:
        the_gpu().current, self._other = self._other, the_gpu().current

    def __exit__(self, *_: object) -> None:
        self.__enter__()


class Graph:
    """``torch.cuda.CUDAGraph``: repeats operations on the same memory."""

    def __init__(self) -> None:
        self.operations: list[tuple[Any, Any, Any, Any]] = []

    @contextmanager
    def recording(self, capture_error_mode: str, stream: Stream | None = None) -> Iterator[None]:
        """As in torch, work on another device than the stream's is not recorded, and an error leaves the stream on."""
        gpu, stream = the_gpu(), stream or Stream()
        waits, before, gpu.side_stream = gpu.waits.total(), gpu.side_stream, stream
        gpu.graph = self if stream.index == gpu.device.index else None
        try:
            yield
        finally:
            gpu.graph = None
        if gpu.waits.total() > waits:
            raise RuntimeError("operation not permitted when stream is capturing")
        gpu.side_stream = before

    def replay(self) -> None:
        the_gpu().replays += 1
        for function, args, kwargs, results in self.operations:
            new = function(*args, **kwargs)
            for old, value in zip(
                *(one if isinstance(one, list | tuple) else [one] for one in (results, new)), strict=True
            ):
                if isinstance(old, Tensor) and old.data_ptr() != value.data_ptr():
                    old.copy_(value)


@contextmanager
def emulated_gpu(kind: Kind = "cuda", index: int = 0, stand_in: torch.device = META) -> Iterator[EmulatedGPU]:
    """Give this thread a GPU inside the ``with`` block. Those with a lower ``index`` are there, but cannot compute."""
    global _gpu
    assert _gpu is None, "there is only one"
    if missing := [name for name in PRIVATE if not hasattr(torch._C, name)]:
        pytest.skip(f"torch {torch.__version__} has no torch._C.{missing[0]}, which the emulated GPU needs")
    gpu = _gpu = EmulatedGPU(kind, index, stand_in)
    module = getattr(torch, kind)
    forget_trials()  # they were of another GPU
    with ExitStack() as stack:
        stack.callback(_turn_off)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        there: dict[str, Callable[..., Any]] = {
            "_lazy_init": lambda: None,
            "is_available": lambda: True,
            "device_count": lambda: index + 1,
            "current_device": lambda: gpu.current,
            "get_device_name": lambda device=None: "an emulated GPU",
            "manual_seed": lambda seed: None,
            "manual_seed_all": lambda seed: None,
            "synchronize": _synchronize,
        }
        for name, answer in there.items():
            patch.setattr(module, name, answer, raising=False)
        patch.setattr(torch.cuda, "set_device", _set_device)
        patch.setattr(torch.cuda, "set_stream", lambda stream: None)
        patch.setattr(torch.cuda, "device", Selected)
        patch.setattr(torch.cuda, "current_stream", lambda device=None: gpu.side_stream or Stream(device))
        patch.setattr(torch.cuda, "Event", Event)
        patch.setattr(torch.cuda, "Stream", Stream)
        patch.setattr(torch.cuda, "stream", Stream.selected)
        patch.setattr(torch.cuda, "CUDAGraph", Graph)
        patch.setattr(torch.cuda, "graph", Graph.recording)
        patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: gpu.graph is not None)
        properties = SimpleNamespace(name="an emulated GPU", total_memory=2**34)
        patch.setattr(torch.cuda, "get_device_properties", lambda device: properties)
        patch.setattr(torch.cuda, "max_memory_allocated", lambda device=None: 0)
        patch.setattr(torch.cuda, "mem_get_info", lambda device=None: (2**34 - 2**29, 2**34))
        patch.setattr(torch.cuda, "memory_reserved", lambda device=None: 0)
        patch.setattr(torch.cuda, "max_memory_reserved", lambda device=None: 0)
        patch.setattr(torch.cuda, "empty_cache", lambda: None)
        patch.setattr(torch.cuda, "get_rng_state", lambda device=None: torch.zeros(0))
        patch.setattr(torch.cuda, "set_rng_state", lambda state, device=None: None)
        patch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation=True: gpu.capability >= (8, 0))
        patch.setattr(torch.cuda, "get_device_capability", lambda device=None: gpu.capability)
        patch.setattr(torch.backends.mps, "is_available", cache(lambda: kind == "mps"))  # dynamo unwraps it
        patch.setattr(torch.accelerator, "synchronize", _synchronize)
        # Optimizers ask the driver of this accelerator for its stream. A CUDA build has one even without a GPU.
        patch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: None)
        patch.setattr(dist, "is_nccl_available", lambda: False)  # in every build; see `own_gpus`
        patch.setattr(torch, "Generator", Generator)
        patch.setattr(_device.DeviceContext, "__torch_function__", _with_default_device)
        if kind == "cuda":  # the emulation belongs to this thread; Apple's GPU is never used by another one
            patch.setattr(Executor, "submit", Executor._at_once)
            patch.setattr(wire, "in_thread", _in_this_thread)
        patch.setattr(ScriptNode, "_run", _with_the_gpu(ScriptNode._run))
        patch.setattr(checks, "ORDINARY", (Tensor, OnGPU))
        stack.callback(torch.set_num_threads, torch.get_num_threads())
        torch.set_num_threads(1)  # tests have small tensors
        torch._C._set_only_lift_cpu_tensors(True)  # type: ignore[attr-defined]  # torch.tensor(…, device=…) is a copy
        stack.callback(torch._C._set_only_lift_cpu_tensors, False)  # type: ignore[attr-defined]
        stack.enter_context(Everywhere())
        stack.enter_context(Translate())
        yield gpu


def _set_device(device: torch.device | str | int) -> None:
    the_gpu().current = device if isinstance(device, int) else torch.device(device).index or 0


def _synchronize(device: object = None) -> None:
    the_gpu().wait("synchronizes")
    if the_gpu().hangs:
        threading.Event().wait()


@contextmanager
def old_driver() -> Iterator[None]:
    """A machine with two GPUs and torch for CUDA 13. NVML counts the GPUs, but their driver cannot start CUDA."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        patch.delenv("PYTORCH_NVML_BASED_CUDA_CHECK", raising=False)  # which Lightning sets
        patch.setattr(torch.version, "cuda", "13.0")
        patch.setattr(torch._C, "_cuda_getDeviceCount", lambda: 0, raising=False)
        patch.setattr(torch.cuda, "_raw_device_count_nvml", lambda: 2)
        patch.setattr(torch.cuda, "_cached_device_count", None)
        yield


def _in_this_thread(work: Callable[[], Any]) -> "Future[Any]":
    """Stands for `wire.in_thread`."""
    outcome: Future[Any] = Future()
    try:
        outcome.set_result(work())
    except BaseException as error:
        outcome.set_exception(error)
    return outcome


def _with_the_gpu(work: Callable[[Any], None]) -> Callable[[Any], None]:
    """For a thread that takes turns with the one that has the GPU."""

    def run(node: Any) -> None:
        with Everywhere(), Translate():
            work(node)

    return run


def _turn_off() -> None:
    global _gpu
    _gpu = None


# ---- in the processes of a cluster


def turn_on(place: object, index: int = 0) -> None:
    """Give a new process a GPU for good; for `ProcessPool.call`.

    torch then knows it as a kind of device, and runs its backward passes, with all their hooks, in another thread. The
    process of the tests cannot have that. torch never forgets a kind, starts these threads only in the first backward
    pass of a process, and then refuses any backward pass in a fork.
    """
    stand_in = META
    if CAN_REGISTER:
        backend_registration._setup_privateuseone_for_python_backend(rename="emulated")
        stand_in = torch.device("emulated", 0)
    torch.autograd._engine_run_backward = partial(_seeing_the_gpu, torch.autograd._engine_run_backward)
    _kept.append(emulated_gpu("cuda", index, stand_in))
    _kept[-1].__enter__()
    torch.accelerator.current_accelerator = lambda check_available=False: torch.device("cuda")  # as Accelerate asks
    torch.accelerator.current_stream = torch.cuda.current_stream


def _seeing_the_gpu(backward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """torch turns `Translate` and `OnGPU` off within a call that they have handled, so hooks would see the stand-in."""
    with torch._C._EnableTorchFunction(), Translate():
        return backward(*args, **kwargs)


def faults(place: object) -> list[str]:
    """What a worker process has done so far that a GPU refuses."""
    return list(the_gpu().faults)


_kept: list[Any] = []
