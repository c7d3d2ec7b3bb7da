"""A training loop over torch's DistributedDataParallel as everybody would write it, that knows nothing of manyhands.

Each process of a group reads ``given.pt`` (module, inputs, targets, indices by step and rank, lrs, momentum) from a
folder, and writes the module's tensors to ``RANK.pt``.
"""

from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.nn.parallel import DistributedDataParallel


def loop(_: object, folder: Path) -> None:
    rank = dist.get_rank()
    given = torch.load(folder / "given.pt", weights_only=False)
    model = DistributedDataParallel(given["module"], broadcast_buffers=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=given["momentum"])
    for parts, lr in zip(given["indices"], given["lrs"], strict=True):
        optimizer.param_groups[0]["lr"] = lr
        optimizer.zero_grad()
        F.cross_entropy(model(given["inputs"][parts[rank]]), given["targets"][parts[rank]]).backward()
        optimizer.step()
    torch.save(given["module"].state_dict(), folder / f"{rank}.pt")
