"""The kernels for the layers of transformers, against PyTorch in float64."""

import random
from contextlib import nullcontext
from functools import partial
from math import inf, nan

import pytest
import torch
import torch.nn.functional as F

from manyhands.kernels import native
from manyhands.kernels.dense.linear import WholeLinears
from manyhands.kernels.dense.mode import DenseKernels, SafeThreads
from manyhands.kernels.images.mode import ImageKernels
from manyhands.kernels.team import Team
from manyhands.learner.fallback import Unsupported
from manyhands.optim.optimizers import SGD, AdamW
from manyhands.utils.pytorch.device import torch_threads


@pytest.fixture(autouse=True)
def kernels():
    try:
        native.library()
    except Unsupported as reason:
        pytest.skip(f"{reason}; python hatch_build.py compiles them")


class Counting(Team):
    calls = 0

    def run(self, *arguments, **tensors):
        self.calls += 1
        self._team.capacity = 0  # each call gets only the memory that it asks for, so that a sanitizer sees any excess
        super().run(*arguments, **tensors)


def team_of(threads):
    team = Counting()
    team.threads = lambda: threads
    return team


def matrices(draw, *shape):
    """In one of the layouts that models have."""
    *samples, rows, columns = shape
    layouts = [
        lambda: torch.randn(shape),
        lambda: torch.randn(*samples, columns, rows).mT,
        lambda: torch.randn(*samples, rows + 1, columns + 3)[..., 1:, 3:],
        lambda: torch.randn(*samples, rows, 2 * columns)[..., ::2],
    ]
    return draw.choice(layouts)()


def dense_layer_of_gpt2(x, weight, bias):
    return torch.addmm(bias, x.flatten(0, -2), weight)


def product(draw):
    rows, depth, columns = (draw.choice([1, 2, 7, 16, 48, 65, 130, 200, 530]) for _ in range(3))
    samples = draw.choice([(), (), (3,)])
    a, b = matrices(draw, *samples, rows, depth), matrices(draw, *samples, depth, columns)
    plus = partial(torch.baddbmm if samples else torch.addmm, beta=draw.choice([0, 1, 2]), alpha=draw.choice([1, 0.5]))
    return draw.choice(
        [
            (torch.matmul, (a, b)),
            (lambda a, b, bias: plus(bias, a, b), (a, b, torch.randn(columns))),
            (F.linear, (a, matrices(draw, columns, depth), torch.randn(columns))),
            (dense_layer_of_gpt2, (a, matrices(draw, depth, columns), torch.randn(columns))),
        ]
    )


def attention(draw):
    samples, key_heads, group = (draw.randint(1, 3) for _ in range(3))
    queries, keys = (draw.choice([2, 5, 16, 33, 70]) for _ in range(2))
    width, causal, scale = draw.choice([3, 8, 16, 40, 64]), draw.random() < 0.4, draw.choice([None, 0.1])
    query = torch.randn(samples, queries, key_heads * group, width).transpose(1, 2)
    key, value = torch.randn(samples, key_heads, keys, 2 * width).chunk(2, dim=3)
    seen = torch.rand(samples, 1, queries, keys) < 0.8
    seen[0, 0, 0] = False  # a query that sees nothing
    mask = None if causal else draw.choice([None, seen, seen[-1:, :, -1:] | True, torch.randn(queries, keys)])

    def layer(query, key, value):
        added = mask.to(query.dtype) if mask is not None and mask.is_floating_point() else mask
        return F.scaled_dot_product_attention(query, key, value, added, is_causal=causal, scale=scale, enable_gqa=True)

    return layer, (query, key, value)


def activation(draw):
    function = draw.choice([F.gelu, partial(F.gelu, approximate="tanh"), F.silu])
    return function, (draw.choice([1, 30]) * torch.randn(draw.randint(1, 300), 211),)


def results(layer, tensors, threads=0, twice=False):
    """The output and its gradients; without threads, from PyTorch in float64."""
    tensors = [(tensor if threads else tensor.double()).detach().requires_grad_() for tensor in tensors]
    with torch_threads(1), DenseKernels(team := team_of(threads or 1)):
        with WholeLinears(team):
            y = layer(*tensors)
        loss = (y * torch.randn(y.shape, generator=torch.Generator().manual_seed(10**6))).sum()
        if twice:
            loss = torch.autograd.grad(loss**2, tensors[0], create_graph=True)[0].square().sum()
        gradients = torch.autograd.grad(loss, tensors, materialize_grads=True)
    assert team.calls >= 2 if threads else not team.calls
    return y.detach(), *gradients


CASES = {product: 60, attention: 60, activation: 12}


@pytest.mark.fast_cases("activation")
@pytest.mark.parametrize("kind", CASES)
def test_layers_agree_with_float64_and_have_the_same_bits_on_any_number_of_threads(kind):
    for seed in range(CASES[kind]):
        torch.manual_seed(seed)
        case = kind(random.Random(seed))
        for right, one, three in zip(*(results(*case, threads) for threads in (0, 1, 3)), strict=True):
            assert (one - right).norm() <= 1e-5 * right.norm(), seed
            assert one.equal(three), seed


@pytest.mark.parametrize(("samples", "columns"), [(1, 2100), (5, 900)])
def test_products_that_are_too_large_to_copy_at_once(samples, columns):
    torch.manual_seed(0)
    case = torch.bmm, (torch.randn(samples, 7, 512), torch.randn(samples, 512, columns))
    for right, found in zip(*(results(*case, threads) for threads in (0, 2)), strict=True):
        assert (found - right).norm() <= 1e-5 * right.norm()


def test_second_derivatives():
    torch.manual_seed(0)
    case = lambda x, weight: F.gelu(F.linear(x, weight)), (torch.randn(9, 20), torch.randn(5, 20))
    for right, found in zip(*(results(*case, threads, twice=True) for threads in (0, 1)), strict=True):
        assert (found - right).norm() <= 1e-4 * right.norm()


def penalty(layer, x):
    """The second derivative of abs is a tensor without memory."""
    return torch.autograd.grad(layer(x).abs().sum(), x, create_graph=True)[0].square().sum()


def conjugates(layer, x):
    """The layer gets an input and a gradient whose memory has their negatives."""
    z = torch.complex(x, x).detach()
    return layer(z.conj().imag).square().sum() + (torch.complex(x, layer(x)).conj() * z).real.sum()


def equilibrium(layer, x):
    """It calls autograd.grad during the backward pass."""
    z, again = layer(x), layer(x)
    z.register_hook(lambda gradient: gradient + torch.autograd.grad(again, x, gradient)[0])
    return z.square().sum()


@pytest.mark.parametrize("mode", [WholeLinears, ImageKernels])
def test_unusual_backward_passes_give_the_gradients_of_pytorch(mode):
    def gradient(step, context):
        torch.manual_seed(0)
        layer = torch.nn.Linear(32, 32)
        layer.weight.grad = torch.ones(32, 32)
        with context:
            loss = step(layer, torch.randn(32, 32, requires_grad=True))
        loss.backward()
        return layer.weight.grad

    for step in (penalty, conjugates, equilibrium):
        found = gradient(step, mode(team := team_of(1)))
        torch.testing.assert_close(found, gradient(step, nullcontext()), rtol=1e-4, atol=1e-4)
        assert team.calls


def test_pytorch_can_take_the_backward_pass_of_attention():
    torch.manual_seed(0)
    x, attend = torch.randn(2, 2, 40, 8, requires_grad=True), partial(F.scaled_dot_product_attention, is_causal=True)
    with DenseKernels(team_of(1)):
        y = attend(x, x, x)
    torch.testing.assert_close(*(torch.autograd.grad(output.sum(), x) for output in (y, attend(x, x, x))))


@pytest.mark.parametrize("value", [nan, inf])
@pytest.mark.parametrize(
    "layer", [F.gelu, F.silu, lambda x: x @ x.mT, lambda x: F.scaled_dot_product_attention(x, x, x)]
)
def test_numbers_that_are_not_finite_pass_through(layer, value):
    x = torch.ones(1, 1, 5, 5)
    x[0, 0, 2, 2] = value
    with DenseKernels(team_of(1)):
        assert not layer(x).isfinite().all()


def test_pytorch_reports_wrong_shapes():
    with DenseKernels(team_of(1)), pytest.raises(RuntimeError, match="cannot be multiplied"):
        F.linear(torch.ones(2, 3), torch.ones(4, 5), torch.ones(4))


def many_operators(rows, columns):
    """The results of what transformers leave to PyTorch: norms, rotations, dropout and losses."""
    torch.manual_seed(0)
    table, gain = torch.randn(50, columns, requires_grad=True), torch.randn(columns, requires_grad=True)
    x = F.dropout(F.embedding(torch.randint(50, (rows,)), table) + torch.randn(rows, columns), 0.1)
    x = F.layer_norm(x, gain.shape, gain, gain) + F.rms_norm(x, gain.shape, gain)
    x = 0.5 * x * (1 + torch.tanh(x + 0.04 * x.pow(3))) - F.silu(x) / x.sigmoid().add(1, alpha=0.3)
    x = (
        torch.cat([-x[:, 7:], x[:, :7].relu()], dim=1).masked_fill(x > 3, 0)
        + x.softmax(1)
        + x.softmax(0)
        + torch._safe_softmax(x, -1)
    )
    F.cross_entropy(x, torch.randint(columns, (rows,))).backward()
    return x, table.grad, gain.grad


def steps(rows, columns):
    torch.manual_seed(0)
    weights, gradient = torch.randn(2, rows * columns)
    for optimizer in (AdamW(clip_norm=1e-3), SGD(momentum=0.9, weight_decay=0.1)):
        optimizer.step(weights, gradient, optimizer.init(weights), lr=0.1)
    return weights


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "columns"), [(512, 384), (401, 333)])
def test_pytorch_keeps_its_bits_with_the_threads_that_it_gets(rows, columns):
    with torch_threads(1):
        wanted, stepped = many_operators(rows, columns), steps(rows, columns)
        for threads in (2, 3, 5):
            with SafeThreads(team_of(threads)):
                torch.testing.assert_close(many_operators(rows, columns), wanted, rtol=0, atol=0)
                assert steps(rows, columns).equal(stepped)
            assert torch.get_num_threads() == 1
