"""What DiLoCo gains over DDP when transformers' Trainer fine-tunes distilgpt2 with LoRA over a slow link.

usage: python benchmarks/libraries/fine_tuning.py [STEPS [PERIOD]]

Two emulated hosts at 100 Mbit/s (Linux and root), with a thread each, train on the pages of this manual. DDP is the
Trainer of transformers itself. The losses are those of the saved adapters, loaded with ``from_pretrained``, on
held-out text. The default is 60 steps with a period of 10. It downloads the model once.
"""

import os
import sys
import tempfile
import time
from pathlib import Path

import peft
import torch
import transformers

from manyhands import Processes
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.integrations.transformers import Trainer

MODEL, LENGTH, BATCH, HELD_OUT = "distilbert/distilgpt2", 64, 2, 16
PAGES = Path(__file__).parents[2] / "docs" / "reference" / "strategies"


class Stopwatch(transformers.TrainerCallback):
    """From the start of the first step to the end of the last."""

    start = seconds = 0.0

    def on_step_begin(self, *_: object, **__: object) -> None:
        self.start = self.start or time.perf_counter()

    def on_step_end(self, *_: object, **__: object) -> None:
        self.seconds = time.perf_counter() - self.start


def prepare(folder: Path) -> torch.Tensor:
    """Store the model and the training text for the hosts, which reach no network. Returns the held-out text."""
    transformers.AutoModelForCausalLM.from_pretrained(MODEL).save_pretrained(folder / "base")
    text = "\n".join(page.read_text("utf-8") for page in sorted(PAGES.glob("*.md")))
    tokens = torch.tensor(transformers.AutoTokenizer.from_pretrained(MODEL)(text, verbose=False)["input_ids"])
    blocks = tokens[: len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)
    blocks = blocks[torch.randperm(len(blocks), generator=torch.Generator().manual_seed(0))]
    torch.save(blocks[HELD_OUT:].clone(), folder / "train.pt")
    return blocks[:HELD_OUT]


def train(place: ProcessRank, folder: Path, out: Path, strategy: str | None, steps: int) -> float:
    """Returns the seconds of the steps. Without a strategy, it uses only transformers."""
    os.environ.update(RANK=str(place.rank), LOCAL_RANK=str(place.rank), WORLD_SIZE=str(place.world))
    os.environ.update(MASTER_ADDR="127.0.0.1", OMP_NUM_THREADS="1")  # Accelerate wants them, but uses the pool's group
    transformers.logging.disable_progress_bar()
    transformers.set_seed(0)
    lora = peft.LoraConfig(r=16, lora_alpha=16, target_modules="all-linear", fan_in_fan_out=True, task_type="CAUSAL_LM")
    model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(folder / "base"), lora)
    arguments = transformers.TrainingArguments(
        str(out),
        max_steps=steps,
        per_device_train_batch_size=BATCH,
        learning_rate=1e-3,
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        report_to="none",
        disable_tqdm=True,
    )
    rows = [{"input_ids": block, "labels": block} for block in torch.load(folder / "train.pt")]
    options = {"model": model, "args": arguments, "train_dataset": rows, "callbacks": [watch := Stopwatch()]}
    trainer = Trainer(**options, strategy=strategy) if strategy else transformers.Trainer(**options)
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    trainer.save_model()
    return watch.seconds


@torch.no_grad()
def loss_of(saved: Path, blocks: torch.Tensor) -> float:
    model = transformers.AutoModelForCausalLM.from_pretrained(saved).eval()
    return float(model(input_ids=blocks, labels=blocks).loss)


def main(steps: int = 60, period: int = 10) -> None:
    transformers.logging.disable_progress_bar()
    cluster = Processes(threads=1, hosts=2, network="100Mbit/s")
    with tempfile.TemporaryDirectory() as name, ProcessPool(2, cluster) as pool:
        held_out = prepare(folder := Path(name))
        print(f"before: loss {loss_of(folder / 'base', held_out):.3f}")
        for label, strategy in {"DDP": None, "DiLoCo": f"diloco:period={period}"}.items():
            seconds = max(pool.call(train, folder, folder / label, strategy, steps))
            print(f"{label}: loss {loss_of(folder / label, held_out):.3f}, {seconds:.1f} s for {steps} steps")


if __name__ == "__main__":
    if len(sys.argv) > 3 or not all(map(str.isdigit, sys.argv[1:])):
        sys.exit(__doc__)
    os.environ.update(HF_HUB_DISABLE_TELEMETRY="1", WANDB_MODE="offline")
    main(*map(int, sys.argv[1:]))
