"""Trainings in each library with a strategy, with its DDP, and by hand: ``torchrun … programs.py FOLDER PART``.

Each has two epochs of five batches, accumulates two, clips, and is evaluated and saved within a period. The part
``first`` ends with a training that is killed. ``second`` kills those of the other libraries, and resumes all.
"""

import copy
import io
import multiprocessing
import os
import signal
import sys
from contextlib import nullcontext, redirect_stderr
from pathlib import Path

import accelerate
import lightning
import peft
import torch
import torch.distributed as dist
import torch.nn.functional as F
import transformers
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

from manyhands import UserError
from manyhands.integrations.accelerate import Accelerator
from manyhands.integrations.lightning import Strategy
from manyhands.integrations.transformers import TrainerMixin

sys.path.insert(0, str(Path(__file__).parents[1]))
from own_loop_by_hand import ByHand, average

STEPS, SAVED_AT, CLIP = 6, 3, 0.3
STRATEGIES = ("local-sgd:period=2", "diloco:period=2", "gossip")
RESUMED = "diloco:period=2"
CODED = "all-reduce:compression=eden:2"
"""These models are so small that its hook sends all tensors exactly."""


def flat(model):
    return parameters_to_vector(one for one in model.parameters() if one.requires_grad).detach().clone()


def batch_size():
    """Two and four ranks take five batches in an epoch."""
    return 2 if dist.get_world_size() == 4 else 4


def die(*_, **__):
    dist.barrier()
    os.kill(os.getpid(), signal.SIGKILL)


def sgd(model):
    return torch.optim.SGD([one for one in model.parameters() if one.requires_grad], 0.2, momentum=0.5)


def by_hand(library, strategy, batches, **options):
    """The workers' mean at the end and at the checkpoint, and the loss of the latter."""
    model, mean = library.model(), library.model()
    optimizer, hand = sgd(model), ByHand(model, strategy, STEPS, **options)
    groups = [batches[first : first + 5][at : at + 2] for first in (0, 5) for at in (0, 2, 4)]
    for step, group in enumerate(groups, 1):
        optimizer.zero_grad()
        library.loss(model, group).backward()
        hand.after_backward()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        with hand.step():
            optimizer.step()
        if step == SAVED_AT:
            mean.load_state_dict(model.state_dict())
            average(mean.parameters(), share=hand.share)
    average(model.parameters(), share=hand.share)
    return {"end": flat(model), "saved": flat(mean), "score": library.score(mean)}


class Classifier:
    inputs = torch.randn(56, 6, generator=torch.Generator().manual_seed(1))
    labels = inputs[:, :3].argmax(1)
    train, test = TensorDataset(inputs[:40], labels[:40]), TensorDataset(inputs[40:], labels[40:])

    def model(self):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))

    def loss(self, model, group):
        return sum(F.cross_entropy(model(x), y) for x, y in group) / 2

    def score(self, model):
        return F.cross_entropy(model(self.inputs[40:]), self.labels[40:]).item()

    def with_weights(self, state):
        (model := self.model()).load_state_dict({name.removeprefix("net."): one for name, one in state.items()})
        return model


class WithLightning(Classifier):
    def fit(
        self,
        strategy,
        folder,
        *,
        resume=None,
        mixed=False,
        manual=False,
        callbacks=(),
        grows=False,
        ours=None,
        steps=-1,
    ):
        net, self.batches, scores = self.model(), [], {}
        batches, train = self.batches, self.train

        class Module(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.net, self.automatic_optimization = net, not manual

            def training_step(self, batch, _):
                batches.append(batch)
                return F.cross_entropy(self.net(batch[0]), batch[1])

            def validation_step(self, batch, _):
                self.log("val_loss", F.cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

            def on_validation_end(self):
                scores[self.global_step] = self.trainer.callback_metrics["val_loss"].item()

            def train_dataloader(self):
                return DataLoader(train, 2 if grows and self.current_epoch else batch_size(), shuffle=True)

            def configure_optimizers(self):
                return sgd(self)

        self.trainer = lightning.Trainer(
            strategy=Strategy(strategy, **ours or {}) if strategy else "ddp",
            accelerator="cpu",
            devices=dist.get_world_size(),
            max_epochs=2,
            max_steps=steps,
            precision="bf16-mixed" if mixed else 32,
            callbacks=[lightning.pytorch.callbacks.ModelCheckpoint(folder, "{step}", save_top_k=-1), *callbacks],
            default_root_dir=folder,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            **({} if manual else {"accumulate_grad_batches": 2, "gradient_clip_val": CLIP}),
            reload_dataloaders_every_n_epochs=int(grows),
        )
        self.trainer.fit(
            Module(),
            val_dataloaders=DataLoader(self.test, 8),
            ckpt_path=resume and resume / f"step={SAVED_AT}.ckpt",
        )
        saved = torch.load((resume or folder) / f"step={SAVED_AT}.ckpt")["state_dict"]
        return {"end": flat(net), "saved": flat(self.with_weights(saved)), "score": scores.get(SAVED_AT)}


class WithAccelerate(Classifier):
    def fit(self, strategy, folder, *, resume=None, mixed=False, careless=False, ours=None, dies=False):
        accelerate.state.AcceleratorState._reset_state()  # or the precision could not change
        options = {"cpu": True, "gradient_accumulation_steps": 2, "mixed_precision": "bf16" if mixed else "no"}
        if strategy:
            accelerator = Accelerator(strategy=strategy, steps=STEPS, project_dir=folder, **options, **ours or {})
        else:
            accelerator = accelerate.Accelerator(**options)
        model, self.batches, score = self.model(), [], None
        model, optimizer, loader = accelerator.prepare(model, sgd(model), DataLoader(self.train, batch_size()))
        if resume:
            accelerator.load_state(resume / "saved")
        for epoch in range(1 if resume else 0, 2):
            for x, y in loader:
                self.batches.append((x, y))
                if dies and len(self.batches) == 9:
                    die()
                with accelerator.accumulate(model.train()):
                    accelerator.backward(F.cross_entropy(model(x), y))
                    if accelerator.sync_gradients:
                        accelerator.clip_grad_norm_(model.parameters(), CLIP)
                    optimizer.step()
                    optimizer.zero_grad()
            if epoch == 0:
                with accelerator.run.averaged() if strategy and not careless else nullcontext(), torch.no_grad():
                    score = accelerator.gather(torch.tensor([self.score(model.eval())])).mean().item()
                    self.exported = flat(self.with_weights(copy.deepcopy(accelerator.get_state_dict(model))))
                if strategy:
                    self.score(copy.deepcopy(model))  # as for a moving average, which needs no warning
                accelerator.save_state(folder / "saved")
        if strategy:
            accelerator.run.finish()
        saved = load_file((resume or folder) / "saved" / "model.safetensors")
        return {"end": flat(model), "saved": flat(self.with_weights(saved)), "score": score}


class Noting(transformers.Trainer):
    """Stands for the trainers of TRL, which derive from Trainer too."""

    def training_step(self, model, inputs, *rest):
        self.batches.append(dict(inputs))
        return super().training_step(model, inputs, *rest)


class Mixed(TrainerMixin, Noting):
    pass


class OwnEvaluation(Mixed):
    """As in the example of transformers for question answering."""

    def evaluate(self, *_, **__):
        scores = self.evaluation_loop(self.get_eval_dataloader(), "Evaluation", prediction_loss_only=True).metrics
        self.log(scores)
        self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, scores)
        return scores


class OwnLoader(Mixed):
    """Its batches stay equal whatever the ``weight``."""

    def get_train_dataloader(self):
        return super().get_train_dataloader()


class OwnOptimizer(Mixed):
    def create_optimizer(self, *_):
        self.optimizer = sgd(self.model)
        return self.optimizer


class ScheduleFree(torch.optim.SGD):
    def train(self):
        pass

    def eval(self):
        pass


class WithTrainer:
    """LoRA on a Llama, with texts of different lengths."""

    tokens = torch.randint(2, 16, (56, 8), generator=torch.Generator().manual_seed(1))

    def base(self):
        torch.manual_seed(0)
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, initializer_range=0.3, **sizes))

    def model(self):
        return peft.get_peft_model(self.base(), peft.LoraConfig(r=2, task_type="CAUSAL_LM"))

    def loss(self, model, group):
        logits = torch.cat([model(input_ids=batch["input_ids"]).logits[:, :-1] for batch in group])
        return F.cross_entropy(logits.flatten(0, 1), torch.cat([batch["labels"][:, 1:] for batch in group]).flatten())

    def score(self, model):
        return model(input_ids=self.tokens[40:], labels=self.tokens[40:]).loss.item()

    def saved(self, folder):
        return flat(peft.PeftModel.from_pretrained(self.base(), folder, is_trainable=True))

    def fit(
        self,
        strategy,
        folder,
        *,
        resume=None,
        mixed=False,
        callbacks=None,
        kind=Mixed,
        optimizer=sgd,
        ours=None,
        **options,
    ):
        labels = self.tokens.index_fill(1, torch.tensor(0), -100)  # transformers 5.0 would count the first token
        rows = [{"input_ids": row, "labels": own} for row, own in zip(self.tokens, labels, strict=True)]
        for number, row in enumerate(rows[:40]):
            row["labels"][3 + number % 5 :] = -100
        usual = {"num_train_epochs": 2, "per_device_train_batch_size": batch_size(), "gradient_accumulation_steps": 2}
        usual |= {"max_grad_norm": CLIP, "lr_scheduler_type": "constant", "bf16": mixed}
        usual |= {"eval_strategy": "steps", "eval_steps": SAVED_AT, "save_steps": SAVED_AT}
        usual |= {"use_cpu": True, "ddp_backend": "gloo", "report_to": "none", "disable_tqdm": True}
        model, args = self.model(), transformers.TrainingArguments(str(folder), **usual | options)
        named = {"train_dataset": rows[:40], "eval_dataset": rows[40:], "callbacks": callbacks}
        named |= {"model": model, "args": args, "optimizers": (optimizer(model), None)}
        self.trainer = trainer = kind(**named, strategy=strategy, **ours or {}) if strategy else Noting(**named)
        self.batches = trainer.batches = []
        trainer.train(resume)
        scores = {row["step"]: row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row}
        saved = resume if isinstance(resume, str) else folder / f"checkpoint-{SAVED_AT}"
        return {"end": flat(model), "saved": self.saved(saved), "score": scores[SAVED_AT]}


class Export(transformers.TrainerCallback):
    def __init__(self):
        self.seen = {}

    def on_save(self, args, state, control, model, **_):
        self.seen[state.global_step] = flat(model)

    def on_train_end(self, args, state, control, model, **_):
        self.seen["end"] = flat(model)


class StopAndExport(lightning.Callback):
    def on_train_epoch_end(self, trainer, module):
        trainer.should_stop = True

    def on_train_end(self, trainer, module):
        self.seen = flat(module)


class Kill(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 5:
            die()


class KillInSave(lightning.Callback):
    """Replaces the checkpoint, as ``save_last`` does, but only gets as far as the workers' states."""

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 5:
            trainer.strategy.checkpoint_io.save_checkpoint = lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)
            trainer.save_checkpoint(Path(trainer.default_root_dir, f"step={SAVED_AT}.ckpt"))


class FromWeights(WithAccelerate):
    """Starts a new training with the weights of a checkpoint."""

    def __init__(self, folder):
        self.weights = load_file(folder / "saved" / "model.safetensors")

    def model(self):
        (model := super().model()).load_state_dict(self.weights)
        return model


def out_of_order(folder):
    """Accelerate's calls, too early and too late."""
    accelerator, model = Accelerator(cpu=True, project_dir=folder), nn.Linear(1, 1)
    model = accelerator.prepare(model)
    early = said(accelerator.backward, model(torch.ones(1)).sum())
    accelerator.prepare(sgd(model))
    accelerator.run.finish()
    return {"early": early, "late": said(accelerator.backward, model(torch.ones(1)).sum())}


def without_the_cpu_option(folder):
    """The libraries then take each process for the only one."""
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    messages = {"cpu": said(Accelerator)}
    messages["use_cpu"] = said(LIBRARIES["trainer"].fit, RESUMED, folder, use_cpu=False, ddp_backend=None)
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    return messages


def said(call, *arguments, **named):
    with redirect_stderr(io.StringIO()) as printed:
        try:
            call(*arguments, **named)
        except UserError as error:
            return str(error)
    return printed.getvalue()


LIBRARIES = {"trainer": WithTrainer(), "lightning": WithLightning(), "accelerate": WithAccelerate()}


def first(folder):
    dist.init_process_group("gloo")
    results, trainer = {}, LIBRARIES["trainer"]
    for name, library in LIBRARIES.items():
        for strategy in STRATEGIES:
            ours = library.fit(strategy, folder / name / strategy.partition(":")[0])
            results[name, strategy] = ours, by_hand(library, strategy, library.batches)
        ours = library.fit(RESUMED, folder / name / "host", ours={"ranks_per_worker": "host"})
        results[name, "one worker"] = ours, by_hand(library, RESUMED, library.batches, worker=dist.group.WORLD)
        ways = ("all-reduce", folder / name / "all-reduce"), (None, folder / f"{name}-ddp")
        results[name, "all-reduce"] = [library.fit(*way, mixed=True) for way in ways]

    options = {"load_best_model_at_end": True, "greater_is_better": True, "metric_for_best_model": "loss"}
    options |= {"eval_steps": 1, "save_steps": 1, "callbacks": [transformers.EarlyStoppingCallback(2, 10.0)]}
    end, state = trainer.fit("gossip", folder / "best", **options)["end"], trainer.trainer.state
    results["best"] = end, trainer.saved(state.best_model_checkpoint), state.global_step

    results["own evaluate"] = trainer.fit(RESUMED, folder / "own-evaluate", kind=OwnEvaluation)
    results["own create_optimizer"] = trainer.fit(RESUMED, folder / "own-optimizer", kind=OwnOptimizer)

    ours = trainer.fit("gossip", folder / "export", callbacks=[export := Export()])
    results["on_save"] = export.seen[SAVED_AT], ours["saved"]
    results["on_train_end"] = export.seen["end"], ours["end"]
    ours = LIBRARIES["lightning"].fit(RESUMED, folder / "stopped", callbacks=[export := StopAndExport()])
    results["on_train_end of lightning"] = export.seen, ours["saved"]

    ours = LIBRARIES["accelerate"].fit(RESUMED, folder / "careful")
    results["get_state_dict"] = LIBRARIES["accelerate"].exported, ours["saved"]
    LIBRARIES["accelerate"].fit("all-reduce", folder / "equal", careless=True)

    library = LIBRARIES["lightning"]
    for name, strategy in (("ours", "all-reduce"), ("ddp", None)):
        library.fit(strategy, folder / f"short-{name}", callbacks=[StopAndExport()])
        library.trainer.save_checkpoint(folder / f"after-{name}" / f"step={SAVED_AT}.ckpt")
        resumed = library.fit(strategy, folder / f"longer-{name}", resume=folder / f"after-{name}")
        results["saved after fit", name] = resumed["end"], library.trainer.global_step
        finder = lightning.pytorch.callbacks.LearningRateFinder(num_training_steps=4, update_attr=False)
        found = library.fit(strategy, folder / f"finder-{name}", callbacks=[finder])
        results["learning rate finder", name] = found["end"], library.trainer.global_step
        grown = library.fit(strategy, folder / f"grown-{name}", grows=True)
        results["growing loader", name] = grown["end"], library.trainer.global_step
    limited = library.fit("post-local-sgd:period=2", folder / "limited", grows=True, steps=7)
    results["max_steps"] = limited["end"], library.trainer.global_step
    anew = FromWeights(folder / "accelerate-ddp")
    results["weights of ddp"] = anew.fit(RESUMED, folder / "anew"), by_hand(anew, RESUMED, anew.batches)

    average_over_time = lightning.pytorch.callbacks.StochasticWeightAveraging(0.1)
    moving_average = lightning.pytorch.callbacks.EMAWeightAveraging()
    results["said"] = {
        "epoch": said(trainer.fit, "diloco", folder / "unused"),
        "batch size": said(trainer.fit, RESUMED, folder / "unused", auto_find_batch_size=True),
        "manual": said(LIBRARIES["lightning"].fit, RESUMED, folder / "unused", manual=True),
        "careless": said(LIBRARIES["accelerate"].fit, RESUMED, folder / "careless", careless=True),
        "optim": said(trainer.fit, RESUMED, folder / "unused", optimizer=lambda _: None, optim="schedule_free_adamw"),
        "modes": said(trainer.fit, RESUMED, folder / "unused", optimizer=lambda net: ScheduleFree(net.parameters())),
        "length": said(library.fit, "post-local-sgd:period=2", folder / "unused", grows=True),
        "ema": said(library.fit, RESUMED, folder / "unused", callbacks=[moving_average]),
        "swa": said(library.fit, RESUMED, folder / "unused", callbacks=[average_over_time]),
        **out_of_order(folder / "out-of-order"),
        "of ddp": said(LIBRARIES["accelerate"].fit, RESUMED, folder / "unused", resume=folder / "accelerate-ddp"),
        **without_the_cpu_option(folder / "unused"),
    }
    torch.save(results, folder / f"first-{dist.get_rank()}.pt")
    trainer.fit(RESUMED, folder / "killed", callbacks=[Kill()])


def as_copy(part, folder, rank, world):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(world), LOCAL_WORLD_SIZE=str(world))
    store = dist.FileStore(str(folder / f"{part.__name__}-store"), world)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world)
    torch.save(part(folder), folder / f"{part.__name__}-{rank}.pt")
    dist.destroy_process_group()


def in_copies(part, folder, world):
    """Copies of the two processes train, because new ones would have to import the libraries. Returns exit codes."""
    fork, ranks = multiprocessing.get_context("fork"), range(int(os.environ["RANK"]), world, 2)
    copies = [fork.Process(target=as_copy, args=(part, folder, rank, world)) for rank in ranks]
    for process in copies:
        process.start()
    for process in copies:
        process.join()
    return {process.exitcode for process in copies}


def three(folder):
    """Continues from the checkpoints of two ranks."""
    results = {}
    for name, library in LIBRARIES.items():
        saved = folder / name / "diloco"
        resume = str(saved / f"checkpoint-{SAVED_AT}") if name == "trainer" else saved
        results[name] = library.fit(RESUMED, folder / f"{name}-of-three", resume=resume)["end"]
    return results


def four(folder):
    """Two workers of two ranks, of which the second counts three times."""
    worker, _ = dist.new_subgroups(2)
    results, weight = {}, 1 if dist.get_rank() < 2 else 3
    for name, library in LIBRARIES.items():
        for strategy in ("all-reduce", CODED, RESUMED):
            options = {"ours": {"ranks_per_worker": 2, "weight": weight}}
            if name == "trainer":
                options["kind"] = OwnLoader
            ours = library.fit(strategy, folder / f"{name}-of-four" / strategy.replace(":", "-"), **options)
            plain = "all-reduce" if strategy == CODED else strategy
            results[name, strategy] = ours, by_hand(library, plain, library.batches, worker=worker, share=weight / 8)
    return results


def killed_lightning(folder):
    LIBRARIES["lightning"].fit(RESUMED, folder / "killed-lightning", callbacks=[KillInSave()])


def killed_accelerate(folder):
    LIBRARIES["accelerate"].fit(RESUMED, folder / "killed-accelerate", dies=True)


def second(folder):
    results = {}
    if sys.platform == "linux":
        assert in_copies(three, folder, 3) == in_copies(four, folder, 4) == {0}
        results["exit codes"] = {"lightning": in_copies(killed_lightning, folder, 2)}
        results["exit codes"]["accelerate"] = in_copies(killed_accelerate, folder, 2)
    dist.init_process_group("gloo")
    results["trainer"] = LIBRARIES["trainer"].fit(RESUMED, folder / "killed", resume=True)["end"]
    for name in ("lightning", "accelerate"):
        saved = folder / f"killed-{name}" if sys.platform == "linux" else folder / name / "diloco"
        results[name] = LIBRARIES[name].fit(RESUMED, saved, resume=saved)["end"]
    assert [len(library.batches) for library in LIBRARIES.values()] == [5, 5, 5]
    torch.save(results, folder / f"second-{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    globals()[sys.argv[2]](Path(sys.argv[1]))
