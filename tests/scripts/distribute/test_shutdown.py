"""A shutdown signals all processes of a script at once, and takes its terminal. With ``grace``, the script saves."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.linux]

SCRIPT = """
import multiprocessing, os, pathlib, sys, time, torch, manyhands

if __name__ == "__main__":
    method, when = sys.argv[1:]
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    loader = torch.utils.data.DataLoader(
        torch.ones(10, 2), num_workers=1, multiprocessing_context=method, persistent_workers=when == "before"
    )
    if when == "before":
        next(iter(loader))
    run = manyhands.distribute(model, optimizer, grace=1000)
    batches = iter(loader)
    next(batches)
    pathlib.Path("training").touch()
    while not os.path.exists("signalled"):
        time.sleep(0.02)
    print("nobody reads this", flush=True)
    for batch in batches:
        pass
    while True:
        optimizer.zero_grad()
        run.model(batch).sum().backward()
        optimizer.step()
        if run.should_save:
            run.save("checkpoints")
"""
LAUNCHERS = {
    "python": [],
    "launch": ["-m", "manyhands", "launch", "--hosts", "1"],
    "torchrun": ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"],
}


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.parametrize(
    ("launcher", "method", "when", "order"),
    [
        ("launch", "forkserver", "before", "HUP TERM TERM"),
        ("torchrun", "fork", "after", "TERM HUP"),
        ("python", "spawn", "after", "HUP"),
    ],
)
def test_a_shutdown_saves_and_leaves_no_process(launcher, method, when, order, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    window, terminal = os.openpty()
    first = psutil.Popen(
        [sys.executable, *LAUNCHERS[launcher], "train.py", method, when],
        cwd=tmp_path,
        env=os.environ | {"CUDA_VISIBLE_DEVICES": "", "MANYHANDS_PROTECT_LOADERS": str(int(when == "before"))},
        stdout=terminal,
        stderr=terminal,
        preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL),  # even if the tests run under nohup
    )
    os.close(terminal)
    until(lambda: (tmp_path / "training").exists() or first.poll() is not None)
    assert first.poll() is None, os.read(window, 10_000).decode()
    processes = [first, *first.children(recursive=True)]
    try:
        os.close(window)
        for name in order.split():
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(signal.Signals[f"SIG{name}"])
        (tmp_path / "signalled").touch()
        assert until(lambda: all(map(has_ended, processes)))
    finally:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
    assert list(tmp_path.glob("checkpoints/*.pt"))
    assert first.wait() != 0


OTHER_PROCESSES = """
import multiprocessing, time, torch, manyhands

def wait(started):
    started.set()
    time.sleep(1000)

if __name__ == "__main__":
    earlier = iter(torch.utils.data.DataLoader(range(10), num_workers=1, multiprocessing_context="fork"))
    model = torch.nn.Linear(2, 1)
    manyhands.distribute(model, torch.optim.SGD(model.parameters()), grace=1000).finish()
    later = iter(torch.utils.data.DataLoader(range(10), num_workers=1, multiprocessing_context="forkserver"))
    next(later)
    context = multiprocessing.get_context("forkserver")
    started = context.Event()
    other = context.Process(target=wait, args=(started,))
    other.start()
    started.wait()
    for process in (other, *later._workers):
        process.terminate()
        process.join()
        print(process.exitcode)
"""


def test_a_script_can_still_end_its_processes_and_hears_of_a_worker_that_is_not_protected(tmp_path):
    (tmp_path / "train.py").write_text(OTHER_PROCESSES)
    done = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.split() == [str(-signal.SIGTERM), "0"], done.stderr
    assert "a DataLoader has started its workers before the run" in done.stderr


STUCK = """
import ctypes, os, signal, time, torch
from manyhands.utils.pytorch import loaders

def hold_the_gil(worker):
    ctypes.PyDLL(None).creat(b"stuck", 0o600)
    ctypes.PyDLL(None).pause()

loaders.PATIENCE = 0.1
loaders.protect()
loader = torch.utils.data.DataLoader([0], num_workers=1, multiprocessing_context="fork", worker_init_fn=hold_the_gil)
batches = iter(loader)
while not os.path.exists("stuck"):
    time.sleep(0.02)
signal.signal(signal.SIGCHLD, signal.SIG_DFL)
(worker,) = batches._workers
worker.terminate()
worker.join()
print("ended")
"""


def test_a_protected_worker_that_is_stuck_in_native_code_can_be_terminated(tmp_path):
    done = subprocess.run([sys.executable, "-c", STUCK], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout == "ended\n", done.stderr
