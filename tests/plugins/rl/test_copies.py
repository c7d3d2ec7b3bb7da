import pytest
import torch

from manyhands.plugins.rl.copies import Copies, Transition
from manyhands.plugins.rl.environments import ENVIRONMENTS, CartPole, GridWorld


def play(copies: Copies, actions: torch.Tensor) -> list[Transition]:
    return [copies.step(some) for some in actions]


def same(first: list[Transition], second: list[Transition]) -> bool:
    return all(
        torch.equal(a, b) for one, other in zip(first, second, strict=True) for a, b in zip(one, other, strict=True)
    )


def random_actions(steps: int, copies: int, choices: int) -> torch.Tensor:
    return torch.randint(choices, (steps, copies), generator=torch.Generator().manual_seed(1))


@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_a_checkpoint_continues_with_the_same_bits(name: str) -> None:
    environment = ENVIRONMENTS[name]()
    actions = random_actions(300, 5, environment.actions)
    copies = environment.copies(range(5))
    play(copies, actions[:130])
    state = copies.state()
    later = play(copies, actions[130:])
    restored = environment.copies(range(5))
    restored.restore(state)
    assert same(play(restored, actions[130:]), later)
    assert any(step.over.any() or step.cut.any() for step in later) or name == "acrobot"


def test_the_episodes_of_a_copy_do_not_depend_on_the_others() -> None:
    actions = random_actions(200, 6, 2)
    together = play(CartPole().copies([3, 1, 4, 1, 5, 9]), actions)
    alone = play(CartPole().copies([4]), actions[:, 2:3])
    assert same([Transition(*(part[2:3] for part in step)) for step in together], alone)
    assert sum(int(step.over) for step in alone) > 3


def test_where_an_episode_ends_the_next_one_begins_in_the_same_step() -> None:
    copies = CartPole().copies([1, 2])
    first = copies.observations
    assert first.abs().max() <= 0.05
    for _ in range(30):
        step = copies.step(torch.tensor([1, 1]))
        assert torch.equal(copies.observations, step.observations)
        for place in range(2):
            if step.over[place]:
                assert step.last[place, 2].abs() > 0.2
                assert step.observations[place].abs().max() <= 0.05
                assert not torch.equal(step.observations[place], first[place])
            else:
                assert torch.equal(step.last[place], step.observations[place])


def test_an_episode_is_cut_off_at_the_limit() -> None:
    copies = GridWorld().copies([1])
    copies.restore(
        {"states": torch.zeros(1, 1, dtype=torch.float64), "steps": torch.tensor([0]), "episodes": torch.tensor([0])}
    )
    steps = play(copies, torch.zeros(51, 1, dtype=torch.int64))
    assert [bool(step.cut) for step in steps] == [False] * 49 + [True, False]
    assert not any(step.over for step in steps[:50])
    assert steps[49].last[0, 0] == 1


def test_an_end_at_the_limit_is_not_a_cut() -> None:
    copies = GridWorld().copies([1])
    copies.restore(
        {"states": torch.full((1, 1), 49.0).double(), "steps": torch.tensor([49]), "episodes": torch.tensor([0])}
    )
    step = copies.step(torch.tensor([2]))
    assert (bool(step.over), bool(step.cut), float(step.rewards)) == (True, False, 1.0)


def test_what_the_copies_show_is_on_their_device() -> None:
    device = torch.device("meta")
    copies = CartPole().copies([1, 2], device)
    assert copies.observations.device == device
    assert {part.device for part in copies.step(torch.tensor([0, 1]))} == {device}
    assert {part.device.type for part in copies.state().values()} == {"cpu"}


@pytest.mark.slow
def test_a_simple_rule_balances_the_pole() -> None:
    copies = CartPole().copies(range(8))
    ends = 0
    for _ in range(500):
        _, _, angle, spin = copies.observations.T
        step = copies.step((angle + spin > 0).long())
        ends += int(step.over.sum())
    assert ends <= 16
