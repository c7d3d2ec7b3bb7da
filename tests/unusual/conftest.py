"""Right but unusual programs, which come near a check or a refusal. None of them may be harmed."""

import sys
from itertools import count
from pathlib import Path

import pytest

import manyhands as mh

sys.path.insert(0, str(Path(__file__).parent))


@pytest.fixture(autouse=True)
def every_task_is_profiled(own_profiling):
    """Most checks are part of the profiling."""


@pytest.fixture
def train(tmp_path):
    """Return a function that trains a task with some options in a new folder, and returns the run."""
    from unusual_programs import specify, task

    numbers = count()

    def train(own=None, **options):
        out = tmp_path / str(next(numbers))
        return mh.RunView.read(mh.train(specify(**options), task=own or task(), out=out, quiet=True))

    return train
