"""Training steps that a GPU repeats from a recording: the same results as without, and only where that is safe."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from emulated_gpu import Graph, emulated_gpu
from manyhands import Specification, lab
from manyhands.kernels.cuda_graph import MOST, WARM_UP, CudaGraph
from manyhands.kernels.learners import LEARNERS
from manyhands.learner.inspection.profiling import profile_task
from manyhands.learner.loss import CrossEntropy
from manyhands.learner.precision import Precision
from manyhands.optim.optimizers import SGD
from manyhands.plugins.zoo.models import build
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Augmentation, Task
from manyhands.trainer.choices.kernel_choice import kernels_for
from manyhands.utils.errors import UserError

CPU, CUDA = torch.device("cpu"), torch.device("cuda")
FP32 = Precision(name="fp32", why="")
NOT_RECORDED = "manyhands: warning: training steps are not recorded for the GPU, which is slower: "
MISMATCH = NOT_RECORDED + "a recorded step gives another result than eager PyTorch\n"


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


@pytest.mark.slow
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


@pytest.mark.slow
def test_micro_batches_weigh_as_many_tokens_as_count_in_them() -> None:
    text = torch.randint(7, (60, 8), generator=torch.Generator().manual_seed(0))
    samples = text, text.masked_fill(torch.arange(8) < torch.arange(60)[:, None] % 8, -100)
    task = Task(model=partial(nn.Embedding, 7, 7), train=samples, test=samples)
    task = profile_task(task)
    with emulated_gpu():
        (expected, _), (weights, _) = train(task, "torch"), train(task, "cuda-graph", micro_batch=4)
    assert torch.allclose(weights, expected, atol=1e-6)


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


@pytest.mark.slow
@pytest.mark.fails_a_trial
def test_a_step_that_waits_for_the_gpu_is_not_recorded(capsys: pytest.CaptureFixture[str]) -> None:
    with emulated_gpu() as gpu:
        expected, _ = train(make_task(Counted), "torch")
        weights, _ = train(make_task(Counted), "cuda-graph")
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(NOT_RECORDED + "RuntimeError: operation not permitted")
    assert not gpu.replays
    assert gpu.side_stream is None, "other threads would not wait for the steps that follow"
    assert weights.equal(expected)


def test_steps_are_recorded_on_the_gpu_of_their_inputs() -> None:
    with emulated_gpu(index=1) as gpu:
        double = CudaGraph(lambda one: (2 * one,))
        found = [float(double(torch.full((1,), float(value), device="cuda:1"))[0]) for value in range(6)]
    assert found == [0, 2, 4, 6, 8, 10]
    assert gpu.replays == 1 + 6 - WARM_UP
    assert gpu.current == 0


@pytest.mark.parametrize("lost", ["all", "weights", "samples", "classes", "statistics"])
@pytest.mark.fails_a_trial
def test_a_recording_that_misses_some_work_is_not_used(
    lost: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Such work is done once, during the recording, as happens with work for another GPU."""

    def compute(statistics: Tensor, weights: Tensor, samples: Tensor, classes: Tensor) -> tuple[Tensor]:
        statistics.add_(0.01)
        return (weights.exp() + samples.sin() + classes.neg(),)

    replay, aten = Graph.replay, torch.ops.aten
    missed = {"weights": aten.exp, "samples": aten.sin, "classes": aten.neg, "statistics": aten.add_}

    def incomplete(graph: Graph) -> None:
        graph.operations = [one for one in graph.operations if lost != "all" and one[0].overloadpacket != missed[lost]]
        replay(graph)

    def steps(function: Callable[..., tuple[Tensor, ...]]) -> list[list[float]]:
        statistics, counted = torch.full((1,), 100.0, device="cuda"), torch.arange(4, device="cuda")
        results = [function(statistics, counted / 9 * n, counted + 0.5 * n, counted + n)[0].tolist() for n in range(6)]
        return [*results, statistics.tolist()]

    monkeypatch.setattr(Graph, "replay", incomplete)
    with emulated_gpu():
        assert steps(CudaGraph(compute, changes=slice(1))) == steps(compute)
    assert capsys.readouterr().err == MISMATCH


def test_a_diverged_step_is_no_fault_of_the_recording(capsys: pytest.CaptureFixture[str]) -> None:
    with emulated_gpu() as gpu:
        logarithm = CudaGraph(lambda one: (one.log(),))
        for _ in range(WARM_UP + 1):
            logarithm(torch.tensor([-1.0, 0.0, 2.0], device="cuda"))
    assert gpu.replays == 2
    assert not capsys.readouterr().err


@pytest.mark.fails_a_trial
def test_a_function_that_does_something_else_each_time_is_not_recorded(capsys: pytest.CaptureFixture[str]) -> None:
    calls: list[int] = []

    def count(one: Tensor) -> tuple[Tensor]:
        calls.append(0)
        return (one * len(calls),)

    counting = CudaGraph(count)
    with emulated_gpu():
        found = [float(counting(torch.ones(1, device="cuda"))[0]) for _ in range(WARM_UP)]
        found += [float(counting(torch.ones(1, device="cuda"))[0]) for _ in range(3)]
    assert capsys.readouterr().err == MISMATCH
    assert found[:2] == [1, 2]
    assert found == sorted(set(found))


def own_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(outputs, targets, reduction="none")


def chosen(model, wanted="auto", device=CUDA, **options):
    experiment = lab.prepare(Specification(workers=1, kernels=wanted), make_task(model, **options))
    with emulated_gpu():
        return kernels_for(experiment, FP32, device).name


@pytest.mark.slow
def test_auto_records_only_models_that_do_the_same_in_each_step() -> None:
    assert chosen("resnet18") == chosen("lenet5", "cuda-graph", loss=own_loss) == "cuda-graph"
    assert chosen("lenet5", loss=own_loss) == "torch"
    assert chosen("pfl-cnn") == "torch", "it has dropout"
    assert chosen(Counted) == chosen("lenet5", wanted="torch") == "torch"


@pytest.mark.slow
def test_what_cannot_be_recorded_is_refused(capsys) -> None:
    with pytest.raises(UserError, match=r"--kernels cuda-graph cannot train .*: only a CUDA GPU can record"):
        chosen("lenet5", "cuda-graph", CPU)
    assert chosen("pfl-cnn", "cuda-graph") == "torch"
    assert "training steps are not recorded for the GPU: a model with dropout draws" in capsys.readouterr().err
