"""A Keras model in a script's loop: its batch statistics are frozen parameters, and its layers have numbered names."""

import os

import pytest
import torch

from hosts import on_hosts, own_rank
from manyhands import distribute

pytestmark = [pytest.mark.slow, pytest.mark.unix]


def moving_mean_in_a_loop():
    """Rank 1's inputs are larger by 2. The run is saved and loaded within a period."""
    os.environ.update(KERAS_BACKEND="torch", KERAS_TORCH_DEVICE="cpu", KERAS_HOME=os.getcwd())
    import keras

    norm = keras.layers.BatchNormalization(momentum=0.5)
    model = keras.Sequential([keras.Input((4,)), norm, keras.layers.Dense(1)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with distribute(model, optimizer, "local-sgd:period=4") as run:
        for step in range(6):
            optimizer.zero_grad()
            run.model(torch.full((8, 4), 2.0 * run.rank), training=True).square().mean().backward()
            optimizer.step()
            if step == 2:
                run.save("saved")
                run.load("saved")
    return norm.moving_mean.value.tolist()


def test_a_loop_averages_the_batch_statistics(tmp_path):
    for rank in on_hosts(tmp_path, moving_mean_in_a_loop):
        assert rank.result == pytest.approx([1 - 0.5**6] * 4)


def deep_model(earlier_layers):
    """Keras sorts the weights by their names, in which ``dense_10`` comes before ``dense_9``."""
    os.environ.update(KERAS_BACKEND="torch", KERAS_TORCH_DEVICE="cpu", KERAS_HOME=os.getcwd())
    import keras

    keras.backend.clear_session()
    for _ in range(earlier_layers):
        keras.layers.Dense(1)
    keras.utils.set_random_seed(0)
    return keras.Sequential([keras.Input((2,)), *(keras.layers.Dense(2, "tanh") for _ in range(3))])


def weights_after_a_loop(earlier_layers, folder):
    model = deep_model(earlier_layers)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    with distribute(model, optimizer, "local-sgd:period=2", steps=4) as run:
        for step in range(run.load(folder), 4):
            optimizer.zero_grad()
            run.model(torch.full((2, 2), 1.0 + step + run.rank)).square().mean().backward()
            optimizer.step()
            if step == 1:
                run.save(folder)
    return [weight.tolist() for weight in model.get_weights()]


def loops_with_other_numbers():
    """In the second loop the ranks have different names. The third continues the first."""
    return [weights_after_a_loop(*case) for case in ((0, "first"), (9 * own_rank(), "second"), (8, "first"))]


def test_the_numbers_in_the_names_of_layers_change_nothing(tmp_path):
    first, second = (rank.result for rank in on_hosts(tmp_path, loops_with_other_numbers))
    assert first == second == [first[0]] * 3
