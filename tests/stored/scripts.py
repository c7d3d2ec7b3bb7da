"""Stores the checkpoints of two scripts in ``checkpoints/NAME.tar.xz``: ``python tests/stored/scripts.py NAME``.

Run it in an environment that has this release, and never replace an archive. Each script trains on two ranks, and saves
within a period of DiLoCo, when the workers differ in their weights and in their errors of compression. The archive also
has the weights with which the scripts have ended. ``test_scripts.py`` resumes them, so do not change what they compute.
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
from manyhands.utils.system.network import loopback_interface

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


def own_loop(model: Classifier) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.8)
    run = manyhands.distribute(model, optimizer, STRATEGY, steps=STEPS, out="runs/own_loop")
    batches = list(torch.utils.data.DataLoader(dataset()[run.rank :: RANKS], BATCH_SIZE))
    for step in range(run.load("own_loop", {"scheduler": scheduler}), STEPS):
        optimizer.zero_grad()
        run.model(**batches[step])["loss"].backward()
        optimizer.step()
        scheduler.step()
        if step + 1 == SAVED_AT:
            run.save("own_loop", {"scheduler": scheduler})
    run.finish()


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


def train_at_this_rank() -> None:
    dist.init_process_group("gloo")
    for script in (own_loop, trainer):
        torch.manual_seed(0)
        model = Classifier()
        script(model)
        result = {"weights": model.state_dict(), "batches": model.batches_seen}
        torch.save(result, f"{script.__name__}-{dist.get_rank()}.pt")
    dist.destroy_process_group()


def train(folder: Path, port: int, python: Sequence[str] = (sys.executable,)) -> None:
    """Run both scripts, from the checkpoints in the folder if it has any. Each rank writes ``SCRIPT-RANK.pt``."""
    options = f"--nproc-per-node={RANKS}", "--master-addr=127.0.0.1", f"--master-port={port}"
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": loopback_interface()}
    subprocess.run([*python, "-m", "torch.distributed.run", *options, PROGRAM], cwd=folder, env=environment, check=True)


def store(release: str) -> None:
    from make import PORT, pack

    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        train(Path(folder), PORT)
        shutil.rmtree("runs")
        shutil.rmtree(f"trainer/checkpoint-{STEPS}")
        pack(ARCHIVES / f"{release}.tar.xz")


if __name__ == "__main__":
    if dist.is_torchelastic_launched():
        with patch("socket.gethostname", return_value="somewhere"):  # a checkpoint has the record of its run
            train_at_this_rank()
    else:
        store(sys.argv[1])
