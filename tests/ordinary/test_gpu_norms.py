"""Batch norm on an emulated GPU that has the faults of real ones, and Keras beside a GPU that cannot be used."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from emulated_gpu import OnGPU, emulated_gpu
from manyhands import RunView, Specification, Task, lab
from manyhands.runs.folder import RunFolder

pytestmark = pytest.mark.slow

IMAGES = 3 * torch.randn(16, 1, 8, 8, generator=torch.Generator().manual_seed(0)) + 1
DATA = {"train": (IMAGES, torch.arange(16) % 3), "test": (IMAGES, torch.arange(16) % 3)}


def layers():
    """The 18 numbers of the first layer misalign all that follows in the vector."""
    return nn.Sequential(nn.Conv2d(1, 2, 3, bias=False), nn.BatchNorm2d(2), nn.ReLU(), nn.Flatten(), nn.Linear(72, 3))


def trained(folder, device, **options):
    length = {"rounds" if options.get("strategy") == "fedavg" else "epochs": 3}
    specification = Specification(**{"strategy": "single"} | options, **length, batch_size=4, device=device)
    return dict(RunFolder(lab.train(specification, task=Task(model=layers, **DATA), out=folder / device)).read_model())


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("mps", {}),
        ("mps", {"strategy": "fedavg", "workers": 2}),
        ("mps", {"strategy": "zero:stage=3", "workers": 2}),
        ("cuda", {"strategy": "all-reduce", "workers": 2}),
    ],
    ids=str,
)
def test_batch_norm_gets_tensors_of_its_own(kind, options, tmp_path, monkeypatch):
    wanted, usual = trained(tmp_path, "cpu", kernels="torch", **options), F.batch_norm

    def batch_norm(images, mean, variance, weight=None, bias=None, *others, **named):
        if isinstance(images, OnGPU):
            assert mean.host.storage_offset() == variance.host.storage_offset() == 0
            assert "zero" in str(options) or weight.host.storage_offset() % 4 == bias.host.storage_offset() % 4 == 0
        return usual(images, mean, variance, weight, bias, *others, **named)

    monkeypatch.setattr(F, "batch_norm", batch_norm)
    with emulated_gpu(kind):
        torch.testing.assert_close(trained(tmp_path, kind, **options), wanted)


def test_a_mac_gets_no_channels_last(tmp_path):
    with emulated_gpu("mps"):
        trained(tmp_path, "mps", precision="bf16")
    assert not RunView.read(tmp_path / "mps").record["precision"]["channels_last"]


def test_a_gpu_without_kernels_is_not_recommended(tmp_path, monkeypatch):
    usual = F.linear

    def linear(inputs, *others):
        if isinstance(inputs, OnGPU):
            raise RuntimeError("CUDA error: no kernel image is available for execution on the device")
        return usual(inputs, *others)

    monkeypatch.setattr(F, "linear", linear)
    with emulated_gpu("cuda") as gpu:
        gpu.capability = 6, 0
        trained(tmp_path, "auto", kernels="torch")
    record = RunView.read(tmp_path / "auto").record
    assert "+cu126" in record["device"]["why"]
    assert "--device cuda" not in str(record.get("hints"))


def test_keras_stays_off_its_default_gpu(keras, tmp_path):
    def network():
        model = keras.Sequential([keras.Input((1, 8, 8)), keras.layers.Flatten(), keras.layers.Dense(3, "softmax")])
        model.compile("adam", "sparse_categorical_crossentropy")
        return model

    with keras.device("cuda:7"):
        options = Specification(strategy="single", epochs=1, device="cpu")
        assert (lab.train(options, task=Task(model=network, **DATA), out=tmp_path) / "model.keras").exists()
