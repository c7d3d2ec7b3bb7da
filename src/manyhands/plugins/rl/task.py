"""Tasks whose workers act: reinforcement learning."""

from collections.abc import Callable
from dataclasses import fields, replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn

from manyhands.plugins.rl.actor import USUAL, EnvironmentActing
from manyhands.plugins.rl.algorithms import ALGORITHMS, PPO, Algorithm
from manyhands.plugins.rl.environments import ENVIRONMENTS, Environment
from manyhands.plugins.rl.gym import GymEnvironment
from manyhands.plugins.rl.policy import WIDTH, each_step, mlp
from manyhands.tasks.names import parse_name, whole_option
from manyhands.tasks.rollouts import COPIES
from manyhands.tasks.task import Metric, Samples, Task
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import split_name

EPISODES = 100
"""of a test"""
STEPS = 10_000
"""that all environments together take in an epoch"""


def total_reward(played: Tensor, _: Tensor) -> Tensor:
    """The return of each episode, from what `Acting.play` returns."""
    return played[:, 0]


def steps_taken(played: Tensor, _: Tensor) -> Tensor:
    """The length of each episode, from what `Acting.play` returns."""
    return played[:, 1]


RETURN = Metric(name="return", of=total_reward, higher_is_better=True)
LENGTH = Metric(name="episode length", of=steps_taken, higher_is_better=True)


def acting_task(
    environment: Environment | GymEnvironment,
    model: Callable[[], nn.Module] | None = None,
    *,
    algorithm: Algorithm | str = USUAL,
    copies: int = COPIES,
    steps: int = STEPS,
    name: str = "",
) -> Task:
    """A task whose workers act in an environment and learn from the rewards.

    ``model`` is a function that makes the policy. The policy maps a batch of observations [b, …] to outputs [b, A + 1].
    The first A outputs belong to the A actions, and the last one estimates the value of the state. ``copies`` is the
    number of environments in which each worker acts at once. An epoch has ``steps`` steps, counted over all
    environments. Raises UserError if the environment breaks the rules of `Environment`.
    """
    algorithm = Algorithm.family.find(algorithm) if isinstance(algorithm, str) else algorithm
    if isinstance(environment, type):
        raise UserError(f"acting_task needs an environment, not its class: write {environment.__name__}()")
    if copies < 1 or steps < 1:
        raise UserError(f"copies and steps must be at least 1, not {copies} and {steps}")
    if missing := [key for key in ("name", "shape", "actions", "limit") if not hasattr(environment, key)]:
        raise UserError(f"the environment {type(environment).__name__} must define {' and '.join(missing)}")
    if isinstance(environment, Environment):
        environment.try_out()
    shape = environment.shape
    acting = EnvironmentActing(environment=environment, algorithm=algorithm, copies=copies)
    return Task(
        model=partial(each_step, model, len(shape)) if model else partial(mlp, shape, environment.actions),
        train=acting.blank_samples(steps),
        test=Samples(torch.arange(EPISODES, device="cpu"), torch.zeros(EPISODES, dtype=torch.float32, device="cpu")),
        loss=algorithm.loss,
        metrics=(RETURN, LENGTH),
        name=name or environment.name,
        optimizer=algorithm.optimizer,
        acting=acting,
    )


def load_environment_task(name: str, data_dir: Path | None) -> Task:
    """The task with a name such as ``cartpole/mlp``; raises UserError if a part of the name is unknown.

    Options are ``algorithm`` and those of the algorithm, the ``copies`` of the environment, the ``steps`` of an epoch
    and the ``width`` of the model.
    """
    environment, model, options = parse_name(name)
    if model != "mlp":
        raise UserError(f"unknown task '{name}': write {environment}/mlp, the only model for environments")
    sizes = {"copies": 9_999, "steps": 10**9, "width": 9_999}
    numbers = {key: whole_option(key, options[key], most) for key, most in sizes.items() if key in options}
    others = {key: value for key, value in options.items() if key not in ("algorithm", *numbers)}
    wanted = options.get("algorithm", PPO.name)
    if split_name(wanted)[1]:
        raise UserError(
            f"task '{name}': write the options of the algorithm after a comma, e.g. algorithm=a2c,gamma=0.9"
        )
    chosen = type(ALGORITHMS.parse(wanted))
    takes = [field.name for field in fields(chosen)]
    if unknown := [key for key in others if key not in takes]:
        raise UserError(
            f"task '{name}' has no option '{unknown[0]}'; it takes algorithm, {', '.join(sizes)} and, with "
            f"{chosen.name}, {', '.join(takes)}"
        )
    algorithm = ALGORITHMS.parse(f"{chosen.name}:{','.join(f'{key}={value}' for key, value in others.items())}")
    built_in = ENVIRONMENTS.get(environment)
    world = built_in() if built_in else GymEnvironment(environment.partition(":")[2])
    copies, steps = numbers.get("copies", COPIES), numbers.get("steps", STEPS)
    task = acting_task(world, algorithm=algorithm, copies=copies, steps=steps, name=name)
    return replace(task, model=partial(mlp, world.shape, world.actions, width=numbers.get("width", WIDTH)))
