"""Classes are their names: datasets that number them differently are aligned."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset

from earlier import as_of_release
from manyhands import Specification, Task, UserError, lab, load_model
from manyhands.runs.folder import RunFolder
from manyhands.tasks import task as task_module
from manyhands.tasks.samples.classes import Alignment
from manyhands.tasks.samples.sources import Source
from manyhands.trainer.results.evaluating import evaluate
from manyhands.utils.measures import ACCURACY, LOSS

COLOURS = ("blue", "green", "red")


class Folder(Dataset[Any]):
    """Numbers the classes that it has, as an ImageFolder does. The input of an item shows its true class."""

    def __init__(self, *classes: str, change: Callable[[int], Any] = int) -> None:
        self.classes, self.targets, self.change = list(classes), list(range(len(classes))) * 4, change

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, row: int) -> Any:
        return torch.eye(3)[COLOURS.index(self.classes[self.targets[row]].lower())], self.change(self.targets[row])


class Dicts(Folder):
    def __getitem__(self, row: int) -> Any:
        return dict(zip(("input", "label"), super().__getitem__(row), strict=True))


class OwnSubset(Subset[Any]):
    pass


class OwnConcat(ConcatDataset[Any]):
    pass


def model() -> nn.Module:
    return nn.Linear(3, 3)


def is_right(task: Task, source: Source) -> bool:
    batch = source.read(np.arange(len(source)), 0)
    inputs, targets = batch.values() if isinstance(batch, dict) else batch
    labels = source.labels()
    assert labels is None or labels.tolist() == targets.tolist()
    return [COLOURS[colour] for colour in inputs.argmax(1)] == [task.classes[target] for target in targets]


ALL, NO_GREEN, NO_BLUE = Folder(*COLOURS), Folder("blue", "red"), Folder("green", "red")
DATA: dict[str, dict[str, Any]] = {
    "test": {"train": ALL, "test": NO_GREEN},
    "validation": {"train": ALL, "test": ALL, "validation": NO_BLUE},
    "train": {"train": NO_GREEN, "test": ALL},
    "order": {"train": ALL, "test": Folder("red", "blue", "green")},
    "chosen": {"train": ALL, "test": NO_GREEN, "classes": ("red", "green", "blue")},
    "concatenated": {"train": ConcatDataset([NO_GREEN, NO_BLUE]), "test": ALL},
    "nested": {"train": Subset(ConcatDataset([Subset(NO_BLUE, [3, 0]), NO_GREEN]), [5, 0, 1, 2]), "test": NO_BLUE},
    "subclasses": {"train": OwnConcat([ALL, NO_BLUE]), "test": OwnSubset(NO_GREEN, [3, 0])},
    "loaders": {"train": DataLoader(ALL, 2), "test": DataLoader(Subset(NO_GREEN, [1, 2]), 2)},
    "clients": {"train": {"a": NO_GREEN, "b": lambda: NO_BLUE}, "test": {"a": NO_BLUE, "b": ALL}},
    "disjoint clients": {"train": [Folder("red"), Folder("blue", "green")], "test": ALL},
    "dicts": {"train": Dicts(*COLOURS), "test": Dicts("blue", "red")},
    "tensors": {"train": ALL, "test": Folder("blue", "red", change=torch.tensor)},
}


@pytest.mark.parametrize("case", DATA)
def test_classes_are_aligned_by_name(case: str) -> None:
    task = Task(model=model, **DATA[case])
    assert task.classes == DATA[case].get("classes", COLOURS)
    for copy in (task, replace(task, name="copy"), replace(task, test=DATA[case]["test"])):
        assert all(is_right(copy, part) for part in (copy.train, copy.test, copy.validation) if part)
    assert "matched by name" in task.notes[0]


def test_targets_that_the_user_has_renumbered_stay() -> None:
    stated = Folder("blue", "red", change=[0, 2].__getitem__)
    for test in (stated, ConcatDataset([ALL, stated])):
        task = Task(model=model, train=ALL, test=test)
        assert is_right(task, task.test)
        assert "cannot renumber" in task.notes[0]


def test_other_names_rename_the_numbers() -> None:
    task = Task(model=model, train=ALL, test=NO_GREEN, classes=("b", "g", "r"))
    assert task.test.read(np.arange(2), 0)[1].tolist() == [0, 2]
    task = Task(model=model, train=ALL, test=Folder("Blue", "Green", "Red"))
    assert is_right(task, task.test)
    assert "count by their numbers" in task.notes[0]
    with pytest.raises(UserError, match="list them all in classes=, blue, green, red"):
        Task(model=model, train=NO_GREEN, test=NO_BLUE, classes=("a", "b"))


def test_data_that_agree_are_not_separated() -> None:
    shifted = Folder("green", change=lambda target: target + 2)
    task = Task(model=model, train=ConcatDataset([NO_GREEN, shifted]), test=NO_GREEN)
    assert task.test.read(np.arange(2), 0)[1].tolist() == [0, 1]
    assert "cannot renumber" in task.notes[0]
    task = Task(model=model, train=ALL, test=(torch.eye(3), torch.arange(3)), classes=COLOURS[::-1])
    assert "the targets of test= keep their numbers" in task.notes[1]


@pytest.mark.parametrize("classes", [("Red", "Green", "Blue"), ("red", "green", "bleu")])
def test_a_class_does_not_get_the_name_of_another_silently(classes: tuple[str, ...]) -> None:
    assert "is the class 'blue' of the data" in Task(model=model, train=ALL, test=ALL, classes=classes).notes[0]


SHORT = Specification(strategy="single", epochs=3, lr=0.5, batch_size=2)


@pytest.mark.slow
def test_joined_datasets_may_name_more_classes_than_they_use(tmp_path: Path) -> None:
    two = Folder(*COLOURS, change=lambda target: min(target, 1))
    task = Task(model=lambda: nn.Linear(3, 2), train=ConcatDataset([two, two]), test=two)
    assert lab.train(SHORT, task=task, out=tmp_path / "run").history[-1]["test_accuracy"] == 1


@pytest.mark.slow
def test_the_saved_model_keeps_the_order_of_its_classes(tmp_path: Path) -> None:
    task = Task(model=model, train=Folder("red", "blue", "green"), test=ALL)
    run = lab.train(SHORT, task=task, out=tmp_path / "run")
    other = Task(model=model, train=NO_BLUE, test=NO_GREEN)
    for given in (Task(model=model), other):
        trained = load_model(run, task=given)
        assert [trained.classes[output] for output in trained.module(torch.eye(3)).argmax(1)] == list(COLOURS)
    assert evaluate(run, task=other).accuracy == 1


def test_a_site_takes_the_classes_of_its_server() -> None:
    task = Task(model=model, train=NO_BLUE, test=Folder("red")).with_classes(COLOURS)
    assert task.classes == COLOURS
    assert is_right(task, task.train)
    assert is_right(task, task.test)


@pytest.mark.slow
@pytest.mark.parametrize("train", [ConcatDataset([ALL, NO_BLUE]), {"a": ALL, "b": ALL}], ids=["joined", "clients"])
def test_a_stored_run_keeps_its_class_numbers(train: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = {"train": train, "test": NO_GREEN}

    def stop(row: Any) -> None:
        if row["completed"] == 2:
            raise KeyboardInterrupt

    with monkeypatch.context() as release:
        release.setattr(task_module, "align", lambda *_: Alignment((), {}, ()))
        whole = lab.train(SHORT, task=Task(model=model, **data), out=tmp_path / "whole")
        with pytest.raises(KeyboardInterrupt):
            lab.train(SHORT, task=Task(model=model, **data), out=tmp_path / "stored", observer=stop)
    as_of_release(tmp_path / "stored", "0.5.0")
    stored = lab.resume(tmp_path / "stored", task=Task(model=model, **data))
    assert stored.history[-1]["test_loss"] == whole.history[-1]["test_loss"]
    assert "may give other results" in RunFolder(stored).read_run()["warnings"][-1]

    new = lab.train(SHORT, task=Task(model=model, **data), out=tmp_path / "new")
    assert new.history[-1]["test_accuracy"] == 1
    assert new.history[-1]["test_loss"] < whole.history[-1]["test_loss"]
    assert lab.train(SHORT, task=Task(model=model, **data), out=new) == new


# ---- losses that call no cross-entropy of torch


def one_against_all(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.binary_cross_entropy_with_logits(outputs, F.one_hot(targets, 3) * 0.9 + 0.03)


def smoothed(outputs: Tensor, targets: Tensor) -> Tensor:
    logarithms = outputs.log_softmax(1)
    return -(0.9 * logarithms.gather(1, targets[:, None])[:, 0] + 0.1 * logarithms.mean(1)).mean()


def contrastive(embeddings: Tensor, targets: Tensor) -> Tensor:
    distances = (embeddings[:, None] - embeddings).square().sum(2)
    return torch.where(targets[:, None] == targets, distances, (1 - distances).relu()).mean()


def ordinal(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.binary_cross_entropy_with_logits(outputs, (targets[:, None] > torch.arange(3)).float())


@pytest.mark.slow
@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize("loss", [one_against_all, smoothed, F.multi_margin_loss, contrastive, ordinal])
def test_any_loss_for_classes_gives_an_accuracy(loss: Callable[..., Tensor], in_step: bool, tmp_path: Path) -> None:
    data = torch.eye(3).repeat(4, 1), torch.arange(12) % 3
    code: Any = {"step": lambda net, batch: loss(net(batch[0]), batch[1])} if in_step else {"loss": loss}
    task, specification = Task(model=model, train=data, test=data, **code), Specification(workers=2, epochs=1)
    if loss in (contrastive, ordinal):
        assert lab.prepare(specification, task).task.metrics == (LOSS,)
        return
    run = lab.train(specification, task=task, out=tmp_path / "run")
    (trained := model()).load_state_dict(RunFolder(run).read_model())
    assert run.history[-1][ACCURACY.key] == pytest.approx((trained(data[0]).argmax(1) == data[1]).float().mean())
