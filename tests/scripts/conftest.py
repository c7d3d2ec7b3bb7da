import pytest

from manyhands.scripts.distribute import run

from .distribute.advised import end_job


@pytest.fixture
def nothing_stays(monkeypatch):
    """For runs in the process of the tests."""
    monkeypatch.setattr(run, "watch_exit", lambda: None)
    yield
    end_job()
