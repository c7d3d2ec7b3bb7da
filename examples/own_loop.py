"""Keep your own loop: manyhands launch --hosts 1 --per-host 2 examples/own_loop.py --strategy diloco:period=20

It also runs with plain python, and under torchrun. With --checkpoint FOLDER, it saves each epoch there, and continues
from there, also with another number of workers.
"""

import argparse
import os
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import manyhands

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--strategy", default="diloco:period=20")
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--out", default="runs/own-loop")
parser.add_argument("--checkpoint", type=Path)
options = parser.parse_args()

digits = manyhands.load_task("mnist-mini/mlp")  # only for its data, which need no download
train = TensorDataset(digits.train.inputs / 255, digits.train.targets)
sampler = DistributedSampler(train, int(os.environ.get("WORLD_SIZE", 1)), int(os.environ.get("RANK", 0)))
loader = DataLoader(train, batch_size=25, sampler=sampler)

torch.manual_seed(0)
model = nn.Sequential(nn.Flatten(), nn.Linear(784, 256), nn.ReLU(), nn.Dropout(0.1), nn.Linear(256, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
run = manyhands.distribute(model, optimizer, options.strategy, out=options.out)
state = {"scheduler": scheduler, "epochs_done": 0}  # the steps of an epoch depend on the number of workers
if options.checkpoint:
    run.load(options.checkpoint, state)

for epoch in range(state["epochs_done"], options.epochs):
    sampler.set_epoch(epoch)
    model.train()
    for images, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(run.model(images), labels).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    scheduler.step()

    model.eval()
    with run.averaged(), torch.no_grad():
        outputs = model(digits.test.inputs / 255)
        accuracy = (outputs.argmax(1) == digits.test.targets).float().mean()
        run.log(test_accuracy=accuracy, test_loss=nn.functional.cross_entropy(outputs, digits.test.targets))
    if run.rank == 0:
        print(f"epoch {epoch + 1}: accuracy {accuracy:.1%}")
    if options.checkpoint:
        state["epochs_done"] = epoch + 1
        run.save(options.checkpoint, state)

run.finish()
if run.rank == 0:
    torch.save(model.state_dict(), Path(options.out) / "model.pt")
