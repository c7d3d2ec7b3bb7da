"""What a run chooses, sets and says on a machine with a GPU, an emulated one, and how long a simulated GPU takes."""

import re
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from emulated_gpu import emulated_gpu
from manyhands import Specification, Task, lab
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.kernels.choice import FastKernels
from manyhands.plugins.zoo.models.llama import GroupedAttention
from manyhands.runs.folder import RunFolder
from manyhands.strategies import Single
from manyhands.trainer import runtime
from manyhands.trainer.choices import hardware
from manyhands.trainer.choices.hardware import PLAIN_CPU, Hardware, choose_hardware
from manyhands.trainer.options.cluster import Simulated
from manyhands.utils.errors import RunError, UserError

pytestmark = pytest.mark.slow

IMAGES = torch.rand(16, 1, 4, 4, generator=torch.Generator().manual_seed(0)), torch.arange(16) % 2
ONE = Specification(strategy=Single(), epochs=1, batch_size=8, evaluate_early=False)
TASK = Task(model=lambda: nn.Sequential(nn.Conv2d(1, 2, 3), nn.Flatten(), nn.Linear(8, 2)), train=IMAGES, test=IMAGES)


@pytest.fixture(autouse=True)
def _nothing_measured(monkeypatch):
    monkeypatch.setattr(hardware, "_FASTER", {})


def calling(on_gpu):
    """The task with a loss that calls a function whenever it computes on the GPU."""

    def loss(outputs, targets):
        if outputs.is_cuda:
            on_gpu()
        return F.cross_entropy(outputs, targets)

    return replace(TASK, loss=loss)


def out_of_memory():
    raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")


def not_deterministic():
    raise RuntimeError("put_ does not have a deterministic implementation, but you set 'torch.use_deterministic…")


@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ({}, (False, False, False, 1)),
        ({"precision": "tf32", "gpu_algorithms": "autotuned"}, (True, True, True, 0)),
        ({"gpu_algorithms": "strict"}, (False, False, False, 2)),
    ],
)
def test_steps_have_the_chosen_settings(options, wanted, tmp_path):
    def settings():
        cudnn, products = torch.backends.cudnn, torch.backends.cuda.matmul
        return products.allow_tf32, cudnn.allow_tf32, cudnn.benchmark, torch.get_deterministic_debug_mode()

    seen, before = set(), settings()
    with emulated_gpu():
        lab.train(replace(ONE, device="cuda", **options), task=calling(lambda: seen.add(settings())), out=tmp_path)
    assert seen == {wanted}
    assert settings() == before


@pytest.mark.parametrize(
    ("capability", "options", "words"),
    [
        ((8, 0), {}, ["--precision tf32 or bf16", "--gpu-algorithms autotuned"]),
        ((7, 5), {"precision": "tf32", "gpu_algorithms": "strict"}, ["has no TF32", "--precision fp16"]),
        ((6, 1), {}, ["--gpu-algorithms autotuned"]),
        ((7, 0), {"precision": "fp16", "gpu_algorithms": "autotuned"}, []),
    ],
)
def test_hints_suit_the_gpu(capability, options, words):
    with emulated_gpu() as gpu:
        gpu.capability = capability
        chosen = choose_hardware(lab.prepare(replace(ONE, device="cuda", kernels="torch", **options), TASK))
    assert all(word in hint for word, hint in zip(words, chosen.hints, strict=True))
    assert Hardware.from_json(chosen.to_json(), chosen.device) == chosen


def test_a_mac_is_told_of_its_gpu(tmp_path, capsys):
    with emulated_gpu("mps"):
        lab.train(ONE, task=TASK, out=tmp_path)
    assert "hint       --device mps uses this Mac's GPU" in capsys.readouterr().err


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
@pytest.mark.parametrize(("cuda", "advice"), [(None, "+cu132 --index-url"), ("13.0", "+cu126 --index-url")])
def test_a_gpu_that_torch_cannot_use_is_named(cuda, advice, monkeypatch):
    monkeypatch.setattr("manyhands.utils.pytorch.device.which", lambda program: program == "nvidia-smi")
    monkeypatch.setattr(torch.version, "cuda", cuda)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    (hint,) = choose_hardware(lab.prepare(ONE, TASK)).hints
    assert advice in hint
    with pytest.raises(UserError, match=re.escape(advice)):
        lab.prepare(replace(ONE, device="cuda"), TASK)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert not choose_hardware(lab.prepare(ONE, TASK)).hints


def test_a_gpu_that_is_too_small_is_named_before_the_training(tmp_path, capsys):
    said = []
    with emulated_gpu():
        lab.train(ONE, task=calling(out_of_memory), out=tmp_path, observer=lambda _: said.append(capsys.readouterr()))
    assert "warning: the run trains on the CPU, because the GPU has too little memory: try" in said[0].err


@pytest.mark.parametrize(
    ("fail", "line"),
    [(out_of_memory, "^the GPU has too little memory: try"), (not_deterministic, "^PyTorch has no deterministic put_")],
)
def test_errors_of_a_gpu_say_what_to_do(fail, line, tmp_path):
    with emulated_gpu(), pytest.raises(RunError, match=line):
        lab.train(replace(ONE, device="cuda"), task=calling(fail), out=tmp_path)


def test_auto_times_the_kernels_that_the_run_would_use(monkeypatch):
    """Eager steps are slower on this GPU than on the processor, and recorded ones are faster."""
    measure = FastKernels.gradient_seconds

    def seconds(provider, experiment, kernels, *others):
        assert measure(provider, experiment, kernels, *others) > 0
        return 0.001 if kernels.name == "cuda-graph" else 0.002

    monkeypatch.setattr(FastKernels, "gradient_seconds", seconds)
    monkeypatch.setattr(hardware, "step_seconds", lambda _, __, device: 0.003 if device.type == "cpu" else 0.004)
    with emulated_gpu() as gpu:
        assert choose_hardware(lab.prepare(ONE, TASK)).device.type == "cuda"
        assert gpu.replays > 1
        assert choose_hardware(lab.prepare(replace(ONE, kernels="torch"), TASK)).device.type == "cpu"
    assert not gpu.faults


def test_grouped_attention_in_float32_suits_a_fused_kernel(monkeypatch):
    layer, vectors, attend, calls = (
        GroupedAttention(8, 4, 2, 2, 1e4),
        torch.rand(2, 3, 8),
        F.scaled_dot_product_attention,
        [],
    )
    wanted = layer(vectors).detach()
    monkeypatch.setattr(
        F, "scaled_dot_product_attention", lambda *given, **options: calls.append(options) or attend(*given, **options)
    )
    with emulated_gpu():
        found = layer.to("cuda")(vectors.to("cuda")).cpu()
    assert calls == [{"is_causal": True, "enable_gqa": False}]
    torch.testing.assert_close(found, wanted)


class Files(torch.utils.data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return IMAGES[0][index], IMAGES[1][index]


@pytest.mark.linux
@pytest.mark.parametrize(
    ("device", "asked", "readers"), [("cuda", None, 5), ("cpu", None, 1), ("cuda", 12, 12), ("cuda", 0, None)]
)
def test_the_idle_cores_read_for_a_gpu(device, asked, readers, monkeypatch):
    monkeypatch.setattr(runtime.Runtime, "_reads_slowly", True)
    monkeypatch.setattr(runtime, "BatchReader", lambda source, processes, most: processes)
    experiment = lab.prepare(replace(ONE, readers=asked), Task(model=TASK.model, train=Files(), test=IMAGES))
    with emulated_gpu(), monkeypatch.context() as patch:
        patch.setattr(torch, "get_num_threads", lambda: 6)
        assert runtime.Runtime(experiment, replace(PLAIN_CPU, device=torch.device(device))).make_reader(1) == readers


# ---- the clock of a simulated GPU


@pytest.fixture
def on_a100(monkeypatch):
    """A run whose time is that of its kernels, however small they are."""
    monkeypatch.setattr(DeviceProfile, "launch_seconds", lambda *_: 0.0)
    images = torch.rand(16, 256), IMAGES[1]
    task = Task(model=lambda: nn.Sequential(nn.Linear(256, 256), nn.Linear(256, 2)), train=images, test=images)
    return replace(ONE, epochs=2, device="cpu", cluster=Simulated(profile="a100")), task


def test_the_clock_follows_the_precision(on_a100, tmp_path):
    (specification, task), mixed, times = on_a100, DeviceProfile.load("a100"), []
    for name, profile in {"fp32": mixed.in_float32(), "tf32": mixed.in_precision("tf32"), "bf16": mixed}.items():
        run = replace(specification, precision=name)
        times.append(RunFolder(lab.train(run, task=task, out=tmp_path / name)).read_last_row()["seconds"])
        assert times[-1] == lab.dry_run(run, task=task).seconds
        assert times[-1] == dry_run(lab.outline(specification, task), profile=profile).seconds
    assert times[0] > times[1] > times[2]
