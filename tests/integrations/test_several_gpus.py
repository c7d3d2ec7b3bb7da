"""Trainer on two hosts whose ranks have an emulated GPU each, and the mocked NCCL. The CPU is the oracle."""

import os

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

from emulated_gpu import the_gpu
from emulated_nccl import own_gpus
from hosts import LIBRARIES, on_hosts
from manyhands.clusters.processes.start.worker_process import ProcessRank

pytestmark = [pytest.mark.slow, pytest.mark.unix, pytest.mark.needs("lightning", "peft")]


def train_sharded(has_gpu):
    """The logs of a training that resumes, and what a GPU would have refused."""
    from integrations.machines import DILOCO, interrupted, llama, trainer_for

    if has_gpu:
        os.environ.pop("ACCELERATE_TORCH_DEVICE", None)  # .ci/lowest sets it to the CPU
        own_gpus(ProcessRank.of_torchrun())
    options = {"use_cpu": not has_gpu, "max_steps": 3, "gradient_accumulation_steps": 1, "optim": "sgd"}
    options |= {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "steps", "save_steps": 1}
    ours = {"strategy": DILOCO, "shard": True}
    trainer = interrupted(lambda **named: trainer_for(llama(), "out", ours, **options | named), 2)
    trainer.save_model("final")
    torch.distributed.barrier()  # on an emulated GPU, a rank that only sends its shards does not wait for their arrival
    logs = [[row[key] for key in ("loss", "grad_norm", "eval_loss") if key in row] for row in trainer.state.log_history]
    return logs, str(trainer.model.device), list(the_gpu().faults) if has_gpu else []


def test_a_sharded_model_trains_resumes_and_saves_as_on_the_cpu(tmp_path_factory):
    cpu, gpu = tmp_path_factory.mktemp("cpu"), tmp_path_factory.mktemp("gpu")
    found = on_hosts(gpu, train_sharded, True, per_host=2, imported=LIBRARIES)
    wanted = on_hosts(cpu, train_sharded, False, per_host=2, imported=LIBRARIES)
    for number, (on_cpu, on_gpu) in enumerate(zip(wanted, found, strict=True)):
        logs, device, faults = on_gpu.result
        assert (device, faults) == (f"cuda:{number % 2}", [])
        assert_close(logs, on_cpu.result[0], atol=1e-5, rtol=1e-5)
    assert_close(*(load_file(folder / "a/final/model.safetensors") for folder in (cpu, gpu)), atol=1e-6, rtol=0)
