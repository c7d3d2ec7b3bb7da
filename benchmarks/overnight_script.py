"""An ordinary DDP script for ``overnight.py``. Rank 0 saves, and each rank resumes from that file if it is there.

The checkpoint has some ballast, so that saving and copying it take long enough for a fault to hit them.
"""

import argparse
import os
import time

import torch
import torch.distributed as dist
from torch import nn

CHECKPOINT, PERIOD, BATCH = "checkpoint.pt", 20, 16


class SlowPart:
    """Keeps ``torch.save`` busy, as a large model would."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds

    def __reduce__(self) -> tuple[type, tuple[()]]:
        print("saving")
        time.sleep(self.seconds)
        return int, ()


def train(options: argparse.Namespace) -> None:
    dist.init_process_group("gloo")
    rank, world = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    inputs = torch.randn(4000, 20)
    targets = (inputs[:, :1] * inputs[:, 1:2]).tanh()
    width = options.width
    model = nn.Sequential(nn.Linear(20, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)
    parts, first_step = {"model": model, "optimizer": optimizer, "scheduler": scheduler}, 0
    if os.path.exists(CHECKPOINT):
        with torch.serialization.safe_globals([int]):
            checkpoint = torch.load(CHECKPOINT)
        first_step = checkpoint["step"]
        for name, part in parts.items():
            part.load_state_dict(checkpoint[name])

    parallel = nn.parallel.DistributedDataParallel(model)
    for step in range(first_step, options.steps):
        batch = torch.randint(len(inputs), (world, BATCH), generator=torch.Generator().manual_seed(step))[rank]
        optimizer.zero_grad()
        nn.functional.mse_loss(parallel(inputs[batch]), targets[batch]).backward()
        optimizer.step()
        scheduler.step()
        time.sleep(options.pause)
        if rank == 0:
            print(f"step {step + 1}")
        if rank == 0 and (step + 1) % PERIOD == 0:
            states = {name: part.state_dict() for name, part in parts.items()}
            ballast = torch.zeros(options.ballast, dtype=torch.uint8)
            torch.save(
                {"step": step + 1, **states, "ballast": ballast, "slow": SlowPart(10 * options.pause)}, CHECKPOINT
            )
            print("saved")

    if rank == 0:
        torch.save(model.state_dict(), "model.pt")
        print(f"final loss {nn.functional.mse_loss(model(inputs), targets).item():.6f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--ballast", type=int, required=True, help="bytes")
    parser.add_argument("--pause", type=float, default=0.0, help="seconds that each step waits, as for a GPU")
    train(parser.parse_args())
