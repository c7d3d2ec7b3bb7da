"""Environments of Gymnasium (https://gymnasium.farama.org) by name. Gymnasium is imported when one is made."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from difflib import get_close_matches
from itertools import count
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.plugins.rl.copies import Copies, Transition
from manyhands.tasks.samples.images import picture
from manyhands.utils import seeds
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine.packages import optional
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.user_code.own_code import blaming

NO_LIMIT = 10_000
"""steps after which an episode is cut off if Gymnasium sets no limit"""
PIXELS = 200
"""largest height and width of a picture in a report"""


class GymEnvironment:
    """An environment of Gymnasium, e.g. ``GymEnvironment("LunarLander-v3")``.

    Its actions must be a choice among a few. Observations must be an array, or one of a few numbers, which becomes
    one-hot. An environment of another package is MODULE:NAME, where importing the module registers it.
    """

    nanoseconds = 20_000
    """how long a step takes per copy, for the simulated clock: that of CartPole-v1, and a guess for others"""

    def __init__(self, name: str) -> None:
        self.name = name
        with seeds.seeded(0):
            environment = self._make(_full_name(name))
        registered = _gymnasium().spec(environment.spec.id)
        maker = registered.entry_point
        if isinstance(maker, str):
            maker = _gymnasium().envs.registration.load_env_creator(maker)
        self._registered = replace(registered, entry_point=maker, vector_entry_point=None)
        """goes to other processes, in which the name may mean nothing, or other options"""
        self.is_of_gymnasium = str(getattr(maker, "__module__", "")).startswith(("gymnasium.", "ale_py."))
        self.has_own_limit = bool(registered.max_episode_steps)
        self.limit: int = registered.max_episode_steps or NO_LIMIT
        seen, choices = environment.observation_space, environment.action_space
        environment.close()
        kind, form = type(choices).__name__, type(seen).__name__
        if kind == "Box":
            raise UserError(f"{name} has continuous actions, but the methods here need a choice among a few")
        if kind != "Discrete":
            raise UserError(f"{name} takes several actions at once ({kind}), but the methods here choose one")
        if form not in ("Box", "Discrete"):
            raise UserError(f"{name} has observations of the kind {form}, but the models here need one array")
        self.actions = int(choices.n)
        self.shape: tuple[int, ...] = seen.shape if form == "Box" else (int(seen.n),)
        self._first_action = int(choices.start)
        self._first_number = None if form == "Box" else int(seen.start)

    def copies(self, seeds: Sequence[int], device: torch.device = CPU) -> Copies:
        """A copy of the environment for each seed."""
        return GymCopies(self, seeds, device)

    def pictures(self, choose: Callable[[Tensor], Tensor], seed: int, shown: range | None = None) -> Iterator[Tensor]:
        """The pictures of one episode, uint8 [3, H, W]: all, or those after the numbers of steps in ``shown``.

        ``choose`` maps observations [1, *shape] to actions [1].
        """
        with self.seeded(seed, 0):
            environment = self.one_copy(render_mode="rgb_array")
            seen, _ = environment.reset(seed=seed)
        ended = False
        for step in count():
            if shown is None or step in shown:
                yield torch.tensor(environment.render(), dtype=None, device="cpu").permute(2, 0, 1)
            if ended:
                break
            action = self.gym_actions(choose(self.observations([seen])))[0]
            with self.seeded(seed, step + 1):
                seen, _, over, cut, _ = environment.step(action)
            ended = over or cut
        environment.close()

    def film(self, choose: Callable[[Tensor], Tensor], seed: int, shown: range) -> Iterator[str]:
        """The pictures after each of these numbers of steps, as SVG elements in a box of 100 × 60."""
        for frame in self.pictures(choose, seed, shown):
            yield f'<image href="data:image/png;base64,{picture(frame, PIXELS)}" width="100" height="60"/>'

    def observations(self, seen: Any) -> Tensor:
        """Observations of Gymnasium as float32 [n, *shape]."""
        if self._first_number is None:
            return torch.from_numpy(np.asarray(seen, np.float32))
        return torch.from_numpy(np.eye(*self.shape, dtype=np.float32)[np.asarray(seen) - self._first_number])

    def gym_actions(self, actions: Tensor) -> Any:
        """Actions from 0 as Gymnasium numbers them."""
        return actions.cpu().numpy() + self._first_action

    def one_copy(self, **options: Any) -> Any:
        """Make the environment as it was registered, with a limit on its episodes."""
        return self._make(self._registered, max_episode_steps=self.limit, **options)

    def seeded(self, seed: int, step: int) -> AbstractContextManager[None]:
        """The context for a step, in which an environment of yours may use the global generators."""
        return nullcontext() if self.is_of_gymnasium else seeds.seeded(seeds.entropy(seed, "gym", step) % 2**63)

    def _make(self, wanted: Any, **options: Any) -> Any:
        """One copy, as Gymnasium makes it; raises UserError if that is impossible."""
        gymnasium = _gymnasium()
        try:
            return gymnasium.make(wanted, **options)
        except gymnasium.error.UnregisteredEnv, gymnasium.error.DeprecatedEnv:
            names = [name for name in gymnasium.registry if name != self.name]
            close = " or ".join(get_close_matches(self.name, names, 2))
            hint = f"perhaps you meant {close}" if close else "see https://gymnasium.farama.org for their names"
            raise UserError(f"Gymnasium has no environment '{self.name}'; {hint}") from None
        except (gymnasium.error.Error, ImportError) as error:
            if extra := re.search(r"gymnasium\[[\w-]+\]", str(error)):
                missing = "Box2D" if "box2d" in extra[0] else "more packages"
                raise UserError(f'{self.name} needs {missing}: pip install "{extra[0]}"') from None
            if module := re.match(r"No module named '(\w+)", str(error)):
                package = module[1].replace("_", "-")
                raise UserError(
                    f"{self.name} needs the module {module[1]}, e.g. pip install {package}; "
                    "for your own module, add its folder to PYTHONPATH"
                ) from None
            raise UserError(f"Gymnasium cannot make '{self.name}': {' '.join(str(error).split())}") from None


class GymCopies:
    """Copies of a `GymEnvironment`. They cannot be saved, because Gymnasium's environments cannot."""

    observations: Tensor

    def __init__(self, environment: GymEnvironment, seeds: Sequence[int], device: torch.device = CPU) -> None:
        vector = _gymnasium().vector
        self._environment, self._device = environment, device
        self._seed, self._steps = int(seeds[0]), 0
        with environment.seeded(self._seed, 0):
            makers = [environment.one_copy] * len(seeds)
            self._copies = vector.SyncVectorEnv(makers, autoreset_mode=vector.AutoresetMode.SAME_STEP)
            seen, _ = self._copies.reset(seed=[int(seed) for seed in seeds])
        self.observations = environment.observations(seen).to(device)

    def step(self, actions: Tensor) -> Transition:
        """Take one action in each copy: int64 [n]."""
        self._steps += 1
        with blaming(self._environment.name, RunError), self._environment.seeded(self._seed, self._steps):
            seen, rewards, over, cut, more = self._copies.step(self._environment.gym_actions(actions))
        observations = last = self._environment.observations(seen)
        ended = np.flatnonzero(over | cut)
        if len(ended):
            last = last.clone()
            last[torch.from_numpy(ended)] = self._environment.observations(np.stack(more["final_obs"][ended]))
        earned, finished, cut_off = map(torch.from_numpy, (rewards.astype(np.float32), over, cut & ~over))
        transition = Transition(observations, earned, finished, cut_off, last).to(self._device)
        self.observations = transition.observations
        return transition

    def state(self) -> dict[str, Tensor]:
        """Nothing."""
        return {}

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Do nothing: the environments go on from where they are."""


def _gymnasium() -> Any:
    """The package."""
    return optional("gymnasium", "environments of Gymnasium need its package", install='"gymnasium[classic-control]"')


def _full_name(name: str) -> str:
    """The name with the module that registers it. Atari games are the only ones with a well-known module."""
    return f"ale_py:{name}" if name.startswith("ALE/") else name
