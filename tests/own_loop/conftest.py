import pytest

from manyhands.clusters.processes.peers import Ending
from manyhands.own_loop import run
from manyhands.own_loop.job import ScriptJob


@pytest.fixture
def nothing_stays(monkeypatch):
    """For runs in the process of the tests."""
    monkeypatch.setattr(run, "watch_exit", lambda: None)
    yield
    if job := ScriptJob.current:
        for part in job.parts:
            part.steps.close()
        job.end(Ending("the test is over"))
