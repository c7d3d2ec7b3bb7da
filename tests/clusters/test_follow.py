"""How far a training is between two evaluations, for whoever asks, in this process or from others."""

import math
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from jobs import Slow, SlowToTrain

from manyhands import Callback, lab
from manyhands.strategies import LocalSGD, ParameterServer, Strategy
from manyhands.tasks.task import Task
from manyhands.trainer.callback import Row, RunProgress
from manyhands.trainer.options.cluster import Cluster, Processes, Simulated
from manyhands.trainer.options.specification import Specification

pytestmark = pytest.mark.slow


class Asking(Callback):
    """Looks at the gauge all the time, as a bar would, in a thread of its own."""

    def __init__(self) -> None:
        self.seen: list[RunProgress] = []
        self.rows: list[Row] = []
        self.over = threading.Event()

    def on_evaluation(self, row: Row) -> None:
        self.rows.append(row)

    def on_train_begin(self, record: object, progress: Callable[[], RunProgress]) -> None:
        def look() -> None:
            while not self.over.wait(0.002):
                self.seen.append(progress())

        threading.Thread(target=look, daemon=True).start()


@pytest.mark.parametrize(
    ("cluster", "strategy", "epochs"),
    [(Simulated(), LocalSGD(), 2), (Simulated(), ParameterServer(), 2), (Processes(threads=1), LocalSGD(), 6)],
    ids=["workers", "servers", "processes"],
)
def test_a_follower_sees_the_training_move_between_rows(
    cluster: Cluster, strategy: Strategy, epochs: int, tmp_path: Path
) -> None:
    samples = torch.zeros(100, 6), torch.arange(100) % 3
    task = Task(model=SlowToTrain, train=samples, test=samples)
    specification = Specification(
        strategy=strategy,
        cluster=cluster,
        workers=2,
        epochs=epochs,
        evaluate_every=epochs,
        batch_size=10,
        kernels="torch",
    )
    asking = Asking()
    lab.train(specification, task=task, out=tmp_path / "run", observer=asking)
    asking.over.set()
    assert [row["completed"] for row in asking.rows] == [0, epochs]
    known = [now.training for now in asking.seen if math.isfinite(now.training)]
    assert known == sorted(known)
    assert len(set(known) - {0.0, 1.0}) >= 2
    assert 0 <= known[0] <= known[-1] <= 1


def test_a_resumed_run_begins_where_it_stopped(tmp_path: Path) -> None:
    class Stopping(Callback):
        def on_evaluation(self, row: Row) -> None:
            if row["completed"] == 2:
                raise KeyboardInterrupt

    specification = Specification(task="mnist-mini/logistic", workers=2, epochs=4, batch_size=100, samples=1000)
    with pytest.raises(KeyboardInterrupt):
        lab.train(specification, out=tmp_path / "run", observer=Stopping())
    first: list[float] = []

    class Beginning(Callback):
        def on_train_begin(self, record: object, progress: Callable[[], RunProgress]) -> None:
            first.append(progress().training)

    lab.resume(tmp_path / "run", observer=Beginning())
    assert first == [0.25]


def test_an_observer_that_does_not_follow_only_gets_rows(tmp_path: Path) -> None:
    rows: list[Row] = []
    specification = Specification(task="mnist-mini/logistic", workers=2, epochs=1, batch_size=100, samples=400)
    lab.train(specification, out=tmp_path / "run", observer=rows.append)
    assert [row["completed"] for row in rows] == [0, 1]


@pytest.mark.parametrize("cluster", [Simulated(threads=1), Processes(threads=1)])
def test_a_follower_sees_evaluations(cluster: Cluster, tmp_path: Path) -> None:
    """A large test set is evaluated only after training, unless the run is asked for more."""
    samples = torch.zeros(4000, 6), torch.arange(4000) % 3
    specification = Specification(cluster=cluster, workers=2, epochs=1, samples=100, kernels="torch")
    for asked in (False, True):
        asking = Asking()
        lab.train(
            replace(specification, evaluate_untrained=asked),
            task=Task(model=Slow, train=samples, test=samples),
            out=tmp_path / str(asked),
            observer=asking,
        )
        asking.over.set()
        assert [row["completed"] for row in asking.rows] == [0, 1][not asked :]
        tested = [(now.tested, now.to_test) for now in asking.seen if now.to_test]
        assert set(tested) <= {(100 * part, 4000) for part in range(41)}
        assert any(0 < seen < of for seen, of in tested)
        assert any(now.tested < now.to_test and now.training == 0 for now in asking.seen) == asked
