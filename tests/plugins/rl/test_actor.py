"""How a worker acts, and the batches that it makes of its experience."""

from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from manyhands import Simulated, Specification, lab
from manyhands.learner.precision import Precision
from manyhands.plugins.rl.actor import EnvironmentActing, EnvironmentActor
from manyhands.plugins.rl.algorithms import DQN, PPO, Algorithm, log_probs_of
from manyhands.plugins.rl.environments import CartPole, GridWorld, TensorCopies
from manyhands.plugins.rl.policy import mlp
from manyhands.plugins.rl.task import acting_task
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.tasks.sampler import Batch, TurnSampler
from manyhands.trainer.choices.hardware import PLAIN_CPU
from manyhands.trainer.runtime import Runtime
from manyhands.utils.pytorch.device import CPU

TWICE = PPO(minibatches=3, passes=2, length=5)
"""a turn of acting gives 3 batches, which are used twice"""


@pytest.fixture
def model() -> nn.Module:
    torch.manual_seed(1)
    return mlp(CartPole.shape, CartPole.actions)


def make_worker() -> TurnSampler:
    acting = EnvironmentActing(environment=CartPole(), algorithm=TWICE, copies=4)
    return TurnSampler(np.arange(100), EnvironmentActor(acting, 8, seed=3, rank=1))


def following(worker: TurnSampler, size: int | None = None) -> Batch:
    number = worker.drawn
    return Batch(worker.next_batch(size), number, actor=worker.actor)


def next_data(worker: TurnSampler, model: nn.Module, batches: int) -> list[tuple[Tensor, ...]]:
    return [worker.actor.data(model, following(worker)) for _ in range(batches)]


def restored(worker: TurnSampler) -> TurnSampler:
    other = make_worker()
    other.restore(worker.state())
    other.actor.restore({key: value.clone() for key, value in worker.actor.state().items()}, CPU)
    return other


def same(first: list[tuple[Tensor, ...]], second: list[tuple[Tensor, ...]]) -> bool:
    return all(
        torch.equal(a, b) for one, other in zip(first, second, strict=True) for a, b in zip(one, other, strict=True)
    )


def states(inputs: Tensor) -> Counter[bytes]:
    """How often each observation of a batch occurs."""
    return Counter(state.numpy().tobytes() for state in inputs.flatten(0, 1))


def test_a_batch_is_the_same_when_it_is_used_again(model: nn.Module) -> None:
    worker = make_worker()
    batches = [following(worker) for _ in range(6)]
    first = [worker.actor.data(model, batch) for batch in batches]
    for parameter in model.parameters():
        parameter.data += 1  # it does not act again
    assert same(first, [worker.actor.data(model, batch) for batch in batches])
    assert not same(first, next_data(worker, model, 6))


def test_each_step_is_used_in_every_pass(model: nn.Module) -> None:
    worker = make_worker()
    for _ in range(2):
        passes = [next_data(worker, model, 3) for _ in range(2)]
        seen = [sum((states(inputs) for inputs, _ in batches), Counter()) for batches in passes]
        assert seen[0] == seen[1]
        assert set(seen[0].values()) == {1}
        assert len(seen[0]) == 3 * 8 * 5
        assert not same(passes[0], passes[1])  # in another order


def test_the_last_batch_of_an_epoch_can_be_smaller(model: nn.Module) -> None:
    worker = make_worker()
    inputs, targets = worker.actor.data(model, following(worker, 3))
    assert len(inputs) == len(targets) == 3
    whole, _ = make_worker().actor.data(model, following(make_worker()))
    assert torch.equal(inputs, whole[:3])


def test_a_whole_batch_has_everything_from_one_turn(model: nn.Module) -> None:
    worker = make_worker()
    next_data(worker, model, 2)
    number, indices = worker.whole()
    assert (number, len(indices)) == (6, 24)
    inputs, _ = worker.actor.data(model, Batch(indices, number, actor=worker.actor))
    assert len(states(inputs)) == 24 * 5
    assert worker.whole()[0] == 12


@pytest.mark.slow
@pytest.mark.parametrize("before", [2, 3, 6, 7])
def test_a_restored_worker_continues_with_the_same_bits(before: int, model: nn.Module) -> None:
    worker = make_worker()
    next_data(worker, model, before)
    other = restored(worker)
    assert other.actor.state().keys() == worker.actor.state().keys()
    assert same(next_data(worker, model, 20), next_data(other, model, 20))


def test_an_environment_that_cannot_be_saved_begins_new_episodes(
    model: nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TensorCopies, "state", lambda self: {})
    worker = make_worker()
    next_data(worker, model, 8)
    other = restored(worker)
    assert same(next_data(worker, model, 4), next_data(other, model, 4))  # the rest of the turn was saved
    number, indices = other.whole()
    inputs, _ = other.actor.data(model, Batch(indices, number))
    firsts = inputs.view(6, 4, 5, 4)[0, :, 0]  # the first step of each copy
    assert firsts.abs().max() <= 0.05
    assert not torch.equal(
        firsts, make_worker().actor.data(model, Batch(np.arange(24), 0))[0].view(6, 4, 5, 4)[0, :, 0]
    )


def test_a_halted_worker_has_fewer_samples(model: nn.Module) -> None:
    worker = make_worker()
    worker.taken = worker.actor.act(model, 0, range(2))  # of 6 samples from each copy
    batches = [following(worker) for _ in range(6)]
    assert [len(batch) for batch in batches] == [3] * 6
    inputs = [worker.actor.data(model, batch)[0] for batch in batches[:3]]
    assert len(sum(map(states, inputs), Counter())) == 2 * 4 * 5

    other = restored(worker)
    other.drawn = 3
    assert same([worker.actor.data(model, batch) for batch in batches[3:]], next_data(other, model, 3))


def test_a_worker_acts_once_for_all_batches_of_a_turn() -> None:
    worker = make_worker()
    batches = [following(worker) for _ in range(13)]
    assert worker.new_turns(batches[:1]) == 1
    assert worker.new_turns(batches[:6]) == 0
    assert worker.new_turns(batches) == 2
    assert make_worker().new_turns(batches[8:9]) == 1  # one that was resumed without its experience


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [PPO(minibatches=2), PPO(minibatches=2, passes=1), DQN()])
def test_an_epoch_has_the_steps_of_the_task(algorithm: Algorithm, tmp_path: Path) -> None:
    task = acting_task(GridWorld(), algorithm=algorithm, steps=512)
    specification = Specification(epochs=2, batch_size=16, workers=2, cluster=Simulated(threads=1))
    run = RunFolder(lab.train(specification, task=task, out=tmp_path / "run"))
    assert run.read_last_row()["environment_steps"] == 2 * 512


@pytest.mark.slow
def test_clients_that_were_stopped_take_whole_batches_in_the_next_round(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    sizes: list[int] = []
    draw = TurnSampler.next_batch

    def noted(worker: TurnSampler, size: int | None = None) -> np.ndarray:
        sizes.append(len(draw(worker, size)))
        return worker.samples[: sizes[-1]]

    monkeypatch.setattr(TurnSampler, "next_batch", noted)
    specification = Specification(
        strategy=parse_strategy("fedavg:deadline=20ms,local_steps=20"), workers=2, batch_size=16, rounds=3
    )
    lab.train(specification, task=acting_task(GridWorld(), copies=2, steps=640), out=tmp_path / "run")
    assert set(sizes) == {16}


@pytest.mark.slow
def test_probabilities_are_the_same_when_a_worker_acts_and_learns() -> None:
    experiment = lab.prepare(Specification(batch_size=16, workers=2), acting_task(CartPole()))
    learner = Runtime(experiment, replace(PLAIN_CPU, precision=Precision(name="bf16", why="a test"))).make_learner()
    learner.bind(learner.initial_weights + 0.1 * torch.randn(len(learner.initial_weights)))
    inputs, targets = learner.loader.inputs(following(make_worker()), 0)
    with learner.precision.autocast(CPU):
        outputs = learner.module(inputs)
    assert outputs.dtype == torch.float32
    assert torch.allclose(log_probs_of(outputs, targets[..., 0].long()), targets[..., 1], atol=1e-6)
