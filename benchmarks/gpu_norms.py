"""Checks of what manyhands does for devices on which it has never run, by following PyTorch's and Keras' sources."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import torch
from torch import nn

from gpu_checks import Check, Failed, Found, Skipped, within
from manyhands import Specification, Task, lab
from manyhands.kernels.cuda_graph import Recording
from manyhands.runs.folder import RunFolder

KERAS = """
import keras, torch, manyhands

def network():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, activation="softmax")])
    model.compile("adam", "sparse_categorical_crossentropy")
    return model

data = torch.randn(64, 4), torch.arange(64) % 2
options = manyhands.Specification(strategy="single", epochs=1, device="cpu")
manyhands.train(options, task=manyhands.Task(model=network, train=data, test=data), out="run", quiet=True)
raise SystemExit(torch.cuda.is_initialized())
"""


def misaligned() -> nn.Module:
    """The 18 numbers of its first layer put the batch norm's weights and statistics beside multiples of 16 bytes."""
    return nn.Sequential(
        *(nn.Conv2d(1, 2, 3, bias=False), nn.Conv2d(2, 32, 3, bias=False), nn.BatchNorm2d(32), nn.ReLU()),
        *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 4)),
    )


def batch_norm(precision: str) -> Callable[[str], Found]:
    """macOS 14 lost the statistics, MPS failed with channels-last, and cuDNN crashed in fp16 on misaligned ones."""

    def act(device: str) -> Found:
        images = 3 * torch.randn(64, 1, 12, 12, generator=torch.Generator().manual_seed(0)) + 1
        task = Task(model=misaligned, train=(images, torch.arange(64) % 4), test=(images, torch.arange(64) % 4))
        models = []
        for where, name in (("cpu", "fp32"), (device, precision)):
            options = Specification(strategy="single", epochs=4, batch_size=16, device=where, precision=name)
            with tempfile.TemporaryDirectory() as folder:
                saved = RunFolder(lab.train(options, task=task, out=folder, quiet=True)).read_model()
                models.append(torch.cat([saved[f"2.{key}"] for key in ("running_mean", "running_var", "weight")]))
        error = float((models[1] - models[0]).abs().max())
        return Found(within("distance from the CPU's batch norm", error, 1e-3 if precision == "fp32" else 0.05))

    return act


def after_failed_graph(device: str) -> Found:
    """Reading a value breaks a recording. Random numbers must still work afterwards."""
    if torch.device(device).type != "cuda":
        raise Skipped("only CUDA records graphs")
    with suppress(RuntimeError):
        Recording(lambda numbers: (numbers * float(numbers.sum()),), [torch.ones(4, device=device)], slice(0))
    return Found(f"the GPU draws {float(torch.rand(1, device=device)):.2f}")


def keras_on_cpu(device: str) -> Found:
    """With ``--device cpu``, Keras must not start CUDA."""
    if torch.device(device).type != "cuda":
        raise Skipped("it needs a CUDA GPU")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "script.py").write_text(KERAS)
        variables = os.environ | {"KERAS_BACKEND": "torch"}
        done = subprocess.run([sys.executable, "script.py"], cwd=folder, env=variables, capture_output=True, text=True)
    if "No module named 'keras'" in done.stderr:
        raise Skipped("it needs Keras: pip install keras")
    if done.returncode:
        raise Failed(done.stderr.strip().rpartition("\n")[2] or "the run has started CUDA")
    return Found("CUDA was not started")


def checks() -> dict[str, Check]:
    """By name."""
    norms = {f"batch norm: {precision}": Check(batch_norm(precision)) for precision in ("fp32", "fp16", "bf16")}
    return norms | {
        "Keras with --device cpu": Check(keras_on_cpu, 90),
        "a failed CUDA graph": Check(after_failed_graph),
    }
