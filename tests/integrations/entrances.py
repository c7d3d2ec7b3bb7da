"""Small trainings in each library, for two hosts. Without a strategy, they use the library's DDP."""

import io
from contextlib import redirect_stderr, suppress
from copy import deepcopy
from functools import partial
from unittest.mock import patch

import accelerate
import lightning
import torch
import transformers
from schedulefree import AdamWScheduleFree
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from manyhands import UserError, distribute
from manyhands.integrations.accelerate import Accelerator
from manyhands.integrations.lightning import Strategy
from manyhands.integrations.transformers import Trainer
from manyhands.scripts.distribute.job import ScriptJob
from script_defaults import default_dtype

ROWS = [{"x": x, "labels": x.sum()} for x in torch.randn(24, 4, generator=torch.Generator().manual_seed(0))]
DILOCO = "diloco:period=2"
sgd = partial(torch.optim.SGD, lr=0.05)


class Model(lightning.LightningModule):
    """``on_call``: gets the model before each forward pass."""

    def __init__(self, on_call=lambda model: None, optimize=sgd):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.on_call, self.optimize, self.calls = nn.Linear(4, 1), on_call, optimize, 0

    def forward(self, x, labels):
        self.calls += 1
        self.on_call(self)
        return {"loss": (self.layer(x)[:, 0] - labels).square().mean()}

    def training_step(self, batch, _):
        return self(**batch)["loss"]

    def configure_optimizers(self):
        return self.optimize(self.parameters())

    @property
    def weights(self):
        return parameters_to_vector(self.parameters())


def with_trainer(model, strategy, callbacks=None, **options):
    """Each of these three returns a function that trains."""
    usual = {"use_cpu": True, "max_steps": 6, "per_device_train_batch_size": 2, "lr_scheduler_type": "constant"}
    args = transformers.TrainingArguments("out", save_strategy="no", disable_tqdm=True, **usual, **options)
    kind = partial(Trainer, strategy=strategy) if strategy else transformers.Trainer
    optimizers = model.configure_optimizers(), None
    return kind(model, args, train_dataset=ROWS, eval_dataset=ROWS, optimizers=optimizers, callbacks=callbacks).train


def with_lightning(model, strategy, callbacks=None, **options):
    trainer = lightning.Trainer(
        strategy=Strategy(strategy, **options) if strategy else "ddp",
        accelerator="cpu",
        num_nodes=2,
        max_steps=6,
        default_root_dir="out",
        barebones=True,
        callbacks=callbacks,
    )
    return partial(trainer.fit, model, DataLoader(ROWS, 2))


def with_accelerate(model, strategy, **options):
    kind = partial(Accelerator, strategy=strategy) if strategy else accelerate.Accelerator
    accelerator = kind(cpu=True, project_dir="out", **options)

    def train():
        net, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), DataLoader(ROWS, 2))
        for batch in loader:
            with accelerator.accumulate(net):
                accelerator.backward(net(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
        if strategy:
            accelerator.run.finish()

    return train


def prune(model):
    if model.calls == 3:
        raise LookupError


def after_exceptions(library):
    """A new trainer follows the first exception, and the same one the second."""

    def search(strategy):
        for _ in range(2):
            train = globals()[f"with_{library}"](model := Model(prune), strategy)
            with suppress(LookupError):
                train()
        train()
        return model.weights

    return search("all-reduce"), search(None)


def trained(library, model, strategy, **options):
    library(model, strategy, **options)()
    return model.weights


def sync_each_batch():
    plugin = accelerate.utils.GradientAccumulationPlugin(num_steps=2, sync_each_batch=True)
    strategies = "all-reduce:compression=top-k:1.0", None
    return [trained(with_accelerate, Model(), one, gradient_accumulation_plugin=plugin) for one in strategies]


def default_type(library):
    """The weights with bfloat16 as the default type, and without."""
    train = partial(trained, globals()[f"with_{library}"], strategy="diloco:period=2,compression=qsgd:7")
    model = Model()
    with default_dtype(torch.bfloat16):
        weights = train(model)
    return weights, train(Model())


def schedule_free():
    options = {"eval_strategy": "steps", "eval_steps": 2}
    return [trained(with_trainer, Model(optimize=AdamWScheduleFree), one, **options) for one in ("all-reduce", None)]


def fabric():
    """As the manual shows it."""
    fabric = lightning.Fabric(accelerator="cpu", strategy="ddp", num_nodes=2)
    fabric.launch()

    def train(strategy):
        model = fabric.to_device(Model())
        optimizer = model.configure_optimizers()
        run = strategy and distribute(model, optimizer, strategy)
        net, optimizer = (run.model, optimizer) if run else fabric.setup(model, optimizer)
        for batch in fabric.setup_dataloaders(DataLoader(ROWS, 2)):
            optimizer.zero_grad()
            with fabric.autocast():
                loss = net(**batch)["loss"]
            fabric.backward(loss)
            optimizer.step()
        if run:
            run.finish()
        return model.weights

    return train("all-reduce"), train(None)


class SwapsAtTheEnd(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, model, **_):
        self.shadow = model.layer.weight.detach().clone()

    def on_train_end(self, args, state, control, model, **_):
        model.layer.weight.data.copy_(self.shadow)


class MovingAverage(lightning.Callback):
    """Swaps it in at these ``hooks``."""

    def __init__(self, *hooks):
        self.average = None
        for hook in hooks:
            setattr(self, hook, self.store if hook == "on_save_checkpoint" else self.swap)

    def on_train_batch_end(self, trainer, module, *_):
        now = module.state_dict()
        self.average = {name: 0.8 * old + 0.2 * now[name] for name, old in (self.average or now).items()}

    def swap(self, trainer, module):
        now = deepcopy(module.state_dict())
        module.load_state_dict(self.average)
        self.average = now

    def store(self, trainer, module, checkpoint):
        checkpoint["state_dict"] = self.average


def with_moving_average(model, strategy, hooks):
    model.validation_step = lambda *_: None
    options = {"accelerator": "cpu", "num_nodes": 2, "max_epochs": 1, "num_sanity_val_steps": 0, "logger": False}
    trainer = lightning.Trainer(strategy=Strategy(strategy), callbacks=[MovingAverage(*hooks)], **options)
    return partial(trainer.fit, model, DataLoader(ROWS, 2), DataLoader(ROWS, 12))


def moving_averages():
    """The messages of callbacks that must be refused, and of those that must not."""
    validation = "on_validation_start", "on_validation_end"
    refused = validation, ("on_validation_epoch_start", "on_validation_epoch_end"), ("on_save_checkpoint",)
    allowed = {"all-reduce": (*validation, "on_save_checkpoint", "on_train_end"), DILOCO: ()}
    return (
        [said(with_moving_average, Model(), DILOCO, hooks=hooks) for hooks in refused],
        [said(with_moving_average, Model(), strategy, hooks=hooks) for strategy, hooks in allowed.items()],
    )


def average_at_the_end():
    """The weights if a callback swaps it in, and the mean of the unequal workers' averages."""
    weight = 1 + 2 * torch.distributed.get_rank()
    swapped = trained(with_lightning, Model(), DILOCO, callbacks=[MovingAverage("on_train_end")], weight=weight)
    trained(with_lightning, Model(), DILOCO, callbacks=[kept := MovingAverage()], weight=weight)
    torch.distributed.all_reduce(mean := parameters_to_vector(kept.average.values()) * weight / 4)
    return swapped, mean


def meetings_in_saves():
    """How often all ranks meet in the first ``save_state`` and ``run.save``, with one rank in a worker and with two."""
    counts = []
    for ranks_per_worker in (1, 2):
        accelerator = Accelerator(cpu=True, strategy=DILOCO, ranks_per_worker=ranks_per_worker)
        net, optimizer = accelerator.prepare(model := Model(), model.configure_optimizers())
        accelerator.backward(net(ROWS[0]["x"][None], torch.distributed.get_rank())["loss"])
        optimizer.step()
        for name, save in (("library", accelerator.save_state), ("script", accelerator.run.save)):
            with patch.object(ScriptJob.current, "gather", wraps=ScriptJob.current.gather) as gather:
                save(f"{name}-{ranks_per_worker}")
            counts.append(gather.call_count)
        accelerator.run.finish()
    return counts


class LateFinder(lightning.pytorch.callbacks.LearningRateFinder):
    def on_fit_start(self, *_):
        pass

    def on_train_batch_start(self, trainer, module, batch, number):
        if number == 2:
            self.lr_find(trainer, module)


def said(library, model, strategy, **options):
    with redirect_stderr(io.StringIO()) as printed:
        try:
            trained(library, model, strategy, **options)
        except UserError as error:
            return str(error)
    return printed.getvalue()


def thawing():
    model = Model(lambda model: model.requires_grad_())
    model.layer.bias.requires_grad_(False)
    return model


def mistakes():
    """The messages, by the words that they must have."""
    weight = 1 + torch.distributed.get_rank()
    return {
        "`optimizers`": said(with_trainer, Model(optimize=AdamWScheduleFree), DILOCO),
        "`configure_optimizers`": said(with_lightning, Model(optimize=AdamWScheduleFree), DILOCO),
        "accelerator.prepare() another": said(with_accelerate, Model(optimize=AdamWScheduleFree), DILOCO),
        "trainer.train()": said(with_trainer, thawing(), DILOCO),
        "trainer.fit()": said(with_lightning, thawing(), DILOCO),
        "give Accelerator `steps`": said(with_accelerate, Model(), "post-local-sgd:period=2"),
        "a callback has replaced": said(with_trainer, Model(), DILOCO, callbacks=[SwapsAtTheEnd]),
        "search in `on_fit_start`": said(with_lightning, Model(), DILOCO, callbacks=[LateFinder(update_attr=False)]),
        "the `steps` of Accelerator": said(with_accelerate, Model(), DILOCO, steps=3),
        "a DistributedSampler divides": said(with_lightning, Model(), DILOCO, weight=weight),
        "accelerator.prepare() divides": said(with_accelerate, Model(), DILOCO, weight=weight),
    }
