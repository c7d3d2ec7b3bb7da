"""Each option of a specification changes a run with a `Task` object, alone and in a study, or the run names it."""

import re
from contextlib import nullcontext
from dataclasses import fields
from functools import cache
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from manyhands import RunView, Specification, Task, UserError, train
from manyhands.studies.grid import StudyPlan
from manyhands.studies.study import StudyTasks, run_study
from manyhands.tasks.samples.sources import digest_of

USUAL = {"workers": 2, "epochs": 2, "batch_size": 5, "device": "cpu", "kernels": "torch"}
STALLS = {"validation": 0.25, "epochs": 3, "lr": 1e-6}
"""the first evaluation is never beaten"""
CHANGES = {
    "strategy": ("local-sgd:period=2", {}),
    "cluster": ("simulated:slow=0:3", {}),
    "workers": (3, {}),
    "mesh": ("pipeline=2", {}),
    "batch_size": (4, {}),
    "total_batch": (7, {"batch_size": Specification.__dataclass_fields__["batch_size"].default}),
    "lora": ("rank=1", {}),
    "partition": ("dirichlet:1", {}),
    "seed": (1, {}),
    "epochs": (1, {}),
    "rounds": (1, {"strategy": "fedavg", "epochs": None, "rounds": 2}),
    "until": (0.01, {"test_samples": 100}),  # of eight, a model may get none right
    "validation": (0.25, {}),
    "patience": (1, STALLS),
    "keep": ("best", STALLS),
    "accumulate": (2, {}),
    "drop_last": (True, {}),
    "micro_batch": (2, {"mesh": "pipeline=2"}),
    "recompute": ("full", {}),
    "sequence_parallel": (True, {}),
    "lr": (0.3, {}),
    "lr_scaling": ("linear", {}),
    "schedule": ("cosine", {}),
    "warm_up": (1, {}),
    "optimizer": ("adamw", {}),
    "loss": ({"label_smoothing": 0.2}, {}),
    "loss_mean": ("global", {}),
    "pretrained": ("the usual run", {}),
    "samples": (12, {}),
    "test_samples": (4, {}),
    "faults": (["label-flip:clients=0"], {}),
    "augment": (True, {}),
    "precision": ("bf16", {}),
    "wire": ("bf16", {}),
    "kernels": ("channels-last", {}),
    "device": ("cuda:99", {}),
    "gpu_algorithms": ("strict", {}),
    "readers": (1, {}),
    "evaluate_every": (2, {}),
    "evaluate_early": (False, {"batch_size": 1}),
    "evaluate_untrained": (True, {"test_samples": None}),
    "evaluate_train": (True, {}),
}
"""for each option: another value than the usual one, and the other options with which that can matter"""

_generator = torch.Generator().manual_seed(0)
IMAGES, LABELS = torch.rand(1025, 1, 4, 4, generator=_generator), torch.randint(3, (1025,), generator=_generator)
DATA = {"train": (IMAGES[:24], LABELS[:24]), "test": (IMAGES[24:], LABELS[24:])}


def network():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 4), nn.Tanh(), nn.Linear(4, 3))


def step(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1], weight=torch.tensor([1.0, 2.0, 3.0]))


def with_own_parts():
    torch.manual_seed(0)
    return Task(
        model=network(),
        train=torch.utils.data.TensorDataset(*DATA["train"]),
        test=DATA["test"],
        step=step,
        optimizer=lambda model: torch.optim.RMSprop(model.parameters(), lr=0.01),
        scheduler=lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 2),
    )


def of_keras():
    keras = pytest.importorskip("keras")
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((1, 4, 4)), keras.layers.Flatten(), keras.layers.Dense(3, "softmax")])
    model.compile("sgd", "sparse_categorical_crossentropy", metrics=["accuracy"])
    return Task(model=model, **DATA)


TASKS = {"plain, in a study": lambda: Task(model=network, **DATA), "own parts": with_own_parts, "keras": of_keras}
OF_THE_MODEL = (
    *("mesh", "lora", "keep", "accumulate", "micro_batch", "recompute", "sequence_parallel", "lr", "lr_scaling"),
    *("schedule", "warm_up", "optimizer", "loss", "loss_mean", "pretrained", "augment", "precision", "kernels"),
)
"""the options that meet the model, its loss or its optimizer, which Keras has in other forms"""


def in_a_study(specification, tasks, out):
    """The runs of a study share what they know of their task."""
    unwatched = SimpleNamespace(run=lambda *_: nullcontext())
    plan = StudyPlan(name="options", specifications=(specification,))
    run_study(plan, out, tasks=tasks, watching=lambda _: nullcontext(unwatched))
    return next(out.glob("*/run.json")).parent


@pytest.fixture(scope="module")
def run_of(tmp_path_factory):
    """A function that trains a kind of task with some options, once for each set. It returns the folder or refusal."""

    @cache
    def tasks_of(kind):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KERAS_BACKEND", "torch")
            patch.setenv("KERAS_HOME", str(tmp_path_factory.getbasetemp()))
            return (task := TASKS[kind]()), StudyTasks(task)

    @cache
    def run(kind, specification):
        out, (task, tasks) = tmp_path_factory.mktemp("run"), tasks_of(kind)
        try:
            return (
                in_a_study(specification, tasks, out) if "study" in kind else train(specification, task=task, out=out)
            )
        except UserError as refusal:
            return refusal

    return lambda kind, options: run(kind, Specification(**USUAL | {"test_samples": 8} | options))


def result_of(folder):
    """What a run has done, apart from recording its options."""
    run, early = RunView.read(folder), folder / "early.jsonl"
    assert run.record["status"] == "finished"
    weights = digest_of((folder / "model.safetensors").read_bytes())
    rows = [{key: value for key, value in row.items() if "wall" not in key} for row in run.history]
    return weights, repr(rows), early.exists(), run.record["kernels"]["chosen"]


def names(text, option):
    return bool(re.search(f"--{option.replace('_', '-')}\\b", str(text)))


def test_every_option_is_tried():
    assert CHANGES.keys() == {field.name for field in fields(Specification)} - {"task"}  # the object replaces that


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "option"), [(kind, option) for kind in TASKS for option in (OF_THE_MODEL if kind == "keras" else CHANGES)]
)
def test_an_option_has_an_effect_or_is_named(kind, option, run_of, early):
    value, others = CHANGES[option]
    if option == "pretrained":
        value = str(run_of(kind, {}))
    changed = run_of(kind, others | {option: value})
    if isinstance(changed, UserError):
        assert any(names(changed, given) for given in (option, *others))
        return
    record = RunView.read(changed).record
    is_named = names([record["warnings"], record.get("hints")], option)
    assert is_named or result_of(changed) != result_of(run_of(kind, others))


@pytest.mark.slow
@pytest.mark.parametrize("kind", TASKS)
def test_an_equal_run_has_an_equal_result(kind, run_of, early):
    """Otherwise any option would seem to have an effect."""
    assert result_of(run_of(kind, {"accumulate": 1, "readers": 0})) == result_of(run_of(kind, {}))
