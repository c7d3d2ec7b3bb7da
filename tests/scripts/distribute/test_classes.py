"""Scores by class of a script's own loop: each test sample counts once."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DistributedSampler

import manyhands
from manyhands.report.contents import Contents
from manyhands.scripts.distribute.classes import evaluate_classes
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow
OUTPUTS = torch.randn(23, 4, generator=torch.Generator().manual_seed(0))
TARGETS = torch.arange(23) % 3


def evaluate(parts, total=23):
    """Make the call at each rank, with the positions of its samples, and return what rank 0 gets."""
    told = []

    def gather(call, value):  # without may_take_long, a rank that calls alone says that it waits
        told.append(value)
        if len(told) < len(parts):
            raise InterruptedError
        return told

    job = SimpleNamespace(gather=gather, explaining=nullcontext)
    for part in parts:
        try:
            return evaluate_classes(job, OUTPUTS[part].split(5) if part else [], TARGETS[part], total, None)
        except InterruptedError:
            continue
    raise AssertionError


@pytest.mark.parametrize(
    "parts",
    [
        *(
            [list(DistributedSampler(range(23), ranks, rank, shuffle=shuffle)) for rank in range(ranks)]
            for ranks, shuffle in ((1, True), (2, False), (4, True), (7, True), (30, False))
        ),
        [list(range(23))] * 3,
        [list(range(20)), [20, 21, 22], []],
    ],
)
def test_each_sample_counts_once(parts):
    from sklearn.metrics import confusion_matrix, f1_score

    evaluation, predicted = evaluate(parts), OUTPUTS.argmax(1)
    assert evaluation.confusion.tolist() == confusion_matrix(TARGETS, predicted).tolist()
    assert evaluation.report()["macro"]["f1"] == pytest.approx(f1_score(TARGETS, predicted, average="macro"))


def test_missing_samples_are_an_error():
    with pytest.raises(UserError, match=r"got 11 \+ 11 samples from the ranks, but `total` is 23"):
        evaluate([list(DistributedSampler(range(23), 2, rank, drop_last=True)) for rank in range(2)])


@pytest.mark.parametrize("total", [11, 21])
def test_a_wrong_total_drops_no_samples(total):
    with pytest.raises(UserError, match="size of the whole test set"):
        evaluate([list(range(11, 22)), list(range(11))], total)


def test_a_binary_task_has_one_column():
    job = SimpleNamespace(gather=lambda call, value: [value], explaining=nullcontext)
    logits, targets = torch.tensor([[2.5], [-1.5], [0.5]]), torch.tensor([[1.0], [0.0], [0.0]])
    assert evaluate_classes(job, logits > 0, targets, 3, None).confusion.tolist() == [[1, 1], [0, 1]]
    with pytest.raises(UserError, match="outputs > 0"):
        evaluate_classes(job, logits, targets, 3, None)


def test_the_report_of_a_script_has_its_classes(tmp_path):
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with manyhands.distribute(model, optimizer, out=tmp_path) as run:
        run.model(OUTPUTS).sum().backward()
        optimizer.step()
        with pytest.raises(UserError, match="needs outputs"):
            run.log_classes(OUTPUTS[:, 0], TARGETS, total=23)
        with pytest.raises(UserError, match="knows the classes 0 to 1"):
            run.log_classes(OUTPUTS, TARGETS, total=23, names=["a", "b"])
        scores = run.log_classes(OUTPUTS.argmax(1), TARGETS, total=23, names=["a", "b", "c", "d"])
    contents = Contents.read([tmp_path])
    assert scores["a"]["support"] == 8
    assert contents.runs[0].history[-1]["test_accuracy"] == int((OUTPUTS.argmax(1) == TARGETS).sum()) / 23
    assert [row[0] for row in contents.class_scores[0].rows[:4]] == ["a", "b", "c", "d"]
    assert {"confusion_matrix", "per_class_accuracy"} <= {figure.key for figure in contents.files[0]}
