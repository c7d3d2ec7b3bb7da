"""A resumed script draws the numbers that it would have drawn."""

import os
import random

import numpy as np
import pytest
import torch
from torch import nn

from hosts import on_hosts, own_rank
from manyhands import UserError, distribute

pytestmark = pytest.mark.usefixtures("nothing_stays")


def start(model=None):
    model = model or nn.Linear(1, 1)
    return distribute(model, torch.optim.SGD(model.parameters()))


def of_numpy(bits):
    return lambda seed: np.random.Generator(bits(seed)), lambda generator: generator.integers(
        99, size=3, dtype="uint32"
    )


GENERATORS = {
    "torch": (lambda seed: torch.Generator().manual_seed(seed), lambda generator: torch.randn(3, generator=generator)),
    "python": (random.Random, lambda generator: [generator.gauss() for _ in range(3)]),
    "RandomState": (np.random.RandomState, lambda generator: generator.randn(3)),
    **{name: of_numpy(getattr(np.random, name)) for name in ("PCG64", "MT19937", "Philox", "SFC64")},
}
"""how to make one, and how to draw. An odd number of draws leaves a spare one in the state"""


def draws(state):
    return {name: list(GENERATORS[name][1](generator)) for name, generator in state.items()}


def test_generators_in_the_state_continue(tmp_path):
    first, second = ({name: make(seed) for name, (make, _) in GENERATORS.items()} for seed in (1, 2))
    run = start()
    draws(first)
    run.save(tmp_path, first)
    run.load(tmp_path, dict(second))
    run.finish()
    assert draws(second) == draws(first)


class OwnRandom(random.Random):
    def state_dict(self):
        return {"state": self.getstate(), "spare": self.spare}

    def load_state_dict(self, state):
        self.setstate(state["state"])
        self.spare = state["spare"]


def test_a_subclass_keeps_its_own_state_dict(tmp_path):
    first, second = OwnRandom(1), OwnRandom(2)
    first.spare = 7
    with start() as run:
        run.save(tmp_path, {"generator": first})
        run.load(tmp_path, {"generator": second})
    assert second.state_dict() == first.state_dict()


def test_a_generator_without_a_state_is_refused(tmp_path):
    with pytest.raises(UserError, match="is a SystemRandom"):
        start().save(tmp_path, {"generator": random.SystemRandom()})


def save_or_resume(seed):
    state = {name: make(seed) for name, (make, _) in GENERATORS.items()}
    with start() as run:
        run.load("saved", state)
        run.save("saved", state)
    return draws(state)


def with_a_new_rank():
    """The script seeds each rank differently."""
    return save_or_resume(own_rank())


@pytest.mark.slow
@pytest.mark.unix
def test_a_new_rank_does_not_draw_the_numbers_of_another(tmp_path):
    (alone,) = on_hosts(tmp_path, save_or_resume, 5, disks="a")
    old, new = (rank.result for rank in on_hosts(tmp_path, with_a_new_rank))
    assert old == alone.result
    assert [name for name in GENERATORS if old[name] == new[name]] == []


def draws_of_keras():
    """For a save before the first draw and for one after it: what follows it, and what follows the resume."""
    os.environ.update(KERAS_BACKEND="torch", KERAS_TORCH_DEVICE="cpu", KERAS_HOME=os.getcwd())
    import keras

    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dropout(0.5), keras.layers.Dense(1)])
    state, results = {"own": keras.random.SeedGenerator(3)}, []

    def draw():
        noise = [keras.random.normal((2,), seed=seed).tolist() for seed in (None, state["own"])]
        return noise, model(torch.ones(8, 4), training=True).tolist()

    with start(model) as run:
        for _ in range(2):
            run.save("saved", state)
            expected = draw()
            run.load("saved", state)
            results.append((draw(), expected))
    return results


@pytest.mark.slow
@pytest.mark.unix
def test_the_generators_of_keras_continue(tmp_path):
    (rank,) = on_hosts(tmp_path, draws_of_keras, disks="a")
    (first, first_expected), (second, second_expected) = rank.result
    assert first == first_expected != second_expected == second
