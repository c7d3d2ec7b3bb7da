"""What a worker has instead of samples: environments, in which it acts with its current weights."""

import warnings
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from math import ceil
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.learner.state import device_of
from manyhands.plugins.rl.algorithms import ALGORITHMS, PPO, Algorithm, Rollout
from manyhands.plugins.rl.copies import Copies
from manyhands.plugins.rl.environments import Environment
from manyhands.plugins.rl.gym import GymEnvironment
from manyhands.plugins.rl.policy import Policy
from manyhands.tasks import rollouts
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.sources import Samples
from manyhands.utils import seeds
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.files.svg import is_picture
from manyhands.utils.pytorch.tensors import evaluation_mode, to_device
from manyhands.utils.user_code.own_code import in_one_line

USUAL = PPO()
"""the algorithm of a task that names none"""
PICTURES, CHARACTERS = 150, 100_000
"""the most pictures of an episode in a report, and the most characters in all of them"""


@dataclass(frozen=True, kw_only=True)
class EnvironmentActing(rollouts.Acting):
    """Workers act in an `Environment` or in one of Gymnasium, and learn with an `Algorithm`."""

    environment: Environment | GymEnvironment
    algorithm: Algorithm

    @property
    def saves_environments(self) -> bool:
        return isinstance(self.environment, Environment)

    def actor(self, batch_size: int, seed: int, rank: int) -> "EnvironmentActor":
        return EnvironmentActor(self, batch_size, seed, rank)

    def with_algorithm(self, name: str, task_name: str) -> "EnvironmentActing":
        if self.algorithm != USUAL:
            raise UserError(
                f"the strategy needs the algorithm {name}, but {task_name} has {self.algorithm}: remove the "
                "algorithm and its options from the task"
            )
        return replace(self, algorithm=ALGORITHMS.parse(name))

    def knows(self, name: object) -> bool:
        return isinstance(name, str) and name.partition(":")[0] in ALGORITHMS

    def blank_samples(self, steps: int) -> Samples:
        count = max(1, steps * self.algorithm.passes // self.algorithm.length)
        inputs, targets = self.algorithm.empty(self.environment.shape)
        return Samples(inputs.expand(count, *inputs.shape[1:]), targets.expand(count, *targets.shape[1:]))

    @torch.no_grad()
    def play(self, module: nn.Module, episodes: Tensor) -> Tensor:
        worlds = self.environment.copies(episodes.tolist(), device_of(module))
        found = torch.zeros(len(episodes), 2, dtype=torch.float32, device=worlds.observations.device)
        going = torch.ones_like(found[:, 0], dtype=torch.bool)
        while going.any():
            after = worlds.step(module(worlds.observations)[:, :-1].argmax(1))
            found += torch.stack([after.rewards, torch.ones_like(after.rewards)], dim=1) * going[:, None]
            going &= ~(after.over | after.cut)
        self.check(found)
        return found

    def check(self, rewards: Tensor) -> None:
        """Raise RunError if a reward is not a finite number."""
        if not rewards.isfinite().all():
            raise RunError(f"{self.environment.name} gives rewards that are not finite numbers: check its code")

    @torch.no_grad()
    def film(self, module: nn.Module) -> dict[str, Any] | None:
        device = device_of(module)
        ((total, steps),) = self.play(module, torch.zeros(1, dtype=torch.int64, device="cpu")).tolist()

        def choose(seen: Tensor) -> Tensor:
            outputs: Tensor = module(to_device(seen, device))
            return outputs[:, :-1].argmax(1)

        try:
            shown = range(int(steps), -1, -ceil(steps / PICTURES))[::-1]  # with the last one
            pictures = list(self.environment.film(choose, 0, shown))
            if not all(map(is_picture, pictures)):
                raise ValueError("draw must return SVG shapes as text, such as '<circle r=\"3\"/>'")
            fewer = ceil(sum(map(len, pictures)) / CHARACTERS)
            return {"return": total, "steps": int(steps), "pictures": pictures[::-fewer][::-1]}
        except NotImplementedError:
            return None
        except Exception as error:  # no picture is worth the results of a run
            warnings.warn(f"{self.environment.name} cannot be drawn: {in_one_line(error)}", stacklevel=2)
            return None


class EnvironmentActor(rollouts.Actor):
    """Collects the rollouts of one worker in its copies of the environment."""

    acting: EnvironmentActing
    algorithm: Algorithm

    def __init__(self, acting: EnvironmentActing, batch_size: int, seed: int, rank: int) -> None:
        super().__init__(acting, batch_size, seed, rank)
        self._experience: tuple[Tensor, Tensor] | None = None
        """the inputs and targets of these samples"""
        self._worlds: Copies | None = None
        self._begun = 0
        """number of the turn in which its environments began"""
        self._restored: Mapping[str, Tensor] = {}

    def act(self, module: nn.Module, number: int, pieces: Iterable[int]) -> int:
        if self.has(number):
            return 0
        turn = number // self.algorithm.batches
        with evaluation_mode(module):
            rollout = self._rollout(module, turn, pieces)
            self._experience = self.algorithm.samples(rollout)
        self.turn = turn
        return len(rollout.actions) // self.algorithm.length

    def data(self, module: nn.Module, batch: Batch) -> tuple[Tensor, Tensor]:
        self.act(module, batch.number, range(self.pieces))
        assert self._experience
        inputs, targets = self._experience
        if len(batch) > self.batch_size:
            return inputs, self.algorithm.batch(targets)
        number, part = divmod(batch.number % self.algorithm.batches, self.algorithm.minibatches)
        order = seeds.stream(self.seed, self.rank, "order", self.turn, number).permutation(len(inputs))
        places = torch.from_numpy(order[part * len(order) // self.algorithm.minibatches :][: len(batch)]).to(
            inputs.device
        )
        return inputs[places], self.algorithm.batch(targets[places])

    @torch.no_grad()
    def _rollout(self, module: nn.Module, turn: int, pieces: Iterable[int]) -> Rollout:
        device = device_of(module)
        worlds = self._worlds or self._begin(turn, device)
        generator = torch.Generator().manual_seed(seeds.entropy(self.seed, self.rank, "actions", turn) % 2**63)
        count = self.acting.environment.actions
        length = self.algorithm.length
        noise = to_device(self.algorithm.noise((self.pieces * length, self.copies, count), generator), device)
        rate: nn.Module = module.actor if isinstance(module, Policy) else module  # the values can wait
        observations, steps = [worlds.observations], []
        for place in (piece * length + step for piece in pieces for step in range(length)):
            actions = (rate(worlds.observations)[:, :count] + noise[place]).argmax(1)
            steps.append((actions, worlds.step(actions)))
            observations.append(worlds.observations)
        seen = torch.stack(observations)
        actions, found = zip(*steps, strict=True)
        rewards, over, cut = (torch.stack([getattr(one, part) for one in found]) for part in ("rewards", "over", "cut"))
        self.acting.check(rewards)
        values = torch.full_like(rewards, torch.nan)
        last = torch.stack([one.last for one in found])
        if cut.any():
            values[cut] = self.algorithm.values(module(last[cut]))
        return Rollout(seen, torch.stack(actions), module(seen), self.algorithm.scale * rewards, over, values, last)

    def _begin(self, turn: int, device: torch.device) -> Copies:
        """The environments, in the state of a checkpoint, if there is one, or at the start of new episodes."""
        state = {key.removeprefix("world "): value for key, value in self._restored.items() if key[:5] == "world"}
        self._begun = int(self._restored["begun"]) if state else turn
        own = [seeds.entropy(self.seed, self.rank, "episodes", self._begun, copy) for copy in range(self.copies)]
        self._worlds = self.acting.environment.copies([seed % 2**63 for seed in own], device)
        if state:
            self._worlds.restore(state)
        return self._worlds

    def state(self) -> dict[str, Tensor]:
        if self._experience is None or self._worlds is None:
            return dict(self._restored)
        inputs, targets = self._experience
        numbers = {
            "turn": torch.tensor([self.turn], dtype=torch.int64, device="cpu"),
            "begun": torch.tensor([self._begun], dtype=torch.int64, device="cpu"),
        }
        worlds = {f"world {key}": value for key, value in self._worlds.state().items()}
        return {**numbers, "inputs": inputs, "targets": targets, **worlds}

    def restore(self, state: Mapping[str, Tensor], device: torch.device) -> None:
        if state:
            self.turn, self._restored = int(state["turn"]), state
            self._experience = state["inputs"].to(device), state["targets"].to(device)
