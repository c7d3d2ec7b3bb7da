"""A site leaves out what its samples do not define."""

from math import nan

import pytest
import torch
import torch.nn.functional as F
from sklearn.metrics import roc_auc_score
from torchmetrics import classification

from manyhands import Task
from manyhands.learner.scores.metric_state import MetricStates

pytestmark = pytest.mark.slow


class OwnAUROC(classification.BinaryAUROC):
    pass


@pytest.mark.parametrize(
    ("metric", "targets", "value"),
    [
        (classification.BinaryAUROC(), [0, 1], 1),
        (classification.BinaryAUROC(), [1, 1], nan),
        (OwnAUROC(), [1, 1], nan),
        (classification.BinaryAveragePrecision(), [0, 0], nan),
        (classification.BinaryRecall(), [0, 0], nan),
        (classification.BinaryRecall(), [1, 1], 1),
        (classification.BinarySpecificity(), [1, 1], nan),
        (classification.BinaryAccuracy(), [0, 0], 1),
        (classification.MulticlassAUROC(4), [1, 3], 1),
        (classification.MulticlassAUROC(4, average="weighted"), [1, 3], 1),
        (classification.MulticlassAUROC(4), [3, 3], nan),
        (classification.MulticlassF1Score(4, average=None), [1, 3], 1),
        (classification.MulticlassAccuracy(4, average="micro"), [3, 3], 1),
        (classification.MultilabelAUROC(3), [[0, 1, 0], [1, 1, 0]], 1),
        (lambda outputs, targets: roc_auc_score(targets, outputs), [0, 0], nan),
    ],
)
def test_a_perfect_model_is_perfect_or_has_no_value(metric, targets, value):
    targets = torch.tensor(targets)
    right = F.one_hot(targets, 4) if hasattr(metric, "num_classes") else targets
    metric_states = MetricStates(
        Task(model=torch.nn.Identity, metrics={"own": metric}), torch.device("cpu"), of_site=True
    )
    metric_states.add(4.0 * right - 2, targets, len(targets))
    assert metric_states.values() == {"own": pytest.approx(value, nan_ok=True)}
