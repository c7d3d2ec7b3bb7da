"""A plain script for PyTorch's DDP. It needs no download, and knows nothing of strategies.

manyhands launch --hosts 1 --per-host 2 examples/ddp_digits.py
"""

import argparse
import os
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from manyhands import load_task  # only for the images of MNIST that the package has

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--batch-size", type=int, default=128, help="of all processes together")
arguments = parser.parse_args()
if "RANK" not in os.environ:
    parser.error("start this script with manyhands launch or torchrun")

device = torch.device("cpu")
gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
if gpus:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % gpus)
    torch.cuda.set_device(device)
has_own_gpu = gpus >= int(os.environ["LOCAL_WORLD_SIZE"])  # NCCL refuses two processes on one GPU
dist.init_process_group("nccl" if has_own_gpu and dist.is_nccl_available() else "gloo")

digits = load_task("mnist-mini/cnn")
dataset = TensorDataset(digits.train.inputs / 255, digits.train.targets)
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, arguments.batch_size // dist.get_world_size(), sampler=sampler)

torch.manual_seed(0)
model = nn.Sequential(
    nn.Conv2d(1, 32, 5),
    nn.MaxPool2d(2),
    nn.ReLU(),
    nn.Conv2d(32, 64, 5),
    nn.MaxPool2d(2),
    nn.ReLU(),
    nn.Flatten(),
    nn.Linear(1024, 256),
    nn.ReLU(),
    nn.Linear(256, 10),
).to(device)
parallel = DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, arguments.epochs * len(loader))

began = time.perf_counter()
for epoch in range(arguments.epochs):
    sampler.set_epoch(epoch)
    for images, labels in loader:
        optimizer.zero_grad()
        F.cross_entropy(parallel(images.to(device)), labels.to(device)).backward()
        optimizer.step()
        scheduler.step()
seconds = time.perf_counter() - began

if dist.get_rank() == 0:
    with torch.no_grad():
        guesses = model(digits.test.inputs.to(device) / 255).argmax(1).cpu()
    print(f"trained in {seconds:.1f} s; test accuracy {(guesses == digits.test.targets).float().mean():.1%}")
    torch.save(model.state_dict(), "model.pt")
dist.destroy_process_group()
