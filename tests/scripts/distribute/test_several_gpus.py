"""Scripts whose ranks have an emulated GPU each, and the mocked NCCL. The same scripts on the CPU are the oracle."""

import os
import re
import runpy
import threading
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.testing import assert_close

import emulated_gpu
from emulated_coder import use_one_kernel
from emulated_nccl import own_gpus
from hosts import on_hosts, own_rank
from manyhands import DistributedDataParallel, distribute
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink, measure_link
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.strategies.auto import choose
from waiting import until

pytestmark = pytest.mark.slow
PAGE = Path(__file__).parents[3] / "docs" / "how-to" / "elastic.md"
FAST, SLOW = WorkersLink(1e9, 0, 1e-6), WorkersLink(1e6, 0, 1)


def take_gpu():
    own_gpus(ProcessRank.of_torchrun())
    return emulated_gpu.the_gpu()


def run_the_manuals_script(link, default_device):
    """A shorter training, in which the times are stated. Returns the chosen strategy, and this rank's weights."""
    choosing.measure_link = lambda *arguments: measure_link(*arguments) and link
    stated = {"step_seconds": 0.05, "alone_seconds": None, "overlap_seconds": 0, "compression_seconds": 0}
    choosing.choose = lambda conditions: choose(replace(conditions, **stated))
    choosing.PAUSE = float("inf")
    script = re.search(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    changes = {"STEPS = 400": "STEPS = 16", "=100": "=8", "% 100 == 99": "% 8 == 7", "timeout=15": "timeout=600"}
    if default_device:
        changes["run = manyhands"] = "torch.set_default_device(device)\nrun = manyhands"
    for old, new in changes.items():
        assert old in script
        script = script.replace(old, new)
    (file := Path(f"train{own_rank()}.py")).write_text(script)
    torch.manual_seed(0)
    names = runpy.run_path(str(file))
    torch.set_default_device(None)
    return names["run"].strategy.name, {name: tensor.cpu() for name, tensor in names["model"].state_dict().items()}


def train(link, has_gpu, default_device):
    gpu = has_gpu and take_gpu()
    return *run_the_manuals_script(link, default_device), gpu and list(gpu.faults)


@pytest.mark.parametrize(
    ("link", "per_host", "name", "default_device"),
    [(FAST, 1, "all-reduce", False), (SLOW, 2, "streaming-sgd", True)],
    ids=["one GPU each", "two GPUs each, as default devices"],
)
def test_the_script_for_two_machines(link, per_host, name, default_device, tmp_path_factory):
    wanted, found = (
        on_hosts(tmp_path_factory.mktemp("hosts"), train, link, has_gpu, default_device, per_host=per_host)
        for has_gpu in (False, True)
    )
    for on_cpu, on_gpu in zip(wanted, found, strict=True):
        strategy, weights, faults = on_gpu.result
        assert (strategy, faults) == (name, [])
        assert_close(weights, on_cpu.result[1], atol=1e-5, rtol=0)


def look_at_a_hook():
    gpu, seen = take_gpu(), []
    weight = torch.ones(1, device=gpu.device, requires_grad=True)
    weight.register_hook(lambda gradient: seen.append((threading.current_thread(), gradient.device)))
    (2 * weight).sum().backward()
    dist.init_process_group("nccl")
    dist.all_reduce(torch.ones(1))
    ((thread, device),) = seen
    return thread is threading.main_thread(), str(device), list(gpu.faults)


@pytest.mark.skipif(not emulated_gpu.CAN_REGISTER, reason="this torch lets Python add no kind of device")
def test_the_emulation_runs_hooks_in_another_thread_and_notes_what_nccl_refuses(tmp_path):
    fault = "elsewhere: NCCL gets a tensor of the processor in allreduce_"
    for number, rank in enumerate(on_hosts(tmp_path, look_at_a_hook, disks="a", per_host=2)):
        assert rank.result == (False, f"cuda:{number}", [fault])


def lose_a_rank_within_an_operation():
    gpu = take_gpu()
    model = torch.nn.Linear(2, 1).to(gpu.device)
    optimizer = torch.optim.SGD(model.parameters())
    run = distribute(model, optimizer, "local-sgd:period=10")
    run.model(torch.ones(2, device=gpu.device)).sum().backward()
    optimizer.step()
    ScriptJob.current.gather("the loss of a rank")
    if own_rank():
        os._exit(1)
    assert until(lambda: ScriptJob.current.ending_elsewhere)
    gpu.hangs, ScriptJob.current._timeout = True, 0.1
    try:
        run.model(torch.ones(2, device=gpu.device)).sum().backward()
    finally:
        torch.cuda.synchronize()  # as saving the weights would, or the end of the process


def test_a_rank_ends_although_its_gpu_waits_for_a_lost_one(tmp_path):
    first, _ = on_hosts(tmp_path, lose_a_rank_within_an_operation)
    assert first.status == 2
    assert "node 1 died" in first.printed


def train_unchanged(has_gpu):
    """For each strategy, the last weights, and how often manyhands has waited for the GPU in steps 8 to 11."""
    gpu = has_gpu and take_gpu()
    device, results = gpu.device if gpu else "cpu", []
    dist.init_process_group("nccl" if gpu else "gloo")
    coded = "all-reduce:compression=eden:2"
    for strategy, uses_no_sync in ((coded, True), (coded, False), ("streaming-sgd", True)):
        torch.manual_seed(own_rank())
        model, samples = torch.nn.Linear(8, 40).to(device), (torch.randn(4, 8) * torch.logspace(-3, 0, 8)).to(device)
        net, optimizer = DistributedDataParallel(model, strategy=strategy), torch.optim.SGD(model.parameters(), 0.1)
        for number in range(11):
            if gpu and number == 7:
                gpu.waits.clear()
            optimizer.zero_grad()
            with net.no_sync() if uses_no_sync else nullcontext():
                net(samples).square().mean().backward()
            net(samples).square().mean().backward()
            optimizer.step()
        waits = gpu and sum(count for place, count in gpu.waits.items() if not place.startswith("elsewhere"))
        results.append((model.weight.detach().cpu(), waits))
    assert not (gpu and gpu.faults)
    return results


def test_an_unchanged_script_waits_never_with_eden_and_once_in_a_step_with_streaming(tmp_path_factory):
    on_cpu, on_gpu = (
        on_hosts(tmp_path_factory.mktemp("hosts"), train_unchanged, has_gpu)[0].result for has_gpu in (False, True)
    )
    assert [waits for _, waits in on_gpu] == [0, 0, 4]
    assert_close([weights for weights, _ in on_gpu], [weights for weights, _ in on_cpu])


def overlaps_of_groups(way, is_ordered_by_nccl):
    """Return how often an operation began while one of another group had not been waited for, and the weights."""
    gpu, unfinished, overlaps = take_gpu(), {}, []
    use_one_kernel()
    os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = str(int(is_ordered_by_nccl))
    torch.cuda.nccl.version = lambda: (2, 28, 9)
    dist.init_process_group("nccl")

    def watched(operation):
        def start(*arguments, **named):
            groups = [value for value in (*arguments, *named.values()) if isinstance(value, dist.ProcessGroup)]
            group = groups[0] if groups else dist.group.WORLD
            if dist.get_backend(group) != "nccl":
                return operation(*arguments, **named)
            overlaps.extend(other for other in unfinished if other is not group)
            if not (work := operation(*arguments, **named)):
                return None
            unfinished[group] = work

            def wait():
                if unfinished.get(group) is work:  # a group's operations share one stream
                    del unfinished[group]
                work.wait()

            return SimpleNamespace(wait=wait, get_future=work.get_future)

        return start

    for name in ("all_reduce", "all_gather", "all_to_all_single", "broadcast"):
        setattr(dist, name, watched(getattr(dist, name)))
    torch.manual_seed(own_rank())
    model = nn.Sequential(nn.Linear(256, 256), nn.BatchNorm1d(256), nn.Linear(256, 256)).to(gpu.device)
    optimizer, coded = torch.optim.SGD(model.parameters(), 0.1), "all-reduce:compression=eden:2"
    if way == "wrapper":
        net, run = DistributedDataParallel(model, strategy=coded, bucket_cap_mb=0.1), None
    else:
        net = (run := distribute(model, optimizer, strategy=coded, steps=4, ranks_per_worker="host")).model
    for _ in range(4):
        optimizer.zero_grad()
        net(torch.randn(4, 256).to(gpu.device)).square().mean().backward()
        optimizer.step()
    result = len(overlaps), model[0].weight.detach().cpu()
    if run:
        run.finish()
    return result


@pytest.mark.parametrize("way", ["wrapper", "distribute"])
def test_groups_of_nccl_take_turns_unless_it_orders_them_itself(way, tmp_path_factory):
    in_turns, ordered = (
        [rank.result for rank in on_hosts(tmp_path_factory.mktemp("hosts"), overlaps_of_groups, way, flag, per_host=2)]
        for flag in (False, True)
    )
    assert [overlaps for overlaps, _ in in_turns] == [0] * 4
    assert ordered[0][0] > 0
    assert_close(in_turns[0][1], ordered[0][1], rtol=0, atol=0)
