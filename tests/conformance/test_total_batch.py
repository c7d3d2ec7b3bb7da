"""With a total batch, every exact strategy sees the samples of one worker, and ends with that worker's weights."""

import random
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from table import Interrupt
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset, WeightedRandomSampler

from manyhands import RunView, Specification, Strategy, Task, UserError, lab, load_model, train
from manyhands.cli.main import main
from manyhands.cli.train import parse_specification
from manyhands.report.results.settings import written_out
from manyhands.runs.folder import RunFolder
from manyhands.tasks.samples.augmentation import Augmentation, OwnAugmentation
from manyhands.utils import seeds

pytestmark = pytest.mark.usefixtures("examined_once")

SAMPLES, TOTAL = 35, 11
"""three steps that neither 2, 3 nor 4 workers divide equally, and one of 2 samples, which leaves some workers none"""
USUAL = {
    "epochs": 3,
    "lr": 0.1,
    "optimizer": "sgd:momentum=0.9",
    "schedule": "cosine",
    "warm_up": 1,
    "device": "cpu",
    "evaluate_early": False,
}
EXACT = {
    "all-reduce": {"workers": 4},
    "all-reduce:collective=ring": {"workers": 3},
    "zero:stage=1": {"workers": 3},
    "zero:stage=2": {"workers": 3, "accumulate": 4},
    "zero:stage=3": {"workers": 4},
    "data-parallel": {"workers": 3},
    "parameter-server": {"workers": 3},
    "parameter-server:servers=2": {"workers": 3, "accumulate": 2},
    "peer-gradients": {"workers": 3},
    "pipeline": {"workers": 2},
    "tensor-parallel": {"workers": 2},
    "pipeline:micro_batches=2": {"workers": 6, "mesh": "data=3,pipeline=2"},
    "zero:stage=3,overlap=true": {"workers": 6, "mesh": "data=3,tensor=2"},
    "single": {"accumulate": 2},
}

_generator = torch.Generator().manual_seed(0)
IMAGES, LABELS = torch.rand(60, 1, 4, 4, generator=_generator), torch.randint(3, (60,), generator=_generator)
TRAIN, TEST = (IMAGES[:SAMPLES], LABELS[:SAMPLES]), (IMAGES[SAMPLES:], LABELS[SAMPLES:])


def network():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 8), nn.Tanh(), nn.Linear(8, 6), nn.Tanh(), nn.Linear(6, 3))


def task_with(**parts):
    return Task(**{"model": network, "train": TRAIN, "test": TEST} | parts)


def noisy(images):
    return images + 0.3 * torch.randn_like(images)


class Noisy(Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, row):
        return noisy(IMAGES[row]) * random.random(), LABELS[row]


def weights_of(folder, task):
    return nn.utils.parameters_to_vector(load_model(folder, task=task).module.parameters()).detach()


def trained(out, task, pool=None, **options):
    return weights_of(train(Specification(**USUAL | options), task=task, out=out, pool=pool, quiet=True), task)


def assert_same(weights, expected):
    torch.testing.assert_close(weights, expected, rtol=0, atol=5e-6)


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """The weights of one worker that knows nothing of total batches."""
    return trained(tmp_path_factory.mktemp("alone"), task_with(), strategy="single", batch_size=TOTAL)


@pytest.mark.slow
def test_the_steps_are_those_of_a_plain_loop(tmp_path):
    with seeds.seeded(seeds.of_weights(0)):
        model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for epoch in (1, 2, 3):
        for batch in torch.from_numpy(seeds.permutation(np.arange(SAMPLES), 0, 0, "order", epoch)).split(TOTAL):
            optimizer.zero_grad()
            F.cross_entropy(model(IMAGES[batch]), LABELS[batch]).backward()
            optimizer.step()
    weights = trained(tmp_path, task_with(), workers=4, total_batch=TOTAL, schedule="constant", warm_up=0)
    assert_same(weights, nn.utils.parameters_to_vector(model.parameters()).detach())


@pytest.mark.slow
@pytest.mark.parametrize("strategy", EXACT)
def test_exact_strategies_in_the_simulation(strategy, alone, tmp_path):
    assert_same(trained(tmp_path, task_with(), strategy=strategy, total_batch=TOTAL, **EXACT[strategy]), alone)
    run = RunView.read(tmp_path)
    assert [row["samples"] for row in run.history] == [0, SAMPLES, 2 * SAMPLES, 3 * SAMPLES]
    assert not run.warnings


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "zero:stage=3", "parameter-server", "pipeline"])
def test_exact_strategies_on_processes(strategy, pool, tmp_path):
    """The last step has one sample."""
    task = task_with(augmentation=Augmentation(padding=1))
    expected = trained(tmp_path / "alone", task, strategy="single", batch_size=17)
    options = {"strategy": strategy, "workers": 2, "cluster": "processes", "total_batch": 17}
    assert_same(trained(tmp_path / "run", task, pool(3), **options), expected)


@pytest.mark.slow
@pytest.mark.parametrize("kernels", ["torch", "auto"])
def test_steps_with_and_without_overlap_alternate_on_processes(kernels, pool, tmp_path):
    expected = trained(tmp_path / "alone", task_with(), strategy="single", batch_size=10)
    options = {"workers": 2, "cluster": "processes", "total_batch": 10, "kernels": kernels}
    assert_same(trained(tmp_path / "run", task_with(), pool(3), **options), expected)


TASKS = {
    "crops and flips": {"augmentation": Augmentation(padding=1)},
    "a function of batches": {"augmentation": noisy},
    "a function of images": {"augmentation": OwnAugmentation(noisy, "", per_image=True)},
    "a random Dataset": {"train": Noisy()},
    "class weights": {"loss": nn.CrossEntropyLoss(weight=torch.tensor([1.0, 2.0, 7.0]))},
    "a sum": {"loss": nn.CrossEntropyLoss(reduction="sum")},
    "drop_last": {"train": DataLoader(TensorDataset(*TRAIN), TOTAL, shuffle=True, drop_last=True)},
    "a sampler": {
        "train": DataLoader(TensorDataset(*TRAIN), TOTAL, sampler=WeightedRandomSampler(range(1, SAMPLES + 1), 24))
    },
}
SEEDED_BY_SAMPLE = ("a function of images", "a random Dataset")


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("plain"), task_with(), strategy="single", lr=0.02, total_batch=TOTAL)


@pytest.mark.slow
@pytest.mark.parametrize("name", TASKS)
def test_own_data_augmentations_and_losses(name, plain, tmp_path):
    task, batch = task_with(**TASKS[name]), "total_batch" if name in SEEDED_BY_SAMPLE else "batch_size"
    expected = trained(tmp_path / "alone", task, strategy="single", lr=0.02, **{batch: TOTAL})
    assert not torch.allclose(expected, plain)
    strategies = ["all-reduce", "data-parallel"]  # in the second, the root loads the samples of all
    if name in ("crops and flips", "class weights", "a sum"):
        strategies += ["zero:stage=2", "parameter-server", "pipeline:micro_batches=2"]
    for number, strategy in enumerate(strategies):
        options = {"strategy": strategy, "total_batch": TOTAL, "lr": 0.02, **EXACT[strategy]}
        assert_same(trained(tmp_path / str(number), task, **options), expected)


@dataclass(frozen=True, kw_only=True)
class OwnMean(Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.all_reduce(await node.gradient(batch)))


@pytest.mark.slow
def test_a_students_all_reduce_needs_no_weights(alone, tmp_path):
    assert_same(trained(tmp_path, task_with(), strategy=OwnMean(), workers=3, total_batch=TOTAL), alone)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "zero:stage=3", "parameter-server"])
def test_a_resumed_run(strategy, alone, tmp_path):
    task = task_with()
    run = Specification(**USUAL, strategy=strategy, total_batch=TOTAL, **EXACT[strategy])
    with pytest.raises(KeyboardInterrupt):
        train(run, task=task, out=tmp_path, observer=Interrupt(2), quiet=True)
    assert_same(weights_of(lab.resume(tmp_path, task=task), task), alone)


@pytest.mark.slow
def test_the_others_take_over_the_part_of_a_crashed_worker(alone, tmp_path):
    faults = ["crash:1@step:2,rejoin@step:7"]
    assert_same(trained(tmp_path, task_with(), workers=3, total_batch=TOTAL, faults=faults), alone)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"strategy": "fedavg"}, {"partition": "dirichlet:1"}, {"strategy": "parameter-server:consistency=async"}],
)
def test_workers_with_their_own_samples_draw_an_equal_part(options, tmp_path):
    task, options = task_with(), options | {"workers": 3}
    expected = trained(tmp_path / "each", task, batch_size=4, **options)
    assert trained(tmp_path / "total", task, total_batch=12, **options).equal(expected)
    with pytest.raises(UserError, match="make --total-batch a multiple of 3, such as 12"):
        trained(tmp_path / "odd", task, total_batch=TOTAL, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layer", "options", "reason"),
    [
        (nn.BatchNorm1d, {}, "batch norm"),
        (lambda _: nn.Dropout(), {}, "dropout"),
        (nn.LayerNorm, {"partition": "dirichlet:9"}, "its own samples"),
    ],
)
def test_a_run_says_why_it_cannot_equal_one_worker(layer, options, reason, tmp_path):
    task = task_with(model=lambda: nn.Sequential(nn.Flatten(), nn.Linear(16, 8), layer(8), nn.Linear(8, 3)))
    trained(tmp_path, task, workers=2, total_batch=12, drop_last=True, **options)
    assert [reason in line for line in RunView.read(tmp_path).warnings if "despite --total-batch" in line] == [True]


def test_a_copy_keeps_the_total_unless_it_gets_a_batch_size():
    total = Specification(workers=3, total_batch=64)
    assert (total.batch_size, replace(total, workers=2, accumulate=2).batch_size) == (22, 16)
    assert replace(Specification(workers=3, batch_size=5), total_batch=64) == total
    assert replace(total, batch_size=5) == Specification(workers=3, batch_size=5)
    assert Specification.from_json(total.to_json()) == total


@pytest.mark.parametrize(
    ("stored", "words", "expected"),
    [
        ({"total_batch": 64}, "--workers 4", (16, 64)),
        ({"total_batch": 64}, "--batch-size 5", (5, None)),
        ({"batch_size": 5}, "--total-batch 64", (32, 64)),
    ],
)
def test_options_replace_the_batch_of_a_stored_run(stored, words, expected):
    run = parse_specification(words.split(), "train", "", Specification(workers=2, **stored)).specification
    assert (run.batch_size, run.total_batch) == expected


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("train --workers 2 --total-batch 64 --batch-size 32", "not both"),
        ("compare --total-batch 64 128 --batch-size 16", "not both"),
        ("predict --total-batch 64 --batch-size 32", "not both"),
        ("bench scaling --total-batch 64 --batch-size 64", "not both"),
        ("train --total-batch 64 --lr-scaling linear", "remove --lr-scaling"),
        ("train --task mnist-mini/logistic --workers 4 --total-batch 3", "too small for 4 workers"),
    ],
)
def test_wrong_options_get_one_line(words, problem, capsys, tmp_path):
    assert main([*words.split(), "--out", str(tmp_path / "run")]) != 0
    (line,) = capsys.readouterr().err.splitlines()
    assert problem in line


@pytest.mark.slow
def test_the_command_in_a_report_has_only_the_total(tmp_path: Path):
    words = "train --task mnist-mini/logistic --samples 40 --test-samples 10 --epochs 1 --workers 3 --total-batch 16"
    assert main([*words.split(), "--quiet", "--out", str(tmp_path)]) == 0
    run = RunView.read(tmp_path)
    again = written_out(replace(run, record=run.record | {"command": "manyhands train"}))
    assert [word for word in again if "batch" in word] == ["--total-batch"]
    assert RunFolder(tmp_path).read_run()["specification"]["batch_size"] == 6
