"""The trainings of `worth.py`. The hosts divide each batch, and keep the steps and the learning rate."""

import csv
import json
import time
from collections.abc import Iterator
from functools import cached_property
from itertools import count, islice
from math import cos, pi
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import manyhands
from manyhands.trainer.options.specification import read_strategy
from worth_device import SleepingDevice
from worth_ways import UNCHANGED, WAYS, end_launched, launched, launcher_variables, way_of

WARM_UP = 0.05
Samples = tuple[Tensor, Tensor]


class Training(NamedTuple):
    way: str
    """one of `WAYS`, or a strategy of manyhands"""
    steps: int
    lr: float
    seed: int
    shares: int = 1
    """into how many parts each batch is divided"""
    device_seconds: float = 0.0
    """for which a `SleepingDevice` works on the whole batch; 0 for none"""


class Trained(NamedTuple):
    model: nn.Module
    seconds: float
    """from before the model is wrapped until all hosts have the final weights"""
    strategy: str


class Job:
    """A plain loop with a warm-up and a cosine schedule. Its ``folder`` has what the hosts cannot download."""

    steps: int
    batch: int
    first_rate: float
    """where the search for one host's best rate begins"""
    step_seconds: float
    """about one host's step. It stands for the measured one if a run is not timed"""
    is_adaptive = True
    """whether its optimizer is"""
    is_expensive = False
    """whether one host trains only with the first rate, and for two lengths"""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def read(self, data: Path) -> tuple[Samples, Samples]:
        """The training and test samples. A job with a pretrained model also stores that in its folder."""
        raise NotImplementedError

    def model(self) -> nn.Module:
        raise NotImplementedError

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        raise NotImplementedError

    def optimizer(self, parameters: list[nn.Parameter], lr: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters, lr, fused=True)

    def scheduler(self, optimizer: torch.optim.Optimizer, steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        return torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: min((step + 1) / (WARM_UP * steps), (1 + cos(pi * step / steps)) / 2)
        )

    def prepare(self, data: Path) -> None:
        if not (self.folder / "samples.pt").exists():
            self.folder.mkdir(exist_ok=True)
            torch.save(self.read(data), self.folder / "samples.pt")

    @cached_property
    def samples(self) -> tuple[Samples, Samples]:
        return torch.load(self.folder / "samples.pt")

    def train(self, training: Training, rank: int = 0) -> Trained:
        torch.manual_seed(training.seed)
        model, steps, (inputs, targets) = self.model().train(), training.steps, self.samples[0]
        optimizer = self.optimizer([weight for weight in model.parameters() if weight.requires_grad], training.lr)
        scheduler = self.scheduler(optimizer, steps)
        batches = [rows.chunk(training.shares)[rank % training.shares] for rows in self.batches(training)]
        torch.manual_seed(100 * training.seed + rank)
        if training.device_seconds:
            SleepingDevice(model, training.device_seconds / training.shares)
        with way_of(training.way)(model, optimizer, steps) as wrapped:
            for rows in batches:
                optimizer.zero_grad()
                self.loss(wrapped.model, inputs[rows], targets[rows]).backward()
                optimizer.step()
                scheduler.step()
        return Trained(model, wrapped.seconds, wrapped.strategy)

    def batches(self, training: Training) -> Iterator[Tensor]:
        generator = torch.Generator().manual_seed(training.seed)
        epochs = (torch.randperm(len(self.samples[0][0]), generator=generator) for _ in count())
        return islice((rows for order in epochs for rows in order.split(self.batch)[:-1]), training.steps)

    @torch.no_grad()
    def test_loss(self, model: nn.Module) -> float:
        inputs, targets = self.samples[1]
        model.eval()
        batches = zip(inputs.split(self.batch), targets.split(self.batch), strict=True)
        return sum(self.loss(model, x, y).item() * len(x) for x, y in batches) / len(inputs)


def samples_of(name: str, spacing: int) -> tuple[Samples, Samples]:
    """The samples of a built-in task, with one in ``spacing`` of the test samples."""
    task = manyhands.load_task(name)
    return (task.train.inputs, task.train.targets), (task.test.inputs[::spacing], task.test.targets[::spacing])


class Gpt(Job):
    """A small GPT from scratch, on Shakespeare."""

    steps, batch, first_rate, step_seconds = 500, 48, 0.004, 0.05
    task = "shakespeare/gpt:layers=2,width=64,heads=2,context=32"

    def read(self, data: Path) -> tuple[Samples, Samples]:
        return samples_of(self.task, spacing=2)

    def model(self) -> nn.Module:
        return manyhands.load_task(self.task).model()

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(model(inputs.long()).flatten(0, 1), targets.long().flatten())


class LongGpt(Gpt):
    steps = 5000
    is_expensive = True


class Cnn(Job):
    """A CNN with batch norm on CIFAR-10, with SGD."""

    steps, batch, first_rate, step_seconds = 500, 96, 0.1, 0.07
    is_adaptive = False

    def read(self, data: Path) -> tuple[Samples, Samples]:
        return samples_of("cifar10/logistic", spacing=1)

    def model(self) -> nn.Module:
        def block(inputs: int, outputs: int, stride: int) -> nn.Module:
            convolution = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
            return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())

        blocks = block(3, 24, 2), block(24, 48, 2), block(48, 64, 2), block(64, 64, 1)
        return nn.Sequential(*blocks, nn.AvgPool2d(2), nn.Flatten(), nn.Linear(256, 10))

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(model(inputs / 64 - 2), targets.long())

    def optimizer(self, parameters: list[nn.Parameter], lr: float) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr, momentum=0.9, weight_decay=5e-4)


class WideGpt(Gpt):
    batch = 64


class WideCnn(Cnn):
    batch = 128


def with_batch_for(hosts: int, kind: type[Job]) -> type[Job]:
    """Return the GPT or the CNN with a batch that so many hosts can divide."""
    for candidate in (kind, {Gpt: WideGpt, Cnn: WideCnn}[kind]):
        if candidate.batch % hosts == 0:
            return candidate
    raise SystemExit(f"{hosts} hosts cannot divide a batch of {kind.batch} or {candidate.batch} samples")


class MiniLm(Job):
    """All weights of MiniLM on Banking77, with Trainer and its linear schedule."""

    steps, batch, first_rate, step_seconds = 200, 32, 4e-4, 0.9
    is_expensive = True
    passes = 1
    """into how many one host divides its batch"""
    name, tokens = "sentence-transformers/all-MiniLM-L6-v2", 16

    def read(self, data: Path) -> tuple[Samples, Samples]:
        from transformers import AutoModel, AutoTokenizer

        AutoModel.from_pretrained(self.name).save_pretrained(self.folder)
        tokenizer = AutoTokenizer.from_pretrained(self.name)

        def part(file: str) -> Samples:
            with (data / "banking77" / file).open(newline="", encoding="utf-8") as stream:
                rows = list(csv.DictReader(stream))
            texts, classes = [row["text"] for row in rows], sorted({row["category"] for row in rows})
            tokens = tokenizer(texts, padding="max_length", truncation=True, max_length=self.tokens)["input_ids"]
            return torch.tensor(tokens), torch.tensor([classes.index(row["category"]) for row in rows])

        return part("train.csv"), part("test.csv")

    def model(self) -> nn.Module:
        from transformers import AutoModelForSequenceClassification

        return AutoModelForSequenceClassification.from_pretrained(self.folder, num_labels=77)

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        return model(input_ids=inputs, attention_mask=inputs > 0, labels=targets).loss

    def train(self, training: Training, rank: int = 0) -> Trained:
        import transformers

        from manyhands.integrations.transformers import Trainer

        torch.manual_seed(training.seed)
        model, is_alone = self.model(), training.way == "alone"
        rows = [{"input_ids": x, "attention_mask": x > 0, "labels": y} for x, y in zip(*self.samples[0], strict=True)]
        passes, is_ours = max(1, self.passes // training.shares), training.way not in WAYS
        with TemporaryDirectory() as out, launcher_variables(is_alone), launched(training.way):
            arguments = transformers.TrainingArguments(
                out,
                max_steps=training.steps,
                per_device_train_batch_size=self.batch // training.shares // passes,
                gradient_accumulation_steps=passes,
                learning_rate=training.lr,
                warmup_steps=round(WARM_UP * training.steps),
                seed=training.seed,
                save_strategy="no",
                use_cpu=True,
                ddp_backend=None if is_alone else "gloo",
                ddp_find_unused_parameters=False,
                report_to="none",
                log_level_replica="error",
                disable_tqdm=True,
            )
            options = {"model": model, "args": arguments, "train_dataset": rows}
            trainer = Trainer(**options, strategy=training.way) if is_ours else transformers.Trainer(**options)
            trainer.remove_callback(transformers.PrinterCallback)
            start = time.perf_counter()
            trainer.train()
            seconds = time.perf_counter() - start
            if training.way in UNCHANGED:
                return Trained(model, seconds, end_launched())
            if not is_ours or rank > 0:
                return Trained(model, seconds, strategy="")
            recorded = manyhands.RunView.read(Path(out, "manyhands-run")).specification["strategy"]
        return Trained(model, seconds, str(read_strategy(recorded)))


class Accumulating(MiniLm):
    """MiniLM with a large batch in four passes, so that half the batch takes half the time, as on GPUs."""

    steps, batch, first_rate, step_seconds = 50, 128, 8e-4, 3.2
    passes = 4


class Lora(Job):
    """distilgpt2 with LoRA, on the problems and solutions of GSM8K."""

    steps, batch, first_rate, step_seconds = 150, 4, 0.004, 1.0
    is_expensive = True
    name, tokens, tested = "distilbert/distilgpt2", 48, 96

    def read(self, data: Path) -> tuple[Samples, Samples]:
        from transformers import AutoModelForCausalLM, AutoTokenizer

        AutoModelForCausalLM.from_pretrained(self.name).save_pretrained(self.folder)
        tokenizer = AutoTokenizer.from_pretrained(self.name)

        def part(pattern: str, blocks: int) -> Samples:
            lines = min((data / "gsm8k").glob(pattern)).read_text(encoding="utf-8").split("\n")[:blocks]
            text = tokenizer.eos_token.join(f"{row['question']}\n{row['answer']}" for row in map(json.loads, lines))
            tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"][: blocks * self.tokens + 1])
            return tokens[:-1].view(blocks, -1), tokens[1:].view(blocks, -1)

        return part("train*.jsonl", 4000), part("test.jsonl", self.tested)

    def model(self) -> nn.Module:
        import peft
        from transformers import AutoModelForCausalLM

        lora = peft.LoraConfig(r=16, lora_alpha=16, target_modules="all-linear", fan_in_fan_out=True)
        return peft.get_peft_model(AutoModelForCausalLM.from_pretrained(self.folder), lora)

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(model(input_ids=inputs).logits.flatten(0, 1), targets.flatten())


JOBS: dict[str, type[Job]] = {
    "gpt": Gpt,
    "cnn": Cnn,
    "minilm": MiniLm,
    "lora": Lora,
    "accumulating": Accumulating,
    "long": LongGpt,
}
