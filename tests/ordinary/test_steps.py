"""Steps, losses and metrics as people write them."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from own_loop import DATA, WAYS, X, Y, assert_same, classify, mlp, own_loop, specify, trained
from sklearn.metrics import f1_score, roc_auc_score
from torch import nn

from manyhands import Metric, Processes, RunView, Task, lab, train
from manyhands.errors import RunError, UserError

WEIGHTS = torch.tensor([1.0, 2.0, 10.0])
_generator = torch.Generator().manual_seed(1)
TOKENS = torch.randint(10, (64, 7), generator=_generator)
LABELS = torch.where(torch.arange(7) < torch.arange(64)[:, None] % 8, (TOKENS + 1) % 10, -100)
"""0 to 7 tokens of each row count"""


def tagger():
    return nn.Sequential(nn.Embedding(10, 8), nn.Tanh(), nn.Linear(8, 10))


def tag(model, rows):
    return F.cross_entropy(model(TOKENS[rows]).transpose(1, 2), LABELS[rows])


class Named(nn.Module):
    def __init__(self, returns):
        super().__init__()
        self.layers, self.returns = tagger(), returns

    def forward(self, tokens, labels=None):
        logits = self.layers(tokens)
        return self.returns(logits, None if labels is None else F.cross_entropy(logits.transpose(1, 2), labels))


def tag_named(model, rows):
    return tag(model.layers, rows)


def with_loss(logits, loss):
    return SimpleNamespace(logits=logits, loss=loss)


def masked_mean(model, rows):
    losses, counted = F.cross_entropy(model(TOKENS[rows]).mT, LABELS[rows], reduction="none"), (LABELS[rows] >= 0).sum()
    return {"loss": losses.sum() / counted.clamp(min=1), "weight": counted}


def weighted(model, rows):
    return F.cross_entropy(model(X[rows]), Y[rows], WEIGHTS)


def summed(model, rows):
    return F.cross_entropy(model(X[rows]), Y[rows], reduction="sum")


TEXT = {"train": (TOKENS[:48], LABELS[:48]), "test": (TOKENS[48:], LABELS[48:])}
DICTS = {name: {"tokens": tokens, "label": labels, "id": tokens[:, 0]} for name, (tokens, labels) in TEXT.items()}
ROWS = {"train": range(48), "test": range(48, 64)}
CASES = {
    "class weights": (mlp, weighted, {"loss": nn.CrossEntropyLoss(WEIGHTS), **DATA}),
    "a sum": (mlp, summed, {"loss": nn.CrossEntropyLoss(reduction="sum"), **DATA}),
    "a step with class weights": (mlp, weighted, {"step": weighted, **ROWS}),
    "padded tokens": (tagger, tag, TEXT),
    "a step with its weight": (tagger, tag, {"step": masked_mean, **ROWS}),
    "the model's loss": (partial(Named, with_loss), tag_named, DICTS),
    "a loss in a dict": (partial(Named, lambda logits, loss: {"loss": loss}), tag_named, DICTS),
    "a loss in a tuple": (partial(Named, lambda logits, loss: (loss, logits)), tag_named, DICTS),
    "logits in a dict": (partial(Named, lambda logits, loss: {"logits": logits}), tag_named, DICTS),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("case", CASES)
def test_accumulation_gives_the_step_and_the_test_loss_of_whole_batches(case, way, tmp_path, monkeypatch):
    build, step, fields = CASES[case]
    task = Task(model=build, **fields)
    monkeypatch.setattr("manyhands.clusters.evaluator.AT_ONCE", 5)
    found = trained(specify(way, batch_size=1, accumulate=12), task, tmp_path / "run")
    assert_same(found, own_loop(specify(way, batch_size=12), task, build, step))
    saved = build()
    saved.load_state_dict(found)
    wanted = step(saved, torch.arange(48, 64)).item() / (16 if case == "a sum" else 1)
    assert RunView.read(tmp_path / "run").history[-1]["test_loss"] == pytest.approx(wanted, rel=1e-5)


@pytest.mark.slow
def test_accumulation_on_real_processes(tmp_path):
    task = Task(model=partial(Named, with_loss), **DICTS)
    found = trained(specify("all-reduce", batch_size=1, accumulate=12, cluster=Processes()), task, tmp_path / "run")
    assert_same(found, own_loop(specify("all-reduce", batch_size=12), task, task.model, tag_named))


def test_segmentation_has_the_accuracy_of_its_pixels(tmp_path):
    images = torch.rand(64, 3, 3, 3, generator=torch.Generator().manual_seed(0))
    masks = images.argmax(1).index_fill(1, torch.tensor([0]), -100)
    build = partial(nn.Conv2d, 3, 3, 1)
    task = Task(model=build, train=(images[:48], masks[:48]), test=(images[48:], masks[48:]))
    found = trained(specify("fedavg"), task, tmp_path / "run")
    assert_same(
        found,
        own_loop(specify("fedavg"), task, build, lambda net, rows: F.cross_entropy(net(images[rows]), masks[rows])),
    )
    right = F.conv2d(images[48:], found["weight"], found["bias"]).argmax(1) == masks[48:]
    assert RunView.read(tmp_path / "run").history[-1]["test_accuracy"] == pytest.approx(right[:, 1:].float().mean())


def test_a_step_has_the_accuracy_of_what_it_compares(tmp_path):
    runs = [
        RunView.read(train(specify(kernels="torch"), task=task, out=tmp_path / str(number)))
        for number, task in enumerate([Task(model=mlp, step=classify, **ROWS), Task(model=mlp, **DATA)])
    ]
    assert runs[0].evaluation["confusion"] == runs[1].evaluation["confusion"]


def auc(outputs, targets):
    return roc_auc_score(targets, outputs.softmax(1), multi_class="ovr", labels=[0, 1, 2])


def worst_error(outputs, targets):
    return (1 - outputs.softmax(1).gather(1, targets[:, None])).max()


MANY = torch.randn(250, 6, generator=_generator), torch.arange(250) % 3


@pytest.mark.parametrize("real", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_metrics_of_all_outputs(real, tmp_path):
    task = Task(model=mlp, train=DATA["train"], test=MANY, metrics=(auc, worst_error))
    found = trained(specify("all-reduce", **{"cluster": Processes()} if real else {}), task, tmp_path / "run")
    (saved := mlp()).load_state_dict(found)
    run, outputs = RunView.read(tmp_path / "run"), saved(MANY[0]).detach()
    assert run.history[-1]["test_auc"] == pytest.approx(auc(outputs, MANY[1]))
    assert run.history[-1]["test_worst_error"] == pytest.approx(worst_error(outputs, MANY[1]).item())
    assert [metric["higher_is_better"] for metric in run.record["metrics"]] == [True, False]
    assert lab.evaluate(tmp_path / "run", task=task).to_json()["metrics"] == pytest.approx(run.evaluation["metrics"])


@pytest.mark.slow
def test_torchmetrics_agree_with_scikit_learn(tmp_path):
    from torchmetrics.classification import BinaryAUROC, BinaryF1Score

    inputs, targets = MANY[0], (MANY[0][:, 0] + MANY[0][:, 1] ** 2 > 1).float()[:, None]
    build, metrics = partial(nn.Linear, 6, 1), (BinaryAUROC(), Metric(name="f1", of=BinaryF1Score()))
    task = Task(
        model=build, train=(inputs, targets), test=(inputs, targets), loss=nn.BCEWithLogitsLoss(), metrics=metrics
    )
    found = trained(specify("fedavg"), task, tmp_path / "run")
    logits, row = F.linear(inputs, found["weight"], found["bias"]), RunView.read(tmp_path / "run").history[-1]
    assert row["test_binary_auroc"] == pytest.approx(roc_auc_score(targets, logits))
    assert row["test_f1"] == pytest.approx(f1_score(targets, logits > 0))


def test_evaluation_takes_batches_that_fit(monkeypatch):
    monkeypatch.setattr("manyhands.training.trial.EVALUATED_BYTES", 3 * 4 * 7 * 10)
    experiment, sizes = lab.prepare(specify(), Task(model=tagger, **TEXT)), []
    learner = experiment.make_learner()
    learner.module.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    loss = learner.evaluate(learner.initial_weights, experiment.task.test).loss
    assert sizes == [3] * 5 + [1]
    assert loss == pytest.approx(tag(learner.module, torch.arange(48, 64)).item())


@pytest.mark.slow
@pytest.mark.parametrize("way", ["single", "fedavg"])
def test_a_lightning_module(way, tmp_path):
    import lightning

    def adam(model):
        return torch.optim.Adam(model.parameters(), lr=0.02)

    halving = partial(torch.optim.lr_scheduler.StepLR, step_size=1, gamma=0.5)

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = mlp()

        def training_step(self, batch, batch_idx):
            self.log("loss", loss := F.huber_loss(self.layers(batch[0]), batch[1]))
            return {"loss": loss}

        def configure_optimizers(self):
            return [optimizer := adam(self)], [halving(optimizer)]

        def on_train_epoch_end(self):
            pass

    def step(model, rows):
        return F.huber_loss(model.layers(X[rows]), X[rows, :3])

    task = Task(model=Regression(), train=(X[:48], X[:48, :3]), test=(X[48:], X[48:, :3]))
    wanted = own_loop(specify(way), task, Regression, step, adam, halving, by_epoch=True)
    assert_same(trained(specify(way), task, tmp_path / "run"), wanted)
    (note,) = RunView.read(tmp_path / "run").record["warnings"]
    assert note.endswith("does not call on_train_epoch_end of Regression")


OTHER = mlp()


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"step": lambda model, batch: model(batch[0])}, r"must return the loss of the batch, .* not shape \[2, 3\]"),
        (
            {"step": lambda model, batch: batch["x"]},
            r"step of .* does not take a batch of shape \[2, 6\].*test_steps.py",
        ),
        ({"step": lambda model, batch: OTHER(batch[0]).sum()}, "a parameter of shape .* that is not in the model"),
        ({"step": lambda model, batch: model(batch[0]).sum(), "metrics": (auc,)}, "'auc' needs outputs and targets"),
        ({"step": classify, "loss": F.cross_entropy}, "give step= or loss=, not both"),
        ({"loss": nn.CrossEntropyLoss}, "loss= must be a function of .* not <class"),
        ({"loss": nn.AdaptiveLogSoftmaxWithLoss(8, 3, [1])}, "the loss has trainable parameters"),
        ({"metrics": (f1_score,)}, "'f1 score' takes the targets first"),
        (
            {"model": partial(nn.Linear, 6, 1), "train": (X, X[:, 0]), "test": (X, X[:, 0]), "loss": nn.MSELoss()},
            "compares each sample with all others",
        ),
    ],
)
def test_mistakes_take_one_line(fields, message, tmp_path):
    with pytest.raises(UserError, match=message):
        train(specify(), task=Task(**{"model": mlp, **DATA} | fields), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_a_later_failure_names_the_samples_and_the_line(tmp_path):
    def step(model, rows):
        assert 29 not in rows, "no label"
        return classify(model, rows)

    with pytest.raises(
        RunError, match=r"worker 0 fails .*samples .*29.*AssertionError: no label .*test_steps.py, line"
    ):
        train(specify(), task=Task(model=mlp, step=step, **ROWS), out=tmp_path / "run")
