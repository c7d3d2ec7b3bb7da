"""Runs side by side, each in a process of its own."""

import _thread
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import waiting
from manyhands.studies import jobs
from manyhands.studies.jobs import _Helper, side_by_side
from manyhands.utils.errors import RunError
from manyhands.utils.processes.signals import PostponedStop
from manyhands.utils.pytorch.forks import why_no_fork

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_no_fork()), reason="processes cannot be copied here")]

MANY_CORES = """
import os, sys
os.sched_getaffinity = lambda _: {0, 1, 2, 3}
import torch
torch.set_num_threads(4)
from manyhands.cli.main import main
sys.exit(main(["compare", "--strategy", "single", "fedavg", "--samples", "128", "--test-samples", "32",
               "--epochs", "1", "--jobs", "2", "--quiet"]))
"""


def test_a_run_can_have_several_cores(tmp_path: Path) -> None:
    """Copies of a process that has used several threads cannot use them again."""
    subprocess.run([sys.executable, "-c", MANY_CORES], cwd=tmp_path, check=True)


@pytest.fixture
def errors() -> dict[int, str]:
    return {}


@contextmanager
def noting(errors: dict[int, str], place: int) -> Iterator[None]:
    try:
        yield
    except RunError as error:
        errors[place] = str(error)


def write(file: Path, _: Any) -> None:
    file.write_text(str(signal.getsignal(signal.SIGINT) is signal.default_int_handler))


def die(_: Any) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def test_a_killed_process_ends_only_its_own_run(tmp_path: Path, errors: dict[int, str]) -> None:
    files = [tmp_path / str(number) for number in range(5)]
    runs = [partial(write, file) for file in files]
    side_by_side([die, *runs], 2, [partial(noting, errors, place) for place in range(6)])
    assert errors == {0: "its process was ended, perhaps for lack of memory"}
    assert all(file.exists() for file in files)


def test_a_core_without_a_run_is_used_while_the_last_run_goes_on(tmp_path: Path, errors: dict[int, str]) -> None:
    idle = tmp_path / "idle"

    def last_run(_: Any) -> None:
        assert waiting.until(idle.exists)

    runs = [last_run, partial(write, tmp_path / "file")]
    side_by_side(runs, 2, [partial(noting, errors, place) for place in range(2)], when_idle=idle.touch)
    assert not errors


def test_a_process_that_was_killed_while_idle_ends_only_one_run(tmp_path: Path) -> None:
    helper = _Helper([partial(write, tmp_path / "file")], [0], [])
    helper._process.kill()
    helper._process.join()
    with pytest.raises(RunError, match="its process was ended"):
        helper.run(0, None)
    assert not helper.lives
    helper.close()


def test_if_all_processes_are_killed_the_study_stops(errors: dict[int, str]) -> None:
    with pytest.raises(RunError, match="all processes were ended"):
        side_by_side([die] * 5, 2, [partial(noting, errors, place) for place in range(5)])
    assert errors.keys() == {0, 1}


def test_runs_can_be_interrupted_even_if_the_command_ignores_ctrl_c(tmp_path: Path, errors: dict[int, str]) -> None:
    """As commands do that a shell has started in the background."""
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        side_by_side([partial(write, tmp_path / "file")], 1, [partial(noting, errors, 0)])
    finally:
        signal.signal(signal.SIGINT, before)
    assert (tmp_path / "file").read_text() == "True"


def test_a_second_ctrl_c_stops_runs_that_wait_for_a_checkpoint(
    tmp_path: Path, errors: dict[int, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    began, held, told = tmp_path / "began", tmp_path / "held", []

    def long_round(_: Any) -> None:
        with PostponedStop(lambda: True).in_force(announce=held.touch):
            began.touch()
            waiting.until(lambda: False)
            (tmp_path / "ended").touch()

    def press_twice() -> None:
        for is_time in (began.exists, lambda: held.exists() and told):
            waiting.until(is_time)
            _thread.interrupt_main()  # wakes no thread, like a signal that comes just before a wait

    monkeypatch.setattr(jobs.terminal, "tell", told.append)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        threading.Thread(target=press_twice, daemon=True).start()
        with pytest.raises(KeyboardInterrupt):
            side_by_side([long_round], 1, [partial(noting, errors, 0)])
    finally:
        signal.signal(signal.SIGINT, before)
    assert "press Ctrl-C again" in told[0]
    assert not (tmp_path / "ended").exists()


def test_ctrl_c_stops_a_run_that_has_only_just_been_started(tmp_path, monkeypatch):
    began, ended, really_submit = tmp_path / "began", tmp_path / "ended", ThreadPoolExecutor.submit

    def long_run(_):
        began.touch()
        waiting.until(lambda: False)
        ended.touch()

    def interrupted(*arguments):
        future = really_submit(*arguments)
        waiting.until(began.exists)
        signal.raise_signal(signal.SIGINT)
        return future

    monkeypatch.setattr(ThreadPoolExecutor, "submit", interrupted)
    with pytest.raises(KeyboardInterrupt):
        side_by_side([long_run], 1, [nullcontext])
    assert not ended.exists()


@pytest.mark.parametrize(("owner", "name"), [(jobs, "fork"), (_Helper, "close")])
def test_ctrl_c_leaves_no_process_while_they_start_or_end(owner, name, monkeypatch):
    before, really = set(multiprocessing.active_children()), getattr(owner, name)

    def interrupted(*arguments, **options):
        result = really(*arguments, **options)
        signal.raise_signal(signal.SIGINT)
        return result

    monkeypatch.setattr(owner, name, interrupted)
    with pytest.raises(KeyboardInterrupt) as kept:  # as a console keeps it, and with it the pipes
        side_by_side([lambda _: None] * 2, 2, [nullcontext] * 2)
    assert set(multiprocessing.active_children()) <= before, kept


def test_a_process_that_is_interrupted_as_it_starts_ends_silently(errors, monkeypatch, capfd):
    really_stand_apart = jobs.stand_apart

    def interrupted(cores):
        signal.raise_signal(signal.SIGINT)
        really_stand_apart(cores)

    monkeypatch.setattr(jobs, "stand_apart", interrupted)
    side_by_side([lambda _: None], 1, [partial(noting, errors, 0)])
    assert errors.keys() == {0}
    assert not capfd.readouterr().err
