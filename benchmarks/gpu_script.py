"""A plain DDP script for `gpu_launch.py`. Each rank writes its weights, its loss and its time to a file."""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

STEPS, WARM_UP, BATCH, WIDTH = 60, 30, 256, 512


def main(folder: Path, kind: str, backend: str) -> None:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if kind == "cuda" else torch.device("cpu")
    dist.init_process_group(backend)

    torch.manual_seed(0)
    inputs = torch.randn(STEPS * BATCH, 64)
    labels = (inputs @ torch.randn(64, 10)).argmax(1)
    dataset = TensorDataset(inputs, labels)
    loader = DataLoader(dataset, BATCH // dist.get_world_size(), sampler=DistributedSampler(dataset))
    model = nn.Sequential(nn.Linear(64, WIDTH), nn.GELU(), nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, 10))
    parallel = DistributedDataParallel(model.to(device))
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)

    ends = []
    for step, (batch, targets) in enumerate(loader, 1):
        optimizer.zero_grad()
        loss = F.cross_entropy(parallel(batch.to(device)), targets.to(device))
        loss.backward()
        optimizer.step()
        if step in (WARM_UP, STEPS):
            loss.item()  # waits for the GPU
            ends.append(time.perf_counter())

    with torch.no_grad():
        result = {
            "loss": F.cross_entropy(model(inputs[:2048].to(device)), labels[:2048].to(device)).item(),
            "weights": torch.cat([parameter.flatten() for parameter in model.parameters()])[::97].tolist(),
            "seconds": (ends[1] - ends[0]) / (STEPS - WARM_UP),
        }
    (folder / f"{dist.get_rank()}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], sys.argv[3])
