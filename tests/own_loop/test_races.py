"""On GPUs, no stream uses bytes before they are ready. Each removed wait shows that the stand-in would notice."""

from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn

import emulated_gpu
import manyhands
from emulated_nccl import own_gpus
from emulated_streams import QueuedWork, StreamOrder
from hosts import on_hosts, own_rank
from manyhands.clusters.processes.worker_process import ProcessRank

pytestmark = [pytest.mark.slow, pytest.mark.unix]
EDEN, SLICES = "all-reduce:compression=eden:2", "all-reduce:compression=eden:2,reduce=slices"


def take_gpu():
    own_gpus(ProcessRank.of_torchrun())
    torch.cuda.set_device(emulated_gpu.the_gpu().device)
    dist.init_process_group("nccl")
    StreamOrder()


def races_of(strategy, steps=3):
    gpu = emulated_gpu.the_gpu()
    gpu.faults.clear()
    torch.manual_seed(own_rank())
    model = nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.Linear(32, 2)).to(gpu.device)
    net = manyhands.DistributedDataParallel(model, strategy=strategy, bucket_cap_mb=1e-3)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(steps):
        optimizer.zero_grad()
        net(torch.randn(4, 16).to(gpu.device)).square().mean().backward()
        optimizer.step()
    return list(gpu.faults)


def train_with_all_waits():
    take_gpu()
    return [race for strategy in (EDEN, SLICES, "streaming-sgd:period=1") for race in races_of(strategy)]


@pytest.mark.parametrize("per_host", [1, 2])
def test_there_are_no_races(per_host, tmp_path):
    assert [rank.result for rank in on_hosts(tmp_path, train_with_all_waits, per_host=per_host)] == [[]] * 2 * per_host


def train_without_a_wait():
    take_gpu()
    with patch.object(QueuedWork, "wait"):
        return [races_of(strategy, steps=1) for strategy in (EDEN, SLICES)]


def test_a_missing_wait_is_a_race(tmp_path):
    first, _ = on_hosts(tmp_path, train_without_a_wait)
    for races, operation in zip(first.result, ["all_gather", "all_to_all_single"], strict=True):
        assert any(f"races with {operation}" in race for race in races), races
