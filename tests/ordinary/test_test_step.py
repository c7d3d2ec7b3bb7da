"""Evaluations give what the user's own test loop gives."""

import pytest
import torch
import torch.nn.functional as F
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, TensorDataset, default_collate
from torchmetrics.classification import BinaryAUROC

from manyhands import Metric, RunView, Task, lab
from manyhands.cli.main import main
from manyhands.tasks.partition import Dirichlet
from manyhands.utils.errors import UserError
from own_loop import DATA, X, Y, mlp, specify, trained

pytestmark = pytest.mark.slow

ITEMS = list(zip(X, Y.tolist(), strict=True))


def result(task, folder, way="single", **options):
    """The last row, and the saved model."""
    model = task.model().eval().requires_grad_(False)
    model.load_state_dict(trained(specify(way, **options), task, folder))
    return RunView.read(folder).history[-1], model


def accuracy(model):
    return pytest.approx((model(X[48:]).argmax(1) == Y[48:]).float().mean().item())


def noisy(model, batch):
    return F.cross_entropy(model(batch[0] + 3 * torch.randn_like(batch[0])), batch[1])


def plain(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def summed(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1], reduction="sum").item()


@pytest.mark.parametrize(
    ("step", "test_step", "way"), [(noisy, plain, "single"), (noisy, plain, "fedavg"), (None, summed, "all-reduce")]
)
def test_the_test_step_evaluates(step, test_step, way, tmp_path):
    row, model = result(Task(model=mlp, step=step, test_step=test_step, **DATA), tmp_path, way)
    assert row["test_accuracy"] == accuracy(model)
    assert row["test_loss"] == pytest.approx(plain(model, DATA["test"]).item())
    assert not RunView.read(tmp_path).record["warnings"]


def test_a_random_step_without_a_test_step_gets_a_warning():
    (note,) = lab.prepare(specify(), Task(model=mlp, step=noisy, **DATA)).task.notes
    assert "test_step=" in note
    assert not lab.prepare(specify(), Task(model=nn.Sequential(nn.Dropout(), mlp()), step=plain, **DATA)).task.notes


def hits(outputs, targets):
    return [float(one.argmax() == target) for one, target in zip(outputs, targets, strict=True)]


@pytest.mark.parametrize(
    ("outputs", "targets", "metrics"),
    [
        (torch.Tensor.numpy, torch.clone, ()),
        (lambda logits: logits.argmax(1).numpy(), torch.clone, ()),
        (list, torch.Tensor.tolist, (Metric(name="accuracy", of=hits, share=True),)),
    ],
    ids=["logits", "classes", "lists"],
)
def test_a_test_step_needs_no_loss(outputs, targets, metrics, tmp_path):
    def test_step(model, batch):
        return {"outputs": outputs(model(batch[0])), "targets": targets(batch[1])}

    task = Task(model=mlp, test_step=test_step, metrics=metrics, test_batch_size=5, **DATA)
    row, model = result(task, tmp_path, "fedavg")
    assert (row["test_loss"], row["test_accuracy"]) == (None, accuracy(model))
    assert RunView.read(tmp_path).at_clients["loss"] == [None, None]
    assert not RunView.read(tmp_path).acts


def test_a_run_without_a_test_loss_has_a_report(tmp_path):
    task = Task(model=mlp, test_step=lambda model, batch: {"outputs": model(batch[0]), "targets": batch[1]}, **DATA)
    result(task, tmp_path, "fedper", validation=0.25, keep="best")
    assert main(["report", str(tmp_path)]) == 0
    assert "accuracy" in (tmp_path / "report.html").read_text()


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"test_step": lambda model, batch: None}, "test_step must return .* not NoneType"),
        ({"test_step": lambda model, batch: model(batch[0])}, r"not a loss of shape \[2, 3\]"),
        ({"test_step": lambda model, batch: {"logits": 1}}, r"not a dict of \['logits'\]"),
        ({"test_step": lambda model, batch: {"outputs": batch[0], "targets": batch[0]}}, "no loss: .* metrics="),
        ({"step": lambda model, batch: plain(model, batch[: 2 * model.training])}, "in evaluation mode.*test_step="),
        ({"test_batch_size": 0}, "test_batch_size must be"),
    ],
)
def test_mistakes_get_one_line(fields, message):
    with pytest.raises(UserError, match=message):
        lab.prepare(specify(), Task(model=mlp, **DATA, **fields))


def contrastive(model, batch):
    return F.cross_entropy(model(batch[0]) @ model(batch[1]).T, torch.arange(len(batch[0])))


def pairs(count, batch_size):
    left = torch.randn(count, 6, generator=torch.Generator().manual_seed(count))
    return DataLoader(TensorDataset(left, left + 0.1), batch_size)


@pytest.mark.parametrize(
    ("way", "clients"), [("single", True), ("all-reduce", False), ("fedavg", False), ("fedavg", True)]
)
def test_the_batches_are_those_of_the_loaders(way, clients, tmp_path):
    parts = {"train": (16, 8), "validation": (10, 3), "test": (115, 7)}
    loaders = {name: [pairs(count + one, size) for one in range(1 + clients)] for name, (count, size) in parts.items()}
    task = Task(model=mlp, step=contrastive, **{name: own if clients else own[0] for name, own in loaders.items()})
    row, model = result(task, tmp_path, way)
    for name in ("validation", "test"):
        losses = [contrastive(model, batch).expand(len(batch[0])) for loader in loaders[name] for batch in loader]
        assert row[f"{name}_loss"] == pytest.approx(torch.cat(losses).mean().item())
    assert row["test_accuracy"] is None
    assert lab.evaluate(tmp_path, task=task).loss == pytest.approx(row["test_loss"])


def dice(outputs, targets):
    shares = outputs.softmax(1)
    return 1 - ((shares * F.one_hot(targets, 3)).sum(0) / (shares.sum(0) + 1)).mean()


def test_a_loss_of_whole_batches_asks_for_their_size(tmp_path):
    (note,) = lab.prepare(specify(), Task(model=mlp, loss=dice, **DATA)).task.notes
    assert "test_batch_size=" in note
    row, model = result(Task(model=mlp, loss=dice, test_batch_size=16, **DATA), tmp_path, "fedavg")
    assert row["test_loss"] == pytest.approx(dice(model(X[48:]), Y[48:]).item())


@pytest.mark.both_sides
def test_a_test_step_can_use_gradients(tmp_path):
    def attacked(model, batch):
        inputs = batch[0].clone().requires_grad_()
        (gradient,) = torch.autograd.grad(plain(model, (inputs, batch[1])), inputs)
        return plain(model, (inputs + gradient.sign(), batch[1]))

    row, model = result(Task(model=mlp, test_step=attacked, **DATA), tmp_path)
    assert row["test_loss"] == pytest.approx(attacked(model, DATA["test"]).item())


@pytest.mark.both_sides
def test_test_samples_of_different_sizes(tmp_path):
    signals = [(X[:length, :1].T, X[:length, 1:2].T) for length in (4, 9, 5)]
    task = Task(model=nn.Conv1d(1, 1, 1), train=signals[:1] * 8, test=DataLoader(signals), loss=nn.MSELoss())
    row, model = result(task, tmp_path)
    assert row["test_loss"] == pytest.approx(torch.cat([model(x) - y for x, y in signals], 1).square().mean().item())


def mix_up(items):
    inputs, classes = default_collate(items)
    return tuple(0.7 * one + 0.3 * one.roll(1, 0) for one in (inputs, F.one_hot(classes, 3)))


def test_the_test_loader_keeps_its_collate_function_and_shows_the_classes(tmp_path):
    test = DataLoader(ITEMS[48:], 4, collate_fn=lambda items: tuple(default_collate(items)))
    task = Task(model=mlp, train=ITEMS[:48], test=test, collate=mix_up, loss=nn.CrossEntropyLoss())
    row, model = result(task, tmp_path, "fedavg", partition=Dirichlet(alpha=1), validation=0.25)
    assert row["test_accuracy"] == accuracy(model)
    held = torch.from_numpy(task.with_validation(0.25).validation.places)
    assert row["validation_loss"] == pytest.approx(plain(model, (X[held], Y[held])).item())


def test_a_partition_finds_the_classes_of_a_model_that_predicts_none(tmp_path):
    task = Task(model=nn.Linear(6, 6), step=lambda model, batch: F.mse_loss(model(batch[0]), batch[0]), **DATA)
    specification = specify("fedavg", partition=Dirichlet(alpha=1))
    ours, usual = (lab.prepare(specification, one).split.train for one in (task, Task(model=mlp, **DATA)))
    assert list(map(list, ours)) == list(map(list, usual))
    assert result(task, tmp_path, "fedavg", partition=Dirichlet(alpha=1))[0]["test_accuracy"] is None


def test_a_few_logits_are_not_taken_for_probabilities(tmp_path):
    data = 3 * X, (Y > 0).float()[:, None]
    fields = {"loss": nn.BCEWithLogitsLoss(), "metrics": {"auc": BinaryAUROC()}, "test_batch_size": 1}
    row, model = result(Task(model=lambda: nn.Linear(6, 1), train=data, test=data, **fields), tmp_path)
    assert row["test_auc"] == pytest.approx(roc_auc_score(data[1], model(data[0])))


def test_a_function_gets_batches_of_different_lengths_as_one(tmp_path):
    def pad(items):
        inputs, tags = zip(*items, strict=True)
        return pad_sequence(inputs, batch_first=True), pad_sequence(tags, batch_first=True, padding_value=-100)

    def right(logits, tags):
        return (logits.argmax(2) == tags)[tags >= 0].float().mean()

    items = list(zip(X[48:].split([4, 2, 9, 1]), Y[48:].split([4, 2, 9, 1]), strict=True))
    row, model = result(Task(model=mlp, train=items, test=DataLoader(items, 2), collate=pad, metrics=right), tmp_path)
    assert row["test_right"] == accuracy(model)


@pytest.mark.both_sides
def test_a_test_step_cannot_change_the_model_and_can_have_other_targets(tmp_path):
    def normed():
        return nn.Sequential(nn.BatchNorm1d(6), mlp())

    def adapting(model, batch):
        return F.mse_loss(model.train()(batch[0]), batch[1])

    tasks = Task(model=normed, **DATA), Task(model=normed, train=DATA["train"], test=(X, X[:, :3]), test_step=adapting)
    torch.testing.assert_close(*(trained(specify("fedavg"), one, tmp_path / str(id(one))) for one in tasks))


@pytest.mark.parametrize(
    "returned",
    [
        lambda total, count: (total / count).item(),
        lambda total, count: (total / count).detach(),
        lambda total, count: {"loss": total, "weight": count},
        lambda total, count: {"loss": total / count, "weight": count},
    ],
    ids=["item", "detached", "sum", "mean"],
)
def test_a_test_loss_keeps_its_weight(returned, tmp_path):
    weights = torch.tensor([1.0, 3, 20])

    def test_step(model, batch):
        each = F.cross_entropy(model(batch[0]), batch[1], weights, reduction="none")
        return returned(each.sum(), weights[batch[1]].sum())

    row, model = result(Task(model=mlp, test_step=test_step, test_batch_size=3, **DATA), tmp_path)
    assert row["test_loss"] == pytest.approx(F.cross_entropy(model(X[48:]), Y[48:], weights).item())


@pytest.mark.parametrize(
    ("pack", "unpack"),
    [
        (lambda values: [values, -values], lambda outputs: outputs[0]),
        (lambda values: (values.numpy(), values), lambda outputs: outputs[0]),
        (lambda values: {"each": values.tolist()}, lambda outputs: outputs["each"]),
        (lambda values: tuple(values.tolist()), list),
        (lambda values: values.numpy().astype(str), list),
    ],
    ids=["heads", "arrays", "nested", "tuple", "texts"],
)
def test_a_metric_gets_every_batch(pack, unpack, tmp_path):
    def test_step(model, batch):
        return {"outputs": pack(model(batch[0])[:, 0]), "targets": batch[1]}

    def total(outputs, targets):
        return sum(map(float, unpack(outputs)))

    row, model = result(Task(model=mlp, test_step=test_step, test_batch_size=5, metrics=total, **DATA), tmp_path)
    assert row["test_total"] == pytest.approx(model(X[48:])[:, 0].sum().item(), abs=1e-5)
