"""The film of an episode, for reports."""

from pathlib import Path

import pytest
import torch

from manyhands import lab
from manyhands.plugins.rl.actor import CHARACTERS, PICTURES, EnvironmentActing
from manyhands.plugins.rl.algorithms import PPO
from manyhands.plugins.rl.environments import ENVIRONMENTS, CartPole, GridWorld
from manyhands.plugins.rl.gym import GymEnvironment
from manyhands.plugins.rl.policy import mlp
from manyhands.plugins.rl.task import acting_task
from manyhands.runs.reading import RunView
from manyhands.trainer.options.specification import Specification


@pytest.mark.slow
@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_it_shows_the_first_test_episode_to_its_end(name: str) -> None:
    torch.manual_seed(1)
    acting = EnvironmentActing(environment=ENVIRONMENTS[name](), algorithm=PPO())
    policy = mlp(acting.environment.shape, acting.environment.actions)
    film = acting.film(policy)
    assert film
    assert [film["return"], film["steps"]] == acting.play(policy, torch.arange(3))[0].tolist()
    assert 1 < len(film["pictures"]) <= PICTURES + 1
    assert sum(map(len, film["pictures"])) <= CHARACTERS
    assert film == acting.film(policy)


def test_the_last_picture_is_the_outcome() -> None:
    world, right = GridWorld(), torch.tensor([1])
    states = world.copies([0]).state()["states"]
    for _ in range(3):
        states, _, _ = world.step(states, right)
    assert list(world.film(lambda seen: right, 0, range(1, 4)))[-1] == world.draw(states[0].tolist())


@pytest.mark.slow
def test_pictures_of_gymnasium() -> None:
    pytest.importorskip("pygame")
    acting = EnvironmentActing(environment=GymEnvironment("CartPole-v1"), algorithm=PPO())
    film = acting.film(mlp((4,), 2))
    assert film
    assert len(film["pictures"]) == film["steps"] + 1
    assert film["pictures"][0].startswith('<image href="data:image/png;base64,')


@pytest.mark.slow
def test_what_cannot_be_drawn_has_no_film(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CartPole, "draw", lambda self, state: 1 / 0)
    with pytest.warns(UserWarning, match="cartpole cannot be drawn: ZeroDivisionError"):
        assert EnvironmentActing(environment=CartPole(), algorithm=PPO()).film(mlp((4,), 2)) is None


@pytest.mark.parametrize("drawn", [None, "", b"<g/>", 1, "<script>", "<svg><g/></svg>"])
def test_what_is_not_a_picture_for_reports_costs_only_the_film(drawn: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CartPole, "draw", lambda self, state: drawn)
    with pytest.warns(UserWarning, match="cartpole cannot be drawn: ValueError: draw must return SVG shapes as text"):
        assert EnvironmentActing(environment=CartPole(), algorithm=PPO()).film(mlp((4,), 2)) is None


def test_an_environment_need_not_draw(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(CartPole, "draw")
    assert EnvironmentActing(environment=CartPole(), algorithm=PPO()).film(mlp((4,), 2)) is None


@pytest.mark.slow
def test_a_run_keeps_it(tmp_path: Path) -> None:
    specification = Specification(workers=2, epochs=1, evaluate_untrained=True)
    lab.train(specification, task=acting_task(CartPole(), steps=300), out=tmp_path / "run")
    run = RunView.read(tmp_path / "run")
    assert run.episode
    assert run.episode["steps"] == run.episode["return"]
    assert [row["environment_steps"] > 0 for row in run.history] == [False, True]
    assert run.acts
    assert run.ledger
    assert "acting" in run.ledger["nodes"][0]["seconds"]
