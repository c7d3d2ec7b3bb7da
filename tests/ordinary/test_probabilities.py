"""Models that end in a softmax."""

import pytest
import torch.nn.functional as F
from torch import nn

from both_sides import far
from manyhands import Task, train
from manyhands.learner.inspection.loss_fit import NO_SECOND_SOFTMAX, SECOND_SOFTMAX
from manyhands.learner.inspection.profiling import profile_task
from manyhands.runs.folder import RunFolder
from own_loop import DATA, X, Y, assert_same, mlp, specify

pytestmark = pytest.mark.slow


class SoftmaxInEvaluations(nn.Module):
    def forward(self, logits):
        return logits if self.training else logits.softmax(1)


def with_softmax():
    return mlp().append(nn.Softmax(1))


@pytest.mark.parametrize(
    ("strategy", "last"),
    [
        ("single", SoftmaxInEvaluations()),
        far("fedavg", nn.Softmax(1)),
        ("pipeline", nn.Softmax(1)),
        ("pipeline", SoftmaxInEvaluations()),
        ("zero", nn.Softmax(1)),
        ("tensor-parallel", SoftmaxInEvaluations()),
    ],
)
def test_a_last_softmax_changes_nothing_with_the_default_loss(strategy, last, tmp_path):
    options = specify(strategy, lr=0.5, loss={"label_smoothing": 0.1})
    plain = train(options, task=Task(model=mlp, **DATA), out=tmp_path / "logits")
    run = train(options, task=Task(model=lambda: mlp().append(last), **DATA), out=tmp_path / "probabilities")
    assert_same(RunFolder(run).read_model(), RunFolder(plain).read_model())
    for key in ("train_loss", "test_loss"):
        assert run.history[-1][key] == pytest.approx(plain.history[-1][key], abs=1e-5)


@pytest.mark.parametrize(
    ("fields", "notes"),
    [
        ({}, (NO_SECOND_SOFTMAX,)),
        ({"loss": nn.CrossEntropyLoss()}, (SECOND_SOFTMAX,)),
        ({"step": lambda model, batch: F.nll_loss(model(batch[0]).log_softmax(1), batch[1])}, (SECOND_SOFTMAX,)),
        ({"loss": lambda outputs, targets: F.nll_loss(outputs.log(), targets)}, ()),
        ({"model": lambda: mlp().append(nn.LogSoftmax(1))}, ()),
        ({"model": lambda: mlp().append(nn.Sigmoid())}, ()),
    ],
)
def test_the_run_says_what_happens_to_probabilities(fields, notes):
    assert profile_task(Task(**{"model": with_softmax, **DATA, **fields})).notes == notes


def test_an_own_loss_is_kept(tmp_path):
    run = train(specify(), task=Task(model=with_softmax, loss=nn.CrossEntropyLoss(), **DATA), out=tmp_path)
    model = with_softmax()
    model.load_state_dict(RunFolder(run).read_model())
    assert run.history[-1]["test_loss"] == pytest.approx(F.cross_entropy(model(X[48:]), Y[48:]).item())
