"""Small, fast environments for reinforcement learning: a pole on a cart, a swinging arm, and a grid with holes."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import cos, degrees, pi, radians, sin
from typing import ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.plugins.rl.copies import Copies, Transition
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.seeds import stream
from manyhands.utils.user_code.own_code import blaming

ACCENT = "#e8803a"
"""an orange that can be seen on light and on dark pages"""
LONGEST = 1_000_000
"""steps of an episode, at most"""


class Environment(ABC):
    """An environment for reinforcement learning. Its whole state is a vector, so many copies can step at once.

    Its methods are pure functions, and only the start of an episode is random. States are float64 tensors on the CPU.
    The built-in environments compute with NumPy, which is faster than torch for so few numbers.
    """

    name: ClassVar[str]
    shape: tuple[int, ...]
    """of an observation"""
    actions: ClassVar[int]
    """how many there are to choose from"""
    limit: ClassVar[int]
    """steps after which an episode is cut off"""
    nanoseconds: ClassVar[int] = 5_000
    """how long a step takes per copy, for the simulated clock; measured with 16 copies for the built-in environments"""

    @abstractmethod
    def start(self, rng: np.random.Generator) -> Sequence[float]:
        """The state in which an episode begins: S numbers."""

    @abstractmethod
    def observe(self, states: Tensor) -> Tensor:
        """What the policy observes in the states [n, S], as float32 ``[n, *shape]``."""

    @abstractmethod
    def step(self, states: Tensor, actions: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the next states [n, S], the rewards (float32 [n]), and which episodes are over (bool [n])."""

    def draw(self, state: Sequence[float]) -> str:
        """Draw a state as SVG elements in a box of 100 × 60. Reports need this method to show an episode."""
        raise NotImplementedError

    def copies(self, seeds: Sequence[int], device: torch.device = CPU) -> Copies:
        """A copy of the environment for each seed."""
        return TensorCopies(self, seeds, device)

    def film(self, choose: Callable[[Tensor], Tensor], seed: int, shown: range) -> Iterator[str]:
        """An episode, as `draw` draws the state after each of these numbers of steps.

        ``choose`` maps observations [1, *shape] to actions [1].
        """
        states = self.copies([seed]).state()["states"]
        for step in range(shown[-1] + 1):
            if step in shown:
                yield self.draw(states[0].tolist())
            states, _, _ = self.step(states, choose(self.observe(states)))

    def try_out(self) -> None:
        """Begin two episodes and take a step; raises UserError if a method fails or returns something unsuitable."""
        if not (isinstance(self.shape, tuple) and all(isinstance(size, int) for size in self.shape)):
            raise UserError(f"{self.name}: shape must be a tuple of whole numbers such as (2,), not {self.shape}")
        if not 0 < self.limit <= LONGEST:
            raise UserError(f"{self.name}: limit must be from 1 to {LONGEST:,}, not {self.limit}")
        actions = torch.zeros(2, dtype=torch.int64, device="cpu")
        with blaming(self.name):
            starts = [list(self.start(np.random.default_rng(seed))) for seed in range(2)]
            states = torch.tensor(starts, dtype=torch.float64, device="cpu")
            seen, (after, rewards, over) = self.observe(states), self.step(states, actions)
            again = self.step(states, actions)
        for what, found, kind, shape in (
            ("what observe returns", seen, torch.float32, (2, *self.shape)),
            ("the next states", after, torch.float64, tuple(states.shape)),
            ("the rewards", rewards, torch.float32, (2,)),
            ("what says which episodes are over", over, torch.bool, (2,)),
        ):
            if not isinstance(found, Tensor):
                raise UserError(f"{self.name}: {what} must be a tensor, not {type(found).__name__}")
            if (found.dtype, tuple(found.shape)) != (kind, shape):
                wanted, got = (f"{one} {list(size)}" for one, size in ((kind, shape), (found.dtype, found.shape)))
                raise UserError(f"{self.name}: for two states, {what} must be {wanted}, not {got}")
        if not seen.isfinite().all():
            raise UserError(f"{self.name}: observe returns a value that is NaN or infinite")
        if any((one != two)[one == one].any() for one, two in zip((after, rewards, over), again, strict=True)):
            raise UserError(f"{self.name}: step must return the same for the same states; only start may be random")


class TensorCopies:
    """Copies of an `Environment`. Episode k of a copy depends only on the copy's seed, on k and on the actions.

    The environments run on the processor, and their observations move to ``device``.
    """

    observations: Tensor

    def __init__(self, environment: Environment, seeds: Sequence[int], device: torch.device = CPU) -> None:
        self._environment = environment
        self._seeds = list(seeds)
        self._device = device
        self._steps = np.zeros(len(self._seeds), dtype=np.int64)
        self._episodes = np.zeros(len(self._seeds), dtype=np.int64)
        self._states = torch.from_numpy(self._first_states(range(len(self._seeds))))
        self.observations = environment.observe(self._states).to(device)

    def step(self, actions: Tensor) -> Transition:
        """Take one action in each copy: int64 [n]."""
        with blaming(self._environment.name, RunError):
            states, rewards, over = self._environment.step(self._states, actions.cpu())
            observations = last = self._environment.observe(states)
        self._steps += 1
        full = self._steps >= self._environment.limit
        ended = over.numpy() | full
        cut = torch.from_numpy(ended ^ over.numpy())
        if ended.any():
            places = np.flatnonzero(ended)
            self._steps[places] = 0
            self._episodes[places] += 1
            numbers = states.numpy().copy()
            numbers[places] = self._first_states(places.tolist())
            states = torch.from_numpy(numbers)
            observations = self._environment.observe(states)
        self._states = states
        transition = Transition(observations, rewards, over, cut, last).to(self._device)
        self.observations = transition.observations
        return transition

    def state(self) -> dict[str, Tensor]:
        """The state of each environment, its episode's number, and the steps taken in this episode."""
        return {
            "states": self._states.clone(),
            "steps": torch.tensor(self._steps, dtype=torch.int64, device="cpu"),
            "episodes": torch.tensor(self._episodes, dtype=torch.int64, device="cpu"),
        }

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Continue from what `state` returned, with the same bits if the seeds are the same."""
        self._states = state["states"].cpu().clone()
        self._steps = state["steps"].cpu().numpy().copy()
        self._episodes = state["episodes"].cpu().numpy().copy()
        self.observations = self._environment.observe(self._states).to(self._device)

    def _first_states(self, places: Sequence[int]) -> NDArray[np.float64]:
        """The states in which the present episodes of these copies begin."""
        streams = [stream(self._seeds[place], "episode", int(self._episodes[place])) for place in places]
        return np.array([self._environment.start(rng) for rng in streams], dtype=np.float64)


class CartPole(Environment):
    """Push a cart to the left or right so that the pole on it does not fall: CartPole-v1 of Gymnasium.

    The reward is 1 for each step (Barto, Sutton and Anderson 1983, https://doi.org/10.1109/TSMC.1983.6313077). A state
    is the cart's position and velocity, and the pole's angle and angular velocity.
    """

    name = "cartpole"
    shape = (4,)
    actions = 2
    limit = 500
    nanoseconds = 8_000

    gravity, seconds = 9.8, 0.02
    pushes = np.array((-10.0, 10.0)) / 1.1
    """the force of each action, divided by the mass of cart and pole"""
    moment = 0.05 / 1.1
    """the pole's mass times half its length, divided likewise"""
    largest = np.array([[2.4], [radians(12)]])
    """of position and angle"""

    def start(self, rng: np.random.Generator) -> Sequence[float]:
        """Everything is almost at rest in the middle."""
        return rng.uniform(-0.05, 0.05, 4).tolist()

    def observe(self, states: Tensor) -> Tensor:
        """The state itself."""
        return states.to(torch.float32, memory_format=torch.contiguous_format)

    def step(self, states: Tensor, actions: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """One step of Euler's method. An episode is over when the pole falls or the cart leaves the track."""
        state = states.numpy().T
        _, velocity, angle, spin = state
        sine, cosine = np.sin(angle), np.cos(angle)
        pull = self.pushes[actions.numpy()] + self.moment * spin * spin * sine
        turn = (self.gravity * sine - cosine * pull) / (2 / 3 - self.moment * cosine * cosine)
        after = np.array((velocity, pull - self.moment * turn * cosine, spin, turn))
        after *= self.seconds
        after += state
        outside = np.abs(after[::2]) > self.largest
        over = outside[0] | outside[1]
        rewards = torch.ones(len(over), dtype=torch.float32, device="cpu")
        return torch.from_numpy(after.T), rewards, torch.from_numpy(over)

    def draw(self, state: Sequence[float]) -> str:
        """The cart on its track, with the pole on it."""
        x, angle = 50 + state[0] * 15, state[2]
        return (
            '<path d="M10 48H90M14 45v6M86 45v6" stroke="currentColor" stroke-opacity=".4" fill="none"/>'
            f'<g transform="translate({x:.2f} 0)">'
            '<rect x="-9" y="35" width="18" height="9" rx="2" fill="currentColor"/>'
            '<circle cx="-5" cy="45" r="3" fill="currentColor"/><circle cx="5" cy="45" r="3" fill="currentColor"/>'
            f'<path d="M0 37V8" transform="rotate({degrees(angle):.2f} 0 37)" stroke="{ACCENT}" stroke-width="3.5" '
            'stroke-linecap="round"/></g>'
        )


class Acrobot(Environment):
    """Swing an arm of two links up to a line by turning only its elbow: Acrobot-v1 of Gymnasium.

    The reward is −1 for each step until the tip is above the line (Sutton 1996,
    https://papers.nips.cc/paper/1995/hash/8f1d43620bc6bb580df6e80b0dc05c48-Abstract.html), with the equations of motion
    of Sutton and Barto's book. A state is the angles of both joints, then their angular velocities.
    """

    name = "acrobot"
    shape = (6,)
    actions = 3
    limit = 500
    nanoseconds = 11_000

    gravity, seconds = 9.8, 0.2
    fastest = np.array([[4 * pi], [9 * pi]])
    """the largest angular velocities"""

    def start(self, rng: np.random.Generator) -> Sequence[float]:
        """The arm hangs down and hardly moves."""
        return rng.uniform(-0.1, 0.1, 4).tolist()

    def observe(self, states: Tensor) -> Tensor:
        """Cosine and sine of each angle, then the angular velocities."""
        state = states.numpy().T
        (cos1, cos2), (sin1, sin2) = np.cos(state[:2]), np.sin(state[:2])
        return torch.from_numpy(np.array((cos1, sin1, cos2, sin2, state[2], state[3]), np.float32).T.copy())

    def step(self, states: Tensor, actions: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """One step of the Runge-Kutta method of fourth order."""
        state, torque, half = states.numpy().T, actions.numpy() - 1.0, self.seconds / 2
        k1 = self._change(state, torque)
        k2 = self._change(state + half * k1, torque)
        k3 = self._change(state + half * k2, torque)
        k4 = self._change(state + self.seconds * k3, torque)
        after = state + self.seconds / 6 * (k1 + 2 * (k2 + k3) + k4)
        after[:2] -= 2 * pi * np.rint(after[:2] / (2 * pi))
        after[2:] = np.minimum(np.maximum(after[2:], -self.fastest), self.fastest)
        over = -np.cos(after[0]) - np.cos(after[0] + after[1]) > 1
        return torch.from_numpy(after.T), torch.from_numpy(over - np.float32(1)), torch.from_numpy(over)

    def _change(self, state: NDArray[np.float64], torque: NDArray[np.float64]) -> NDArray[np.float64]:
        """How fast the state changes. Each link has mass, length and moment of inertia 1, and its centre halfway."""
        first, second, spin1, spin2 = state
        sine = np.sin(second) / 2
        coupled = 1.25 + np.cos(second) / 2
        inertia = 1 + 2 * coupled
        weight = self.gravity / 2 * np.sin(first + second)
        pull = 1.5 * self.gravity * np.sin(first) + weight - sine * spin2 * (spin2 + 2 * spin1)
        share = coupled / inertia
        turn2 = (torque + share * pull - sine * np.square(spin1) - weight) / (1.25 - share * coupled)
        return np.array((spin1, spin2, -share * turn2 - pull / inertia, turn2))

    def draw(self, state: Sequence[float]) -> str:
        """Both links, and the line that the tip has to reach."""
        x1, y1 = 50 + 13 * sin(state[0]), 31 + 13 * cos(state[0])
        x2, y2 = x1 + 13 * sin(state[0] + state[1]), y1 + 13 * cos(state[0] + state[1])
        return (
            '<path d="M15 18H85" stroke="currentColor" stroke-opacity=".5" stroke-dasharray="3 2"/>'
            '<g stroke-width="4" stroke-linecap="round">'
            f'<path d="M50 31L{x1:.2f} {y1:.2f}" stroke="currentColor"/>'
            f'<path d="M{x1:.2f} {y1:.2f}L{x2:.2f} {y2:.2f}" stroke="{ACCENT}"/></g>'
            f'<circle cx="50" cy="31" r="3.2" fill="currentColor"/><circle cx="{x1:.2f}" cy="{y1:.2f}" r="2.6" '
            'fill="currentColor"/>'
        )


ROOMS = (
    "....#.....",
    ".o..#..o..",
    "....#.....",
    "..........",
    ".##.#.o...",
    "....#....G",
)


class GridWorld(Environment):
    """Walk through two rooms to the flag, around the holes. Each episode starts in another place.

    A step costs 0.01. The flag gives 1 and a hole −1, and both end the episode. The actions are up, right, down and
    left; a step into a wall does not move. A state is the number of a cell, row by row, and is seen as one-hot.
    """

    name = "gridworld"
    actions = 4
    limit = 50
    nanoseconds = 5_000

    def __init__(self, plan: Sequence[str] = ROOMS) -> None:
        """``plan``: the rows, with # for a wall, o for a hole, G for the flag, and a point for any other cell."""
        rows, self.columns = len(plan), len(plan[0])
        self.cells = np.array(list("".join(plan)))
        self.free = np.flatnonzero(self.cells == ".")
        self.shape = (len(self.cells),)
        self.rewards = np.select([self.cells == "G", self.cells == "o"], [1, -1], -0.01).astype(np.float32)
        """for entering each cell"""
        self.seen = np.eye(len(self.cells), dtype=np.float32)
        """the observation of each cell"""
        self._next = np.zeros((len(self.cells), self.actions), np.int64)
        """[cell, action]"""
        for cell in range(len(self.cells)):
            row, column = divmod(cell, self.columns)
            for action, (down, right) in enumerate(((-1, 0), (0, 1), (1, 0), (0, -1))):
                there = (row + down) * self.columns + column + right
                free = 0 <= row + down < rows and 0 <= column + right < self.columns and self.cells[there] != "#"
                self._next[cell, action] = there if free else cell

    def start(self, rng: np.random.Generator) -> Sequence[float]:
        """Any free cell."""
        return [float(self.free[rng.integers(len(self.free))])]

    def observe(self, states: Tensor) -> Tensor:
        """1 at the cell where the walker is, else 0."""
        return torch.from_numpy(self.seen[states.numpy()[:, 0].astype(np.int64)])

    def step(self, states: Tensor, actions: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Enter the next cell, if it is not a wall."""
        cells = self._next[states.numpy()[:, 0].astype(np.int64), actions.numpy()]
        rewards = self.rewards[cells]
        after = torch.from_numpy(cells.astype(np.float64)[:, None])
        return after, torch.from_numpy(rewards), torch.from_numpy(np.abs(rewards) == 1)

    def draw(self, state: Sequence[float]) -> str:
        """The plan seen from above, with the walker."""
        width, height = 10 * self.columns, 10 * len(self.cells) // self.columns
        shapes = [
            f'<rect x=".5" y=".5" width="{width - 1}" height="{height - 1}" rx="2" fill="none" stroke="currentColor"/>'
        ]
        down, across = ([*range(10, size, 10)] for size in (width, height))
        lines = "".join([*(f"M{x} 1V{height - 1}" for x in down), *(f"M1 {y}H{width - 1}" for y in across)])
        shapes.append(f'<path d="{lines}" stroke="currentColor" stroke-opacity=".15" stroke-width=".5"/>')
        ink = 'fill="currentColor" stroke="currentColor"'
        for cell, kind in enumerate(self.cells):
            y, x = (10 * place for place in divmod(cell, self.columns))
            if kind == "#":
                shapes.append(f'<rect x="{x}" y="{y}" width="10" height="10" fill="currentColor" fill-opacity=".6"/>')
            elif kind == "o":
                shapes.append(f'<circle cx="{x + 5}" cy="{y + 5}" r="3.7" fill-opacity=".3" {ink}/>')
            elif kind == "G":
                shapes.append(f'<path d="M{x + 3} {y + 8}V{y + 2}l4.5 1.8-4.5 1.8" fill="#2f9e60" stroke="#2f9e60"/>')
        y, x = (10 * place + 5 for place in divmod(int(state[0]), self.columns))
        drawn = "".join([*shapes, f'<circle cx="{x}" cy="{y}" r="3.2" fill="{ACCENT}"/>'])
        scale = min(100 / width, 60 / height)
        return drawn if scale == 1 else f'<g transform="scale({scale:.3f})">{drawn}</g>'


ENVIRONMENTS: dict[str, type[Environment]] = {kind.name: kind for kind in (CartPole, Acrobot, GridWorld)}
"""the built-in environments by name"""
