"""The robust and the personalised studies have their authors' set-up."""

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from manyhands import load_task
from manyhands.optim.optimizers import SGD
from manyhands.studies.reproduction import reproductions
from manyhands.updates.aggregation import Krum

KNOWN = reproductions()
ROBUST, PFLLIB = KNOWN["robust-aggregation"].module, KNOWN["pfllib-fashion"].module


def combine(aggregation: Any, rows: Tensor) -> Any:
    server = SimpleNamespace(vector_bytes=0, average=lambda vectors, weights=None: np.average(vectors, 0, weights))
    return aggregation.combine(list(rows), [1.0] * len(rows), server).tolist()


def size(model: torch.nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


def test_only_the_authors_krum_has_fourth_powers() -> None:
    """The squares add up to 97 at 0, and to 121 at 4. The fourth powers add up to 6,817 and 2,161."""
    rows = torch.tensor([0.0, 0, 0, 0, 0, 0, 4, 9, 100])[:, None]
    assert combine(Krum(0), rows) == [0]
    assert combine(ROBUST.FourthPowerKrum(), rows) == [4]


@pytest.mark.parametrize("scale", [1, 0.001])
def test_the_geometric_median_takes_eight_smoothed_steps_from_zero(scale: float) -> None:
    rows = torch.randn(5, 5000, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    rows *= scale * torch.tensor([0.01, 0.01, 1, 3, 9])[:, None]
    median = torch.zeros(5000)
    for _ in range(8):
        weights = 1 / (rows - median).norm(dim=1).clamp(min=0.1)
        median = weights @ rows / weights.sum()
    assert combine(ROBUST.GeometricMedianFromZero(), rows) == pytest.approx(median.tolist())


@pytest.mark.parametrize("name", ["robust-aggregation", "robust-buckets"])
def test_a_robust_study_measures_the_epochs_that_it_cites(name: str) -> None:
    study, runs = KNOWN[name], []
    epochs = study.module.EPOCHS
    assert f"epochs {epochs - 4} to {epochs} " in study.published.source
    for specification in study.module.specifications():
        assert (specification.drop_last, specification.chosen_optimizer) == (True, SGD(momentum=0))
        history = [{"test_accuracy": epoch / 100} for epoch in range(1, specification.epochs + 1)]
        runs.append(SimpleNamespace(specification=specification.to_json(), history=history))
    assert study.module.measure(runs) == dict.fromkeys(study.published.numbers, pytest.approx([epochs - 2] * 3))


@pytest.mark.real_data("mnist")
def test_the_robust_task_is_the_authors_and_stored_runs_keep_theirs() -> None:
    task = load_task(ROBUST.specifications()[0].task)
    assert (len(task.train) // (24 * 32), len(task.test), size(task.model())) == (15, 1920, 1_199_882)
    assert size(ROBUST.long_tail().model()) == size(load_task("mnist/lenet5").model())


@pytest.mark.slow
def test_pfllib_gives_each_pair_of_classes_to_four_clients() -> None:
    targets = torch.arange(70_000) % 10
    clients = PFLLIB.client_indices(targets)
    assert sorted(np.concatenate(clients)) == list(range(70_000))
    classes = [targets[indices].unique().tolist() for indices in clients]
    assert classes == [[first, first + 1] for first in range(0, 10, 2) for _ in range(4)]
    assert size(PFLLIB.network()) == 582_026
