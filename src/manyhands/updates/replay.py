"""A memory of steps in environments, from which those with large errors are drawn most often.

This is the prioritised replay of Schaul et al. 2016, https://arxiv.org/abs/1511.05952.
"""

from typing import TYPE_CHECKING, NamedTuple, Protocol

from manyhands.utils import seeds

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

SMALLEST = 1e-6
"""added to all errors, so that steps without an error can be drawn, too"""


def values_of(outputs: "Tensor") -> "Tensor":
    """The value of each action […, A], from the outputs […, A + 1]: that of the state plus an advantage."""
    advantages, state = outputs[..., :-1], outputs[..., -1:]
    return state + advantages - advantages.mean(-1, keepdim=True)


def value_of(values: "Tensor", actions: "Tensor") -> "Tensor":
    """The value of the chosen action […], from those of all […, A]."""
    return values.gather(-1, actions.long()[..., None])[..., 0]


class Keeper(Protocol):
    """A node, as far as a replay buffer uses it."""

    def kept(self, name: str, initial: "Tensor | None" = None) -> "Tensor": ...

    @property
    def seed(self) -> int: ...


def draw_places(node: Keeper, size: int, shares: "Tensor", *purpose: int | str) -> "Tensor":
    """Draw ``size`` places with replacement, each in proportion to its share [n]."""
    import torch

    limits = shares.cpu().double().cumsum(0)
    drawn = torch.from_numpy(seeds.stream(node.seed, *purpose).random(size)) * limits[-1]
    return torch.searchsorted(limits, drawn, right=True).clamp(max=len(shares) - 1)


class Replayed(NamedTuple):
    """Steps from the memory, m in all."""

    places: "Tensor"
    """in the memory, int64 [m]"""
    states: "Tensor"
    """before and after some steps, float32 [m, 2, …]"""
    targets: "Tensor"
    """action, rewards, discount, weight and error, float32 [m, 5]"""

    def goals(self, now: "Tensor", second: "Tensor") -> "Tensor":
        """What the values of the actions should be, from the outputs of two networks [m, 2, A + 1].

        The first one chooses the next action, and the second says what it is worth (van Hasselt et al. 2016,
        https://arxiv.org/abs/1509.06461).
        """
        _, rewards, discounts, *_ = self.targets.unbind(1)
        return rewards + discounts * value_of(values_of(second)[:, 1], values_of(now)[:, 1].argmax(1))

    def errors(self, now: "Tensor", goals: "Tensor") -> "Tensor":
        """How wrong the values of the actions are."""
        return (goals - value_of(values_of(now)[:, 0], self.targets[:, 0])).abs()


class Memory:
    """The newest steps that a node has received, at most ``capacity``. They are part of its state in checkpoints."""

    def __init__(self, node: Keeper, capacity: int, like: "Sequence[Tensor]") -> None:
        """``like``: steps of the same kind, the states [s, …] and their targets [s, 5]."""
        import torch

        self._node, self._capacity = node, capacity
        self._states, self._targets = (
            node.kept(name, new.new_zeros(capacity, *new.shape[1:]))
            for name, new in zip(("states", "targets"), like, strict=True)
        )
        self._stored = node.kept("stored", torch.zeros(1, dtype=torch.int64, device="cpu"))

    def add(self, steps: "Sequence[Tensor]") -> None:
        """Store steps in place of the oldest ones."""
        import torch

        states, targets = (tensor[-self._capacity :] for tensor in steps)
        places = ((torch.arange(len(states), device="cpu") + self._stored) % self._capacity).to(states.device)
        self._states[places], self._targets[places] = states, targets
        self._stored += len(states)

    def draw(self, count: int, number: int, alpha: float, beta: float) -> Replayed:
        """Choose steps, each in proportion to the power ``alpha`` of its error. ``number``: of this choice."""
        errors = self._targets[: int(self._stored), -1]
        shares = (errors + SMALLEST).cpu().double() ** alpha
        chosen = draw_places(self._node, count, shares, "replay", number)
        weights = (shares[chosen] / shares.sum()) ** -beta
        places = chosen.to(errors.device)
        targets = self._targets[places]
        targets[:, 3] = (weights / weights.max()).to(targets)
        return Replayed(places, self._states[places], targets)

    def note(self, replayed: Replayed, errors: "Tensor") -> None:
        """Store the new errors of these steps."""
        self._targets[replayed.places, -1] = errors
