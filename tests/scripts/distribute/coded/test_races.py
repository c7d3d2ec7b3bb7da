"""On GPUs, no stream uses bytes before they are ready. Each removed wait shows that the stand-in would notice."""

from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn

import emulated_gpu
import manyhands
from emulated_coder import use_one_kernel
from emulated_nccl import own_gpus
from emulated_streams import QueuedWork, StreamOrder
from hosts import on_hosts, own_rank
from manyhands.clusters.processes.start.worker_process import ProcessRank

pytestmark = [pytest.mark.slow, pytest.mark.unix]
EDEN, SLICES = "all-reduce:compression=eden:2", "all-reduce:compression=eden:2,reduce=slices"


def take_gpu(backend="nccl", *, has_kernel=True):
    own_gpus(ProcessRank.of_torchrun())
    if has_kernel:
        use_one_kernel()
    torch.cuda.set_device(emulated_gpu.the_gpu().device)
    dist.init_process_group(backend)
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


def train_with_all_waits(backend, has_kernel):
    take_gpu(backend, has_kernel=has_kernel)
    return [race for strategy in (EDEN, SLICES, "streaming-sgd:period=1") for race in races_of(strategy)]


@pytest.mark.parametrize(
    ("backend", "per_host", "has_kernel"), [("nccl", 1, False), ("nccl", 2, True), ("gloo", 1, True)]
)
def test_there_are_no_races(backend, per_host, has_kernel, tmp_path):
    ranks = on_hosts(tmp_path, train_with_all_waits, backend, has_kernel, per_host=per_host)
    assert [rank.result for rank in ranks] == [[]] * 2 * per_host


def train_without_a_wait():
    take_gpu()
    with patch.object(QueuedWork, "wait"):
        races = [races_of(strategy, steps=1) for strategy in (EDEN, SLICES)]
    with patch.object(emulated_gpu.Event, "synchronize"):
        return [*races, races_of("streaming-sgd:period=1")]


def test_a_missing_wait_is_a_race(tmp_path):
    first, _ = on_hosts(tmp_path, train_without_a_wait)
    for races, operation in zip(first.result, ["all_gather", "all_to_all_single", "copy_"], strict=True):
        assert any(f"races with {operation}" in race for race in races), races
