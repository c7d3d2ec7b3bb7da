"""Training steps never make the processor wait for a GPU: it has to be ahead, or the GPU stands still."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

from emulated_gpu import emulated_gpu
from manyhands import lab
from manyhands.learner.learner import Learner
from manyhands.learner.loss import Contrast, CrossEntropy, Objective
from manyhands.learner.precision import Precision
from manyhands.nodes.accounts.meter import READ_TOGETHER
from manyhands.optim.optimizers import LAMB, LARS, OPTIMIZERS, SGD, AdamW, Optimizer, decay_mask
from manyhands.plugins.zoo.models import build
from manyhands.strategies import Single
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Augmentation, Task
from manyhands.trainer.choices.hardware import PLAIN_CPU
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import RunError

BUILT_IN = {name: kind for name, kind in OPTIMIZERS.items() if name != "torch"}
CUDA = torch.device("cuda")
MODELS = {
    "logistic": (1, 28, 28),
    "lenet5": (1, 28, 28),
    "pfl-cnn": (1, 12, 12),
    "resnet18": (3, 16, 16),
}


def make_task(model: str, augmentation: Augmentation | None = None) -> Task:
    shape = MODELS[model]
    options = {"width": 4} if model == "resnet18" else {}
    samples = torch.rand(40, *shape), torch.arange(40) % 10
    mean = (0.5,) * shape[0]
    return Task(
        model=partial(build, model, shape, 10, **options),
        train=samples,
        test=samples,
        mean=mean,
        std=mean,
        augmentation=augmentation,
    )


def make_learner(task: Task, loss: CrossEntropy | None = None, micro_batch: int | None = None) -> Learner:
    precision = Precision(name="fp32", why="")
    return Learner(
        task.to(CUDA), loss=loss or CrossEntropy(), precision=precision, device=CUDA, seed=0, micro_batch=micro_batch
    )


def batches(steps: int) -> list[Batch]:
    return [Batch(np.arange(8 + number % 2), number) for number in range(steps)]


def waits(take: Callable[[int], object]) -> int:
    """How often more steps wait than fewer; what is done once does not count."""
    found = []
    for steps in (2, 5):
        with emulated_gpu() as gpu:
            take(steps)
        assert not gpu.faults
        found.append(gpu.waits)
    return sum((found[1] - found[0]).values())


def train(make: Callable[[], Learner], optimizer: Optimizer, steps: int, **options: object) -> None:
    learner = make()
    weights, mask = learner.initial_weights.clone(), decay_mask(learner.module)
    losses = learner.train(weights, batches(steps), 0, optimizer, 0.01, mask, **options)  # type: ignore[arg-type]
    assert len(losses) == steps


OPTIONS: list[Optimizer] = [
    *(kind() for kind in BUILT_IN.values()),
    *(kind(clip_norm=0.1) for kind in BUILT_IN.values()),
    SGD(momentum=0.9, nesterov=True, weight_decay=0.1, decay_norms_and_biases=False),
    AdamW(decay_norms_and_biases=False),
    LARS(weight_decay=0),
    LAMB(weight_decay=0),
]


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", OPTIONS, ids=str)
def test_optimizers_do_not_wait(optimizer: Optimizer) -> None:
    assert not waits(partial(train, lambda: make_learner(make_task("lenet5")), optimizer))


@pytest.mark.fast_cases("logistic")
@pytest.mark.parametrize("model", MODELS)
def test_models_do_not_wait(model: str) -> None:
    assert not waits(partial(train, lambda: make_learner(make_task(model)), SGD()))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda: make_learner(make_task("resnet18", Augmentation(2))),
        lambda: make_learner(make_task("lenet5"), CrossEntropy(label_smoothing=0.1, one_hot=True)),
        lambda: make_learner(make_task("lenet5"), micro_batch=3),
    ],
    ids=["augmented", "one-hot", "micro-batches"],
)
def test_options_do_not_wait(make: Callable[[], Learner]) -> None:
    assert not waits(partial(train, make, SGD()))


@pytest.mark.slow
def test_terms_of_federated_methods_do_not_wait() -> None:
    def take(steps: int) -> None:
        learner = make_learner(make_task("lenet5"))
        start = learner.initial_weights
        parameters = start[: learner.parameters]
        objective, contrast = Objective(0.1, parameters, parameters), Contrast(1.0, 0.5, start, start.clone())
        train(lambda: learner, SGD(), steps, objective=objective, contrast=contrast)

    assert not waits(take)


@pytest.mark.slow
def test_steps_of_a_node_do_not_wait() -> None:
    def take(steps: int) -> None:
        specification = Specification(strategy=Single(), device="cuda", batch_size=8)
        experiment = lab.prepare(specification, make_task("lenet5"))
        runtime = Runtime(experiment, replace(PLAIN_CPU, device=CUDA))
        learner = runtime.make_learner()
        node = runtime.make_nodes(learner)(0)
        for _ in range(steps):
            batch = node.next_batch()
            gradient, loss = learner.gradient(node.weights, batch, 0)
            node.meter.note_loss(loss, len(batch), batch.number)
            node.step(gradient)
        assert node.account.samples == 8 * steps
        node.meter.read_losses()
        assert node.account.loss_samples == 8 * steps

    assert not waits(take)


@pytest.mark.parametrize("asked", [True, False])
def test_a_diverged_run_stops_when_its_losses_are_read(asked: bool) -> None:
    """At the end of an epoch or round, and after some dozens of steps. The error names the first bad step."""
    runtime = Runtime(lab.prepare(Specification(strategy=Single()), make_task("logistic")))
    with emulated_gpu() as gpu:
        node = runtime.make_nodes(runtime.make_learner())(0)
        for step in range(READ_TOGETHER - 1):
            node.meter.note_loss(torch.tensor(float("nan") if step >= 7 else 1.0, device="cuda"), 8, step)
        assert node.account.loss_sum == 0
        before = gpu.waits.total()
        with pytest.raises(RunError, match="the loss is nan at step 7 of worker 0"):
            node.meter.read_losses() if asked else node.meter.note_loss(
                torch.tensor(1.0, device="cuda"), 8, READ_TOGETHER
            )
        assert gpu.waits.total() <= before + 2
