"""Trainer on unequal hosts, on hosts of several ranks, and with "auto". The oracles are the library's own trainers."""

import io
from contextlib import redirect_stderr, suppress
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import lightning
import peft
import torch
import torch.distributed as dist
import transformers
from torch.utils.data import DataLoader

from integrations import entrances
from manyhands import RunView, UserError
from manyhands.integrations.lightning import Strategy
from manyhands.integrations.transformers import Trainer
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.distribute.torch_private import count_collectives
from manyhands.strategies.auto import choose

DILOCO = "diloco:period=2,outer_lr=1,outer_momentum=0.5"
TOKENS = torch.randint(16, (41, 8), generator=torch.Generator().manual_seed(1))
LABELS = TOKENS.index_fill(1, torch.tensor(0), -100)
"""transformers 5.0 would count the first token, which nothing predicts"""
TEXTS = [{"input_ids": row, "labels": labels} for row, labels in zip(TOKENS, LABELS, strict=True)]


def llama(lora=False, layers=1, deviation=0.3):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 10, "num_hidden_layers": layers, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=16, initializer_range=deviation, tie_word_embeddings=True, **sizes)
    model = transformers.LlamaForCausalLM(config)
    return peft.get_peft_model(model, peft.LoraConfig(r=3, task_type="CAUSAL_LM")) if lora else model


def trainer_for(model, out, ours=None, *, kind=Trainer, data=TEXTS, named=None, **options):
    usual = {"use_cpu": True, "num_train_epochs": 2, "per_device_train_batch_size": 2, "learning_rate": 0.02}
    usual |= {"gradient_accumulation_steps": 2, "save_strategy": "no", "disable_tqdm": True, "logging_steps": 1}
    args = transformers.TrainingArguments(out, **usual | options)
    kind = partial(kind, **ours) if ours else transformers.Trainer
    return kind(model, args, train_dataset=data, eval_dataset=TEXTS[:8], **named or {})


class Interrupt(transformers.TrainerCallback):
    def __init__(self, step):
        self.step = step

    def on_step_end(self, args, state, control, **_):
        if state.global_step == self.step:
            raise InterruptedError


def interrupted(make, step):
    """A trainer from ``make`` that has resumed after an exception."""
    with suppress(InterruptedError):
        make(named={"callbacks": [Interrupt(step)]}).train()
    (trainer := make()).train(resume_from_checkpoint=True)
    return trainer


# ---- unequal hosts


class Noting(Trainer):
    """Notes the numbers of the samples in each pass, by step."""

    def training_step(self, model, inputs, *rest):
        numbers = [TOKENS.tolist().index(row) for row in inputs["input_ids"].tolist()]
        vars(self).setdefault("seen", {}).setdefault(self.state.global_step, []).append(numbers)
        return super().training_step(model, inputs, *rest)


def unequal(options):
    """The passes and the weights; the same after a resume in the second epoch; and a loop on one process."""
    ours = {"strategy": "all-reduce", "weight": (0.75, 0.25)[dist.get_rank()]}
    if options.get("group_by_length") and not hasattr(transformers.TrainingArguments, "group_by_length"):
        options = {"train_sampling_strategy": "group_by_length"}  # its name after transformers 5.0
    options |= {"optim": "sgd", "lr_scheduler_type": "constant", "max_grad_norm": 0}
    (trainer := trainer_for(llama(), "whole", ours, kind=Noting, **options)).train()
    saves = {"save_strategy": "steps", "save_steps": 7}
    resumed = interrupted(lambda **named: trainer_for(llama(), "out", ours, kind=Noting, **options | saves | named), 8)

    dist.all_gather_object(seen := [None, None], trainer.seen)
    model = llama()
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for step in seen[0]:
        tokens = TOKENS[[number for rank in seen for batch in rank[step] for number in batch]]
        optimizer.zero_grad()
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
    weights = [one.state_dict() for one in (trainer.model, resumed.model, model)]
    return trainer.seen, weights, trainer.args.gradient_accumulation_steps


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(TEXTS)


class Gathering(Trainer):
    def compute_loss(self, *arguments, **named):
        return super().compute_loss(*arguments, **named) / self.accelerator.gather(torch.ones(1)).sum()


class OwnSampler(Trainer):
    def _get_train_sampler(self, *_):
        return torch.utils.data.SequentialSampler(TEXTS)


class OwnLoader(Noting):
    def get_train_dataloader(self):
        return DataLoader(TEXTS, (6, 2)[dist.get_rank()], collate_fn=super().get_train_dataloader().collate_fn)


def own_loader():
    ours = {"strategy": DILOCO, "weight": (6, 2)[dist.get_rank()]}
    (trainer := trainer_for(llama(), "out", ours, kind=OwnLoader, max_steps=1)).train()
    return list(map(len, trainer.seen[0]))


def what_cannot_be_divided():
    """The messages, by the words that they must have."""

    def said(**options):
        ours = {"strategy": DILOCO, "weight": 1 + dist.get_rank()}
        with redirect_stderr(io.StringIO()) as printed:
            try:
                trainer_for(llama(), "out", ours, max_steps=2, **options).train()
            except UserError as error:
                return str(error)
        return printed.getvalue()

    return {
        "a dataset with a length": said(data=Stream()),
        "`include_num_input_tokens_seen`": said(include_num_input_tokens_seen="all"),
        "`split_batches`": said(accelerator_config={"split_batches": True}),
        "too few samples": said(per_device_train_batch_size=1, gradient_accumulation_steps=1),
        "a sampler of its own": said(kind=OwnSampler),
        "cannot call accelerator.gather()": said(kind=Gathering),
    }


# ---- FSDP2 within each host


def sharded(lora, own_optimizer, options):
    """For a sharded model, a resumed one and a whole one: the logs. Also this rank's share of the weights."""
    options |= {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "steps", "save_steps": 3}
    options |= {"load_best_model_at_end": True, "metric_for_best_model": "early"}
    # From larger weights, training amplifies the rounding of bf16 until the gradient's norm is off by over a tenth.
    deviation = 0.1 if options.get("bf16") else 0.3

    def make(out, shard, named=None):
        model, ours = (
            llama(lora, layers=1 if lora else 2, deviation=deviation),
            {"strategy": DILOCO, "ranks_per_worker": "host", "shard": shard},
        )
        if own_optimizer:
            named = {"optimizers": (torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), None), **(named or {})}
        trainer = trainer_for(model, out, ours, named=named, **options)
        trainer.compute_metrics = lambda _: {"early": -trainer.state.global_step}  # the first checkpoint is the best
        return trainer

    trainers = {"sharded": make("sharded", True), "whole": make("whole", False)}
    for trainer in trainers.values():
        trainer.train()
    trainers["resumed"] = interrupted(partial(make, "resumed", True), 4)
    results = {}
    for name, trainer in trainers.items():
        trainer.save_model(f"{name}/final")
        logs = [
            [row[key] for key in ("loss", "grad_norm", "eval_loss") if key in row] for row in trainer.state.log_history
        ]
        results[name] = {"logs": logs, "final loss": trainer.evaluate()["eval_loss"]}
    held = sum(weight.to_local().numel() for weight in trainers["sharded"].model.state_dict().values())
    return results, held / sum(weight.numel() for weight in trainers["whole"].model.state_dict().values())


class Regression(torch.nn.Module):
    """Its labels need more digits than bfloat16 has."""

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 2)

    def forward(self, x, labels):
        self.label = labels[0].item()
        return {"loss": (self.layer(x)[:, 0] - labels).square().mean()}


def unusual_sharded_models():
    """The label that a regression has seen in bf16, and the logits of a LoRA model that saves its embeddings."""
    ours, rows = {"strategy": "all-reduce", "shard": True}, [{"x": torch.ones(4), "labels": 1001.5}] * 8
    trainer_for(regression := Regression(), "regression", ours, data=rows, bf16=True, max_steps=1).train()

    def base():
        torch.manual_seed(0)
        return transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=16, n_embd=8, n_layer=2, n_head=2))

    model = peft.get_peft_model(base(), peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    model.save_pretrained = partial(model.save_pretrained, save_embedding_layers=True)
    (trainer := trainer_for(model, "gpt2", ours, max_steps=2)).train()
    trainer.save_model()
    dist.barrier()
    models = model.eval(), peft.PeftModel.from_pretrained(base(), "gpt2").eval()
    with torch.no_grad():
        return regression.label, [one(TOKENS[:2]).logits for one in models]


# ---- auto


def state_the_link(link):
    """So that no choice depends on the machine. Returns the list that gets the conditions of each choice."""
    asked = []

    def choose_with_stated_step(conditions):
        asked.append(conditions)
        return choose(replace(conditions, step_seconds=0.05, alone_seconds=None, overlap_seconds=0))

    patch.multiple(choosing, measure_link=lambda *_: link, choose=choose_with_stated_step).start()
    return asked


def auto_in_trainer(is_fast):
    """The choice, its intervals, the collectives in a late step, and the weights with auto and with the choice."""
    asked, counts = state_the_link(WorkersLink(1e9, 0, 1e-6) if is_fast else WorkersLink(5000, 0, 1)), []

    class Counting(transformers.TrainerCallback):
        def on_step_begin(self, *_, **__):
            counts.append(count_collectives())

    options = {"max_steps": 60, "eval_strategy": "steps", "eval_steps": 30, "logging_steps": 60}
    options["gradient_accumulation_steps"] = 1
    ours = {"strategy": "auto", "offload": not is_fast}
    (first := trainer_for(llama(), "out", ours, named={"callbacks": [Counting()]}, **options)).train()
    choice = choose(replace(asked[0], step_seconds=0.05, alone_seconds=None, overlap_seconds=0)).strategy
    (second := trainer_for(llama(), "pasted", {"strategy": choice}, **options)).train()
    return choice, asked[0].intervals, counts[7] - counts[6], [one.model.state_dict() for one in (first, second)]


def auto_in_lightning_and_accelerate():
    """The strategies that rank 0 has recorded, and the intervals that the rule was told."""
    asked, strategies = state_the_link(WorkersLink(50, 0, 1)), []

    def with_lightning(*callbacks):
        options = {"accelerator": "cpu", "num_nodes": 2, "max_epochs": 4, "logger": False, "default_root_dir": "out"}
        trainer = lightning.Trainer(strategy=Strategy("auto", offload=True), callbacks=list(callbacks), **options)
        trainer.fit(entrances.Model(), DataLoader(entrances.ROWS, 1))

    for train in (
        entrances.with_accelerate(entrances.Model(), "auto", steps=48, intervals=6, offload=True),
        with_lightning,
        partial(with_lightning, lightning.pytorch.callbacks.StochasticWeightAveraging(0.1)),
    ):
        train()
        if dist.get_rank() == 0:
            strategies.append(RunView.read("out/manyhands-run").strategy)
    return strategies, [conditions.intervals for conditions in asked]
