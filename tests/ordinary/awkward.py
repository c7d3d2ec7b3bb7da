"""Models that fast paths could get wrong. Each is a twist in the middle of a dense network or of a transformer."""

import random
from itertools import count

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn


class Dense(nn.Module):
    def __init__(self, twist):
        super().__init__()
        self.first, self.twist, self.last = nn.Linear(6, 8), twist(), nn.Linear(8, 3)

    def forward(self, x):
        return self.last(self.twist(F.relu(self.first(x))))


class Transformer(nn.Module):
    def __init__(self, twist):
        super().__init__()
        self.words, self.mix, self.twist, self.last = nn.Embedding(5, 8), nn.Linear(8, 24), twist(), nn.Linear(8, 5)

    def forward(self, text):
        x = self.words(text)
        heads = self.mix(x).unflatten(2, (3, 2, 4)).permute(2, 0, 3, 1, 4).unbind()
        x = x + F.scaled_dot_product_attention(*heads, is_causal=True).transpose(1, 2).flatten(2)
        return self.last(self.twist(x))


class Twist(nn.Module):
    """A dense layer, and ``function(self, x)`` before it."""

    def __init__(self, function=lambda self, x: x):
        super().__init__()
        self.layer, self.function, self.calls = nn.Linear(8, 8), function, 0

    def forward(self, x):
        return self.layer(self.function(self, x))


def twist(function):
    return lambda: Twist(function)


class Surrogate(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        context.save_for_backward(x)
        return F.relu(x)

    @staticmethod
    def backward(context, gradient):
        return gradient * torch.sigmoid(context.saved_tensors[0])


class Reversal(torch.autograd.Function):
    forward = staticmethod(lambda context, x: x.view(x.shape))
    backward = staticmethod(lambda context, gradient: -gradient)


class Clipped(torch.autograd.Function):
    """Its backward pass differs only for large gradients, which no trial meets."""

    forward = staticmethod(lambda context, x: x.view(x.shape))
    backward = staticmethod(lambda context, gradient: gradient.clamp(-1, 1))


@twist
def asserting(self, x):
    assert x.shape[-1] == 8, "wrong width"
    if not isinstance(x, torch.Tensor):
        raise TypeError(x)
    return x


def masked():
    """One weight must not move."""
    module, mask = Twist(), torch.arange(64).view(8, 8) > 0
    module.layer.weight.register_hook(lambda gradient: gradient * mask.to(gradient.device))
    return module


def zeroed():
    def clear(bias):
        bias.grad[:1] = 0

    module = Twist()
    module.layer.bias.register_post_accumulate_grad_hook(clear)
    return module


@twist
def hooking(self, x):
    if x.requires_grad:
        x.register_hook(lambda gradient: 1.01 * gradient)
    return x


@twist
def clamping(self, x):
    self.layer.weight.data.clamp_(-0.5, 0.5)
    return x


@twist
def counting(self, x):
    self.calls += 1
    return x if self.calls < 10**6 else -x


CALLS, STEPS = 0, count()
GENERATOR = np.random.default_rng(0)


@twist
def counting_globally(self, x):
    global CALLS
    CALLS += 1
    return x if CALLS < 10**6 else -x


class CountingInItsClass(Twist):
    seen = 0

    def forward(self, x):
        type(self).seen += 1
        return self.layer(x if self.seen < 10**6 else -x)


def counting_in_a_closure():
    seen = []
    return Twist(lambda self, x: -x if seen.append(0) or len(seen) > 10**6 else x)


class Hiding(Twist):
    """Uses a weight in a way that torch.func does not see."""

    def __init__(self):
        super().__init__(lambda self, x: x + 9 * self.hidden[0])
        self.hidden = [self.layer.bias]


class Averaging(Twist):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(8))

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.detach().flatten(0, -2).mean(0), 0.1)
        return self.layer(x - self.mean)


class Normed(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x.flatten(0, -2)).view(x.shape)


def unused():
    module = Twist()
    module.spare = nn.Linear(2, 2)
    return module


ALL = "layers transformer compiled workers graph clients"
GENERAL = "compiled workers graph clients"
MODELS = {
    "plain": (Twist, ALL, ""),
    "an assert and a condition": (asserting, ALL, ""),
    "tanh": (twist(lambda self, x: x.tanh()), GENERAL, "no kernel for tanh"),
    "batch norm": (lambda: Normed(8), GENERAL, "no kernel for"),
    "a frozen layer": (lambda: Twist().requires_grad_(False), GENERAL, "weights are fixed"),
    "nn.Dropout": (lambda: nn.Dropout(0.3), "layers", "draws random numbers"),
    "F.dropout, also in evaluations": (twist(lambda self, x: F.dropout(x, 0.3)), "layers", "draws random numbers"),
    "a coin of Python": (twist(lambda self, x: x if random.random() < 2 else -x), "", "from Python"),
    "a coin of its own": (twist(lambda self, x: x if GENERATOR.random() < 2 else -x), "", "remembers"),
    "a surrogate gradient": (twist(lambda self, x: Surrogate.apply(x)), "graph", "autograd.Function"),
    "a reversed gradient": (twist(lambda self, x: Reversal.apply(x)), "graph", "autograd.Function"),
    "a clipped gradient": (twist(lambda self, x: Clipped.apply(x)), "graph", "autograd.Function"),
    "a hook on a weight": (masked, "", "has hooks"),
    "a hook after accumulation": (zeroed, "", "has hooks"),
    "a hook on an activation": (hooking, "", "has hooks"),
    "clamped weights": (clamping, "", "changes its own parameters"),
    "a counter": (counting, "", "remembers"),
    "a global counter": (counting_globally, "", "remembers"),
    "a counter in the class": (CountingInItsClass, "", "remembers"),
    "a counter in a closure": (counting_in_a_closure, "", "remembers"),
    "an iterator": (twist(lambda self, x: x if next(STEPS) < 10**6 else -x), "", "remembers"),
    "a condition on values": (twist(lambda self, x: x if x.mean() > -9 else -x), "", "depends on the values"),
    "a condition on the batch size": (twist(lambda self, x: x if len(x) < 6 else self.layer(x)), GENERAL, "eager"),
    "a hidden use of a weight": (Hiding, "graph", "eager PyTorch|no kernel for"),
    "a running mean": (Averaging, "", "changes its own buffers"),
    "momentum=None": (lambda: Normed(8, momentum=None), "", "counts its batches"),
    "an unused layer": (unused, "", "does not use all parameters"),
}
"""the twist, the paths that take it, and words of the reason that the others give"""
DISTINCT = [
    *("plain", "batch norm", "a frozen layer", "nn.Dropout", "a clipped gradient", "a hook on a weight", "a counter"),
    *("a condition on the batch size", "a hidden use of a weight", "a running mean"),
]
"""Each of the others reaches the same decisions of a path as one of these, so it need not meet every path."""
