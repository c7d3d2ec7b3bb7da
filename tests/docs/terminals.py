"""Runs commands as a reader's terminals do, but without the seconds that each import of torch takes."""

import contextlib
import io
import os
import re
import shlex
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

import forked
from hosts import LIBRARIES
from ports import free_port
from waiting import until

ROOT = Path(__file__).parents[2]
MODULES = {"manyhands": "manyhands", "torchrun": "torch.distributed.run", "jupyter lab": "jupyterlab"}
"""by the name of their program"""
WAITS_FOR_OTHERS = re.compile(r"^manyhands join|--cluster sites|--node-rank")
OTHER_HOST = re.compile(r"\b(?!127\.)\d+(\.\d+){3}\b|example\.(org|com)")
SERVES_A_PAGE = re.compile(r"^manyhands ui|^jupyter lab")
IMPORTS_TRANSFORMERS = re.compile(r"with_trainer\.py|integrations\.transformers")


@dataclass(frozen=True, kw_only=True)
class Program:
    """A command that has started, with the files that get its output and its errors."""

    command: str
    process: subprocess.Popen[bytes]
    out: Path
    err: Path

    def said(self) -> str:
        return f"{self.command}\n{self.out.read_text()}{self.err.read_text()}"

    def output(self) -> str:
        assert self.process.wait() == 0, self.said()
        return self.out.read_text()


def _for_workers(python: tuple[str, ...], folder: Path) -> str:
    """Write the interpreter for the workers of torchrun. They end if torchrun is killed."""
    with_parent = "setpriv --pdeathsig KILL" if shutil.which("setpriv") else ""
    file = folder / "python"
    file.write_text(f'#!/bin/sh\nexec {with_parent} {shlex.join(python)} "$@"\n')
    file.chmod(0o755)
    return str(file)


class Terminals(contextlib.ExitStack):
    """Terminals in one folder. A command that fails raises AssertionError. Leaving the context ends all programs."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self._running: list[Program] = []
        self._scratch = Path(self.enter_context(tempfile.TemporaryDirectory()))
        paths = os.pathsep.join(filter(None, [str(ROOT / "src"), os.environ.get("PYTHONPATH")]))
        self._environment = os.environ | {"PYTHONPATH": paths}
        self._port = free_port()  # another test may have the usual one

    def run(self, command: str) -> str:
        """Returns what the command prints. A server and its sites, or the hosts of a job, run at the same time."""
        assert not OTHER_HOST.search(command), f"{command} names another host: mark its block, or add to given.HERE"
        if not re.search(r"^manyhands join|--node-rank 0", command):  # these belong to the job that is running
            self.wait()
        command = re.sub(r"^manyhands invite .*", rf"\g<0> --port {self._port}", command)
        command = re.sub(r"(--master-addr \S+)( --master-port \d+)?", rf"\1 --master-port {self._port}", command)
        if WAITS_FOR_OTHERS.search(command) and "--show" not in command:
            self._running.append(self._start(command))
            return ""
        if SERVES_A_PAGE.search(command):
            self._serve(command)
            return ""
        if command.startswith("manyhands") and not command.startswith("manyhands launch"):  # which sets variables
            return self._manyhands(command)
        return self._start(command).output()

    def python(self, code: str) -> str:
        self.wait()
        return self._start(shlex.join(["python", "-c", code])).output()

    def wait(self) -> None:
        """Wait for all programs that run at the same time, unless one fails."""

        def is_over() -> bool:
            statuses = [program.process.poll() for program in self._running]
            return None not in statuses or any(statuses)

        until(is_over)
        statuses = {program.process.poll() for program in self._running}
        assert statuses <= {0}, "\n".join(program.said() for program in self._running)
        self._running.clear()

    def _start(self, command: str) -> Program:
        for name, module in MODULES.items():
            command = re.sub(f"^{name}", f"python -m {module}", command)
        program, *arguments = shlex.split(command)
        assert program == "python", f"the tests do not know {program}: add it to MODULES, or mark its block"
        logs = Path(tempfile.mkdtemp(dir=self._scratch))
        python = forked.python(*LIBRARIES) if IMPORTS_TRANSFORMERS.search(command) else forked.python("copied_workers")
        environment = self._environment | {"PYTHON_EXEC": _for_workers(python, logs)}
        with (logs / "out").open("w") as out, (logs / "err").open("w") as err:
            process = subprocess.Popen([*python, *arguments], cwd=self.folder, env=environment, stdout=out, stderr=err)
        self.enter_context(process)
        self.callback(process.kill)
        return Program(command=command, process=process, out=logs / "out", err=logs / "err")

    def _serve(self, command: str) -> None:
        """Run a server until it prints the address of its page."""
        port = free_port()
        server = self._start(f"{command} --no-browser --port {port}")
        address = f"http://127.0.0.1:{port}/"
        until(lambda: address in server.said() or server.process.poll() is not None)
        assert address in server.said(), server.said()
        server.process.kill()

    def _manyhands(self, command: str) -> str:
        """In this process, which has imported the package already."""
        from manyhands.cli.main import main

        words = shlex.split(command.partition(" > ")[0])
        out, err = io.StringIO(), io.StringIO()
        with contextlib.chdir(self.folder), contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
            status = main(words[1:])
        assert status == 0, f"{command}\n{err.getvalue()}"
        return out.getvalue()
