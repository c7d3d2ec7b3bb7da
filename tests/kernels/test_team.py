"""The kernels use only the cores that other programs leave free, and keep their bits."""

import pytest
import torch

from manyhands.kernels import native, team
from manyhands.kernels.batched import dispatchers
from manyhands.kernels.dense.mode import GRAIN, SafeThreads
from manyhands.kernels.learners import TeamLearner
from manyhands.kernels.openmp import can_use_threads
from manyhands.learner.fallback import Unsupported
from manyhands.utils.pytorch.device import torch_threads


@pytest.fixture(autouse=True)
def kernels():
    try:
        native.library()
    except Unsupported as reason:
        pytest.skip(str(reason))


def test_the_kernels_find_the_threads_of_pytorch():
    assert can_use_threads() == torch.backends.openmp.is_available()


@pytest.mark.parametrize(("usual", "free", "used"), [(4, 8, 4), (4, 3, 3), (1, 8, 1)])
def test_a_real_process_has_the_threads_of_pytorch_unless_cores_are_busy(monkeypatch, usual, free, used):
    monkeypatch.setattr(team, "free_cores", lambda: free)
    with torch_threads(usual):
        assert team.Team().threads() == used


@pytest.mark.parametrize(("workers", "free", "used"), [(1, 8, 8), (1, 5, 5), (2, 8, 4), (2, 5, 2), (2, 1, 1)])
def test_simulated_workers_share_the_free_cores(monkeypatch, workers, free, used):
    monkeypatch.setattr(dispatchers, "free_cores", lambda: free)
    learners = [object.__new__(TeamLearner) for _ in range(3)]
    for learner in learners:
        learner.team = team.Team()
    dispatcher = dispatchers.TeamDispatcher(8, workers, shares_cores=True, most=8)
    dispatcher.attach(learners[0], learners[1:])

    def threads_of(learner):
        return learner.team.threads()

    if workers == 1:
        assert dispatcher.run(threads_of, learners[0]) == used
    else:
        assert dispatcher.run(lambda _: dispatcher.run(threads_of, learners[2]), learners[1]) == used


def test_an_operator_keeps_its_threads_if_fewer_would_round_differently(monkeypatch):
    """Two threads each have a rest after their last vector, for which PyTorch has other formulas."""
    fewer, counts = team.Team(), []
    fewer.threads = lambda: 1
    monkeypatch.setattr("manyhands.kernels.dense.mode.on_threads", lambda count, _, x: counts.append(count) or x)
    for size, expected in ((2 * GRAIN + 64, []), (2 * GRAIN + 128, [1])):
        numbers = torch.ones(size)
        with torch_threads(2), SafeThreads(fewer):
            numbers.sigmoid()
        assert counts == expected
