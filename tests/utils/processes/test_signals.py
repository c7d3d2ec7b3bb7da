"""Ctrl-C stops the work even if it arrives in a finalizer, whose exceptions Python drops."""

import signal
import sys
import weakref
from contextlib import nullcontext

import pytest
import torch
from torch import nn

from manyhands import Specification, Task, train
from manyhands.cli import main as command
from manyhands.runs.folder import RunFolder
from manyhands.studies.jobs import side_by_side
from manyhands.utils.processes.signals import no_interrupt_lost


class Interrupted:
    def __del__(self):
        signal.raise_signal(signal.SIGINT)


def press_ctrl_c_in_finalizer(*_):
    Interrupted()


def test_other_finalizers_do_not_drop_it_again():
    steps = []

    def work():
        [Interrupted() for _ in range(3)].clear()
        (lambda: steps.append("went on"))()

    with pytest.raises(KeyboardInterrupt), no_interrupt_lost():
        work()
    assert steps == []
    assert sys.getprofile() is None


def test_other_errors_of_finalizers_reach_the_usual_hook(monkeypatch):
    dropped = []

    def hook(unraisable):
        dropped.append(unraisable.exc_type)

    monkeypatch.setattr(sys, "unraisablehook", hook)
    with no_interrupt_lost():
        weakref.finalize(set(), divmod, 1, 0)
    assert dropped == [ZeroDivisionError]
    assert sys.unraisablehook is hook


@pytest.mark.slow
def test_a_run_stops(tmp_path):
    data = torch.eye(8), torch.arange(8) % 2
    task = Task(model=lambda: nn.Linear(8, 2), train=data, test=data)
    with pytest.raises(KeyboardInterrupt):
        train(Specification(epochs=3, batch_size=2), task=task, out=tmp_path, observer=press_ctrl_c_in_finalizer)
    assert RunFolder(tmp_path).read_run()["status"] == "stopped"


def test_a_command_stops(monkeypatch):
    monkeypatch.setattr(command, "_run", press_ctrl_c_in_finalizer)
    assert command.main(["strategies"]) == 130


@pytest.mark.linux
def test_the_process_of_a_study_stops_before_it_trains():
    with pytest.raises(KeyboardInterrupt):
        side_by_side([press_ctrl_c_in_finalizer], 1, [nullcontext])


@pytest.mark.linux
def test_a_study_that_python_calls_stops():
    with pytest.raises(KeyboardInterrupt):
        side_by_side([lambda _: None], 1, [nullcontext], when_idle=press_ctrl_c_in_finalizer)
