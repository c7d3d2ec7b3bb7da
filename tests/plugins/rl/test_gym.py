import sys
from importlib import import_module
from importlib.util import find_spec

import pytest
import torch

from manyhands.plugins.rl.environments import CartPole
from manyhands.plugins.rl.gym import GymEnvironment
from manyhands.utils.errors import UserError

gymnasium = pytest.importorskip("gymnasium")


def test_an_environment_by_name() -> None:
    environment = GymEnvironment("CartPole-v1")
    assert (environment.name, environment.shape, environment.actions, environment.limit) == (
        "CartPole-v1",
        (4,),
        2,
        500,
    )


@pytest.mark.slow
def test_copies_give_the_same_as_the_built_in_environment() -> None:
    theirs, ours = GymEnvironment("CartPole-v1").copies([1, 2, 3]), CartPole().copies([1, 2, 3])
    ends = 0
    for number in range(700):
        before = theirs.observations
        actions = (before[:, 2] + before[:, 3] > 0).long() if number < 560 else torch.ones(3, dtype=torch.int64)
        states = torch.stack([torch.tensor(copy.unwrapped.state) for copy in theirs._copies.envs])  # type: ignore[attr-defined]
        ours.restore(ours.state() | {"states": states})
        step, expected = theirs.step(actions), ours.step(actions)
        torch.testing.assert_close(step.last, expected.last, rtol=1e-5, atol=1e-6)
        assert all(torch.equal(getattr(step, name), getattr(expected, name)) for name in ("rewards", "over", "cut"))
        assert step.observations[step.over | step.cut].abs().sum() < 0.2 * 3
        ends += int((step.over | step.cut).sum())
    assert ends > 10


@pytest.mark.slow
def test_numbered_observations_become_one_hot() -> None:
    copies = GymEnvironment("FrozenLake-v1").copies([1, 2])
    assert copies.observations.tolist() == [[1.0] + [0.0] * 15] * 2
    for _ in range(60):
        step = copies.step(torch.tensor([1, 2]))
        assert step.last.sum(1).tolist() == [1, 1]
    assert copies.state() == {}


@pytest.mark.slow
def test_pictures_of_an_episode() -> None:
    pytest.importorskip("pygame")
    pictures = list(
        GymEnvironment("CartPole-v1").pictures(lambda seen: torch.ones(len(seen), dtype=torch.int64), seed=1)
    )
    assert 8 < len(pictures) < 13
    assert (pictures[0].shape, pictures[0].dtype) == ((3, 400, 600), torch.uint8)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("Cartpole-v1", "Gymnasium has no environment 'Cartpole-v1'; perhaps you meant CartPole-v1"),
        ("Zzz", "Gymnasium has no environment 'Zzz'; see https://gymnasium.farama.org"),
        ("Pendulum-v1", "Pendulum-v1 has continuous actions, but the methods here need a choice among a few"),
        ("Blackjack-v1", "Blackjack-v1 has observations of the kind Tuple"),
        (
            "no_such_module:Some-v1",
            "no_such_module:Some-v1 needs the module no_such_module, e.g. pip install no-such-module",
        ),
        ("", "Gymnasium cannot make ''"),
    ],
)
def test_wrong_names(name: str, message: str) -> None:
    with pytest.raises(UserError) as error:
        GymEnvironment(name)
    assert str(error.value).startswith(message)
    assert "\n" not in str(error.value)


def test_missing_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "Box2D", None)
    for module in [module for module in sys.modules if module.startswith("gymnasium.envs.box2d")]:
        monkeypatch.delitem(sys.modules, module)
    with pytest.raises(UserError, match=r'^LunarLander-v3 needs Box2D: pip install "gymnasium\[box2d\]"$'):
        GymEnvironment("LunarLander-v3")
    if not find_spec("ale_py"):
        with pytest.raises(
            UserError, match=r"^ALE/Pong-v5 needs the module ale_py, e.g. pip install ale-py; for your own"
        ):
            GymEnvironment("ALE/Pong-v5")
    monkeypatch.setitem(sys.modules, "gymnasium", None)
    with pytest.raises(UserError, match=r'pip install "gymnasium\[classic-control\]"$'):
        GymEnvironment("CartPole-v1")


def test_the_module_can_be_imported_without_gymnasium(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gymnasium", None)
    monkeypatch.delitem(sys.modules, "manyhands.plugins.rl.gym")
    assert import_module("manyhands.plugins.rl.gym").GymEnvironment is not GymEnvironment
