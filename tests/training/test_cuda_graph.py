"""Training steps that a GPU repeats from a recording: the same results as without, and only where that is safe."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from emulated_gpu import emulated_gpu
from manyhands.errors import UserError
from manyhands.optim.optimizers import SGD
from manyhands.tasks.models import build
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Augmentation, Task
from manyhands.training.cuda_graph import MOST, WARM_UP, CudaGraph
from manyhands.training.fast_learners import LEARNERS
from manyhands.training.kernels import choose_kernels
from manyhands.training.loss import CrossEntropy, OwnLoss
from manyhands.training.precision import Precision

CPU, CUDA = torch.device("cpu"), torch.device("cuda")
FP32 = Precision(name="fp32", why="")


def make_task(model: str | Callable[[], nn.Module], **options: Any) -> Task:
    if isinstance(model, str):
        width = {"width": 4, "depths": "1-1"} if model == "resnet18" else {}
        model = partial(build, model, (3, 16, 16), 10, **width)
    samples = torch.rand(60, 3, 16, 16, generator=torch.Generator().manual_seed(0)), torch.arange(60) % 10
    return Task(model=model, train=samples, test=samples, mean=(0.5,) * 3, std=(0.5,) * 3, **options)


def train(task: Task, kernels: str, steps: int = 8, micro_batch: int | None = None) -> tuple[Tensor, list[float]]:
    """The last batches are smaller."""
    learner = LEARNERS[kernels](
        task.to(CUDA),
        loss=CrossEntropy(label_smoothing=0.1),
        precision=FP32,
        device=CUDA,
        seed=0,
        micro_batch=micro_batch,
    )
    weights = learner.initial_weights.clone()
    batches = [Batch(np.arange(12 - 4 * (step > 5)) + step, step) for step in range(steps)]
    losses = learner.train(weights, batches, 0, SGD(momentum=0.9), 0.01, None)
    return weights.cpu(), losses


@pytest.mark.fast_cases("batch norm-6", "augmented-None")
@pytest.mark.parametrize("micro_batch", [None, 6])
@pytest.mark.parametrize(
    "task",
    [make_task("lenet5"), make_task("resnet18"), make_task("resnet18", augmentation=Augmentation(2))],
    ids=["lenet5", "batch norm", "augmented"],
)
def test_recorded_steps_give_the_same_weights(task: Task, micro_batch: int | None) -> None:
    found = {}
    for kernels in ("torch", "cuda-graph"):
        with emulated_gpu() as gpu:
            found[kernels] = train(task, kernels, micro_batch=micro_batch)
        assert not gpu.faults
        assert (gpu.replays > 0) == (kernels == "cuda-graph")
    (expected, losses), (weights, others) = found.values()
    assert torch.allclose(weights, expected, rtol=1e-5, atol=1e-6)
    assert others == pytest.approx(losses, rel=1e-5)


def test_only_common_shapes_are_recorded() -> None:
    with emulated_gpu() as gpu:
        double = CudaGraph(lambda one: (2 * one,))
        for size in range(MOST + 3):
            for value in range(WARM_UP + 2):
                (doubled,) = double(torch.full((size + 1,), float(value), device="cuda"))
                assert doubled.tolist() == [2 * value] * (size + 1)
    assert gpu.replays == 3 * MOST, "one of them to see whether it gives the same result"


class Counted(nn.Module):
    """Reads a number from the GPU in each step."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(768, 10)

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.layer(x.flatten(1))
        return found * 2 if found.sum().item() > 0 else found


def test_a_step_that_waits_for_the_gpu_is_not_recorded() -> None:
    with emulated_gpu() as gpu:
        expected, _ = train(make_task(Counted), "torch")
        with pytest.warns(UserWarning, match="^training steps cannot be recorded for the GPU: RuntimeError: operation"):
            weights, _ = train(make_task(Counted), "cuda-graph")
    assert not gpu.replays
    assert weights.equal(expected)


def test_a_function_that_does_something_else_each_time_is_not_recorded() -> None:
    calls: list[int] = []

    def count(one: Tensor) -> tuple[Tensor]:
        calls.append(0)
        return (one * len(calls),)

    counting = CudaGraph(count)
    with emulated_gpu():
        found = [float(counting(torch.ones(1, device="cuda"))[0]) for _ in range(WARM_UP)]
        with pytest.warns(UserWarning, match="a recorded step gives another result"):
            counting(torch.ones(1, device="cuda"))
        found += [float(counting(torch.ones(1, device="cuda"))[0]) for _ in range(2)]
    assert found[:2] == [1, 2]
    assert found == sorted(set(found))


def own_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(outputs, targets, reduction="none")


def test_auto_records_only_models_that_do_the_same_in_each_step() -> None:
    def chosen(model: str | Callable[[], nn.Module], loss: object = CrossEntropy(), wanted: str = "auto") -> str:
        return choose_kernels(wanted, make_task(model), loss, FP32, CUDA).name

    assert chosen("resnet18") == "cuda-graph"
    assert chosen("pfl-cnn") == "torch", "it has dropout"
    assert chosen(Counted) == "torch"
    assert chosen(Counted, wanted="cuda-graph") == "cuda-graph"
    assert chosen("lenet5", OwnLoss(own_loss)) == "torch"
    assert chosen("lenet5", wanted="torch") == "torch"


def test_what_cannot_be_recorded_is_refused() -> None:
    with pytest.raises(UserError, match=r"--kernels cuda-graph cannot train .*: only a CUDA GPU can record"):
        choose_kernels("cuda-graph", make_task("lenet5"), CrossEntropy(), FP32, CPU)
    with pytest.raises(UserError, match=r"a model with dropout draws .*; use --kernels torch"):
        choose_kernels("cuda-graph", make_task("pfl-cnn"), CrossEntropy(), FP32, CUDA)
