"""Runs Triton's trial in a child process first, because its compiler may abort or hang, and a kernel may spoil the GPU.

The outcome is remembered for this GPU and these versions. The bits are compared in the parent, at each start.
"""

import hashlib
import os
import shutil
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from time import monotonic, sleep

import torch
from platformdirs import user_cache_path

from manyhands.kernels.gpu.trials import Code, compare_with_cpu, import_kernels
from manyhands.learner.fallback import Unsupported, failure
from manyhands.learner.safety_net import KnownFault
from manyhands.utils.files.files import replacing
from manyhands.utils.processes.processes import Background, cause_of_end

TIME_LIMIT = 60.0
"""seconds. Importing PyTorch and compiling take about ten"""
BEGINS, LACKS_MEMORY, SURVIVED = "the trial begins", "out of memory", "survived"
"""the lines that the child prints"""
TRIAL = "Triton's trial"
WHEN_IDLE = "Run 'manyhands doctor' while the GPU is idle"


def check_survival(device: torch.device, code: Code, *, is_fresh: bool = False) -> None:
    """Raise Unsupported unless a process lives through the trial. ``is_fresh``: whether to try again."""
    if not (triton := find_spec("triton")):
        raise KnownFault("Triton is not installed", "PyTorch for Linux brings it along, also in WSL")
    file, outcome = _file_of_outcome(device, code, triton.origin), ""
    if not is_fresh:
        with suppress(OSError, ValueError):
            outcome = file.read_text(encoding="utf-8")
    if not outcome.startswith((SURVIVED, TRIAL)):
        outcome = _run_child(device, code)
        with suppress(OSError):  # without a cache, each start only takes longer
            file.parent.mkdir(parents=True, exist_ok=True)
            with replacing(file) as scratch:
                scratch.write_text(outcome, encoding="utf-8")
    if outcome != SURVIVED:
        raise failure(outcome)


def _file_of_outcome(device: torch.device, code: Code, triton_file: str | None) -> Path:
    """Name it after all that the outcome depends on. This must not import Triton, which may crash too."""
    sources = [Path(triton_file or __file__), *sorted(Path(__file__).parent.glob("*.py"))]
    facts = [
        device.type == "cuda" and (torch.cuda.get_device_name(device), torch.cuda.get_device_capability(device)),
        (code, torch.__version__, sys.version, _missing_tool()),
        [(str(source), source.stat().st_mtime_ns) for source in sources],
        sorted((name, value) for name, value in os.environ.items() if name.startswith("TRITON_") or name == "CC"),
    ]
    folder = Path(os.environ.get("TRITON_CACHE_DIR") or user_cache_path("manyhands"))
    return folder / f"triton-trial-{hashlib.sha256(repr(facts).encode()).hexdigest()[:16]}.txt"


def _run_child(device: torch.device, code: Code) -> str:
    """Return `SURVIVED`, or what has happened. Raises Unsupported if that says nothing about Triton."""
    call = f"try_kernels({str(device)!r}, {code.module!r}, {code.bits})"
    program = f"import sys; sys.path[:] = {list(map(str, sys.path))}; from {__name__} import try_kernels; {call}"
    process, deadline = Background([sys.executable, "-c", program]), monotonic() + TIME_LIMIT
    try:
        while (status := process.status) is None and monotonic() < deadline:
            sleep(0.05)
    finally:
        process.finish(0)
    lines = process.last_output(2**24).strip().splitlines()
    if LACKS_MEMORY in lines:
        raise KnownFault(f"the GPU has no memory left for {TRIAL}", WHEN_IDLE)
    if SURVIVED in lines:
        return SURVIVED
    if status is None:
        end = f"has not finished within {TIME_LIMIT:.0f} s"
    else:
        last_words = next((f": {line.strip()[:200]}" for line in lines[-1:] if line != BEGINS), "")
        end = f"has ended its process ({cause_of_end(status)}{last_words})"
    if BEGINS not in lines:
        raise KnownFault(f"the preparation of {TRIAL} {end}", WHEN_IDLE)
    return f"{TRIAL} {end}"


def try_kernels(device_name: str, module: str, bits: int) -> None:
    """Be the child. It ignores errors that leave the device usable, because the parent can catch those itself."""
    device, code = torch.device(device_name), Code(module, bits)
    if device.type == "cuda":
        torch.cuda.set_device(device)
    one = torch.ones(1, dtype=torch.float32, device=device)
    print(BEGINS, flush=True)
    try:
        compare_with_cpu(import_kernels(code), device, code, "Triton")
    except Exception as error:
        if isinstance(error, torch.OutOfMemoryError):  # the parent may get further, and abort there
            print(f"\n{LACKS_MEMORY}", flush=True)
    (one + one).item()
    print(f"\n{SURVIVED}", flush=True)


@contextmanager
def naming_missing_tools() -> Iterator[None]:
    """Explain an error of Triton's by a tool that it lacks. Its own message would be a compiler's command."""
    try:
        yield
    except Unsupported:
        raise
    except Exception:
        if missing := _missing_tool():
            raise KnownFault(*missing) from None
        raise


def _missing_tool() -> tuple[str, str] | None:
    """Return what Triton lacks to build its launcher, and the remedy."""
    if not any(map(shutil.which, [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"])):
        return "Triton needs a C compiler", "Install one, as with 'sudo apt install gcc', or name it in the variable CC"
    scheme = sysconfig.get_default_scheme().replace("posix_local", "posix_prefix")  # as Triton does for Debian
    if not Path(sysconfig.get_paths(scheme)["include"], "Python.h").exists():
        package = f"python{sysconfig.get_python_version()}-dev"
        return "Triton needs Python.h", f"Install Python's headers, as with 'sudo apt install {package}'"
    return None
