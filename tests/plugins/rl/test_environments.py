import xml.etree.ElementTree as ElementTree
from collections.abc import Sequence

import numpy as np
import pytest
import torch
from torch import Tensor

from manyhands.plugins.rl.environments import ENVIRONMENTS, Acrobot, CartPole, Environment, GridWorld
from manyhands.plugins.rl.task import acting_task
from manyhands.utils.errors import UserError
from manyhands.utils.seeds import stream


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "name"), [(CartPole, "CartPole-v1"), (Acrobot, "Acrobot-v1")])
def test_each_step_is_that_of_gymnasium(kind: type[Environment], name: str) -> None:
    gymnasium = pytest.importorskip("gymnasium")
    theirs, ours, rng = gymnasium.make(name), kind(), stream(1)
    ends = 0
    for episode in range(6):
        theirs.reset(seed=episode)
        for _ in range(600):
            states = torch.tensor(np.array([theirs.unwrapped.state], dtype=np.float64))
            action = int(rng.integers(ours.actions))
            if name == "CartPole-v1" and episode % 2:
                action = int(states[0, 2] + states[0, 3] > 0)
            if name == "Acrobot-v1" and episode % 2:
                action = 2 if states[0, 2] < 0 else 0
            seen, reward, over, cut, _ = theirs.step(action)
            after, rewards, overs = ours.step(states, torch.tensor([action]))
            torch.testing.assert_close(ours.observe(after)[0], torch.tensor(seen), rtol=1e-5, atol=1e-6)
            assert (rewards.item(), overs.item()) == (reward, over)
            ends += over
            if over or cut:
                break
    assert ends > 2


@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_a_step_is_a_pure_function_of_each_copy_alone(name: str) -> None:
    environment = ENVIRONMENTS[name]()
    states = torch.tensor([environment.start(stream(number)) for number in range(37)], dtype=torch.float64)
    actions = torch.arange(37) % environment.actions
    before = states.clone()
    together = environment.step(states, actions)
    assert torch.equal(states, before)
    assert environment.observe(states).shape == (37, *environment.shape)
    for place in range(37):
        alone = environment.step(states[place : place + 1], actions[place : place + 1])
        for one, all_of_them in zip(alone, together, strict=True):
            assert torch.equal(one[0], all_of_them[place])
    assert [result.dtype for result in together] == [torch.float64, torch.float32, torch.bool]


def test_the_grid_world_has_walls_holes_and_a_flag() -> None:
    world = GridWorld()
    up, right, down, left = range(4)

    def enter(cell: int, action: int) -> tuple[int, float, bool]:
        after, rewards, over = world.step(torch.tensor([[float(cell)]], dtype=torch.float64), torch.tensor([action]))
        return int(after), round(float(rewards), 6), bool(over)

    assert enter(0, up) == enter(0, left) == (0, -0.01, False)
    assert enter(0, right) == (1, -0.01, False)
    assert enter(9, right) == (9, -0.01, False)
    assert enter(3, right) == (3, -0.01, False)
    assert enter(1, down) == (11, -1, True)
    assert enter(49, down) == (59, 1, True)


def test_every_cell_of_the_grid_world_leads_to_the_flag() -> None:
    world = GridWorld()
    reached = {59}
    for _ in range(60):
        cells = torch.tensor(world.free).repeat_interleave(4)
        after, _, _ = world.step(cells[:, None].double(), torch.arange(4).repeat(len(world.free)))
        reached |= {int(cell) for cell, there in zip(cells, after, strict=True) if int(there) in reached}
    assert reached == {59, *world.free.tolist()}


@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_a_drawing_is_valid_svg(name: str) -> None:
    environment = ENVIRONMENTS[name]()
    first, second = (environment.draw(environment.start(stream(number))) for number in (1, 2))
    assert first != second
    assert len(ElementTree.fromstring(f"<svg>{first}</svg>")) > 1


class Counter(Environment):
    """Counts to four."""

    name = "counter"
    shape = (1,)
    actions = 2
    limit = 4

    def start(self, rng: np.random.Generator) -> Sequence[float]:
        return [0]

    def observe(self, states: Tensor) -> Tensor:
        return states.float()

    def step(self, states: Tensor, actions: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        return states + 1, torch.ones(len(states)), states[:, 0] == 3


@pytest.mark.parametrize(
    ("part", "wrong", "told"),
    [
        ("shape", 1, r"shape must be a tuple of whole numbers such as \(2,\), not 1"),
        ("start", lambda self, rng: 0, "counter: TypeError: 'int' object is not iterable"),
        (
            "observe",
            lambda self, states: states,
            r"what observe returns must be torch.float32 \[2, 1\], not torch.float64",
        ),
        ("step", lambda self, states, actions: states.no, "no attribute 'no' .*test_environments.py, line"),
        (
            "step",
            lambda self, states, actions: (states[:, 0], states, states),
            r"next states must be torch.float64 \[2, 1\]",
        ),
        ("step", lambda self, states, actions: (states, [1, 1], states), "the rewards must be a tensor, not list"),
        (
            "step",
            lambda self, states, actions: (states, torch.rand(len(states)), states[:, 0] == 3),
            "only start may be random",
        ),
    ],
)
def test_mistakes_in_an_environment_of_your_own(part: str, wrong: object, told: str) -> None:
    acting_task(Counter())
    with pytest.raises(UserError, match=told):
        acting_task(type("Wrong", (Counter,), {part: wrong})())
