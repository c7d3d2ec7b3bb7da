"""Stores the checkpoints of some scripts in ``checkpoints/NAME.tar.xz``: ``python tests/stored/scripts.py NAME``.

Run it in an environment that has this release, and never replace an archive. Each script trains on two ranks, and saves
when the workers differ in their weights, and in their errors of compression or the messages that are under way. The
archive also has the weights with which the scripts have ended. ``test_scripts.py`` resumes them, so do not change what
they compute. Names after NAME choose some of the `SCRIPTS`.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

import manyhands
from manyhands.utils.machine.network import loopback_interface

PROGRAM = Path(__file__).resolve()
ARCHIVES = PROGRAM.with_name("checkpoints")
STRATEGY = "diloco:period=3,compression=top-k:0.5"
STEPS, SAVED_AT, RANKS, BATCH_SIZE = 9, 5, 2, 4


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.BatchNorm1d(8), nn.Linear(8, 3))
        self.batches_seen = 0

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        self.batches_seen += 1
        noise = 0.1 * torch.rand_like(inputs)  # so the checkpoint needs the state of the generator
        return {"loss": F.cross_entropy(self.layers(inputs + noise), labels)}


def dataset() -> list[dict[str, Tensor]]:
    rows = torch.rand(STEPS * RANKS * BATCH_SIZE, 6, generator=torch.Generator().manual_seed(0))
    return [{"inputs": row, "labels": row[:3].argmax()} for row in rows]


def own_batches() -> list[dict[str, Tensor]]:
    return list(torch.utils.data.DataLoader(dataset()[dist.get_rank() :: RANKS], BATCH_SIZE))


def own_loop(model: Classifier, name: str = "own_loop", strategy: str = STRATEGY) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.8)
    run = manyhands.distribute(model, optimizer, strategy, steps=STEPS, out=f"runs/{name}")
    batches = own_batches()
    for step in range(run.load(name, {"scheduler": scheduler}), STEPS):
        optimizer.zero_grad()
        run.model(**batches[step])["loss"].backward()
        optimizer.step()
        scheduler.step()
        if step + 1 == SAVED_AT:
            run.save(name, {"scheduler": scheduler})
    run.finish()


def streaming(model: Classifier) -> None:
    own_loop(model, "streaming", "streaming-sgd:overlap=2,outer_lr=1.2")


def trainer(model: Classifier) -> None:
    from transformers import TrainingArguments

    from manyhands.integrations.transformers import Trainer

    arguments = TrainingArguments(
        "trainer",
        max_steps=STEPS,
        save_steps=SAVED_AT,
        per_device_train_batch_size=BATCH_SIZE,
        learning_rate=0.01,
        use_cpu=True,
        report_to=[],
    )
    training = Trainer(model, arguments, train_dataset=dataset(), strategy=STRATEGY, out="runs/trainer")
    training.train(resume_from_checkpoint=Path(f"trainer/checkpoint-{SAVED_AT}").exists())


def accelerate(model: Classifier) -> None:
    from manyhands.integrations.accelerate import Accelerator

    accelerator = Accelerator(cpu=True, strategy=STRATEGY, steps=STEPS, out="runs/accelerate")
    prepared, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01))
    batches = own_batches()
    if checkpoint := accelerator.last_checkpoint("accelerate"):
        accelerator.load_state(checkpoint)
    for step in range(accelerator.completed_steps, STEPS):
        optimizer.zero_grad()
        accelerator.backward(prepared(**batches[step])["loss"])
        optimizer.step()
        if step + 1 == SAVED_AT:
            accelerator.save_state(f"accelerate/step_{SAVED_AT}")
    accelerator.run.finish()


def lightning(model: Classifier) -> None:
    """An epoch has one step, because Lightning resumes exactly only after an epoch."""
    from lightning.pytorch import LightningModule, Trainer

    from manyhands.integrations.lightning import Strategy

    class Module(LightningModule):
        def training_step(self, _: Tensor) -> Tensor:
            return self.model(**batches[self.global_step])["loss"]

        def on_train_epoch_end(self) -> None:
            if self.global_step == SAVED_AT:
                self.trainer.save_checkpoint(checkpoint)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), 0.01)

    module, batches, checkpoint = Module(), own_batches(), Path("lightning/saved.ckpt")
    module.model = model
    strategy = Strategy(STRATEGY, out="runs/lightning")
    training = Trainer(
        accelerator="cpu", devices=RANKS, strategy=strategy, max_epochs=STEPS, enable_checkpointing=False, logger=False
    )
    training.fit(module, [torch.zeros(1)], ckpt_path=checkpoint if checkpoint.exists() else None)


SCRIPTS = {script.__name__: script for script in (own_loop, streaming, trainer, accelerate, lightning)}


def train_at_this_rank(names: Sequence[str]) -> None:
    dist.init_process_group("gloo")
    for script in map(SCRIPTS.get, names):
        torch.manual_seed(0)
        model = Classifier()
        script(model)
        result = {"weights": model.state_dict(), "batches": model.batches_seen}
        torch.save(result, f"{script.__name__}-{dist.get_rank()}.pt")
    dist.destroy_process_group()


def train(folder: Path, names: Sequence[str], port: int, python: Sequence[str] = (sys.executable,)) -> None:
    """Run these scripts, from the checkpoints in the folder if it has any. Each rank writes ``SCRIPT-RANK.pt``."""
    options = f"--nproc-per-node={RANKS}", "--master-addr=127.0.0.1", f"--master-port={port}"
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": loopback_interface()}
    command = [*python, "-m", "torch.distributed.run", *options, PROGRAM, *names]
    subprocess.run(command, cwd=folder, env=environment, check=True)


def store(release: str, *names: str) -> None:
    from make import PORT, pack

    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        train(Path(folder), names or list(SCRIPTS), PORT)
        shutil.rmtree("runs")
        shutil.rmtree(f"trainer/checkpoint-{STEPS}", ignore_errors=True)
        pack(ARCHIVES / f"{release}.tar.xz")


if __name__ == "__main__":
    if dist.is_torchelastic_launched():
        with patch("socket.gethostname", return_value="somewhere"):  # a checkpoint has the record of its run
            train_at_this_rank(sys.argv[1:])
    else:
        store(*sys.argv[1:])
