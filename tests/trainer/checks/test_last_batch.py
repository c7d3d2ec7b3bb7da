"""A run warns if each epoch ends with a tiny batch, and only then."""

import pytest

from manyhands import RunView, Specification, train
from manyhands.tasks.registry import load_task
from manyhands.trainer.checks import last_batch
from manyhands.trainer.preparation import Preparations

SETTING = {"task": "mnist-mini/logistic", "strategy": "single", "samples": 136, "test_samples": 20, "batch_size": 64}
SETTING |= {"epochs": 10}


@pytest.fixture(scope="module")
def preparations():
    return Preparations(load_task(SETTING["task"], None))


@pytest.mark.parametrize(
    ("options", "last"),
    [
        ({}, 8),
        ({"samples": 144}, 16),
        ({"samples": 145}, None),
        ({"samples": 128}, None),
        ({"samples": 8}, None),
        ({"drop_last": True}, None),
        ({"epochs": 1}, None),
        ({"samples": 137, "batch_size": 4}, None),
        ({"batch_size": 16, "accumulate": 4}, 8),
        ({"samples": 648, "schedule": "cosine"}, None),
        ({"strategy": "all-reduce", "workers": 2}, 4),
        ({"strategy": "all-reduce", "workers": 8, "samples": 640}, None),
        ({"strategy": "fedavg", "workers": 2}, 4),
        ({"strategy": "fedavg", "workers": 2, "drop_last": True}, None),
        ({"strategy": "fedavg:local_steps=3", "workers": 2, "rounds": 20, "epochs": None}, None),
        ({"strategy": "fedsgd", "workers": 2}, None),
    ],
)
def test_which_last_batches_are_tiny(preparations, options, last):
    warnings = last_batch.warnings(preparations.prepare(Specification(**SETTING | options)))
    assert [f"only {last} samples instead of 64" in warning for warning in warnings] == ([True] if last else [])


@pytest.mark.slow
def test_the_run_keeps_the_warning_with_its_remedy(tmp_path):
    (warning,) = RunView.read(train(Specification(**SETTING), out=tmp_path / "run", quiet=True)).warnings
    assert warning.endswith("add --drop-last")
