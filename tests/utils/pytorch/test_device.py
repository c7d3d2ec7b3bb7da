"""Which device computes, what ``auto`` measures, and what is set on a CUDA device. No GPU is needed."""

import multiprocessing
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch

from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.device import (
    CPU,
    faster_device,
    protect_forks,
    read_device,
    repeatable,
    to_host,
    torch_threads,
)

CUDA = torch.device("cuda")


def steps(on_cpu: float, on_gpu: float) -> Callable[[torch.device], float]:
    return lambda device: on_cpu if device == CPU else on_gpu


@pytest.fixture
def gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine with two GPUs, as far as torch says."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)


@pytest.mark.usefixtures("gpus")
def test_names_of_devices() -> None:
    assert [read_device(name) for name in ("cpu", "cuda", "cuda:1")] == [CPU, CUDA, torch.device("cuda", 1)]
    with pytest.raises(UserError, match=r"^--device cuda:2 cannot be used here \(the machine has 2\): use"):
        read_device("cuda:2")
    for name in ("tpu", "cuda:x", "cuda:", "cpu:", "cuda:01", "cuda:١"):
        with pytest.raises(UserError, match=f"^unknown --device '{name}': choose from cpu, cuda, mps, auto$"):
            read_device(name)


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_without_a_gpu_the_error_says_why_and_auto_is_the_processor() -> None:
    with pytest.raises(UserError, match=r"^--device cuda cannot be used here \((torch is built without|no GPU)"):
        read_device("cuda")
    device, why = faster_device(steps(1.0, 0.0), 1, 1)
    assert device == CPU
    assert why.startswith("auto: ")


@pytest.mark.usefixtures("gpus")
@pytest.mark.parametrize(
    ("on_cpu", "on_gpu", "at_once", "nodes", "faster"),
    [
        (1.0, 0.9, 1, 1, CUDA),
        (0.9, 1.0, 1, 1, CPU),
        (1.0, 0.9, 2, 1, CPU),  # the processor computes two steps at once
        (1.0, 0.9, 1, 2, CUDA),  # each node has a GPU
        (1.0, 0.9, 1, 3, CPU),  # two of three nodes share one
    ],
)
def test_auto_takes_the_faster_device(on_cpu: float, on_gpu: float, at_once: int, nodes: int, faster: object) -> None:
    threads = torch.get_num_threads()
    device, why = faster_device(steps(on_cpu, on_gpu), at_once, nodes)
    assert device == faster
    assert why.startswith("auto: a training step takes ")
    assert torch.get_num_threads() == threads


@pytest.mark.usefixtures("gpus")
def test_a_gpu_that_fails_is_not_chosen() -> None:
    def seconds(device: torch.device) -> float:
        if device == CPU:
            return 1.0
        raise RuntimeError("CUDA error: an illegal memory access\nCompile with TORCH_USE_CUDA_DSA")

    assert faster_device(seconds, 1, 1) == (CPU, "auto: the GPU fails with CUDA error: an illegal memory access")


def settings() -> dict[str, object]:
    """How exactly a GPU computes. These settings exist without a GPU, too."""
    backends: Any = torch.backends
    return {
        "deterministic": torch.get_deterministic_debug_mode(),
        "cudnn": (backends.cudnn.enabled, backends.cudnn.deterministic, backends.cudnn.benchmark),
        "fills": torch.utils.deterministic.fill_uninitialized_memory,  # type: ignore[attr-defined]
        "tf32": [
            part.fp32_precision == "tf32"
            for part in (backends.cuda.matmul, backends.cudnn.conv, backends.cudnn.rnn, backends.cudnn)
        ],
    }


@pytest.fixture
def tf32() -> Iterator[None]:
    """Undo what a test has allowed."""
    yield
    torch.backends.fp32_precision = "none"  # type: ignore[attr-defined]
    torch.set_float32_matmul_precision("highest")


@pytest.mark.usefixtures("tf32")
@pytest.mark.parametrize(
    "allow",
    [
        lambda: None,
        lambda: torch.set_float32_matmul_precision("high"),
        lambda: setattr(torch.backends, "fp32_precision", "tf32"),
    ],
    ids=["by default", "TF32 allowed", "TF32 allowed with the newer setting"],
)
def test_a_cuda_device_repeats_its_results_in_full_precision(allow: Callable[[], None]) -> None:
    allow()
    before = settings()
    with repeatable(CUDA):
        now = settings()
        assert (now["deterministic"], now["cudnn"], now["fills"]) == (1, (True, True, False), False)
        assert now["tf32"][:3] == [False] * 3  # type: ignore[index]
        # torch raises an error here if its older settings contradict the newer ones.
        assert not torch.backends.cuda.matmul.allow_tf32
        assert not torch.backends.cudnn.allow_tf32
    assert settings() == before
    with repeatable(CPU):
        assert settings() == before


def test_a_workspace_from_before_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch would tell cuBLAS that it has the new size."""
    cleared = []
    monkeypatch.delenv("CUBLAS_WORKSPACE_CONFIG", raising=False)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch._C, "_cuda_clearCublasWorkspaces", lambda: cleared.append(1), raising=False)
    for _ in range(2):
        with repeatable(CUDA):
            pass
    assert cleared == [1]


def test_copies_in_main_memory_are_contiguous_and_independent() -> None:
    matrix = torch.arange(6.0).view(2, 3)
    (copy,) = to_host([matrix.T])
    assert copy.is_contiguous()
    assert copy.equal(matrix.T)
    matrix.zero_()
    assert copy.any()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only GNU OpenMP hangs after a fork")
def test_a_fork_can_compute_after_its_parent_has_used_threads() -> None:
    protect_forks()
    with torch_threads(2):
        numbers = torch.ones(2**20).exp()
        child = multiprocessing.get_context("fork").Process(target=numbers.exp)
        child.start()
    child.join(300)
    child.kill()
    assert child.exitcode == 0
