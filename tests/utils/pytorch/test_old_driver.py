"""With a driver that is too old for torch's CUDA, torch counts GPUs that it cannot use. Every way in says so."""

import re

import pytest
import torch

from emulated_gpu import old_driver
from manyhands import Task, lab
from manyhands.cli import doctor
from manyhands.trainer.choices.hardware import choose_hardware
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.device import advice_for_unused_gpu, gpu_count, read_device

ADVICE = (
    "because the NVIDIA driver cannot start CUDA 13.0, for which torch is built: update the driver, or run: "
    f"pip install torch=={torch.__version__.partition('+')[0]}+cu126 --index-url https://download.pytorch.org/whl/cu126"
)


@pytest.fixture(autouse=True)
def machine():
    with old_driver():
        yield


def test_its_gpus_do_not_count():
    assert (torch.cuda.device_count(), gpu_count()) == (2, 0)
    with pytest.raises(UserError, match=re.escape(f"--device cuda cannot be used, {ADVICE}")):
        read_device("cuda")


def test_a_build_for_cuda_12_is_not_replaced_by_another(monkeypatch):
    monkeypatch.setattr(torch.version, "cuda", "12.8")
    assert advice_for_unused_gpu().endswith("CUDA 12.8, for which torch is built: update the driver")


def test_a_run_says_why_it_trains_on_the_cpu():
    data = torch.randn(8, 4), torch.arange(8) % 2
    task = Task(model=lambda: torch.nn.Linear(4, 2), train=data, test=data)
    experiment = lab.prepare(Specification(task=task.name, workers=1, batch_size=4, kernels="torch"), task)
    assert choose_hardware(experiment).hints == (f"the run trains on the CPU, {ADVICE}",)


@pytest.mark.slow
def test_the_doctor_misses_cuda(monkeypatch, tmp_path):
    monkeypatch.setattr(doctor, "MODELS", ())
    assert f"cuda, {ADVICE}" in doctor.examine(tmp_path)["missing"]
