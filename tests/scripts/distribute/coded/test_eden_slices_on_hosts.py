"""More than two hosts with eden: all ways to train, over Gloo and NCCL, have the bits of the simulation."""

import json

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn
from torch.testing import assert_close

import emulated_gpu
import manyhands
from ddp_scripts import assert_same_bits, wrap
from emulated_coder import use_one_kernel
from emulated_nccl import own_gpus
from hosts import on_hosts, own_rank
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.strategies import parse_strategy
from manyhands.strategies.helpers.capabilities import capabilities_of

pytestmark = [pytest.mark.slow, pytest.mark.unix]
SLICES, STEPS = "all-reduce:compression=eden:2,back=4,reduce=slices", 3


class Given(nn.Module):
    """Its gradients are fixed, and all ranks have the same ones. The smallest has fewer tiles than there are hosts."""

    def __init__(self, device="cpu"):
        super().__init__()
        convolution = torch.zeros(48, 32, 3, 3).to(memory_format=torch.channels_last)
        self.weights = nn.ParameterList([torch.zeros(200, 300), torch.zeros(9), convolution, torch.zeros(20, 30)])
        self.to(device).weights[3].register_hook(lambda gradient: gradient.clamp(min=0))

    def forward(self, _):
        generator = torch.Generator().manual_seed(0)
        gradients = [torch.randn(weight.shape, generator=generator).to(weight.device) for weight in self.weights]
        return sum((weight * gradient).sum() for weight, gradient in zip(self.weights, gradients, strict=True))


def weights_of_script(way, device="cpu", **options):
    optimizer = torch.optim.SGD((model := Given(device)).parameters(), 1)
    run = manyhands.distribute(model, optimizer, SLICES, ranks_per_worker="host") if way == "distribute" else None
    net = run.model if run else wrap(model, SLICES, **options)
    for _ in range(STEPS):
        optimizer.zero_grad()
        net(torch.ones(1, device=device)).backward()
        optimizer.step()
    if run:
        run.finish()
    return {name: weight.cpu() for name, weight in model.state_dict().items()}


def weights_of_scripts(backend="gloo", has_gpu=False):
    if has_gpu:
        own_gpus(ProcessRank.of_torchrun())
        use_one_kernel()
    gpu = has_gpu and emulated_gpu.the_gpu()
    dist.init_process_group(backend)
    device = gpu.device if gpu else "cpu"
    weights = [weights_of_script("unchanged", device, bucket_cap_mb=size) for size in (1e-4, 100)]
    weights.append(weights_of_script("distribute", device))
    assert not (gpu and gpu.faults), gpu.faults
    return weights


def given_task():
    samples = torch.ones(15 * STEPS, 1), torch.zeros(15 * STEPS)
    return manyhands.Task(
        model=Given,
        train=samples,
        test=samples,
        step=lambda model, batch: model(batch[0]),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), 1),
    )


def train(folder, workers, cluster="simulated"):
    task, batch_size = f"{__file__}:given_task", 15 // workers
    run = manyhands.Specification(
        task=task, strategy=SLICES, workers=workers, batch_size=batch_size, epochs=1, cluster=cluster
    )
    return manyhands.train(run, out=folder / cluster, quiet=True)


@pytest.mark.parametrize(
    ("disks", "per_host", "backend", "has_gpu"),
    [("abcde", 1, "gloo", False), ("abc", 2, "gloo", False), ("abc", 1, "nccl", True), ("abc", 1, "gloo", True)],
)
def test_scripts_have_the_weights_of_the_simulation_whatever_their_buckets(disks, per_host, backend, has_gpu, tmp_path):
    ranks = on_hosts(tmp_path, weights_of_scripts, backend, has_gpu, disks=disks, per_host=per_host)
    assert_same_bits(*(weights for rank in ranks for weights in rank.result))
    simulated = load_file(train(tmp_path, len(disks)) / "model.safetensors")
    assert_close(ranks[0].result[0], simulated, atol=1e-6, rtol=1e-6, check_stride=False)


def test_processes_have_the_weights_and_each_workers_bytes_of_the_simulation(tmp_path):
    folders = [train(tmp_path, 3, cluster) for cluster in ("simulated", "processes")]
    assert_close(*(load_file(folder / "model.safetensors") for folder in folders), atol=1e-6, rtol=1e-6)
    simulated, real = (
        [
            (node["bytes_sent"], node["bytes_received"])
            for node in json.loads((folder / "ledger.json").read_text())["nodes"]
        ]
        for folder in folders
    )
    assert simulated == real


def changes_bits():
    optimizer = torch.optim.SGD((model := Given()).parameters(), 1)
    with manyhands.distribute(model, optimizer, SLICES) as run:
        for compression in ("eden:1", "eden:4,reduce=gather", "none", "eden:1", "eden:2"):
            for _ in range(2):
                optimizer.zero_grad()
                (run.model(torch.ones(1)) * (1 + own_rank())).backward()
                optimizer.step()
            strategy = parse_strategy(f"all-reduce:compression={compression}")
            run._worker.step.change_strategy(strategy, capabilities_of(strategy), offloads=False)
    return dict(model.state_dict())


def test_posted_receives_hold_up_neither_other_bits_nor_the_exit(tmp_path):
    weights = [rank.result for rank in on_hosts(tmp_path, changes_bits, disks="abc")]
    assert_same_bits(*weights)
    (-20 * (model := Given())(None)).backward()
    assert weights[0]["weights.0"].dist(exact := model.weights[0].grad) < 0.3 * exact.norm()


def loses_a_host():
    net = wrap(Given(), SLICES)
    for step in range(10):
        if (step, own_rank()) == (4, 1):
            raise ValueError("the disk is full")
        net(torch.ones(1)).backward()


def test_posted_receives_hold_up_no_failure(tmp_path):
    for rank in on_hosts(tmp_path, loses_a_host, disks="abc"):
        assert rank.status == 1
        assert "the disk is full" in rank.printed
