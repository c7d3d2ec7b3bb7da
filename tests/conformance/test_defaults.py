"""A script's defaults of torch change nothing that a run computes, and hold for the script's own code everywhere."""

from contextlib import closing
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from table import distance, specify, task_of, train
from torch.testing import assert_close
from toys import Normed, Plain, toy

from emulated_gpu import emulated_gpu
from manyhands import Task, UserError, acting_task, lab, load_model, load_task
from manyhands.clusters.simulated.executors.executor import Executor
from manyhands.plugins.rl.environments import CartPole
from manyhands.plugins.zoo import models
from manyhands.trainer.runtime import Runtime
from manyhands.utils import seeds
from script_defaults import default_dtype, deterministic, unusual_defaults

pytestmark = pytest.mark.slow


def assert_same_run(specification, make_task, folder, dtype=torch.bfloat16):
    specification = replace(specification, kernels="torch")
    expected = train(specification, make_task(), folder / "usual")
    with unusual_defaults(dtype):
        run = train(specification, make_task(), folder / "unusual")
    assert run.files() == expected.files()


def with_module(task):
    """The task with a float32 module in place of its function."""
    with seeds.seeded(0):
        return replace(task, model=task.model())


@pytest.mark.parametrize("variant", ["gossip", "fedavg"])
def test_a_strategy_gives_the_same_bits(variant, tmp_path):
    """``test_variants`` shows it for all others."""
    task = with_module(task_of(variant, Normed, samples=96))
    assert_same_run(specify(variant, workers=4, epochs=1), lambda: task, tmp_path)


OPTIONS = {
    "lora": ("all-reduce", {"lora": "2", "optimizer": "adamw"}),
    "bf16": ("all-reduce", {"accumulate": 2, "optimizer": "lamb", "precision": "bf16"}),
    "noise": ("fedavg:aggregation=geometric-median", {"partition": "noise:0.1", "optimizer": "muon"}),
    "privacy": ("fedavg:privacy=dp:1,1,secure=true", {}),
    "private steps": ("fedavg:privacy=dp-sgd:3", {}),
}


@pytest.mark.parametrize("name", OPTIONS)
def test_other_options_give_the_same_bits(name, tmp_path):
    (variant, options), task = OPTIONS[name], with_module(toy(samples=64))
    assert_same_run(specify(variant, workers=4, epochs=1, **options), lambda: task, tmp_path)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16], ids=str)
def test_other_types_give_the_same_bits(dtype, tmp_path):
    task = with_module(toy(Normed, samples=48))
    assert_same_run(specify("all-reduce:compression=powersgd:2", 2), lambda: task, tmp_path, dtype)


def test_a_built_in_task_gives_the_same_bits(tmp_path):
    options = {"task": "mnist-mini/lenet5", "samples": 32, "test_samples": 16, "augment": True}
    assert_same_run(specify("fedavg", 2, epochs=1, partition="rotation:30", **options), lambda: None, tmp_path)


@pytest.mark.parametrize("name", [*models.SIMPLE, "resnet20", "quicknet", *models.TEXT])
def test_a_built_in_model_has_the_same_weights_and_outputs(name):
    is_text = name in models.TEXT
    inputs = torch.randint(5, (2, 8)) if is_text else torch.randn(2, 3, 32, 32)

    def compute():
        with seeds.seeded(0):
            model = models.build(name, tuple(inputs.shape[1:]), 5)
            return model.state_dict(), model(inputs)

    expected = compute()
    with default_dtype(torch.bfloat16):
        assert_close(compute(), expected, atol=0, rtol=0)


@pytest.mark.parametrize("strategy", ["all-reduce", "impala", "ape-x"])
def test_actors_give_the_same_bits(strategy, tmp_path):
    specification = specify(strategy, workers=2, epochs=1, lr=1e-3, test_samples=2)
    assert_same_run(specification, lambda: acting_task(CartPole(), copies=2, steps=300), tmp_path)


def test_lists_of_numbers_keep_their_digits(tmp_path):
    model, (inputs, targets) = Plain(), toy().train.example(48)
    items = list(zip(inputs.tolist(), targets.tolist(), strict=True))
    data = inputs.tolist(), targets.tolist()
    assert_same_run(specify("single", 1, epochs=1), lambda: Task(model=model, train=items, test=data), tmp_path)


def test_a_table_is_trained_evaluated_and_applied_alike(tmp_path):
    numbers = np.random.default_rng(0).normal(size=(80, 2))
    table = pd.DataFrame({"a": numbers[:, 0], "b": numbers[:, 1], "target": 100 + numbers.sum(1)})
    table.to_csv(file := tmp_path / "table.csv", index=False)

    def results(run):
        return lab.evaluate(run).loss, load_model(run).predict(table).values.tolist()

    assert_same_run(specify("all-reduce", 2), lambda: load_task(f"{file.as_posix()}/mlp"), tmp_path)
    expected = results(tmp_path / "usual")
    with unusual_defaults():
        assert results(tmp_path / "usual") == expected


def test_the_advice_for_a_float64_model_works(tmp_path):
    task, specification = with_module(toy(samples=48)), specify("all-reduce", 2, kernels="torch")
    expected = train(specification, task, tmp_path / "expected")
    data = task.train.inputs.double(), task.train.targets
    with default_dtype(torch.float64):
        model = task.model().double()
        with pytest.raises(UserError, match=r"use model\.float\(\)"):
            train(specification, Task(model=model, train=data, test=data), tmp_path / "refused")
        run = train(specification, Task(model=model.float(), train=data, test=data), tmp_path / "run")
    assert run.weights.equal(expected.weights)


def test_worker_processes_have_the_defaults_of_each_run(pool, tmp_path):
    """The model's function draws its weights in the default type, and the loss says what it sees."""

    def task(expected):
        def loss(outputs, targets):
            assert (torch.get_default_dtype(), torch.are_deterministic_algorithms_enabled()) == expected
            return F.cross_entropy(outputs, targets)

        return replace(toy(samples=48), model=lambda: Plain().float(), loss=loss)

    specification = specify("local-sgd", workers=2, kernels="torch")
    with default_dtype(torch.float64), deterministic():
        simulated = train(specification, task((torch.float64, True)), tmp_path / "simulated")
        real = pool(2).train(specification, task((torch.float64, True)), tmp_path / "real")
    later = pool(2).train(specification, task((torch.float32, False)), tmp_path / "later")
    assert distance(simulated.weights, real.weights) < 1e-6 < distance(real.weights, later.weights)


def test_the_threads_of_a_simulation_have_the_default_device():
    with closing(Executor(Runtime(lab.prepare(specify("all-reduce", 2), toy())), 1)) as executor, torch.device("meta"):
        assert executor.submit(lambda _: torch.get_default_device()).result().type == "meta"


class Shifted(Normed):
    """Relies on the default device."""

    def forward(self, inputs):
        return super().forward(inputs + torch.ones(inputs.shape))


@pytest.mark.parametrize(
    ("variant", "device"),
    [("all-reduce:compression=powersgd:2", "cuda"), ("fedavg", "cuda"), ("fedavg", "cpu"), ("zero", "cpu")],
)
def test_a_default_gpu_means_the_device_of_the_run(variant, device, tmp_path):
    task = with_module(toy(Shifted, samples=48))
    specification = specify(variant, workers=2, epochs=1, kernels="torch", precision="fp32")
    expected = train(replace(specification, device="cpu"), task, tmp_path / "expected")
    with emulated_gpu("cuda") as gpu, gpu.device:
        run = train(replace(specification, device=device), task, tmp_path / "run")
    assert not gpu.faults
    assert distance(expected.weights, run.weights) < 1e-5


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_a_script_can_make_its_model_and_data_on_the_default_gpu(device, tmp_path):
    data = toy(samples=48).train.example(48)
    specification = specify("local-sgd", workers=2, kernels="torch", device=device)
    expected = train(replace(specification, device="cpu"), Task(model=Shifted, train=data, test=data), tmp_path / "cpu")
    with emulated_gpu("cuda") as gpu, gpu.device:
        data = tuple(map(torch.as_tensor, data))
        items = list(zip(*data, strict=True))
        run = train(specification, Task(model=Shifted, train=items, test=data), tmp_path / "run")
    assert not gpu.faults
    assert distance(expected.weights, run.weights) < 1e-5  # the emulated GPU draws from the processor's generator


def test_the_generator_of_a_default_gpu_is_seeded(monkeypatch):
    with emulated_gpu("cuda") as gpu, gpu.device, monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "manual_seed_all", (given := []).append)
        with seeds.seeded(7):
            assert given == [7]
