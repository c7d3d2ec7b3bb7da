"""The memory of each way that ``advise`` and ``plan`` can recommend, against the tensors of a script that runs it."""

import weakref
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import allocations
import gpu_memory
from hosts import on_hosts, own_rank
from manyhands import Task, distribute
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.machines import Machines
from manyhands.advice.plan.methods import among_machines
from manyhands.advice.plan.search import PredictedPlan
from manyhands.advice.plan.tracing import model_of_task
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.strategies import parse_strategy
from manyhands.strategies.auto import StrategyChoice
from manyhands.trainer.options.networks import parse_network

pytestmark = pytest.mark.slow
WIDTH, LAYERS = 256, 16
WEIGHTS = LAYERS * WIDTH**2
DILOCO = "diloco:period=2,compression=e3m0"
IMPORTED = ("manyhands.advice.advisor", "manyhands.scripts.distribute.run", "torch._dynamo", "torch.distributed.fsdp")
IMPORTED += ("allocations", "gpu_memory", "hosts")
SHORT_CHUNKS = {
    "advice.between_hosts": ("GPU_CHUNK",),
    "clusters.processes.means.digests": ("PIECE",),
    "updates.chunks": ("CHUNK", "GPU_CHUNK"),
    "updates.exchange": ("LONGEST_PART", "PART_PER_WORKER"),
    "scripts.distribute.steps.flat": ("PIECE", "GPU_PIECE"),
}


@pytest.fixture(autouse=True)
def short_chunks(monkeypatch):
    shorten_chunks(monkeypatch)


def shorten_chunks(monkeypatch):
    """Then the model has as many chunks as one with 500 million weights has on a GPU."""
    for module, names in SHORT_CHUNKS.items():
        for name in names:
            monkeypatch.setattr(f"manyhands.{module}.{name}", 2**14)


def network():
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))


def job_of(weights, hosts, per_host, *, passes=1, bytes_per_weight=100):
    data = torch.ones(4, WIDTH), torch.arange(4)
    machines = Machines(
        profile=DeviceProfile.load("a100" if weights == "bf16" else "nominal"),
        memory=bytes_per_weight * WEIGHTS,
        size=hosts * per_host,
        per_host=per_host,
        inside="10MB/s",
        network=parse_network("1G"),
    )
    model = replace(model_of_task(Task(model=network, train=data, test=data)), task="")
    return TrainingJob(model, machines, passes * machines.size, stated={"weights": weights})


class ResizedAllocations:
    """FSDP frees a tensor by resizing its storage."""

    def __init__(self):
        self.storages, self.peak, self.written = weakref.WeakSet(), 0, 0

    def note(self, tensor):
        self.storages.add(tensor.untyped_storage())
        self.peak = max(self.peak, sum(storage.nbytes() for storage in self.storages))


def train(strategy, weights, passes=1, *, shards=False, device="cpu", steps=3, **options):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("hosts", "host"))["host"] if shards else None
    torch.manual_seed(0)
    dtype = torch.bfloat16 if weights == "bf16" else torch.float32
    model = network().to(dtype).to(device)
    for module in (*model, model) if shards else ():
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    with distribute(model, optimizer, strategy, ranks_per_worker="host", **options) as run:
        for _ in range(steps):
            for left in reversed(range(passes)):
                with run.no_sync() if left else nullcontext():
                    run.model(torch.full((1, WIDTH), own_rank() + 1.0, dtype=dtype).to(device)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()


def peak_of_script(strategy, weights, passes, shards=False):
    shorten_chunks(pytest.MonkeyPatch())
    dist.init_process_group("gloo")
    with patch.object(allocations, "Allocations", ResizedAllocations), allocations.counting_allocations() as memory:
        train(strategy, weights, passes, shards=shards)
    dist.destroy_process_group()
    return memory.peak


def peak_with_offloading():
    shorten_chunks(pytest.MonkeyPatch())
    gpu_memory.count_storages(None)
    choosing.measure_link = lambda *_: WorkersLink(500, 0, 1)
    choosing.choose = lambda _: StrategyChoice(strategy=DILOCO, reason="it is stated", seconds_per_step=1, worth=2)
    train("auto", "bf16", device="cuda", steps=6, offload=True)
    return gpu_memory.take_peak(None)


def assert_needs(plan, folder, function, *arguments, **options):
    ranks = on_hosts(folder, function, *arguments, imported=IMPORTED, **options)
    assert plan.needs / WEIGHTS == pytest.approx(max(rank.result for rank in ranks) / WEIGHTS, rel=0.1)


@pytest.mark.parametrize(
    ("strategy", "disks", "passes"), [("single", "a", 2), ("all-reduce", "ab", 1), ("all-reduce", "ab", 2)]
)
def test_one_gpu_and_ddp(strategy, disks, passes, tmp_path):
    plan = PredictedPlan.of(job_of("bf16", len(disks), 1, passes=passes), ParallelLayout(data=len(disks)))
    assert_needs(plan, tmp_path, peak_of_script, strategy, "bf16", passes, disks=disks)


@pytest.mark.parametrize(
    ("strategy", "weights", "per_host"),
    [
        (DILOCO, "bf16", 1),
        (DILOCO, "bf16", 2),
        (DILOCO, "fp32", 1),
        ("diloco:period=2", "bf16", 1),
        ("streaming-sgd", "bf16", 1),
        ("local-sgd:period=2", "bf16", 1),
        ("local-sgd:period=2,compression=bf16", "bf16", 1),
        ("all-reduce:compression=bf16", "bf16", 1),
        ("all-reduce:compression=powersgd:4", "bf16", 1),
        ("streaming-diloco:period=4,fragments=2,overlap=1", "bf16", 1),
        ("gossip", "bf16", 1),
    ],
)
def test_a_strategy_between_hosts(strategy, weights, per_host, tmp_path):
    plan = among_machines(job_of(weights, 2, per_host), parse_strategy(strategy))
    assert (plan.offloaded, plan.layout.sharded) == (0, 0)
    assert_needs(plan, tmp_path, peak_of_script, strategy, weights, 1, per_host=per_host)


def test_sharding_within_the_hosts(tmp_path):
    plan = among_machines(job_of("bf16", 2, 2, bytes_per_weight=14), parse_strategy(DILOCO))
    assert plan.layout.sharded
    assert not plan.offloaded
    assert_needs(plan, tmp_path, peak_of_script, DILOCO, "bf16", 1, True, per_host=2)


def test_auto_with_offloading(tmp_path):
    plan = among_machines(job_of("bf16", 2, 1, bytes_per_weight=14), parse_strategy(DILOCO))
    assert plan.offloaded == 12 * WEIGHTS
    assert_needs(plan, tmp_path, peak_with_offloading)
