"""The kernels for layers of convolutional networks, against PyTorch in float64."""

import random
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch.utils.checkpoint import checkpoint

from manyhands.kernels import native
from manyhands.kernels.images.mode import ImageKernels
from manyhands.kernels.images.replay import PATIENCE, Replays
from manyhands.kernels.team import Team
from manyhands.learner.fallback import Unsupported


@pytest.fixture(autouse=True)
def kernels():
    try:
        native.library()
    except Unsupported as reason:
        pytest.skip(f"{reason}; python hatch_build.py compiles them")


def images(draw, channels, least):
    samples, (height, width) = draw.choice([1, 2, 3, 11]), (least + draw.choice([0, 1, 2, 5, 14, 21]) for _ in range(2))
    return draw.choice(
        [
            torch.randn(samples, channels, height, width),
            torch.randn(samples, height, width, channels).permute(0, 3, 1, 2),
            torch.randn(samples, channels + 1, width, 2 * height)[:, 1:, :, ::2].mT,
        ]
    )


def convolution(draw):
    side, stride, least = draw.choice([(3, 1, 1), (3, 1, 3), (3, 2, 7), (5, 1, 7), (1, 1, 1), (1, 2, 1), (1, 3, 1)])
    inputs, outputs = (draw.choice([16, 16, 32, 64, 48, 80, 144 if side > 1 else 400]) for _ in range(2))
    padding = tuple(draw.randrange(least < side, side) for _ in range(2))
    tensors = images(draw, inputs, least), torch.randn(outputs, inputs, side, side), torch.randn(outputs)
    return partial(F.conv2d, stride=stride, padding=padding), tensors[: draw.choice([2, 3])]


def first_layer(draw):
    side, inputs, stride = draw.randint(1, 7), draw.randint(1, 5), draw.randint(1, 4)
    x, padding = images(draw, inputs, side), draw.randrange(side)
    tensors = torch.randn(32, inputs, side, side), torch.randn(32)
    return lambda weight, bias: F.conv2d(x.to(weight.dtype), weight, bias, stride, padding), tensors


def dense(draw):
    inputs, outputs = (16 * draw.randint(1, 50) for _ in range(2))
    return F.linear, (torch.randn(inputs, draw.randint(1, 200)).T, torch.randn(outputs, inputs), torch.randn(outputs))


def pooling(draw):
    side = draw.randint(1, 4)
    options = {"kernel_size": side, "stride": draw.choice([None, 1, 2, 3]), "padding": draw.randint(0, side // 2)}
    return partial(F.max_pool2d, **options), (images(draw, 32, side).round(),)  # with equal maxima


def relu(draw):
    return F.relu, (torch.randn(draw.randint(1, 9), 37, 41, 48).permute(0, 3, 1, 2).round(),)  # with zeros


ENDINGS = [
    lambda y, other: y,
    lambda y, other: F.relu(y),
    lambda y, other: F.relu(y, inplace=True),
    lambda y, other: other + y,
    lambda y, other: (y + other).relu_(),
    lambda y, other: torch.relu(y.add_(other)),
    lambda y, other: y.relu() * y,
    lambda y, other: (y + other) * y.relu_(),
    lambda y, other: (y + (copy := other.clone())) * copy.mul_(2),
    lambda y, other: y.add_(y).view(len(y), -1),
]


def norm(draw):
    channels, groups, training = draw.choice([16, 48]), draw.choice([0, 0, 1, 8]), draw.random() < 0.7
    x, ending, start = images(draw, channels, 3).add_(5), draw.choice(ENDINGS), torch.rand(2, channels) + 4

    def layer(x, gain, bias, other):
        running = start.to(x.dtype, copy=True)
        if groups:
            return ending(F.group_norm(x.contiguous() if x.dtype == torch.float64 else x, groups, gain, bias), other)
        return ending(F.batch_norm(x, *running, gain, bias, training, 0.3), other) * running.mean()

    return layer, (x, torch.randn(channels), torch.randn(channels), torch.randn(x.shape))


class Counting(Team):
    calls = 0

    def run(self, *arguments, **tensors):
        self.calls += 1
        self._team.capacity = 0  # each call gets only the memory that it asks for, so that a sanitizer sees any excess
        super().run(*arguments, **tensors)


def results(layer, tensors, threads=0, twice=False):
    """The output and its gradients; without threads, from PyTorch in float64."""
    tensors = [(one if threads else one.double().contiguous()).detach().requires_grad_() for one in tensors]
    if threads:
        team = Counting()
        team.threads = lambda: threads
        with ImageKernels(team):
            y = layer(*tensors)
        assert team.calls
    else:
        y = layer(*tensors)
    loss = (y * torch.randn(y.shape, generator=torch.Generator().manual_seed(10**6))).sum()
    if twice:
        loss = torch.autograd.grad(loss**2, tensors[0], create_graph=True)[0].square().sum()
    return y.detach(), *torch.autograd.grad(loss, tensors, materialize_grads=True)


CASES = {convolution: 80, norm: 60, first_layer: 15, dense: 8, pooling: 20, relu: 4}


@pytest.mark.fast_cases("first_layer", "pooling")
@pytest.mark.parametrize("kind", CASES)
def test_layers_agree_with_float64_and_have_the_same_bits_on_any_number_of_threads(kind):
    for seed in range(CASES[kind]):
        torch.manual_seed(seed)
        case = kind(random.Random(seed))
        for right, one, three in zip(*(results(*case, threads) for threads in (0, 1, 3)), strict=True):
            assert (one - right).norm() <= 1e-5 * right.norm(), seed
            assert one.equal(three), seed


@pytest.mark.fast_cases("norm", "first_layer")
@pytest.mark.parametrize("kind", CASES)
def test_second_derivatives(kind):
    for seed in range(8):
        torch.manual_seed(seed)
        case = kind(random.Random(seed))
        for right, found in zip(*(results(*case, threads, twice=True) for threads in (0, 1)), strict=True):
            assert (found - right).norm() <= 1e-3 * right.norm(), seed


@pytest.mark.parametrize(
    "use",
    [
        lambda y: (y.view(len(y), -1)[:, ::2].mul_(3), y)[1],
        lambda y: (y.flatten(1).clamp_(max=0.5), y)[1],
        lambda y: (y.reshape(-1), y.relu_())[0],
        lambda y: (y > 0).view(-1) * y.double().view(-1),
        lambda y: checkpoint(lambda x: F.group_norm(x, 2).relu(), y, use_reentrant=False),
        lambda y: y[1:, 3:, ::2, :2],
        lambda y: (y[:, :4, 1:, ::2].mul_(3), y)[1],
        lambda y: (torch.manual_seed(0), F.dropout(y, inplace=True), y)[2],
    ],
)
def test_a_model_does_not_notice_the_layout(use):
    torch.manual_seed(0)
    case = lambda x, weight: use(F.conv2d(x, weight)), (torch.randn(2, 16, 5, 5), torch.randn(16, 16, 3, 3))
    for right, found in zip(results(*case), results(*case, threads=1), strict=True):
        assert (found - right).norm() <= 1e-5 * right.norm()


@pytest.mark.fast_cases("dense")
@pytest.mark.parametrize("kind", CASES)
def test_a_recording_gives_the_same_bits_for_other_numbers(kind):
    for seed in range(min(10, CASES[kind])):
        layer, tensors = kind(random.Random(seed))
        replays = Replays(team := Team())

        def step(*tensors, layer=layer, team=team):
            tensors = [one.detach().requires_grad_() for one in tensors]
            with ImageKernels(team):
                y = layer(*tensors)
            gradients = torch.autograd.grad(y.sin().sum(), tensors, materialize_grads=True)
            return torch.cat([one.detach().flatten() for one in (y, *gradients)])

        for _ in range(PATIENCE + 1):
            assert replays(step, *(one.normal_() for one in tensors)).equal(step(*tensors)), seed
        assert replays.recordings, seed


@pytest.mark.parametrize(
    "step",
    [
        lambda x: x * x.sum().item(),
        lambda x: x[x > 0].sum(),
        lambda x: x + 0 * torch.rand(3),
        lambda x: x.view(torch.int32) + 1,
    ],
)
def test_steps_that_may_differ_are_not_recorded(step):
    replays = Replays(Team())
    for _ in range(PATIENCE + 1):
        assert replays(step, x := torch.randn(3)).equal(step(x))
    assert not replays.recordings


def test_the_step_itself_reports_an_error_of_its_recording():
    replays, logits = Replays(Team()), torch.zeros(1, 3)
    for _ in range(PATIENCE):
        replays(F.cross_entropy, logits, torch.tensor([2]))
    assert replays.recordings
    with pytest.raises(IndexError, match="Target 3") as raised:
        replays(F.cross_entropy, logits, torch.tensor([3]))
    assert raised.traceback[-1].name == "cross_entropy"


def test_nan_passes_through_all_layers():
    x = torch.ones(1, 16, 4, 4)
    x[0, 0, 0, 0] = torch.nan
    with ImageKernels(Team()):
        y = F.max_pool2d(F.group_norm(F.conv2d(x, torch.ones(16, 16, 3, 3)), 2).relu(), 2)
    assert y.isnan().all()


def test_pytorch_reports_wrong_shapes():
    with ImageKernels(Team()), pytest.raises(RuntimeError, match="to have 32 channels"):
        F.conv2d(torch.ones(1, 16, 4, 4), torch.ones(16, 32, 3, 3))
