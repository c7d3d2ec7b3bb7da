"""Starts Python programs without the seconds that the imports of torch and manyhands take.

    subprocess.run([*forked.python(), "-m", "manyhands", "train"], cwd=folder, capture_output=True)

The program runs in a copy of a server that has imported both. The process that you start stands in for it: it hands
over its arguments, folder, environment, open files, network and mounts. It passes on signals, and ends as the program
ends. If you kill it, the program is killed too. To look at the program's process, or to suspend it, call `program_of`.

What the program starts with ``sys.executable``, such as the ranks of torchrun or ``manyhands launch``, is a copy too.
Set ``PYTHON_EXEC`` to name another interpreter for that.

Use ``sys.executable`` instead to test imports, start-up, signals or the end of the interpreter, and for variables that
Python or torch read when they start. Of those, only ``PYTHONPATH`` works here. Each copy imports the
``sitecustomize`` that it finds there.
"""

import marshal
import os
import signal
import socket
import sys
from contextlib import suppress
from functools import cache

STREAMS = ("stdin", "stdout", "stderr")
ENVIRONMENT = dict(os.environ)
"""of the servers: no test has changed it yet"""
NOT_IMPORTED = {"__main__", "gpu", "integrations", "keras", "live", "nvflare", "ray", "ray_machines", "trackers"}
"""the names of our modules and packages that import large libraries"""
PASSED_ON = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2")
CORE = "FORKED_CORE"
_folders: list[str] = []
"""of the servers that this process has started"""


@cache
def python(*imported: str) -> tuple[str, ...]:
    """The words that stand for ``python`` in a command. A file, ``-m MODULE`` or ``-c CODE`` must follow them.

    ``imported``: further modules that the server imports. Each choice has its own server.
    """
    if imported:
        return start_server(python(), imported)
    return start_server(python_without_manyhands(), ["manyhands", "pytest", "torch.distributed.run", "unittest.mock"])


@cache
def python_without_manyhands() -> tuple[str, ...]:
    """The same with a server that has imported only torch."""
    return start_server([sys.executable], ["torch._dynamo"])  # optimizers import it, which takes as long as torch


def on_one_core() -> dict[str, str]:
    """Variables that keep programs, and those that they start, on one core.

    The ranks of a tiny training mostly wake each other. Across two cores, they need half as much time again. The
    processes of ``pytest -n`` take the cores in turn, or all their ranks could share one while another is idle.
    """
    if sys.platform != "linux":
        return {}
    cores, turn = sorted(os.sched_getaffinity(0)), int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    return {CORE: str(cores[turn % len(cores)])}


def program_of(process):
    """The ``psutil.Process`` that runs the program for which a process stands in; for any other, that process."""
    import psutil

    for folder in _folders:
        if os.path.islink(link := os.path.join(folder, str(process.pid))):
            return psutil.Process(int(os.readlink(link)))
    return psutil.Process(process.pid)


def family_of(process):
    """A process and its descendants, with the programs for which they stand in, and the descendants of those."""
    import psutil

    try:
        program = program_of(process)
        stand_in = [psutil.Process(process.pid)] if program.pid != process.pid else []
        return [*stand_in, program, *(member for child in program.children() for member in family_of(child))]
    except psutil.NoSuchProcess:
        return []


def start_server(interpreter, imported, **variables: str) -> tuple[str, ...]:
    """Like `python`, with a server that has imported only these modules, under these variables."""
    import atexit
    import shlex
    import shutil
    import subprocess
    import tempfile

    if sys.platform != "linux":  # Windows cannot copy a process, and the libraries of macOS cannot be used in a copy
        return (sys.executable,)
    folder = tempfile.mkdtemp()  # a TemporaryDirectory would be deleted by each process that multiprocessing forks
    command = [*interpreter, __file__, "serve", folder, *imported]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL}
    server = subprocess.Popen(command, cwd=folder, env=ENVIRONMENT | variables, **pipes)
    assert server.wait() == 0  # a copy of it serves
    atexit.register(shutil.rmtree, folder)
    atexit.register(server.stdin.close)  # that ends the copy
    _folders.append(folder)
    stand_in = os.path.join(folder, "python")
    with open(stand_in, "w") as file:
        file.write(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-I", "-S", __file__, "ask", folder])} "$@"\n')
    os.chmod(stand_in, 0o755)
    return (stand_in,)


# ---- in the process that stands in


def ask(folder: str, arguments: list[str]) -> None:
    """Let the server run a program with the streams of this process, and end as it ends."""
    if arguments[0].startswith("-") and arguments[0] not in ("-c", "-m", "-u", "-P"):  # it needs a new interpreter
        os.execv(sys.executable, [sys.executable, *arguments])
    numbers = [getattr(signal, name).value for name in PASSED_ON]
    ignored = [number for number in numbers if signal.getsignal(number) is signal.SIG_IGN]
    request = {"arguments": arguments, "folder": os.getcwd(), "environment": dict(os.environ), "ignored": ignored}
    files = [int(name) for name in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{name}")]
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.path.join(folder, "socket"))
        socket.send_fds(connection, [b"\n"], files)
        connection.sendall(marshal.dumps(request | {"pid": os.getpid(), "files": files}))

        def pass_on(number: int, _: object) -> None:
            with suppress(OSError):  # the program has just ended
                connection.send(bytes([number]))

        for number in numbers:
            signal.signal(number, pass_on)
        _exit(int(connection.recv(10)))


def _exit(status: int) -> None:
    """End at once. A negative status stands for a signal."""
    if status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


# ---- in the server


def serve(folder: str, imported: list[str]) -> None:
    """Make a copy of this process for each connection."""
    import gc
    import select
    import weakref
    from importlib import import_module

    gc.disable()
    for name in imported:
        module = import_module(name)
        if name == "manyhands":
            _import_all(module)
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False  # or each copy would unregister torch's operators at its end
    gc.freeze()  # or each copy would visit all these modules
    gc.enable()
    listener = socket.create_server(os.path.join(folder, "socket"), family=socket.AF_UNIX)
    if os.fork():
        os._exit(0)  # tests that look for left-over processes among their descendants must not find the server
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for the copies
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        connection, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _answer(connection, folder)
        connection.close()
    os._exit(0)


def _import_all(package) -> None:
    from importlib import import_module
    from pkgutil import iter_modules

    for _, name, is_package in iter_modules(package.__path__):
        if name not in NOT_IMPORTED:
            with suppress(ImportError):  # it needs an extra, or is a library of kernels
                module = import_module(f"{package.__name__}.{name}")
                if is_package:
                    _import_all(module)


def _answer(connection: socket.socket, folder: str) -> None:
    """Run the program in one more copy, so that this one can report how it ends."""
    import threading

    _, files, _, _ = socket.recv_fds(connection, 1, 100)
    received = connection.makefile("rb")
    try:
        request = marshal.load(received)
    except EOFError:  # the process that stands in was killed
        os._exit(0)
    for number in (getattr(signal, name) for name in PASSED_ON):
        usual = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in request["ignored"] else usual)
    if program := os.fork():
        try:
            for file in files:
                os.close(file)
            os.symlink(str(program), link := os.path.join(folder, str(request["pid"])))
            threading.Thread(target=_pass_on_signals, args=(received, program), daemon=True).start()
            status = os.waitstatus_to_exitcode(os.waitpid(program, 0)[1])
            os.unlink(link)
            connection.sendall(str(status).encode())
        finally:
            os._exit(0)

    received.close()
    connection.close()
    _take(files, request["files"])
    _enter_host_of(request["pid"])
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # on busy cores, Gloo's threads would spin for locks
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    if CORE in os.environ:
        os.sched_setaffinity(0, [int(os.environ[CORE])])
    sys.executable = os.environ.get("PYTHON_EXEC", os.path.join(folder, "python"))
    _begin_anew()
    _end(_status_of(request["arguments"]))


def _pass_on_signals(received, program: int) -> None:
    with suppress(OSError):
        while number := received.read(1):
            os.kill(program, number[0])
    with suppress(ProcessLookupError):
        os.kill(program, signal.SIGKILL)


# ---- in the program


def _take(files: list[int], numbers: list[int]) -> None:
    """Give the files these numbers. The standard streams are made anew, because they know the kind of their files."""
    import fcntl

    copies = [fcntl.fcntl(file, fcntl.F_DUPFD, max(numbers) + 1) for file in files]
    for file in files:
        os.close(file)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)
    for number, name in enumerate(STREAMS):
        old = getattr(sys, name)
        new = open(number, old.mode, encoding=old.encoding, errors=old.errors, closefd=False)  # noqa: SIM115
        new.reconfigure(line_buffering=old.line_buffering)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _enter_host_of(pid: int) -> None:
    """For programs on emulated hosts."""
    for kind in ("net", "mnt"):
        if not os.path.samefile(namespace := f"/proc/{pid}/ns/{kind}", f"/proc/self/ns/{kind}"):
            with open(namespace) as file:
                os.setns(file)


def _begin_anew() -> None:
    """Repeat what imports have drawn at random, or read from the environment."""
    import importlib
    import tempfile

    import numpy as np
    import torch

    np.random.seed()
    torch.default_generator.seed()
    tempfile.tempdir = None
    if "manyhands" in sys.modules:
        importlib.reload(sys.modules["manyhands"])


def _status_of(arguments: list[str]) -> int:
    try:
        _run(arguments)
    except SystemExit as end:
        if isinstance(end.code, int | None):
            return (end.code or 0) % 256
        print(end.code, file=sys.stderr)
        return 1
    except BaseException as error:
        while error.__traceback__.tb_next and error.__traceback__.tb_frame.f_code.co_filename == __file__:
            error.__traceback__ = error.__traceback__.tb_next
        sys.last_type, sys.last_value, sys.last_traceback = type(error), error, error.__traceback__
        sys.excepthook(type(error), error, error.__traceback__)
        return -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    return 0


def _end(status: int) -> None:
    """End as Python does, but without the half second in which it takes all modules apart."""
    import atexit
    import gc
    import io
    import threading

    threading._shutdown()
    atexit._run_exitfuncs()
    for file in gc.get_objects():
        if issubclass(type(file), io.TextIOWrapper | io.BufferedWriter | io.BufferedRandom):
            with suppress(OSError, ValueError):
                file.flush()
    for stream in (sys.stdout, sys.stderr):  # the program may have hidden them from the collector
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
    _exit(status)


def _run(arguments: list[str]) -> None:
    """Do what ``python`` does with these arguments."""
    import runpy
    from types import ModuleType

    flag = arguments.pop(0) if arguments[0] in ("-u", "-P") else ""
    if flag == "-u" or os.environ.get("PYTHONUNBUFFERED"):
        sys.stdout.reconfigure(line_buffering=True)  # nearly the same, and the lines of two ranks cannot get mixed
    first, *others = arguments
    sys.path[:1] = folders = list(filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)))
    if any(os.path.exists(os.path.join(folder, "sitecustomize.py")) for folder in folders):
        sys.modules.pop("sitecustomize", None)
        __import__("sitecustomize")
    if flag != "-P":
        sys.path.insert(0, {"-c": "", "-m": os.getcwd()}.get(first, os.path.dirname(os.path.abspath(first))))
    sys.modules["__main__"] = main = ModuleType("__main__")
    if first == "-m":
        sys.argv = others
        if not hasattr(sys.modules.get(others[0]), "__path__"):
            sys.modules.pop(others[0], None)  # runpy would warn that it is imported already
        runpy._run_module_as_main(others[0])
    elif first == "-c":
        sys.argv = [first, *others[1:]]
        exec(compile(others[0], "<string>", "exec"), vars(main))
    else:
        sys.argv = arguments
        main.__file__ = os.path.abspath(first)
        with open(first, "rb") as file:
            code = compile(file.read(), main.__file__, "exec")
        exec(code, vars(main))


if __name__ == "__main__":
    {"serve": serve, "ask": ask}[sys.argv[1]](sys.argv[2], sys.argv[3:])
