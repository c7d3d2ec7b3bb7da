"""A real Jupyter kernel, and what its cells send to the browser."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from jupyter_client import BlockingKernelClient, KernelManager
from jupyter_client.kernelspec import KernelSpecManager

import forked
from waiting import PATIENCE


@dataclass
class Output:
    printed: str = ""
    error: str = ""
    displayed: list[dict[str, Any]] = field(default_factory=list)
    """each display, update and result, by media type"""

    @property
    def html(self) -> list[str]:
        return [one["text/html"] for one in self.displayed if "text/html" in one]


@dataclass
class Kernel:
    manager: KernelManager
    client: BlockingKernelClient
    folder: Path

    def run(self, code: str, interrupt_if: Callable[[Output], bool] | None = None) -> Output:
        """Run a cell. Press the stop button once, as soon as the output meets the condition."""
        output = Output()

        def receive(message: dict[str, Any]) -> None:
            nonlocal interrupt_if
            content = message["content"]
            output.printed += content.get("text", "")
            output.error += "\n".join(content.get("traceback", ()))
            output.displayed += [content["data"]] if "data" in content else []
            if interrupt_if and interrupt_if(output):
                interrupt_if = None
                self.manager.interrupt_kernel()

        self.client.execute_interactive(code, output_hook=receive, timeout=PATIENCE, stop_on_error=False)
        return output


@contextmanager
def started(folder: Path, *, is_fresh: bool = True) -> Iterator[Kernel]:
    """A kernel of this Python in a folder, whatever kernels and settings the user has.

    Unless it ``is_fresh``, it is a copy from `forked`, and so are the processes that it starts.
    """
    manager = KernelManager(kernel_spec_manager=KernelSpecManager(kernel_dirs=[]))
    if not is_fresh:
        manager.kernel_spec.argv = [
            *forked.python("copied_workers"),
            "-m",
            "ipykernel_launcher",
            "-f",
            "{connection_file}",
        ]
    sockets = TemporaryDirectory()  # the path of a socket must be short
    if os.name == "posix":  # another test could take a free port before the kernel does
        manager.transport, manager.ip = "ipc", os.path.join(sockets.name, "kernel")
    own = {"PYTHONPATH": str(Path(__file__).parents[1] / "src"), "IPYTHONDIR": str(folder / ".ipython")}
    manager.start_kernel(cwd=str(folder), env=os.environ | own)
    client = manager.blocking_client()
    try:
        client.start_channels()
        client.wait_for_ready(PATIENCE)
        yield Kernel(manager, client, folder)
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
        sockets.cleanup()
