"""Where a run ran: versions, hardware and the revision of the source code."""

import platform
import subprocess
from collections import Counter
from functools import cache
from pathlib import Path
from typing import Any

from manyhands import __version__
from manyhands.utils.machine.cores import machine_cores, processor_name
from manyhands.utils.machine.machine_memory import memory_gib
from manyhands.utils.machine.network import why_no_gloo


def versions() -> dict[str, str]:
    """The versions of manyhands, Python and the libraries that can affect results."""
    import numpy
    import torch

    return {
        "manyhands": __version__,
        "python": platform.python_version(),
        "torch": str(torch.__version__),
        "numpy": numpy.__version__,
    }


def hardware() -> dict[str, Any]:
    """The processor, its usable cores, memory in GiB and accelerators, if any."""
    import torch

    accelerator = ", ".join(f"{count} × {name}" if count > 1 else name for name, count in accelerators().items())
    return {
        "cpu": processor_name(),
        "cores": machine_cores(),
        "instructions": torch.backends.cpu.get_cpu_capability(),
        "memory_gib": memory_gib(),
        "accelerator": accelerator or None,
        "system": platform.platform(terse=True),
    }


def accelerators() -> dict[str, int]:
    """How many accelerators of each name this machine has."""
    import torch

    if torch.cuda.is_available():
        return Counter(torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count()))
    return {"Apple MPS": 1} if torch.backends.mps.is_available() else {}


def backends() -> dict[str, bool]:
    """Which accelerators and communication backends torch can use here."""
    import torch
    import torch.distributed as dist

    distributed = dist.is_available()
    return {
        "cuda": torch.cuda.is_available(),
        "mps": torch.backends.mps.is_available(),
        "gloo": not why_no_gloo(),
        "nccl": distributed and dist.is_nccl_available(),
        "mpi": distributed and dist.is_mpi_available(),
    }


@cache
def revision() -> str | None:
    """The commit of the source tree that this package runs from; None if the package is installed elsewhere.

    The first result is kept, because the process runs the code that it read at its start.
    """
    source = Path(__file__).resolve().parents[2]
    if source.name != "src" or not (source.parent / ".git").exists():  # git would find any repository further up
        return None
    command = ["git", "-C", str(source), "describe", "--always", "--dirty", "--abbrev=12"]
    try:
        done = subprocess.run(command, capture_output=True, encoding="utf-8", timeout=5, check=True)
    except OSError, subprocess.SubprocessError:
        return None
    return done.stdout.strip() or None
