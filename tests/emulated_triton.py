"""Lets Triton's own compiler make the binaries that users get, for a GPU that is not there.

Only the assembler's output and Triton's launcher remain untried.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from ptx_machine import Launch


@contextmanager
def emulated_triton(backend: str, architecture: int | str, *, runs: bool) -> Iterator[set[bytes]]:
    """Yield the binaries that have been launched. ``runs``: whether to carry out their PTX, on tensors of the CPU."""
    from triton.backends.compiler import GPUTarget
    from triton.compiler import CompiledKernel
    from triton.runtime import driver

    binaries: set[bytes] = set()

    def load(kernel: Any) -> None:
        def launch(programs: int, *others: Any) -> None:
            binaries.add(kernel.kernel)
            types = list(kernel.src.signature.values())
            typed = zip(types, others[-len(types) :], strict=True)
            if runs:
                Launch(kernel.asm["ptx"], programs, [value for kind, value in typed if kind != "constexpr"]).run()

        kernel._run = launch

    gpu = SimpleNamespace(
        get_current_target=lambda: GPUTarget(backend, architecture, 32),
        get_current_device=lambda: architecture,  # Triton keeps its kernels by device
        get_current_stream=lambda device: 0,
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(driver, "_active", gpu)
        patch.setattr(CompiledKernel, "_init_handles", load)
        yield binaries
