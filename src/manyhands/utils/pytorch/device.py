"""The device on which a run computes: the processor (cpu), an Nvidia or AMD GPU (cuda), or Apple's GPU (mps)."""

import ctypes
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cache
from math import ceil
from shutil import which
from typing import Any

import torch
from torch import Tensor

from manyhands.utils.config.units import format_seconds
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.terminal import terminal

CPU = torch.device("cpu")
CUDA_BUILD = "cu132"
"""the build of torch to advise for an NVIDIA GPU; on Windows, pip installs one without CUDA by default"""
OLDER_CUDA_BUILD = "cu126"
"""the build for a driver older than 580, which cannot start CUDA 13"""
GPU_HAS_FAILED = "auto: the GPU"
"""begins the reason for choosing the processor if a step on the GPU has failed"""
_NO_KERNELS = "no kernel image is available"
_OMP_PAUSE_SOFT = 1
_CAPTURE_MODE_THREAD_LOCAL = 1
_recordings_seen = 0
_LESS_MEMORY = "try a smaller --batch-size with --accumulate, --recompute full, or --strategy zero on several GPUs"
_DEBUG_MODES = {"autotuned": "default", "repeatable": "warn", "strict": "error"}
"""torch's mode for each --gpu-algorithms. Fused attention is deterministic only in "error" (attention_backward.cu)."""


class GpuMemoryError(RunError, torch.OutOfMemoryError):
    """A run does not fit into the memory of its GPU."""


def is_gpu(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


def gpu_count() -> int:
    """The CUDA GPUs that torch can use.

    `torch.cuda.device_count` asks NVML, so it also counts those whose driver is too old to start torch's CUDA.
    """
    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def gpu_names() -> list[str]:
    """Those of the usable GPUs, without their maker. This takes no memory on them."""
    return [torch.cuda.get_device_name(index).removeprefix("NVIDIA ") for index in range(gpu_count())]


def read_device(name: str) -> torch.device:
    """The device with this name, such as ``cuda`` or ``cuda:1``; raises UserError if this machine cannot use it.

    Nothing happens on the device yet: a process that only starts others must not take memory on a GPU.
    """
    if not re.fullmatch("cpu|mps|cuda(:(0|[1-9][0-9]?))?", name):
        raise UserError(f"unknown --device '{name}': choose from cpu, cuda, mps, auto")
    kind, _, index = name.partition(":")
    if kind == "cuda" and int(index or 0) >= (count := gpu_count()):
        if advice := advice_for_unused_gpu():
            raise UserError(f"--device {name} cannot be used, because {advice}")
        reason = f"the machine has {count}" if count else _no_cuda()
        raise UserError(f"--device {name} cannot be used here ({reason}): use cpu or auto")
    if kind == "mps" and not torch.backends.mps.is_available():
        raise UserError(f"--device {name} cannot be used here (it needs a Mac with Apple silicon): use cpu or auto")
    return torch.device(name)


def seed_torch(seed: int, device: torch.device) -> None:
    """Like `torch.manual_seed`, which takes as long as a small step because it records its caller."""
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        torch.cuda.manual_seed_all(seed)  # this GPU need not be the current one
    elif device.type == "mps":
        torch.mps.manual_seed(seed)


def _no_cuda() -> str:
    built = torch.version.cuda or torch.version.hip
    return "no GPU is found, or its driver is too old" if built else "torch is built without CUDA"


def advice_for_unused_gpu() -> str:
    """Why torch cannot use the NVIDIA GPU of this machine, and what to do. Empty if it can, or if there is none.

    A GPU that ``CUDA_VISIBLE_DEVICES`` hides counts as none.
    """
    is_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
    if is_hidden or gpu_count():
        return ""
    cuda = torch.version.cuda
    if cuda and torch.cuda.device_count():
        return f"the NVIDIA driver cannot start CUDA {cuda}, for which torch is built: {_for_old_driver(cuda)}"
    if not which("nvidia-smi"):
        return ""
    if cuda:  # on Windows, torch does not ask NVML
        return (
            f"torch is built for CUDA {cuda}, and finds no GPU with a driver for it. "
            f"If nvidia-smi shows a GPU and an older CUDA, {_for_old_driver(cuda)}"
        )
    return f"torch is built without CUDA. For this machine's NVIDIA GPU, run: {_install_command(CUDA_BUILD)}"


def _for_old_driver(cuda: str) -> str:
    if cuda.startswith("12."):  # all builds for CUDA 12 need the same driver
        return "update the driver"
    return f"update the driver, or run: {_install_command(OLDER_CUDA_BUILD)}"


def _lacks_kernels() -> str:
    """What follows "the GPU" if torch was not compiled for it. Builds for CUDA 13 need a capability of 7.5."""
    is_old = torch.cuda.get_device_capability() < (7, 5)
    build = OLDER_CUDA_BUILD if is_old else CUDA_BUILD
    return f"is too {'old' if is_old else 'new'} for this build of torch; for another, run: {_install_command(build)}"


def _install_command(build: str) -> str:
    version = torch.__version__.partition("+")[0]
    return f"pip install torch=={version}+{build} --index-url https://download.pytorch.org/whl/{build}"


def faster_device(seconds: Callable[[torch.device], float], at_once: int, nodes: int) -> tuple[torch.device, str]:
    """What ``--device auto`` chooses, and why: the processor, or a CUDA GPU if the machine has one that is faster.

    ``seconds`` measures a training step on a device. The processor computes ``at_once`` steps at the same time, on one
    core each; ``nodes`` share the GPUs.
    """
    if not torch.cuda.is_available():
        return CPU, f"auto: {_no_cuda()}"
    gpu = torch.device("cuda")
    with torch_threads(1 if at_once > 1 else torch.get_num_threads()):
        on_cpu = seconds(CPU) / at_once
    try:
        sharing = ceil(nodes / gpu_count())
        on_gpu = seconds(gpu) * sharing
    except RuntimeError as error:  # such as a GPU that is too old for this torch, or full
        is_full = isinstance(error, torch.OutOfMemoryError)
        problem = "has too little memory" if is_full else f"fails with {str(error).partition(chr(10))[0]}"
        if _NO_KERNELS in str(error):
            problem = _lacks_kernels()
        warning = f"the run trains on the CPU, because the GPU {problem}"
        if is_full:
            warning += f": {_LESS_MEMORY}"
        terminal.warn([warning], always=True)
        return CPU, f"{GPU_HAS_FAILED} {problem}"
    why = f"auto: a training step takes {format_seconds(on_gpu)} on the GPU"
    if sharing > 1:
        why += f", which {sharing} nodes share,"
    why += f" and {format_seconds(on_cpu)} on the processor"
    return (gpu if on_gpu < on_cpu else CPU), why


def allows_threads(device: torch.device) -> bool:
    """Whether two threads may use a device at the same time. On Apple's GPU, that can end the process."""
    return device.type != "mps"


def is_recording(device: torch.device) -> bool:
    """Whether this thread records a CUDA graph. Its work then runs only later, so nothing can wait for it."""
    global _recordings_seen
    is_capturing = device.type == "cuda" and torch.cuda.is_current_stream_capturing()
    _recordings_seen += is_capturing
    return is_capturing


def recordings_seen() -> int:
    """Return a number that grows whenever `is_recording` finds a recording, in any thread."""
    return _recordings_seen


@contextmanager
def beside_recordings() -> Iterator[None]:
    """Let this thread query CUDA events, although another one may be recording a graph.

    By default, CUDA fails the recording then. See ``cuThreadExchangeStreamCaptureMode`` in ``cuda.h``.
    """
    exchange_mode, mode = _capture_mode_function(), ctypes.c_int(_CAPTURE_MODE_THREAD_LOCAL)
    exchange_mode(ctypes.byref(mode))
    try:
        yield
    finally:
        exchange_mode(ctypes.byref(mode))


@cache
def _capture_mode_function() -> Callable[[Any], object]:
    """Return the function of NVIDIA's driver, which torch does not offer in Python; without one, it does nothing."""
    with suppress(OSError, AttributeError):
        return ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode
    return lambda mode: None


def synchronize(device: torch.device, until: torch.cuda.Event | torch.cuda.Stream | None = None) -> bool:
    """Wait until an accelerator has finished its work, or has got as far as an event or the end of a stream.

    This is the gate for all our waits. While a graph is recorded, it returns False at once.
    """
    if is_recording(device):
        return False
    if until is not None:
        until.synchronize()
    elif device.type != "cpu":
        torch.accelerator.synchronize(device)
    return True


def to_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Contiguous copies in the processor's memory, made with a single wait for a GPU."""
    copies = []
    for tensor in tensors:
        host = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=tensor.is_cuda)
        copies.append(host.copy_(tensor.detach(), non_blocking=tensor.is_cuda))
    if on_gpu := [tensor for tensor in tensors if tensor.is_cuda]:
        synchronize(on_gpu[0].device, until=torch.cuda.current_stream(on_gpu[0].device))
    return copies


@contextmanager
def torch_threads(count: int) -> Iterator[None]:
    """Let torch compute each operation with so many threads inside the ``with`` block."""
    before = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _end_idle_threads() -> None:
    """End the threads that OpenMP keeps for torch. It starts new ones when it needs them.

    A forked process lacks these threads, and with GNU OpenMP its first large operation would wait for them forever.
    """
    if torch.get_num_threads() > 1:  # a process that is limited to one may be such a fork itself
        with suppress(OSError, AttributeError):  # a build without OpenMP 5
            ctypes.CDLL(torch._C.__file__).omp_pause_resource_all(_OMP_PAUSE_SOFT)


@cache
def protect_forks() -> None:
    """From now on, let forks of this process compute with several threads. Python cannot undo this."""
    if sys.platform == "linux":
        os.register_at_fork(before=_end_idle_threads)


@contextmanager
def explaining_gpu_errors() -> Iterator[None]:
    """Turn the errors of a GPU that options can avoid into a RunError of one line."""
    try:
        yield
    except (RuntimeError, RunError) as error:
        cause = error.__cause__ or error
        if isinstance(cause, torch.OutOfMemoryError):
            raise GpuMemoryError(f"the GPU has too little memory: {_LESS_MEMORY}") from cause
        if _NO_KERNELS in str(cause):
            raise RunError(f"the GPU {_lacks_kernels()}") from cause
        if found := re.search(r"(\S+) does not have a deterministic implementation", str(cause)):
            raise RunError(f"PyTorch has no deterministic {found[1]}: use --gpu-algorithms repeatable") from cause
        raise


def repeatable(device: torch.device) -> AbstractContextManager[None]:
    """The `cuda_settings` with which two ways of computing can be compared."""
    return cuda_settings(device, "repeatable", tf32=False)


@contextmanager
def cuda_settings(device: torch.device, algorithms: str, *, tf32: bool) -> Iterator[None]:
    """On a CUDA device, make torch use these ``--gpu-algorithms``, and TF32 or full float32.

    By itself, torch uses TF32, which has 10 bits of mantissa, only in convolutions, and its atomic sums depend on the
    order of threads.
    """
    if device.type != "cuda":
        yield
        return
    _fix_workspace()
    backends: Any = torch.backends
    before = torch.get_deterministic_debug_mode()
    try:
        products = torch.get_float32_matmul_precision()
    except RuntimeError:  # TF32 was allowed with torch's newer setting alone
        products = "highest"
    autotuned, precision = algorithms == "autotuned", "tf32" if tf32 else "ieee"
    settings = [
        (torch.utils.deterministic, "fill_uninitialized_memory", False),  # only needed to find errors, and slow
        (backends.cudnn, "benchmark", autotuned),
        (backends.cudnn, "deterministic", not autotuned),
        (backends.cudnn.conv, "fp32_precision", precision),
        (backends.cudnn.rnn, "fp32_precision", precision),
        (backends.cuda.matmul, "fp32_precision", precision),
    ]
    old = [getattr(owner, name) for owner, name, _ in settings]
    torch.set_deterministic_debug_mode(_DEBUG_MODES[algorithms])
    had_tf32 = backends.cudnn.conv.fp32_precision == "tf32"
    torch.set_float32_matmul_precision("high" if tf32 else "highest")
    backends.cudnn.allow_tf32 = tf32
    for owner, name, value in settings:
        setattr(owner, name, value)
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(products)
        backends.cudnn.allow_tf32 = had_tf32
        for (owner, name, _), value in zip(settings, old, strict=True):
            setattr(owner, name, value)
        torch.set_deterministic_debug_mode(before)


def _fix_workspace() -> None:
    """Give cuBLAS the workspace with which it computes the same bits every time.

    torch reads the size from the environment at each product, but allocates the workspace only once. So an existing
    workspace has to go: it can be smaller than the new size, and cuBLAS would write past its end.
    """
    name = "CUBLAS_WORKSPACE_CONFIG"
    if name not in os.environ:
        os.environ[name] = ":4096:8"
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch._C._cuda_clearCublasWorkspaces()
