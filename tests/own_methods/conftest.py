import pytest

from manyhands.studies.conformance.judge import Judge
from manyhands.studies.conformance.trials import SharedWork


@pytest.fixture(scope="session")
def shared():
    """The tasks, and the runs of built-in strategies, for all tests."""
    return SharedWork()


@pytest.fixture
def judge(shared, tmp_path_factory):
    return lambda exercise, **options: Judge(exercise, tmp_path_factory.mktemp("runs"), shared=shared, **options)


@pytest.fixture
def shared_references(judge, monkeypatch):
    """For commands that check a solution: the runs of the reference come from earlier tests."""
    monkeypatch.setattr(Judge, "ready_for", lambda exercise, folder, processes: judge(exercise, processes=processes))
