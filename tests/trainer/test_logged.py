"""What strategies log and count reaches the history, from every node."""

from dataclasses import dataclass

import cloudpickle
import pytest
import torch

from manyhands import Processes, RunView, Simulated, Specification, lab, train
from manyhands.strategies import FedAvg, FedBuff
from manyhands.utils.errors import RunError

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def sent_by_value(request):
    """Other processes cannot import this file."""
    cloudpickle.register_pickle_by_value(request.module)
    yield
    cloudpickle.unregister_pickle_by_value(request.module)


class Logging:
    async def client(self, node, received):
        node.log(rank=node.rank, size=torch.ones(4, requires_grad=True).norm(), never=float("inf"))
        node.count(trained=1)
        return await super().client(node, received)


@dataclass(frozen=True, kw_only=True)
class LoggingAvg(Logging, FedAvg):
    def update(self, node, mean, clients):
        node.log(round=node.completed, length=mean[0].norm())
        super().update(node, mean, clients)


@dataclass(frozen=True, kw_only=True)
class LoggingBuff(Logging, FedBuff):
    pass


def specify(strategy, **options):
    return Specification(
        task="mnist-mini/logistic", samples=48, test_samples=50, strategy=strategy, rounds=4, **options
    )


@pytest.mark.parametrize("cluster", [Simulated(), pytest.param(Processes(), marks=pytest.mark.slow)], ids=str)
def test_each_row_has_the_means_since_the_row_before(cluster, tmp_path):
    specification = specify(LoggingAvg(), workers=2, evaluate_every=2, cluster=cluster)
    untrained, *rows = RunView.read(train(specification, out=tmp_path / "run")).history
    assert "logged" not in untrained
    assert all(row["logged"].pop("length") > 0 for row in rows)
    assert [row["logged"] for row in rows] == [
        {"rank": 0.5, "size": 2.0, "never": None, "round": middle} for middle in (0.5, 2.5)
    ]
    assert [row["figures"]["trained"] for row in rows] == [4, 8]


def test_clients_that_never_pause_log_too(tmp_path):
    specification = specify(LoggingBuff(buffer=2), workers=2, cluster=Processes())
    sizes = [
        row["logged"]["size"]
        for row in RunView.read(train(specification, out=tmp_path / "run")).history
        if "logged" in row
    ]
    assert sizes
    assert set(sizes) == {2.0}


def test_a_dry_run_has_no_values_to_log():
    assert lab.dry_run(specify(LoggingAvg(), workers=2)).seconds > 0


def test_a_vector_is_refused_in_one_line(tmp_path):
    @dataclass(frozen=True, kw_only=True)
    class Wrong(FedAvg):
        def update(self, node, mean, clients):
            node.log(change=mean[0])

    with pytest.raises(RunError, match=r"^node.log\(change=…\) takes one number"):
        train(specify(Wrong(), workers=2), out=tmp_path / "run")


def test_a_kept_vector_without_its_initial_value_warns(tmp_path):
    @dataclass(frozen=True, kw_only=True)
    class Vague(FedAvg):
        def update(self, node, mean, clients):
            assert node.kept("memory").equal(node.initial_weights)

    with pytest.warns(UserWarning, match=r"kept\('memory'\) starts as the initial weights, not as zeros") as found:
        train(specify(Vague(), workers=2), out=tmp_path / "run")
    assert [warning.filename for warning in found] == [__file__]
