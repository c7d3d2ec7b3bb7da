"""The probe of a task's behaviour: it leaves no trace, ignores rounding, and loses no run if it is wrong."""

import json
import os
import random
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import manyhands as mh
from manyhands import lab
from manyhands.cli.main import main
from manyhands.learner.inspection import behaviour, profiling
from manyhands.learner.inspection.sketches import Sketch
from manyhands.report.results.series import collect_series
from manyhands.runs.folder import RunFolder
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.utils.observations import differences
from verdicts import verdict_on

pytestmark = pytest.mark.slow

RUN = mh.Specification(strategy="single", epochs=2, batch_size=8)
X = torch.arange(128.0).view(32, 4).sin()
DATA = X, (X[:, 0] > 0).long()
SETTINGS = {"scale": 1.0}


class Net(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)

    def forward(self, inputs):
        return SETTINGS["scale"] * super().forward(inputs)


def task(**parts):
    return mh.Task(**{"model": Net, "train": DATA, "test": DATA} | parts)


def source(task):
    return json.loads(json.dumps(Fingerprint(lab.prepare(RUN, task)).to_json()))


def test_the_distance_of_sketches_estimates_that_of_their_tensors():
    torch.manual_seed(0)
    ratios = []
    for size in (1, 7, 1021, 5000, 300_000) * 4:
        tensor, change = torch.randn(size), torch.randn(size) * (torch.arange(size) % 97 == 0)
        first, second = Sketch.of([tensor]), Sketch.of([tensor + change])
        assert first.norm == pytest.approx(float(tensor.norm()), rel=1e-5)
        ratios.append(np.linalg.norm(np.subtract(first.values, second.values)) / float(change.norm()))
    assert 0.2 < min(ratios) < 1 < max(ratios) < 3


def probed_changes(before, after):
    return differences(before["behaviour"], after["behaviour"])


def test_the_message_names_the_cause(monkeypatch):
    def edited():
        monkeypatch.setitem(SETTINGS, "scale", 1.001)
        return lab.prepare(RUN, task())

    verdict = verdict_on(lab.prepare(RUN, task()), edited)
    assert verdict.change == "its code changed: a rehearsal shows a difference in the outputs in evaluation mode"


def test_a_built_in_task_is_known_by_its_name():
    assert Fingerprint(lab.prepare(mh.Specification(task="mnist-mini/logistic"))).to_json()["behaviour"] == {}


# ---- no trace


class Noisy(torch.utils.data.Dataset):
    def __init__(self):
        self.numpy, self.old, self.python = np.random.default_rng(1), np.random.RandomState(2), random.Random(3)

    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        return X[row] + self.numpy.random() + self.old.rand() + self.python.random() + torch.rand(1), DATA[1][row]


class Annealed:
    def __init__(self):
        self.calls, self.generator = 0, torch.Generator().manual_seed(4)

    def __call__(self, outputs, targets):
        self.calls += 1
        return F.cross_entropy(outputs, targets) * (1 + 2e-7 * (self.calls + torch.rand((), generator=self.generator)))


def test_the_probe_changes_no_result_and_no_stream(tmp_path, monkeypatch):
    def outcome(out):
        torch.manual_seed(0), np.random.seed(0), random.seed(0)
        model = nn.Sequential(Net(), nn.BatchNorm1d(2), nn.Dropout(), nn.Linear(2, 2))
        trainer = mh.lab.Trainer(tmp_path / out)
        experiment = trainer.prepare(RUN, task(model=model, train=Noisy(), loss=Annealed()))
        draws = float(torch.rand(1)), np.random.rand(), random.random()
        return (trainer.run(experiment) / "model.safetensors").read_bytes(), draws

    probed = outcome("probed")
    observed = RunFolder(tmp_path / "probed").read_run()["source"]["behaviour"]
    assert {"the training items", "the gradient", "the test loss"} <= observed.keys()
    monkeypatch.setattr(behaviour.BehaviourProbe, "observe", lambda *_: {})
    monkeypatch.setattr(profiling, "observe_items", lambda _: {})
    assert outcome("plain") == probed


def test_a_dataset_with_generators_is_the_same_after_it_was_used():
    dataset = Noisy()
    assert not probed_changes(source(task(train=dataset)), source(task(train=dataset)))


def test_a_dataset_that_is_changed_in_place_is_noticed():
    class Scaled(torch.utils.data.TensorDataset):
        scale = 1

        def __getitem__(self, row):
            return self.scale * X[row], DATA[1][row]

    same = task(train=(dataset := Scaled(*DATA)))
    before, dataset.scale = source(same), 2
    assert "the training items" in differences(before["behaviour"], source(same)["behaviour"])


def test_so_is_one_label_among_many_but_not_a_cache():
    class Many(torch.utils.data.Dataset):
        def __init__(self, wrong=(), caches=False):
            self.answers, self.seen = torch.arange(2000) % 2, torch.zeros(2000 if caches else 0)
            self.answers[list(wrong)] = 1

        def __len__(self):
            return 2000

        def __getitem__(self, row):
            self.seen[row : row + 1] += 1
            return X[row % 32], self.answers[row]

    changed = probed_changes(source(task(train=Many())), source(task(train=Many([100]))))
    assert changed == ["the value of a tensor in the training data"]
    caching = Many(caches=True)
    assert not probed_changes(source(task(train=caching)), source(task(train=caching)))


def test_so_is_a_dropout_that_is_switched_on(monkeypatch):
    class Dropping(Net):
        def forward(self, inputs):
            return F.dropout(nn.Linear.forward(self, inputs), SETTINGS["scale"] - 1, self.training)

    before = source(task(model=Dropping))
    monkeypatch.setitem(SETTINGS, "scale", 1.1)
    assert "the outputs in training mode" in differences(before["behaviour"], source(task(model=Dropping))["behaviour"])


# ---- rounding

MODELS = """
import json, sys, torch, manyhands as mh
from torch import nn
from manyhands import lab
from manyhands.trainer.recognition.fingerprint import Fingerprint

torch.set_num_threads(int(sys.argv[1]))
torch.backends.mkldnn.enabled = sys.argv[1] == "1"
torch.set_float32_matmul_precision("highest" if sys.argv[1] == "1" else "medium")
numbers = torch.arange(16 * 3 * 16 * 16).square() % 251
images, tokens, labels = numbers.view(16, 3, 16, 16) / 251, numbers[:256].view(16, 16), torch.arange(16) % 4

def deep():
    blocks = [nn.Sequential(nn.Conv2d(16, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()) for _ in range(16)]
    return nn.Sequential(nn.Conv2d(3, 16, 3), *blocks, nn.MaxPool2d(7), nn.Flatten(), nn.Dropout(), nn.Linear(64, 4))

def attention():
    layers = [nn.TransformerEncoderLayer(32, 4, 64, batch_first=True) for _ in range(3)]
    return nn.Sequential(nn.Embedding(251, 32), *layers, nn.Flatten(), nn.Linear(512, 4))

def halved():
    return nn.Sequential(nn.Flatten(), nn.Linear(768, 64), nn.GELU(), nn.Linear(64, 4)).bfloat16()

found = {}
for model, inputs in ((deep, images), (attention, tokens), (halved, images)):
    task = mh.Task(model=model, train=(inputs, labels), test=(inputs, labels))
    found[model.__name__] = Fingerprint(lab.prepare(mh.Specification(strategy="single"), task)).plain
print(json.dumps(found))
"""


def test_other_threads_and_instructions_change_nothing():
    def sources(threads, **variables):
        command = [sys.executable, "-c", MODELS, str(threads)]
        return json.loads(subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE).stdout)

    usual, other = sources(1), sources(3, ATEN_CPU_CAPABILITY="default", MKL_CBWR="COMPATIBLE")
    assert usual["deep"]["behaviour"]["the gradient"] != other["deep"]["behaviour"]["the gradient"]
    for name, before in usual.items():
        assert "the gradient" in before["behaviour"]
        assert probed_changes(before, other[name]) == [], name


def test_other_masks_of_dropout_leave_the_evaluation_to_decide(monkeypatch):
    def dropping():
        return nn.Sequential(nn.Dropout(), Net())

    before = source(task(model=dropping))
    monkeypatch.setattr(behaviour, "dropout_mask", lambda: "of another build")
    monkeypatch.setattr(F, "dropout", lambda inputs, p, training, _: inputs * torch.rand(4) if training else inputs)
    assert not probed_changes(before, source(task(model=dropping)))
    monkeypatch.setitem(SETTINGS, "scale", 2)
    assert "the test loss" in differences(before["behaviour"], source(task(model=dropping))["behaviour"])


# ---- a false alarm


def stopped(out, task, run=RUN):
    def stop(row):
        if row["completed"] == 1:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        mh.train(run, task=task, out=out, observer=stop)
    return RunFolder(Path(out))


def falsify(run):
    stored = run.read_run()["source"]
    stored["behaviour"]["the gradient"]["values"] = [9.0] * 4
    stored["rehearsal"]["exact"]["the trained weights"]["digest"] = "of other code"
    run.update_run(source=stored)


def test_a_run_goes_on_after_a_false_alarm_as_the_message_says(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    Path("alarmed.py").write_text(f"from {__name__} import task")
    named = mh.Specification(task="alarmed.py:task", strategy="single", epochs=2, batch_size=8)
    whole = mh.train(named, out="whole")
    falsify(run := stopped("run", None, named))
    assert main(["train", "--resume", "run", "--trust"]) == 2
    said = capsys.readouterr().err.splitlines()[-1]
    assert "cannot continue, because its code changed" in said
    assert main(said.rpartition("run manyhands ")[2].split()) == 0
    assert (run.path / "model.safetensors").read_bytes() == (whole / "model.safetensors").read_bytes()
    assert "resumed with --unchanged, although its code changed" in run.read_run()["warnings"][-1]
    assert mh.train(named, out="run") == run.path
    del sys.modules["alarmed"]


def test_unchanged_does_not_overrule_other_data(tmp_path):
    run = stopped(tmp_path, task())
    with pytest.raises(mh.UserError, match=r"the data changed: start again with another --out$"):
        mh.resume(run.path, task=task(train=(2 * X, DATA[1])), unchanged=True)


def test_a_study_keeps_the_run_that_it_does_not_recognise(tmp_path):
    (old,) = mh.compare([RUN], task=task(), out=tmp_path, jobs=1).runs
    falsify(RunFolder(old.folder))
    files = {file: file.read_bytes() for file in old.folder.rglob("*") if file.is_file()}
    (new,) = mh.compare([RUN], task=task(), out=tmp_path, jobs=1).runs
    assert new.folder != old.folder
    assert files == {file: file.read_bytes() for file in files}
    assert mh.compare([RUN], task=task(), out=tmp_path, jobs=1).runs[0].folder == new.folder


def test_a_task_that_never_repeats_itself_goes_on_with_a_warning(tmp_path, capsys):
    def unseeded():
        model = Net()
        nn.init.constant_(model.weight, np.random.default_rng().random())
        return model

    run = stopped(tmp_path, task(model=unseeded))
    mh.resume(run.path, task=task(model=unseeded))
    assert run.is_finished()
    assert "another result in each rehearsal" in capsys.readouterr().err


def test_observations_that_only_one_run_has_are_no_difference():
    assert differences({"a": {"digest": "1"}, "b": {"digest": "1"}}, {"b": {"digest": "2"}, "c": {}}) == ["b"]


def test_a_study_does_not_take_the_run_that_another_task_has_begun_meanwhile(tmp_path, monkeypatch):
    run = mh.lab.Trainer.run

    def let_another_command_train(*arguments, **options):
        path = run(*arguments, **options)
        second = tmp_path / json.loads((tmp_path / "study.json").read_text())["runs"][1]
        shutil.copytree(path, second)
        falsify(RunFolder(second))
        return path

    monkeypatch.setattr(mh.lab.Trainer, "run", let_another_command_train)
    monkeypatch.setattr("manyhands.studies.study._train_all", first_only)
    with pytest.raises(mh.UserError, match=r"another command has begun .* but its code changed"):
        mh.compare([RUN], seeds=[0, 1], task=task(), out=tmp_path, jobs=1)


def first_only(runs, jobs, display, when_idle):
    with runs[0].shown(display) as observer:
        runs[0].train(observer)


# ---- reports


def test_a_report_keeps_runs_apart_that_differ_only_in_behaviour(tmp_path, monkeypatch):
    for scale in (1.0, 2.0):
        monkeypatch.setitem(SETTINGS, "scale", scale)
        mh.compare([RUN], seeds=[0, 1], task=task(), out=tmp_path / str(scale), jobs=1)
    series = collect_series([mh.RunView.read(file.parent) for file in sorted(tmp_path.rglob("run.json"))])
    assert [[run.folder.parent.name for run in one.runs] for one in series] == [["1.0", "1.0"], ["2.0", "2.0"]]
