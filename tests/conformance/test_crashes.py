"""Workers that crash and return: every strategy, both clusters, and loops by hand over those who are there."""

import json
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from pool import ProcessPool
from table import ON_DATA, Run, batches, distance, flat, initial_module, specify, task_of, train
from torch import Tensor, nn
from toys import toy

from manyhands import lab
from manyhands.nodes.faults import FAULTS
from manyhands.optim.optimizers import SGD
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.tasks.partition import PARTITIONS
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.results.checkpoint import Checkpoint

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]


class Linear(nn.Linear):
    def __init__(self) -> None:
        super().__init__(6, 3)


GetPool = Callable[[int], ProcessPool]
STEPS, GONE, BACK = 30, 10, 20
"""worker 2 is away from step 10 to step 20; ten steps are an epoch"""
SYNCHRONOUS = [
    *("single", "all-reduce:compression=top-k:0.3", "data-parallel", "scaffold"),
    *("gossip:compression=top-k:0.3", "eager-diloco", "streaming-sgd", "zero"),
]
ASYNCHRONOUS = ["ad-psgd", "decoupled-diloco", "fedbuff", "parameter-server:consistency=ssp:2"]
"""for real processes. They differ in who leads, in who holds the model, or in what is under way at a crash"""
OTHERS = [name for name in (*ON_DATA, "parameter-server:consistency=async") if name not in SYNCHRONOUS + ASYNCHRONOUS]
FEDERATED = [name for name in OTHERS if parse_strategy(name).unit == "round"]
MIDWAY, MIDWAY_SAMPLES = "crash:1@step:2,rejoin@step:8", 120
"""in the first and the second epoch of five steps"""


def crashing(name: str, crash: str = f"crash:2@step:{GONE},rejoin@step:{BACK}") -> Specification:
    """Three workers with batches of eight take thirty steps in three epochs or rounds."""
    faults = (FAULTS.parse(crash if name != "single" else crash.replace(":1@", ":0@").replace(":2@", ":0@")),)
    optimizer = SGD(momentum=0.9)
    batch_size = 24 if name == "single" else 8
    return specify(name, workers=3, optimizer=optimizer, epochs=3, faults=faults, batch_size=batch_size)


def changes(run: Run) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads((run.folder / "run.json").read_text())["changes"]
    return found


@pytest.mark.parametrize("name", FEDERATED)
def test_the_server_goes_on_without_a_client(name: str, tmp_path: Path) -> None:
    specification = replace(crashing(name, "crash:1@round:1,rejoin@round:2"), epochs=None, rounds=3)
    run = train(specification, task_of(name, samples=72), tmp_path / "run")
    assert [change["away"] for change in changes(run)] == [[1], []]
    assert run.weights.isfinite().all()


@pytest.mark.parametrize("name", [name for name in OTHERS if name not in FEDERATED])
def test_the_others_go_on_without_a_worker(name: str, tmp_path: Path) -> None:
    run = train(crashing(name, "crash:1@step:2,rejoin@step:7"), task_of(name, samples=96), tmp_path / "run")
    assert changes(run)[0]["crashed"] == [1]
    assert changes(run)[-1]["away"] == []
    assert run.history[-1]["completed"] == 3
    assert run.weights.isfinite().all()


@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_processes_go_on_as_the_simulation_does(name: str, pool: GetPool, tmp_path: Path) -> None:
    specification, task = crashing(name, MIDWAY), task_of(name, samples=MIDWAY_SAMPLES)
    simulated = train(specification, task, tmp_path / "simulated")
    real = pool(specification.nodes).train(specification, task, tmp_path / "real")
    assert distance(simulated.weights, real.weights) <= 1e-6
    same = ("step", "crashed", "away", "back_to", "state_from")
    ours, theirs = ([{key: one.get(key) for key in same} for one in changes(run)] for run in (simulated, real))
    assert ours == theirs
    assert ours[0]["crashed"] == [0 if name == "single" else 1]
    assert [row["samples"] for row in simulated.history] == [row["samples"] for row in real.history]
    assert [row["test_accuracy"] for row in simulated.history] == [row["test_accuracy"] for row in real.history]


@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_an_asynchronous_run_is_replayed_with_its_crashes(name: str, pool: GetPool, tmp_path: Path) -> None:
    specification = crashing(name)
    real = pool(specification.nodes).train(specification, task_of(name), tmp_path / "real")
    assert [change["away"] for change in changes(real)] == [[2], []]
    replayed = Run(lab.replay(real.folder, task=task_of(name), out=tmp_path / "replayed"))
    assert distance(real.weights, replayed.weights) <= 1e-6
    assert [change["step"] for change in changes(replayed)] == [change["step"] for change in changes(real)]


def test_crashes_at_a_time_are_replayed_where_they_happened(pool: GetPool, tmp_path: Path) -> None:
    specification = crashing("all-reduce", "crash:1@time:1ms")
    real = pool(3).train(specification, task_of("all-reduce"), tmp_path / "real")
    assert [change["away"] for change in changes(real)] == [[1]]
    replayed = Run(lab.replay(real.folder, task=task_of("all-reduce"), out=tmp_path / "replayed"))
    assert distance(real.weights, replayed.weights) <= 1e-6


# ---- loops written by hand


def gradient(module: nn.Module, task: Task, indices: object) -> list[Tensor]:
    loss = F.cross_entropy(module(task.train.inputs[indices]), task.train.targets[indices])
    return list(torch.autograd.grad(loss, list(module.parameters())))


def flat_gradient(module: nn.Module, task: Task, indices: object) -> Tensor:
    return torch.cat([part.flatten() for part in gradient(module, task, indices)])


def test_all_reduce_is_a_loop_over_the_batches_of_those_present(pool: GetPool, tmp_path: Path) -> None:
    specification, task = crashing("all-reduce"), task_of("all-reduce")
    module = initial_module(specification, task)
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9)
    for step, drawn in enumerate(islice(batches(specification, task), STEPS)):
        present = drawn[:2] if GONE <= step < BACK else drawn
        gradients = [gradient(module, task, indices) for indices in present]
        for parameter, *own in zip(module.parameters(), *gradients, strict=True):
            parameter.grad = sum(own, torch.zeros_like(parameter)) / len(own)
        optimizer.step()
    by_hand = flat({name: tensor.detach() for name, tensor in module.state_dict().items()})
    simulated = train(specification, task, tmp_path / "simulated")
    real = pool(3).train(specification, task, tmp_path / "real")
    assert distance(by_hand, simulated.weights) <= 1e-6
    assert distance(by_hand, real.weights) <= 1e-6


def test_local_sgd_averages_those_present_and_gives_a_copy_to_who_returns(tmp_path: Path) -> None:
    """The worker returns in the middle of a period, to the weights and the momentum of worker 0."""
    specification, task = crashing("local-sgd:period=3"), task_of("local-sgd")
    modules = [initial_module(specification, task) for _ in range(3)]
    optimizers = [torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9) for module in modules]
    for step, drawn in enumerate(islice(batches(specification, task), STEPS)):
        if step == BACK:
            modules[2].load_state_dict(modules[0].state_dict())
            optimizers[2].load_state_dict(deepcopy(optimizers[0].state_dict()))
        present = [0, 1] if GONE <= step < BACK else [0, 1, 2]
        for worker in present:
            for parameter, own in zip(
                modules[worker].parameters(), gradient(modules[worker], task, drawn[worker]), strict=True
            ):
                parameter.grad = own
            optimizers[worker].step()
        if (step + 1) % 3 == 0:
            states = [modules[worker].state_dict() for worker in present]
            mean = {name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]}
            for worker in present:
                modules[worker].load_state_dict(mean)
    by_hand = flat({name: tensor.detach() for name, tensor in modules[0].state_dict().items()})
    assert distance(by_hand, train(specification, task, tmp_path / "run").weights) <= 1e-6


def test_fedavg_averages_the_clients_that_are_there(tmp_path: Path) -> None:
    """The same as a second run in which two clients have all the samples of the third for a round."""
    specification, task = crashing("fedavg"), task_of("fedavg")
    run = train(specification, task, tmp_path / "run")
    rows = RunFolder(run.folder).read_rows("clients.jsonl")
    assert [row["ranks"] for row in rows] == [[], [0, 1, 2], [0, 1], [0, 1, 2]]
    assert [row["figures"]["replies"] for row in run.history[1:]] == [3, 5, 8]


@pytest.mark.parametrize("name", ["scaffold:local_epochs=3", "feddyn:local_epochs=3,alpha=0.1"])
@pytest.mark.parametrize("back", ["", ",rejoin@round:20"])
def test_corrections_of_a_client_that_is_away_do_not_stay_with_the_server(name: str, back: str, tmp_path: Path) -> None:
    """With whole batches and different data, clients end at the minimum for all who are there."""
    faults = (FAULTS.parse(f"crash:0@round:5{back}"),)
    options: dict[str, Any] = {"rounds": 120, "batch_size": 240, "lr": 0.2, "faults": faults, "evaluate_every": 120}
    specification = specify(name, workers=3, partition=PARTITIONS.parse("dirichlet:0.3"), **options)
    run = train(specification, task := toy(Linear), tmp_path / "run")
    experiment, module = lab.prepare(specification, task), Linear()
    module.load_state_dict(run.tensors)
    present = [0, 1, 2] if back else [1, 2]
    gradients = [flat_gradient(module, task, experiment.split.train[rank]) for rank in present]
    assert float(torch.stack(gradients).mean(0).norm()) < 2e-3


def test_masses_add_up_after_crashes(tmp_path: Path) -> None:
    """In a star, a worker's mass depends on its place."""
    crashes = ("crash:0@step:4,rejoin@step:9", "crash:2@step:11,rejoin@step:15")
    specification = specify("push-sum:topology=star", workers=5, epochs=3, faults=tuple(map(FAULTS.parse, crashes)))
    run = train(specification, task_of("push-sum"), tmp_path / "run")
    tensors = Checkpoint.load(RunFolder(run.folder)).tensors
    assert sum(float(tensors[f"{rank}/state/mass"]) for rank in range(5)) == pytest.approx(5)


def test_a_second_wait_is_as_long_as_the_first(tmp_path: Path) -> None:
    crashes = ("crash:2@epoch:1,rejoin@epoch:2", "crash:1@epoch:3,rejoin@epoch:4")
    specification = specify("zero", workers=3, epochs=5, faults=tuple(map(FAULTS.parse, crashes)))
    run = train(specification, task_of("zero", samples=48), tmp_path / "run")
    waits = [change["waited"] for change in changes(run)]
    assert waits[1] == pytest.approx(waits[0], rel=0.01)


def test_who_has_a_part_of_the_model_is_waited_for(tmp_path: Path) -> None:
    """The weights are those without the crash; the time is that of the lost steps and of the wait."""
    specification, task = crashing("pipeline", MIDWAY), task_of("pipeline", samples=MIDWAY_SAMPLES)
    run = train(specification, task, tmp_path / "crashed")
    plain = train(specify("pipeline", workers=3, optimizer=SGD(momentum=0.9), epochs=3), task, tmp_path / "plain")
    assert torch.equal(run.weights, plain.weights)
    (change,) = changes(run)
    assert (change["crashed"], change["away"], change["back_to"]) == ([1], [], 0)
    lost = run.history[-1]["seconds"] - plain.history[-1]["seconds"]
    assert lost == pytest.approx(change["seconds"] + change["waited"], rel=1e-6)


def test_a_simulated_run_is_resumed_with_its_members(tmp_path: Path) -> None:
    """Interrupted while worker 2 is away."""
    from table import Interrupt

    specification, task = crashing("gossip", "crash:2@step:4,rejoin@step:25"), task_of("gossip")
    whole = train(specification, task, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task, tmp_path / "run", observer=Interrupt(2))
    resumed = train(specification, task, tmp_path / "run")
    assert resumed.files() == whole.files()
    assert changes(resumed) == changes(whole)
