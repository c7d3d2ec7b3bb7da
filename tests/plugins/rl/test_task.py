"""Tasks that act: their names, their options, and what is refused."""

from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from manyhands import lab
from manyhands.cli.main import main
from manyhands.plugins.rl.algorithms import A2C, PPO, VTrace
from manyhands.plugins.rl.environments import CartPole, Environment, GridWorld
from manyhands.plugins.rl.task import acting_task
from manyhands.strategies import parse_strategy
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import learning_by
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError, UserError


def test_a_name_has_the_options_of_environment_algorithm_and_model() -> None:
    task = load_task("acrobot/mlp:algorithm=a2c,gamma=0.9,copies=3,steps=700,width=8")
    assert task.acting
    assert task.acting.algorithm == A2C(gamma=0.9)
    assert (task.acting.environment.name, task.acting.copies, task.epoch_length) == ("acrobot", 3, 700)
    assert task.model()(torch.zeros(2, 6)).shape == (2, 4)  # three actions and the value
    assert load_task("cartpole/mlp").name == "cartpole/mlp"


def test_an_epoch_has_as_many_steps_whatever_the_algorithm() -> None:
    task = acting_task(GridWorld(), steps=600)
    other = learning_by(task, "v-trace")
    assert task.epoch_length == 600
    assert other.epoch_length == pytest.approx(600, abs=VTrace().length)
    assert learning_by(task, "ppo") is task
    with pytest.raises(UserError, match="needs the algorithm v-trace, but gridworld has ppo:passes=3"):
        learning_by(acting_task(GridWorld(), algorithm=PPO(passes=3)), "v-trace")


@pytest.mark.slow
def test_a_model_of_your_own_takes_single_observations(tmp_path: Path) -> None:
    task = acting_task(CartPole(), lambda: nn.Sequential(nn.Flatten(), nn.Linear(4, 3)), steps=200)
    run = lab.train(Specification(workers=2, epochs=1), task=task, out=tmp_path / "run")
    assert lab.evaluate(run, task=task).samples == 100


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ("--task cartpole/cnn", "write cartpole/mlp"),
        ("--task cartpole", "write cartpole/mlp"),
        ("--task cartpole/mlp:algorithm=sarsa", "choose from ppo, a2c, v-trace, dqn"),
        ("--task cartpole/mlp:gamma=2", "gamma must be from 0 to 1"),
        ("--task cartpole/mlp:length=1000000000", "length must be from 1 to 10000"),
        ("--task cartpole/mlp:algorithm=ppo:length=3", "after a comma"),
        ("--task cartpole/mlp:copies=0", "copies must be a whole number from 1"),
        ("--task cartpole/mlp --samples 100", "make their own data"),
        ("--task cartpole/mlp:steps=100 --samples 101", "make their own data"),
        ("--task gridworld/mlp:steps=100 --workers 101", "is too many for the 100 steps in an epoch of gridworld/mlp"),
        ("--task cartpole/mlp --augment", "make their own data"),
        ("--task cartpole/mlp --partition dirichlet:0.1", "remove --partition"),
        ("--task cartpole/mlp --loss.label-smoothing 0.1", "has a loss of its own"),
        ("--task cartpole/mlp --strategy zero --workers 2", "need the whole model"),
        ("--task cartpole/mlp --strategy tensor-parallel --workers 2", "need the whole model"),
        ("--task mnist-mini/mlp --strategy impala", "learns from actions"),
    ],
)
def test_what_is_impossible_is_refused_in_one_line(
    options: str, told: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert main(["train", "--out", str(tmp_path / "run"), *options.split()]) == 2
    error = capsys.readouterr().err
    assert told in error
    assert error.count("\n") == 1
    assert not (tmp_path / "run").exists()


class Broken(CartPole):
    """Its rewards are no numbers."""

    def step(self, states: torch.Tensor, actions: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        states, rewards, over = super().step(states, actions)
        return states, rewards * torch.nan, over


@pytest.mark.slow
def test_a_reward_that_is_no_number_is_named(tmp_path: Path) -> None:
    with pytest.raises(RunError, match="cartpole gives rewards that are not finite numbers"):
        lab.train(Specification(workers=2, epochs=1), task=acting_task(Broken(), steps=200), out=tmp_path / "run")


def test_an_environment_without_a_limit_is_refused() -> None:
    class Endless(Environment):
        name, shape, actions = "endless", (1,), 2
        start = observe = step = CartPole.step

    with pytest.raises(UserError, match="the environment Endless must define limit"):
        acting_task(Endless())


def test_workers_of_a_task_that_acts_cannot_share_a_model() -> None:
    with pytest.raises(UserError, match="need the whole model"):
        lab.prepare(Specification(strategy=parse_strategy("pipeline"), workers=2), acting_task(CartPole()))


class Breaks(CartPole):
    """An error in the middle of an episode."""

    def step(self, states: Tensor, actions: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        if (states[:, 0].abs() > 0.06).any():
            raise ValueError("the cart is stuck")
        return super().step(states, actions)


@pytest.mark.slow
def test_an_error_in_an_environment_is_one_line(tmp_path: Path) -> None:
    with pytest.raises(RunError, match=r"^cartpole: ValueError: the cart is stuck \(.*test_task.py, line"):
        lab.train(Specification(epochs=1), task=acting_task(Breaks(), steps=400), out=tmp_path / "run")


@pytest.mark.slow
def test_arguments_that_make_no_task() -> None:
    with pytest.raises(UserError, match=r"write CartPole\(\)"):
        acting_task(CartPole)  # type: ignore[arg-type]
    with pytest.raises(UserError, match="at least 1, not 0"):
        acting_task(CartPole(), copies=0)
    with pytest.raises(UserError, match="returns 2 numbers for an observation, but it must return 3"):
        lab.prepare(Specification(), acting_task(CartPole(), lambda: nn.Linear(4, 2)))
    with pytest.raises(UserError, match=r"GiB of memory.*use a smaller --strategy.capacity"):
        lab.prepare(
            Specification(strategy=parse_strategy("ape-x:capacity=10000000000"), workers=2), acting_task(CartPole())
        )
