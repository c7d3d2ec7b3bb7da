"""``manyhands launch`` tries the script's backend. A fault ends the job with its cause, and the remedy works."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from launches import FIRST, terminals_in
from manyhands.scripts.launch import backend_check
from manyhands.scripts.launch.backend_check import BackendCheck, NcclBuild

pytestmark = [pytest.mark.slow, pytest.mark.unix, pytest.mark.fails_a_trial]
TRAINING = """
import os, sys, threading, types, torch, torch.distributed as dist
from manyhands.scripts.launch import backend_check
rank, backend, all_gather = int(os.environ["RANK"]), sys.argv[1], dist.all_gather
{fault}
dist.init_process_group(backend)
model = torch.nn.Linear(1, 1)
parallel = torch.nn.parallel.DistributedDataParallel(model)
parallel(torch.tensor([1.0 + rank])).backward()
print("mean gradient", model.weight.grad.item())
"""
ON_GPUS = f"""
if backend == "nccl":
    sys.path.append({str(Path(__file__).parents[2])!r})
    import emulated_nccl
    emulated_nccl.own_gpus(types.SimpleNamespace(rank=rank * {{has_own_gpu}}, local_rank=0))
    torch.cuda.nccl.version = lambda: (2, 29, 7 - 4 * rank * {{has_old_driver}})
    def refuse(*arguments, **options):
        raise dist.DistBackendError("NCCL error: unhandled system error")
    dist.all_reduce = refuse
"""
SILENCE = """
backend_check.TIME_LIMIT = backend_check.TIME_PER_RANK = 1000 if rank else 1
if rank:
    dist.all_gather = lambda *arguments, **options: threading.Event().wait()
"""
WRONG_NUMBERS = "dist.all_gather = lambda outputs, own, **options: all_gather(outputs, own + rank, **options)"


@pytest.fixture
def start(tmp_path):
    with terminals_in(tmp_path) as start:
        yield start


@pytest.mark.parametrize(
    ("fault", "backend", "cause"),
    [
        (WRONG_NUMBERS, "gloo", "has got wrong numbers. Check the firewalls"),
        (SILENCE, "gloo", "rank 0 has had no answer"),
        (ON_GPUS.format(has_own_gpu=0, has_old_driver=0), "nccl", "ranks 0 and 1 share one. Lower --per-host"),
        (ON_GPUS.format(has_own_gpu=1, has_old_driver=0), "nccl", "system error. Set NCCL_DEBUG=WARN"),
    ],
    ids=["wrong numbers", "silence", "one GPU", "error of NCCL"],
)
def test_a_fault_is_named_before_the_script_goes_on(fault, backend, cause, start):
    host = start(f"{FIRST} --hosts 1 --per-host 2 train.py {backend}", TRAINING.format(fault=fault))
    host.ends(2, cause)
    assert "mean gradient" not in host.output


@pytest.mark.parametrize(("answer", "warnings", "stops"), [(5, 0, 0), (90, 1, 0), (9999, 1, 1)])
def test_a_slow_start_on_gpus_earns_a_warning(answer, warnings, stops, monkeypatch):
    said, reasons, seconds = [], [], iter(range(9999))
    monkeypatch.setattr(backend_check, "gpu_count", lambda: 1)
    monkeypatch.setattr(backend_check, "notify", said.append)
    check = BackendCheck(None, dist.HashStore(), 0, 1)
    check.cancel()
    monkeypatch.setattr(check, "_stop", reasons.append)
    check._watch_time(SimpleNamespace(wait=lambda _: next(seconds) == answer))
    assert (len(said), len(reasons)) == (warnings, stops)


def test_two_builds_of_nccl_are_named_and_gloo_trains(start):
    script = TRAINING.format(fault=ON_GPUS.format(has_own_gpu=1, has_old_driver=1))
    refused = start(f"{FIRST} --hosts 1 --per-host 2 train.py nccl", script)
    refused.ends(2, "rank 1 has 2.29.3")
    assert "the backend 'gloo'" in refused.output
    with_gloo = start(f"{FIRST} --hosts 1 --per-host 2 train.py gloo", script)
    with_gloo.ends(0)
    with_gloo.shows("mean gradient 1.5", times=2)


CHOOSING_GPUS = f"""
import os, sys, types, torch, torch.distributed as dist
sys.path.append({str(Path(__file__).parents[2])!r})
import emulated_nccl
rank, is_early, all_reduce = int(os.environ["RANK"]), sys.argv[1] == "early", dist.all_reduce
gpu = 1 - rank if is_early else rank
emulated_nccl.own_gpus(types.SimpleNamespace(rank=gpu, local_rank=gpu))
torch.cuda.device_count, torch.cuda.nccl.version = lambda: 2, lambda: (2, 29, 7)
torch.cuda.set_device(gpu if is_early else 0)
def add_up(tensor, group=None, **options):
    print(f"rank {{rank}} tries GPU {{torch.cuda.current_device()}} in {{'its own' if group else 'the default'}} group")
    return all_reduce(tensor, group=group, **options)
dist.all_reduce = add_up
dist.init_process_group("nccl")
"""


@pytest.mark.parametrize(("choice", "tried"), [("early", "GPU 0 in the default"), ("late", "GPU 1 in its own")])
def test_the_default_group_meets_only_the_gpus_that_the_script_has_chosen(choice, tried, start):
    host = start(f"{FIRST} --hosts 1 --per-host 2 train.py {choice}", CHOOSING_GPUS)
    host.ends(0)
    assert f"rank 1 tries {tried}" in host.output


def test_a_group_that_pytorch_makes_for_a_mesh_gets_no_time_limit(start):
    script = "import threading, torch\ntorch.distributed.init_device_mesh('cpu', [2])\nprint(threading.enumerate())"
    host = start(f"{FIRST} --hosts 1 --per-host 2 train.py", script)
    host.ends(0)
    assert "_watch_time" not in host.output


def test_builds_with_the_same_nccl_can_meet():
    assert not NcclBuild("2.29.7", "2.13.0+cu130").conflict_with(NcclBuild("2.29.7", "2.13.0+cu129"), "a", "b")
