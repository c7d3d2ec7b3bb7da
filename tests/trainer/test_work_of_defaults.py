"""What a run and a study compute besides the training, with the defaults that users have. Nothing here is timed."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from earlier import as_of_release
from manyhands import RunView, Specification, Task, compare, lab, train
from manyhands.clusters.simulated import operations as recording
from manyhands.clusters.simulated.dry_run import ModelInfo
from manyhands.kernels import native
from manyhands.learner.fallback import Unsupported
from manyhands.runs.folder import RunFolder
from manyhands.tasks.registry import outline_task
from manyhands.trainer import preparation
from manyhands.trainer.options.overrides import ResumeOverrides
from manyhands.trainer.results.early import marked_steps

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("early", "operations", "own_profiling")]

INPUTS = torch.randn(300, 6, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :3].argmax(1)
TESTED = 60
DATA = {"train": (INPUTS[TESTED:], LABELS[TESTED:]), "test": (INPUTS[:TESTED], LABELS[:TESTED])}
RUN = Specification(workers=2, batch_size=4, epochs=2)
SETTINGS = {"temperature": 1.0}


def layers() -> list[nn.Module]:
    return [nn.Linear(6, 8), nn.ReLU(), nn.Dropout(0.1), nn.Linear(8, 3)]


def dense() -> nn.Module:
    return nn.Sequential(*layers())


def calls_of(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> list[tuple[Any, ...]]:
    """The positional arguments of all calls of a function from now on."""
    calls, function = [], getattr(owner, name)

    def noting(*arguments: Any, **options: Any) -> Any:
        calls.append(arguments)
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, noting)
    return calls


@pytest.fixture
def native_calls(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, ...]]:
    """Of the kernels that evaluate."""
    try:
        native.library()
    except Unsupported as reason:
        pytest.skip(f"{reason}; python hatch_build.py compiles them")
    return calls_of(monkeypatch, native.NativeGradient, "outputs")


# ---- who evaluates


ENDINGS: dict[str, tuple[Callable[[Tensor, bool], Tensor], bool]] = {
    "nothing": (lambda x, training: x, True),
    "log_softmax": (lambda x, training: F.log_softmax(x, dim=1), True),
    "log_softmax in evaluations": (lambda x, training: x if training else x.log_softmax(1), False),
    "a ReLU in evaluations": (lambda x, training: x if training else x.relu(), False),
    "a clamp in evaluations": (lambda x, training: x if training else x.clamp(-0.5, 0.5), False),
    "a ReLU for large batches": (lambda x, training: x.relu() if len(x) == TESTED else x, False),
}
"""what a model does last, and whether the kernels can evaluate it"""


@pytest.mark.parametrize("name", ENDINGS)
def test_kernels_evaluate_what_the_model_computes_in_evaluation_mode(name, native_calls, tmp_path):
    ending, has_kernels = ENDINGS[name]

    class Model(nn.Sequential):
        def forward(self, x):
            return ending(super().forward(x), self.training)

    task = Task(model=lambda: Model(*layers()), **DATA)
    run = RunView.read(train(RUN, task=task, out=tmp_path, quiet=True))
    assert run.record["kernels"]["chosen"] == "native"
    assert sum(len(inputs) for *_, inputs in native_calls) == has_kernels * TESTED * len(run.evaluations)
    model = Model(*layers()).eval()
    model.load_state_dict(RunFolder(tmp_path).read_model())
    loss = run.history[-1]["test_loss"]
    assert loss == pytest.approx(F.cross_entropy(model(INPUTS[:TESTED]), LABELS[:TESTED]).item(), rel=1e-6)
    assert lab.evaluate(tmp_path, task=task).loss == loss


def test_a_global_variable_can_change_the_evaluations_of_a_run(native_calls, monkeypatch, tmp_path):
    class Tempered(nn.Sequential):
        def forward(self, x):
            x = super().forward(x)
            return x if self.training or SETTINGS["temperature"] == 1 else x / SETTINGS["temperature"]

    def heat(row):
        monkeypatch.setitem(SETTINGS, "temperature", 1e9)

    task = Task(model=lambda: Tempered(*layers()), **DATA)
    run = RunView.read(train(RUN, task=task, out=tmp_path, observer=heat))
    assert len(native_calls) == 1
    assert run.history[-1]["test_loss"] == pytest.approx(torch.tensor(3.0).log().item())


class Binarised(nn.Sequential):
    def train(self, mode=True):
        if not mode:
            self[-1].weight.data = self[-1].weight.data.sign()
        return super().train(mode)


class AlwaysDropping(nn.Sequential):
    def forward(self, x):
        return super().forward(F.dropout(x, 0.5))


@pytest.mark.parametrize("kind", [Binarised, AlwaysDropping])
def test_kernels_do_not_change_an_evaluation_with_other_weights_or_random_numbers(kind, native_calls, tmp_path):
    task, losses = Task(model=lambda: kind(*layers()), train=DATA["train"], test=(INPUTS, LABELS)), []
    for kernels in ("native", "torch"):
        folder = train(replace(RUN, epochs=1, kernels=kernels), task=task, out=tmp_path / kernels, quiet=True)
        losses.append(RunView.read(folder).history[0]["test_loss"])
    assert losses[0] == pytest.approx(losses[1])
    assert not native_calls


def stop(row):
    if row["completed"] == 1:
        raise KeyboardInterrupt


def test_a_run_of_an_earlier_release_goes_on_with_dense_evaluations(tmp_path):
    task = Task(model=dense, **DATA)
    with pytest.raises(KeyboardInterrupt):
        train(RUN, task=task, out=tmp_path, observer=stop)
    as_of_release(tmp_path, "0.1.0")
    run = RunView.read(train(RUN, task=task, out=tmp_path, quiet=True))
    assert [row["step"] for row in run.early if row["step"] > 30] == list(range(31, 60))


# ---- how often


@pytest.mark.parametrize("held", [False, True])
@pytest.mark.parametrize("name", ["mnist-mini/lenet5", "mnist/logistic"])
def test_early_evaluations_take_at_most_a_fifth_without_a_target(name, held):
    task = outline_task(name)
    for epochs in (1, 10):
        outline = lab.outline(Specification(task=name, epochs=epochs), task)
        forward_passes = len(marked_steps(outline, held=held)) * len(task.test)
        assert 0 < forward_passes <= 3 * epochs * len(task.train) / 5  # a gradient is worth three of them


def test_a_comparison_evaluates_as_often_as_a_run_with_a_target_even_if_it_is_stopped(tmp_path):
    task = Task(model=dense, **DATA)
    alone, aiming = (
        RunView.read(train(replace(RUN, until=until), task=task, out=tmp_path / str(until), quiet=True))
        for until in (None, 1.0)
    )
    (compared,) = compare([RUN], task=task, out=tmp_path / "study", quiet=True).runs
    assert compared.history == alone.history
    assert compared.early == aiming.early
    assert 0 < len(alone.early) <= 4 < len(compared.early)

    folder = RunFolder(compared.folder)
    folder.set_aside(folder.checkpoints()[-1])
    folder.update_run(status="stopped")
    assert RunView.read(lab.resume(folder.path, task=task, quiet=True)).early == aiming.early


# ---- what the runs of a study share


def test_a_study_examines_its_task_once_and_records_the_operations_of_each_method_once(monkeypatch, tmp_path):
    monkeypatch.setattr(recording, "WORKERS", ())
    examined = calls_of(monkeypatch, preparation, "profile_task")
    recorded = calls_of(monkeypatch, recording, "record_operations")
    base = replace(RUN, epochs=1, validation=0.2, evaluate_early=False)
    runs = [replace(base, strategy=strategy) for strategy in ("all-reduce", "fedavg", "fedavg:fraction=0.5")]
    task, lr = Task(model=dense, **DATA), {"lr": [0.05, 0.1]}
    study = compare(runs, seeds=[0, 1], task=task, out=tmp_path / "study", jobs=1, quiet=True, tune=lr)
    assert len(examined) == 1
    seeds = [experiment.specification.seed for experiment, _ in recorded]
    assert (seeds.count(0), seeds.count(1)) == (3, 1), "only a cohort that is drawn depends on the seed"

    copied = next(run for run in study.runs if run.seed == 1)
    alone = train(Specification.from_json(copied.specification), task=task, out=tmp_path / "alone", quiet=True)
    for name in ("operations.json", "history.jsonl", "model.safetensors"):
        assert (alone / name).read_bytes() == (copied.folder / name).read_bytes(), name


def test_a_study_records_the_operations_of_each_seed_if_that_decides_the_samples_of_workers(monkeypatch, tmp_path):
    monkeypatch.setattr(recording, "WORKERS", ())
    run = replace(RUN, strategy="fedavg", epochs=1, partition="dirichlet:0.5")
    first, second = compare([run], seeds=[0, 1], task=Task(model=dense, **DATA), out=tmp_path, jobs=1, quiet=True).runs
    assert first.operations != second.operations


def test_runs_share_no_examination_if_only_one_has_the_frozen_weights_of_exact_lora():
    shared = preparation.Preparations(task := Task(model=dense, **DATA))
    runs = [replace(RUN, strategy=strategy, lora="rank=2,exact=true") for strategy in ("all-reduce", "fedavg")]
    layouts = [shared.prepare(run).layout.to_json() for run in runs]
    assert layouts == [lab.prepare(run, task).layout.to_json() for run in runs]
    assert layouts[0] != layouts[1]


def test_a_run_that_exchanges_other_buffers_than_its_twins_has_its_own_operations(monkeypatch, tmp_path):
    monkeypatch.setattr(recording, "WORKERS", ())

    def with_buffer():
        model = dense()
        model.register_buffer("seen", torch.zeros(1000))
        return model

    def written(experiment, name, twins=()):
        (tmp_path / name).mkdir()
        recording.write_operations(RunFolder(tmp_path / name), experiment, ModelInfo.of(experiment), twins)
        return (tmp_path / name / "operations.json").read_bytes()

    usual = lab.prepare(replace(RUN, strategy="fedavg"), Task(model=with_buffer, **DATA))
    late = usual.with_overrides(ResumeOverrides(statistics=("seen",)))
    first, second = written(usual, "usual"), written(late, "late")
    assert first != second
    assert written(late, "late twin", [RunFolder(tmp_path / "usual")]) == second
    assert written(usual, "usual twin", [RunFolder(tmp_path / "late")]) == first
