"""Gradients of the kernels compared with PyTorch's."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from math import inf, isfinite, nan

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils.parametrizations import weight_norm

from manyhands import Specification, lab
from manyhands.kernels import native as kernels
from manyhands.kernels.learners import LEARNERS
from manyhands.learner.fallback import Unsupported
from manyhands.learner.learner import Learner
from manyhands.learner.lora import Lora
from manyhands.learner.loss import PLAIN, CrossEntropy, Objective
from manyhands.learner.precision import Precision
from manyhands.optim.optimizers import LARS, SGD, AdamW, Optimizer, decay_mask
from manyhands.plugins.zoo.models import build
from manyhands.strategies import STRATEGIES
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.layers.pooling import MaxPool2x2
from manyhands.tasks.profile import Feature
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Augmentation, Task
from manyhands.trainer.choices.kernel_choice import Kernels, kernels_for
from manyhands.utils.errors import UserError

CPU, FP32 = torch.device("cpu"), Precision(name="fp32", why="")
CLASSES = 7


@pytest.fixture(autouse=True)
def compiled(request: pytest.FixtureRequest) -> None:
    if "without_library" in request.fixturenames:
        return
    try:
        kernels.library()
    except Unsupported as reason:
        pytest.skip(f"{reason}; python hatch_build.py compiles them")


def make_task(model: Callable[[], nn.Module], shape: Sequence[int], samples: int = 70, **options: object) -> Task:
    inputs = torch.randn(samples, *shape, generator=torch.Generator().manual_seed(1))
    data = inputs, torch.arange(samples) % CLASSES
    return Task(model=model, train=data, test=data, **options)  # type: ignore[arg-type]


def make_learner(task: Task, native: bool = True, smoothing: float = 0.0, micro_batch: int | None = None) -> Learner:
    loss = CrossEntropy(label_smoothing=smoothing)
    return LEARNERS["native" if native else "torch"](
        task,
        loss=loss,
        precision=FP32,
        device=CPU,
        seed=0,
        micro_batch=micro_batch,
    )


def odd() -> nn.Module:
    """Every option of a layer that has a kernel, on images of 11 × 9."""
    return nn.Sequential(
        *(nn.Conv2d(2, 5, 3, padding=2, bias=False), nn.ReLU(), nn.MaxPool2d(3), nn.Identity()),
        *(nn.Conv2d(5, 9, 1), nn.Sequential(nn.Conv2d(9, 3, 2, padding=1), MaxPool2x2()), nn.Flatten()),
        *(nn.ReLU(), nn.Linear(12, 13), nn.Linear(13, CLASSES, bias=False)),
    )


def dense() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 21), nn.ReLU(), nn.Linear(21, CLASSES))


def wide() -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 17, 7, padding=3), nn.ReLU(), nn.Flatten(), nn.Linear(17 * 36, CLASSES))


MODELS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    **{
        name: (lambda name=name, shape=shape: build(name, shape, CLASSES), shape)  # type: ignore[misc]
        for name, shape in {
            "logistic": (1, 6, 6),
            "mlp": (1, 6, 6),
            "lenet5": (1, 28, 28),
            "niid-cnn": (3, 32, 32),
            "cnn": (1, 8, 8),
        }.items()
    },
    "odd": (odd, (2, 11, 9)),
    "dense": (dense, (5,)),
    "wide": (wide, (1, 6, 6)),
}


@pytest.mark.parametrize("samples", [1, 10, 32, 47])
@pytest.mark.parametrize("name", MODELS)
def test_gradients_are_those_of_exact_arithmetic(name: str, samples: int) -> None:
    model, shape = MODELS[name]
    learner = make_learner(make_task(model, shape), smoothing=0.1 * (samples == 10))
    batch = Batch(np.arange(samples), 0)
    gradient, loss = learner.gradient(learner.initial_weights.clone(), batch, 0)

    module = model().double()
    module.load_state_dict(learner.state_dict(learner.initial_weights))
    inputs, targets = learner.loader.inputs(batch, 0)
    exact = F.cross_entropy(module(inputs.double()), targets, label_smoothing=0.1 * (samples == 10))
    exact.backward()  # type: ignore[no-untyped-call]
    wanted = torch.cat([parameter.grad.flatten() for parameter in module.parameters() if parameter.grad is not None])
    assert loss.item() == pytest.approx(exact.item(), rel=1e-6)
    assert (gradient - wanted).abs().max() < 2e-6 * wanted.abs().max()


def random_network(seed: int) -> tuple[nn.Module, tuple[int, ...]]:
    """A chain of layers with random options, and the shape of its inputs."""
    draw, layers = np.random.default_rng(seed).integers, []
    shape = tuple(map(int, (draw(1, 4), *draw(12, 20, 2))))
    channels = shape[0]
    for _ in range(draw(3)):
        outputs, side = int(draw(1, 20)), int(draw(1, 4))
        layers += [nn.Conv2d(channels, outputs, side, padding=int(draw(side)), bias=bool(draw(2))), nn.ReLU()]
        layers += [[nn.Identity(), MaxPool2x2(), nn.MaxPool2d(2), Dropout(0.3)][draw(4)]]
        channels = outputs
    features, width = nn.Sequential(*layers)(torch.zeros(1, *shape)).numel(), int(draw(1, 40))
    layers += [nn.Flatten(), nn.Linear(features, width), nn.Dropout(0.5), nn.ReLU(), nn.Linear(width, CLASSES)]
    return nn.Sequential(*layers, *[nn.LogSoftmax(1)][: draw(2)]), shape


@pytest.mark.parametrize("seed", range(20))
def test_outputs_are_those_of_exact_arithmetic(seed: int) -> None:
    torch.manual_seed(seed)
    module, shape = random_network(seed)
    network = kernels.NativeGradient(module, make_task(lambda: module, shape), CrossEntropy())
    weights, inputs = nn.utils.parameters_to_vector(module.parameters()), torch.randn(1 + 7 * seed % 71, *shape)
    found, exact = network.outputs(weights, inputs), module.double().eval()(inputs.double())
    assert (found - exact).abs().max() < 2e-6 * exact.abs().max()
    assert network.outputs(weights, inputs[-1:]).equal(found[-1:]), "the other samples change no bit"


def test_dropout_uses_the_same_random_numbers_as_pytorch() -> None:
    def model() -> nn.Module:
        parts = [nn.Conv2d(1, 4, 3), MaxPool2x2(), nn.ReLU(), Dropout(0.25), nn.Flatten()]
        return nn.Sequential(*parts, nn.Linear(16, 9), nn.ReLU(), Dropout(0.5), nn.Linear(9, CLASSES))

    task, batch = make_task(model, (1, 6, 6)), Batch(np.arange(40), 3)
    weights = make_learner(task).initial_weights
    native, plain = (make_learner(task, native).gradient(weights, batch, 2) for native in (True, False))
    torch.testing.assert_close(native, plain, rtol=1e-4, atol=1e-7)


@pytest.mark.parametrize(("pool", "side"), [(MaxPool2x2, 8), (MaxPool2x2, 7), (lambda: nn.MaxPool2d(2), 8)])
def test_the_gradient_of_equal_maxima_goes_where_pytorch_sends_it(pool: Callable[[], nn.Module], side: int) -> None:
    """The background of an image has the same value everywhere."""

    def model() -> nn.Module:
        dense = nn.Linear(2 * (side // 2 - 1) ** 2, CLASSES)
        return nn.Sequential(nn.Conv2d(1, 3, 3, padding=1), pool(), nn.Conv2d(3, 2, 2), nn.Flatten(), dense)

    task, batch = make_task(model, (1, side, side)), Batch(np.arange(20), 0)
    task.train.inputs.mul_(task.train.inputs > 1)
    weights = make_learner(task).initial_weights
    native, plain = (make_learner(task, native).gradient(weights, batch, 0) for native in (True, False))
    torch.testing.assert_close(native, plain, rtol=1e-4, atol=1e-7)


@pytest.mark.parametrize(
    "optimizer",
    [
        SGD(),
        SGD(momentum=0.9, nesterov=True, weight_decay=0.1),
        SGD(momentum=0.5, weight_decay=0.1, decay_norms_and_biases=False),
        SGD(clip_norm=0.1),
        AdamW(),
        LARS(),
    ],
    ids=str,
)
@pytest.mark.parametrize("terms", ["none", "proximal", "control variate"])
def test_local_steps_are_those_of_pytorch(optimizer: Optimizer, terms: str) -> None:
    task = make_task(*MODELS["odd"])
    batches = [Batch(np.arange(start, start + 13), start) for start in range(5)]
    results = []
    for native in (True, False):
        learner = make_learner(task, native)
        weights = learner.initial_weights.clone()
        objective = {
            "none": PLAIN,
            "proximal": Objective(0.5, anchor=0.9 * learner.initial_weights),
            "control variate": Objective(offset=0.01 * torch.sign(learner.initial_weights)),
        }[terms]
        mask = decay_mask(learner.module) if optimizer.needs_decay_mask else None
        losses = learner.train(weights, batches, 0, optimizer, 0.01, mask, objective)
        results.append((weights, torch.tensor(losses)))
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-5)


def test_it_does_not_matter_where_the_samples_of_local_steps_are():
    task, order = make_task(*MODELS["odd"]), np.random.default_rng(0).permutation(60)
    batches = [Batch(indices, number) for number, indices in enumerate(np.split(order, [3, 40]))]
    whole, results = task.prepared(2**30), []
    for prepared in (None, whole, whole.repeat_interleave(2, -1)[..., ::2]):
        learner = make_learner(task)
        learner.loader.prepared, weights = prepared, learner.initial_weights.clone()
        results.append((learner.train(weights, batches, 0, SGD(), 0.01, None), weights.tolist()))
    assert results[0] == results[1] == results[2]


@pytest.mark.parametrize("index", [-1, 10**9])
def test_the_kernels_read_no_sample_that_does_not_exist(index):
    task = make_task(*MODELS["odd"])
    learner = make_learner(task)
    learner.loader.prepared = task.prepared(2**30)
    with pytest.raises(IndexError, match="outside the training set"):
        learner.train(learner.initial_weights.clone(), [Batch(np.array([0, index]), 0)], 0, SGD(), 0.01, None)


@pytest.mark.parametrize("augmentation", [lambda images, _: images[..., :4, :4], lambda images, _: images.double()])
def test_the_kernels_refuse_inputs_that_an_augmentation_has_changed(augmentation):
    learner, batch = make_learner(make_task(*MODELS["wide"], augmentation=augmentation)), Batch(np.arange(8), 0)
    with pytest.raises(UserError, match="use --kernels torch"):
        learner.gradient(learner.initial_weights, batch, 0)
    with pytest.raises(UserError, match="use --kernels torch"):
        learner.train(learner.initial_weights.clone(), [batch], 0, SGD(), 0.01, None)


def test_parts_of_a_batch_add_up() -> None:
    task, batch = make_task(*MODELS["odd"]), Batch(np.arange(50), 0)
    weights = make_learner(task).initial_weights
    whole, parts = (make_learner(task, micro_batch=size).gradient(weights, batch, 0) for size in (None, 12))
    assert parts[1].item() == pytest.approx(whole[1].item(), rel=1e-6)
    torch.testing.assert_close(parts[0], whole[0], rtol=1e-4, atol=1e-7)


def test_augmented_images_are_the_same() -> None:
    task, batch = make_task(*MODELS["wide"], augmentation=Augmentation(1)), Batch(np.arange(20), 0)
    weights = make_learner(task).initial_weights
    native, plain = (make_learner(task, native).gradient(weights, batch, 0) for native in (True, False))
    torch.testing.assert_close(native, plain, rtol=1e-4, atol=1e-7)


@pytest.mark.slow
def test_threads_do_not_change_a_bit() -> None:
    task = make_task(*MODELS["lenet5"])
    weights, batches = make_learner(task).initial_weights, [Batch(np.arange(n, n + 33), n) for n in range(12)]

    def compute(batch: Batch) -> Tensor:
        return make_learner(task).gradient(weights.clone(), batch, 0)[0]

    alone = [compute(batch) for batch in batches]
    with ThreadPoolExecutor(4) as pool:
        assert all(map(torch.equal, alone, pool.map(compute, batches)))


@pytest.mark.parametrize("value", [nan, inf, -inf])
@pytest.mark.parametrize("place", ["first weight", "last bias", "one pixel"])
def test_numbers_that_are_not_finite_reach_the_loss(value: float, place: str) -> None:
    task, batch = make_task(*MODELS["odd"]), Batch(np.arange(20), 0)
    found = []
    for native in (True, False):
        learner = make_learner(task, native)
        healthy, weights = learner.initial_weights, learner.initial_weights.clone()
        if place == "one pixel":
            task.train.inputs[3, 1, 4, 4] = value
        else:
            weights[0 if place == "first weight" else -1] = value
        found.append(isfinite(learner.gradient(weights, batch, 0)[1]))
        task.train.inputs[3, 1, 4, 4] = 0.5
        gradient, loss = learner.gradient(healthy, Batch(np.arange(5), 1), 0)  # nothing is left of it
        assert isfinite(loss)
        assert gradient.isfinite().all()
    assert found == [False, False]


def test_training_stops_at_a_loss_that_is_not_finite() -> None:
    learner = make_learner(make_task(*MODELS["dense"]))
    batches = [Batch(np.arange(20), number) for number in range(9)]
    losses = learner.train(learner.initial_weights.clone(), batches, 0, SGD(), 1e30, None)
    assert len(losses) < 9
    assert [isfinite(loss) for loss in losses] == [True] * (len(losses) - 1) + [False]
    after, fresh = (
        one.train(one.initial_weights.clone(), batches, 0, SGD(), 0.1, None)
        for one in (learner, make_learner(learner.task))
    )
    assert after == fresh, "nothing is left of it"


# ---- which models have kernels


def choice(model, wanted="auto", *, precision=FP32, device=CPU, threads=1, **options):
    specification = Specification(workers=1, kernels=wanted)
    experiment = lab.prepare(specification, make_task(model, (2, 11, 9), **options))
    return kernels_for(experiment, precision, device, threads)


@pytest.mark.slow
def test_auto_uses_the_kernels_for_small_models() -> None:
    assert choice(odd).name == "native"
    assert choice(odd, "torch") == Kernels(name="torch", why="asked for")
    assert choice(odd, "native") == Kernels(name="native", why="asked for")

    def large() -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(198, 3000), nn.Linear(3000, CLASSES))

    assert choice(large).why == "auto: native kernels are no faster above 500,000 weights"
    assert choice(large, "native").name == "native"
    assert choice(odd, threads=8).why == "auto: each process has 8 threads, which PyTorch uses better than the kernels"
    divided = lab.prepare(Specification(strategy=STRATEGIES["zero"](), workers=2), make_task(odd, (2, 11, 9)))
    assert kernels_for(divided) == Kernels(name="torch", why="auto: no worker has the whole model")


class Written(nn.Module):
    """As many models are written: with functions, and not in the order in which its layers were made."""

    def __init__(self) -> None:
        super().__init__()
        self.output, self.dense = nn.Linear(20, CLASSES), nn.Linear(4 * 4 * 3, 20)
        self.drop, self.convolution = Dropout(0.2), nn.Conv2d(2, 4, 3, padding="same")

    def forward(self, x: Tensor) -> Tensor:
        x = F.max_pool2d(torch.relu(self.convolution(x)), (2, 2))
        x = x.view(x.size(0), -1)
        return self.output(self.drop(self.dense(x)).relu())  # type: ignore[no-any-return]


def test_it_does_not_matter_how_a_model_is_written() -> None:
    task, batch = make_task(Written, (2, 8, 6)), Batch(np.arange(40), 3)
    weights = make_learner(task).initial_weights
    native, plain = (make_learner(task, native).gradient(weights, batch, 0) for native in (True, False))
    torch.testing.assert_close(native, plain, rtol=1e-4, atol=1e-7)


def hooked() -> nn.Module:
    module = odd()
    module[-1].register_forward_hook(lambda *_: None)  # type: ignore[index]
    return module


class Hooked(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        x = super().forward(x)
        x.register_hook(lambda gradient: 2 * gradient)
        return x


class Residual(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        return self[0](x) + self[1](x)  # type: ignore[no-any-return]


class Curious(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x if x.max() > 0 else -x)  # type: ignore[no-any-return]


class OneBias(nn.Module):
    """PyTorch adds the only bias to all outputs."""

    def __init__(self) -> None:
        super().__init__()
        self.weight, self.bias = nn.Parameter(torch.randn(CLASSES, 198)), nn.Parameter(torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        return F.linear(x.flatten(1), self.weight, self.bias)


class HalfTrained(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            x = self[0](x)
        return self[1](x)  # type: ignore[no-any-return]


class Skipping(nn.Sequential):
    steps = 0

    def forward(self, x: Tensor) -> Tensor:
        self.steps += 1
        x = self[0](x)
        return self[1](x) if self.steps < 1000 else x  # type: ignore[no-any-return]


class Cut(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        x = super().forward(x)
        x[:, :2] = 0
        return x


class Deep(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(torch.relu(x.view(-1, 1, 2, 11, 9)).view(-1, 198))  # type: ignore[no-any-return]


def flat(*layers: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Flatten(), *layers)


def ending(layer):
    return nn.Sequential(layer, nn.Flatten(), nn.LazyLinear(CLASSES))


SQUARE = "there are kernels only for {} with square windows and no other options"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (lambda: nn.Sequential(odd(), nn.Tanh()), "there is no kernel for tanh"),
        (lambda: ending(nn.Conv2d(2, 3, 3, stride=2)), SQUARE.format("convolutions")),
        (lambda: ending(nn.Conv2d(2, 4, 3, groups=2)), SQUARE.format("convolutions")),
        (lambda: ending(nn.Conv2d(2, 4, (1, 3))), SQUARE.format("convolutions")),
        (lambda: ending(nn.MaxPool2d(2, 1)), SQUARE.format("pooling")),
        (lambda: ending(nn.Linear(9, 9)), "there are kernels only for dense layers on vectors"),
        (lambda: flat(weight_norm(nn.Linear(198, CLASSES))), "there is no kernel for _weight_norm"),
        (lambda: ending(nn.Dropout3d(0.5)), "there is no kernel for dropout3d"),
        (lambda: Residual(odd(), odd()), "the layers do not simply follow each other"),
        (lambda: Hooked(odd()), Feature.HOOKS.value),
        (lambda: Curious(odd()), Feature.READS_VALUES.value),
        (
            lambda: Skipping(flat(nn.Linear(198, CLASSES)), nn.Linear(CLASSES, CLASSES)),
            Feature.REMEMBERS.value,
        ),
        (OneBias, "there are kernels only for biases with one number per output"),
        (
            lambda: HalfTrained(flat(nn.Linear(198, 9)), nn.Linear(9, CLASSES)),
            Feature.UNUSED.value,
        ),
        (lambda: Cut(odd()), "there is no kernel for __setitem__"),
        (lambda: Deep(nn.Linear(198, CLASSES)), "there are kernels only for images and vectors"),
        (lambda: ending(odd().requires_grad_(False)), "some weights are fixed or computed"),
        (lambda: odd().bfloat16(), Feature.OWN_STEP.value),
        (hooked, "the model has hooks"),
    ],
)
def test_pytorch_computes_what_has_no_kernel(model: Callable[[], nn.Module], reason: str) -> None:
    assert choice(model) == Kernels(name="torch", why=f"auto: {reason}")
    with pytest.raises(UserError, match="--kernels native cannot train custom/"):
        choice(model, "native")


def test_layers_can_share_their_weights() -> None:
    def twice() -> nn.Module:
        layer = nn.Linear(36, 36)
        return flat(layer, nn.ReLU(), layer, nn.Linear(36, CLASSES))

    task, batch = make_task(twice, (1, 6, 6)), Batch(np.arange(20), 3)
    weights = make_learner(task).initial_weights
    native, plain = (make_learner(task, native).gradient(weights, batch, 0) for native in (True, False))
    torch.testing.assert_close(native, plain, rtol=1e-4, atol=1e-7)


@pytest.mark.slow
def test_other_losses_and_numbers_have_no_kernels() -> None:
    assert choice(odd, loss=F.nll_loss).why == "auto: there is no kernel for nll_loss"
    for loss in (nn.CrossEntropyLoss(torch.arange(1.0, 8)), nn.CrossEntropyLoss(ignore_index=3)):
        assert choice(odd, loss=loss).why == "auto: there is a kernel only for the cross-entropy, without class weights"
    assert choice(odd, precision=Precision(name="bf16", why="")).why == "auto: the run computes in bf16"
    assert choice(odd, device=torch.device("mps")).why == "auto: the run uses a GPU"
    adapted = lab.prepare(Specification(lora=Lora(rank=1)), make_task(odd, (2, 11, 9)))
    assert kernels_for(adapted).why == "auto: the model has the adapters of --lora"


@pytest.fixture
def without_library(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing() -> None:
        raise Unsupported("they are missing")

    monkeypatch.setattr(kernels, "library", missing)


@pytest.mark.usefixtures("without_library")
def test_pytorch_computes_if_the_kernels_are_not_compiled() -> None:
    assert choice(odd) == Kernels(name="torch", why="auto: they are missing")


@pytest.mark.fails_a_trial
def test_an_error_of_the_kernels_does_not_read_as_one_of_the_training(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "library", None)
    assert choice(odd).why.startswith("auto: faster kernels have failed their trial: TypeError")


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["single", "data-parallel", "fedavg"])
def test_a_smaller_sample_never_reaches_the_kernels(strategy, tmp_path):
    class Points(torch.utils.data.Dataset):
        def __len__(self):
            return 200

        def __getitem__(self, place):
            return torch.full((4 if place == 137 else 16,), place / 200), place % 2

    tests = torch.zeros(4, 16), torch.arange(4) % 2
    task = Task(
        model=lambda: nn.Sequential(nn.Flatten(), nn.Linear(16, 2)), train=Points(), test=tests, classes=("a", "b")
    )
    specification = Specification(
        strategy=STRATEGIES.parse(strategy), workers=1, batch_size=1, epochs=1, kernels="native"
    )
    with pytest.raises(UserError, match=r"^training sample 137 has another shape"):
        lab.train(specification, task=task, out=tmp_path / "run")
