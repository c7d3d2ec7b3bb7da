"""Models that act: an actor, which rates the actions, and a critic, which estimates the value of a state.

If a model computes in bfloat16, its outputs become float32 again, because losses add and compare them.
"""

from collections.abc import Callable
from math import prod, sqrt

import torch
from torch import Tensor, nn

from manyhands.utils.pytorch.defaults import built_in_layers

WIDTH = 64
"""of a hidden layer"""


class Policy(nn.Module):
    """An actor and a critic that share nothing. For observations, it returns the actor's A numbers, then the value."""

    def __init__(self, actor: nn.Module, critic: nn.Module) -> None:
        super().__init__()
        self.actor, self.critic = actor, critic

    def forward(self, observations: Tensor) -> Tensor:
        return torch.cat([self.actor(observations), self.critic(observations)], dim=-1).to(observations.dtype)


class EachStep(nn.Module):
    """Applies a module to observations with any number of dimensions in front, such as samples of several steps.

    ``dimensions``: of one observation.
    """

    def __init__(self, inner: nn.Module, dimensions: int) -> None:
        super().__init__()
        self.inner, self.dimensions = inner, dimensions

    def forward(self, observations: Tensor) -> Tensor:
        before = observations.shape[: observations.dim() - self.dimensions]
        outputs: Tensor = self.inner(observations.flatten(0, len(before) - 1))
        return outputs.view(*before, -1).to(observations.dtype)


def each_step(model: Callable[[], nn.Module], dimensions: int) -> EachStep:
    """A new module of a model that takes observations [b, …] only."""
    return EachStep(model(), dimensions)


@built_in_layers()
def mlp(shape: tuple[int, ...], actions: int, width: int = WIDTH) -> Policy:
    """Two dense networks with two hidden layers each, as in CleanRL: 9,155 parameters for CartPole."""

    def dense(inputs: int, outputs: int, scale: float = sqrt(2)) -> nn.Linear:
        layer = nn.Linear(inputs, outputs)
        nn.init.orthogonal_(layer.weight, scale)
        nn.init.zeros_(layer.bias)
        return layer

    def network(outputs: int, scale: float) -> nn.Sequential:
        flat = [nn.Flatten(-len(shape))] if len(shape) > 1 else []
        inputs = dense(prod(shape), width)
        return nn.Sequential(*flat, inputs, nn.Tanh(), dense(width, width), nn.Tanh(), dense(width, outputs, scale))

    return Policy(network(actions, 0.01), network(1, 1.0))
