"""Steps, losses and metrics as people write them."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from sklearn.metrics import f1_score, roc_auc_score
from torch import nn

from both_sides import crossed, far
from manyhands import Metric, Processes, RunView, StartingPoint, Task, lab, train
from manyhands.nodes.layout import Layout
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import RunError, UserError
from own_loop import DATA, WAYS, X, Y, assert_same, classify, mlp, own_loop, specify, trained

pytestmark = pytest.mark.slow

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


def sum_with_weight(model, rows):
    return {"loss": summed(model, rows), "weight": len(rows)}


def sum_and_term(model, rows):
    outputs = model(X[rows])
    return 0.1 * (F.cross_entropy(outputs, Y[rows], reduction="sum") + outputs.square().sum())


def own_mean(model, rows):
    losses = F.cross_entropy(model(TOKENS[rows]).mT, LABELS[rows], reduction="none")
    return losses.sum() / (LABELS[rows] >= 0).sum() if rows.sum() % 2 else losses[LABELS[rows] >= 0].mean()


def adversarial(model, rows):
    """Attacks with the gradient of the inputs, which also gives one to the weights."""
    inputs = X[rows].requires_grad_()
    F.cross_entropy(model(inputs), Y[rows], reduction="sum").backward()
    model.zero_grad()
    return F.cross_entropy(model(X[rows] + 0.1 * inputs.grad), Y[rows])


def penalised(model, rows):
    inputs = X[rows].requires_grad_()
    (slope,) = torch.autograd.grad(model(inputs).sum(), inputs, create_graph=True)
    return slope.square().mean()


TEXT = {"train": (TOKENS[:48], LABELS[:48]), "test": (TOKENS[48:], LABELS[48:])}
DICTS = {name: {"tokens": tokens, "label": labels, "id": tokens[:, 0]} for name, (tokens, labels) in TEXT.items()}
ROWS = {"train": range(48), "test": range(48, 64)}
CASES = {
    "class weights": (mlp, weighted, {"loss": nn.CrossEntropyLoss(WEIGHTS), **DATA}),
    "a sum": (mlp, summed, {"loss": nn.CrossEntropyLoss(reduction="sum"), **DATA}),
    "a step with class weights": (mlp, weighted, {"step": weighted, **ROWS}),
    "a sum with a weight": (mlp, summed, {"step": sum_with_weight, **ROWS}),
    "a sum and a term": (mlp, sum_and_term, {"step": sum_and_term, **ROWS}),
    "zero_grad and backward in a step": (mlp, adversarial, {"step": adversarial, **ROWS}),
    "gradients of inputs": (mlp, penalised, {"step": penalised, **ROWS}),
    "padded tokens": (tagger, tag, TEXT),
    "a step with its weight": (tagger, tag, {"step": masked_mean, **ROWS}),
    "the model's loss": (partial(Named, with_loss), tag_named, DICTS),
    "a loss in a dict": (partial(Named, lambda logits, loss: {"loss": loss}), tag_named, DICTS),
    "a loss in a tuple": (partial(Named, lambda logits, loss: (loss, logits)), tag_named, DICTS),
    "logits in a dict": (partial(Named, lambda logits, loss: {"logits": logits}), tag_named, DICTS),
}


@pytest.mark.parametrize(("case", "way"), crossed(CASES, WAYS))
def test_accumulation_gives_the_step_and_the_test_loss_of_whole_batches(case, way, tmp_path, monkeypatch):
    build, step, fields = CASES[case]
    task = Task(model=build, **fields)
    monkeypatch.setattr("manyhands.learner.learner.Learner.tested_at_once", 5)
    found = trained(specify(way, batch_size=1, accumulate=12, epochs=1), task, tmp_path / "run")
    assert_same(
        found, own_loop(specify(way, batch_size=12, epochs=1), task, build, step, sums=case.startswith("a sum"))
    )
    saved = build()
    saved.load_state_dict(found)
    wanted = step(saved, torch.arange(48, 64)).item() / (16 if case.startswith("a sum") else 1)
    assert RunView.read(tmp_path / "run").history[-1]["test_loss"] == pytest.approx(wanted, rel=1e-5)


def test_accumulation_on_real_processes(tmp_path):
    task = Task(model=partial(Named, with_loss), **DICTS)
    found = trained(specify("all-reduce", batch_size=1, accumulate=12, cluster=Processes()), task, tmp_path / "run")
    assert_same(found, own_loop(specify("all-reduce", batch_size=12), task, task.model, tag_named))


def test_a_sum_is_reported_per_sample_in_training_too(tmp_path):
    task = Task(model=mlp, train=DATA["train"], test=DATA["train"], loss=nn.CrossEntropyLoss(reduction="sum"))
    row = RunView.read(train(specify(lr=1e-9), task=task, out=tmp_path / "run")).history[-1]
    assert row["train_loss"] == pytest.approx(row["test_loss"], rel=1e-5)


def test_a_mean_of_ones_own_counts_its_tokens(tmp_path):
    task = Task(model=tagger, step=own_mean, **ROWS)
    found = trained(specify(batch_size=3, accumulate=4), task, tmp_path / "run")
    assert_same(found, own_loop(specify(batch_size=12), task, tagger, tag))


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.head, self.other, self.body = nn.Linear(8, 3), nn.Linear(8, 3), nn.Linear(6, 8)

    def forward(self, x, mask=None):
        other = self.other(hidden := self.body(x).tanh())
        return self.head(hidden), other, hidden.square().mean()


def test_a_scalar_of_a_model_without_targets_is_not_the_loss(tmp_path):
    data = {name: {"x": x, "attention_mask": x, "labels": y} for name, (x, y) in DATA.items()}
    task = Task(model=TwoHeads, **data)
    wanted = own_loop(specify(), task, TwoHeads, lambda model, rows: F.cross_entropy(model(X[rows])[0], Y[rows]))
    assert_same(trained(specify(), task, tmp_path / "run"), wanted)
    (note,) = RunView.read(tmp_path / "run").record["warnings"]
    assert "does not get 'attention_mask'" in note


def test_no_accuracy_comes_from_an_auxiliary_head():
    def step(model, rows):
        main, other, _ = model(X[rows])
        return main.logsumexp(1).mean() + F.cross_entropy(other, Y[rows])

    assert [metric.name for metric in lab.prepare(specify(), Task(model=TwoHeads, step=step, **ROWS)).task.metrics] == [
        "loss"
    ]


def test_the_last_layer_is_the_one_that_computes_last():
    learner = Runtime(lab.prepare(specify("moon"), Task(model=TwoHeads, **DATA))).make_learner()
    hidden = learner.module.body(X[:4]).tanh()
    learner.bind(learner.initial_weights)
    torch.testing.assert_close(learner.representation(learner.initial_weights, (X[:4], Y[:4])), hidden)
    assert Layout.of(learner.module).linears[-1] == (range(27),)


@pytest.mark.both_sides
def test_a_model_that_scales_bytes_itself_gets_them(tmp_path):
    class Scaling(nn.Linear):
        def forward(self, x):
            return super().forward(x.float() / 255)

    pixels, build = (X.sigmoid() * 255).byte(), partial(Scaling, 6, 3)
    task = Task(model=build, train=(pixels[:48], Y[:48]), test=(pixels[48:], Y[48:]))
    wanted = own_loop(specify(), task, build, lambda model, rows: F.cross_entropy(model(pixels[rows]), Y[rows]))
    assert_same(trained(specify(), task, tmp_path / "run"), wanted)


def test_which_values_of_a_metric_are_better():
    metrics = {
        "mae": lambda outputs, targets: 1.0,
        "spread": F.cross_entropy,
        "top": auc,
        "odd": lambda outputs, targets: 1.0,
    }
    task = Task(model=mlp, metrics=metrics, **DATA)
    assert [metric.higher_is_better for metric in task.metrics] == [False, False, True, True]
    with pytest.raises(UserError, match="cannot tell whether a higher 'odd' is better"):
        lab.prepare(specify(validation=0.2, keep="best"), replace(task, metrics=task.metrics[3:]))


@pytest.mark.both_sides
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
    assert run.history[-1]["test_auc"] == pytest.approx(auc(outputs, MANY[1]), abs=3e-5)  # rounding can swap a pair
    assert run.history[-1]["test_worst_error"] == pytest.approx(worst_error(outputs, MANY[1]).item())
    assert [metric["higher_is_better"] for metric in run.record["metrics"]] == [True, False]
    assert lab.evaluate(tmp_path / "run", task=task).to_json()["metrics"] == pytest.approx(run.evaluation["metrics"])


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
    monkeypatch.setattr("manyhands.learner.inspection.outputs.EVALUATED_BYTES", 3 * 4 * 7 * 10)
    experiment, sizes = lab.prepare(specify(), Task(model=tagger, **TEXT)), []
    learner = Runtime(experiment).make_learner()
    learner.module.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    loss = learner.evaluate(learner.initial_weights, experiment.task.test).loss
    assert sizes == [3] * 5 + [1]
    assert loss == pytest.approx(tag(learner.module, torch.arange(48, 64)).item())


@pytest.mark.parametrize("way", ["single", far("fedavg")])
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


@pytest.mark.parametrize("how", ["forward", "update"])
def test_a_lightning_module_that_logs_objects_has_its_accuracy(how, tmp_path):
    import lightning
    from torchmetrics import MeanMetric

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers, self.mean = mlp(), MeanMetric()

        def training_step(self, batch, batch_idx):
            return F.cross_entropy(self.layers(batch[0]), batch[1])

        def validation_step(self, batch, batch_idx):
            getattr(self.mean, how)(self.training_step(batch, batch_idx))
            self.log("val/loss", self.mean)

    labels = X[:, :3].argmax(1)
    task = Task(model=Classifier, train=(X[:48], labels[:48]), test=(X[48:], labels[48:]), test_batch_size=5)
    module = Classifier()
    module.load_state_dict(trained(specify("single"), task, tmp_path))
    row, logits = RunView.read(tmp_path).history[-1], module.layers(X[48:]).detach()
    assert row["test_accuracy"] == pytest.approx(float((logits.argmax(1) == labels[48:]).float().mean()))
    assert row["test_loss"] == pytest.approx(float(F.cross_entropy(logits, labels[48:])))


def test_the_result_of_a_lightning_trainer(tmp_path):
    import lightning

    class WarmingUp(lightning.LightningModule):
        def setup(self, stage):
            if not hasattr(self, "layers"):
                self.layers = mlp()

        def training_step(self, batch, batch_idx):
            return (1 + self.current_epoch + 0.1 * self.global_step) * F.cross_entropy(self.layers(-batch[0]), batch[1])

        def validation_step(self, batch, batch_idx):
            self.log("val_loss", F.cross_entropy(self.layers(batch[0]), batch[1]))

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, self.trainer.estimated_stepping_batches)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    task, specification = Task(model=WarmingUp, **DATA), specify(batch_size=48, epochs=4)
    (own := WarmingUp()).setup("fit")
    own.load_state_dict(StartingPoint(specification, task).model.state_dict())
    silent = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*DATA["train"]), 48)
    lightning.Trainer(max_epochs=4, accelerator="cpu", **silent).fit(own, loader)
    assert_same(trained(specification, task, tmp_path / "run"), own.state_dict())
    accuracy = (own.layers(X[48:]).argmax(1) == Y[48:]).float().mean()
    assert RunView.read(tmp_path / "run").history[-1]["test_accuracy"] == pytest.approx(accuracy)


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
        ({"model": OTHER, "loss": lambda outputs, _: outputs.sum() + OTHER[0].weight.norm()}, "workers train copies"),
        ({"metrics": (lambda outputs, targets: outputs,)}, "'metric' must give one number"),
        ({"metrics": {"accuracy": lambda outputs, targets: 72.0}}, "must be from 0 to 1, not 72"),
        ({"statistics": "nope"}, "no buffer or frozen parameter 'nope'"),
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


class Constant(nn.Module):
    def __init__(self):
        super().__init__()
        self.level = nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return self.level.expand(len(x))


@pytest.mark.both_sides
def test_outputs_that_are_a_view_of_a_parameter_are_evaluated(tmp_path):
    def mean_error(outputs, targets):
        return outputs.numpy().mean()

    data = X, torch.zeros(len(X))
    task = Task(model=Constant, train=data, test=data, loss=lambda outputs, _: outputs, metrics=(mean_error,))
    run = train(specify("fedavg"), task=task, out=tmp_path / "run")
    last = RunView.read(run).history[-1]
    assert last["test_loss"] < 0
    assert last["test_mean_error"] == pytest.approx(last["test_loss"])
