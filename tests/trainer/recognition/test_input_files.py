"""A run is trained again if a file changes that its code or its Datasets have read, and for no other file."""

import functools
import importlib
import json
import os
import pydoc
import runpy
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import manyhands as mh
from manyhands.strategies import FedAvg
from manyhands.trainer.recognition import digest, files

pytestmark = pytest.mark.slow

X = torch.arange(192.0).view(48, 4).sin()
DATA = X, (X[:, 0] > 0).long()
RUN = mh.Specification(strategy="fedavg", workers=2, rounds=2, batch_size=8)
UNPROBED = 23
"""an item that the digest of the data does not read"""


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    (tmp_path / "project" / "data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr("manyhands.studies.comparison.write_page", lambda contents, path: path)
    monkeypatch.setattr(files, "_read_by", {})


def names(*runs, train=DATA, **options):
    task = mh.Task(model=functools.partial(nn.Linear, 4, 2), train=train, test=DATA)
    return [run.folder.name for run in mh.compare(runs, task=task, out="study", **{"jobs": 1} | options).runs]


class Seen(torch.utils.data.Dataset):
    """Python opens its files, and no text names their folder."""

    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        return torch.from_numpy(np.load(f"{'DATA'.lower()}/{row}.npy")), DATA[1][row]

    @staticmethod
    def write(row, inputs):
        np.save(f"data/{row}.npy", inputs.numpy())


class Unseen(Seen):
    """A library opens its files without Python."""

    def __init__(self):
        self.root = Path("data").absolute()

    def __getitem__(self, row):
        return load_file(self.root / f"{row}.safetensors")["inputs"].clone(), DATA[1][row]

    @staticmethod
    def write(row, inputs):
        save_file({"inputs": inputs.clone()}, f"data/{row}.safetensors")


def written(kind):
    for row, inputs in enumerate(X):
        kind.write(row, inputs)
    return kind()


@pytest.mark.parametrize(
    ("kind", "options", "jobs"),
    [(Seen, {}, 1), (Unseen, {}, 1), (Seen, {}, 2), (Seen, {"readers": 1}, 1), (Seen, {"cluster": "processes"}, 1)],
)
def test_a_repaired_file_of_a_dataset(kind, options, jobs, capsys):
    study = functools.partial(names, replace(RUN, **options), train=written(kind), seeds=range(jobs), jobs=jobs)
    first = study()
    kind.write(UNPROBED, -X[UNPROBED])
    assert set(study()).isdisjoint(first)
    assert f"again, because the file data{os.sep}{UNPROBED}." in capsys.readouterr().err
    kind.write(UNPROBED, X[UNPROBED])
    Path("data/notes.txt").write_text("repaired")
    assert study() == first


@pytest.mark.parametrize("kind", [Seen, Unseen])
def test_a_copy_of_the_project_keeps_its_runs_and_has_its_own_files(kind, tmp_path, monkeypatch):
    first = names(RUN, train=written(kind))
    monkeypatch.chdir(shutil.copytree(".", tmp_path / "copy", copy_function=shutil.copy))
    assert names(RUN, train=kind()) == first
    kind.write(UNPROBED, -X[UNPROBED])
    assert names(RUN, train=kind()) != first


def test_a_file_without_a_digest_counts_by_its_time(monkeypatch):
    monkeypatch.setattr(files, "MOST_BYTES", 0)
    first = names(RUN, train=written(Seen))
    assert names(RUN, train=Seen()) == first
    os.utime(f"data/{UNPROBED}.npy", (1, 1))
    assert names(RUN, train=Seen(), unchanged=True) == first == names(RUN, train=Seen())
    os.utime(f"data/{UNPROBED}.npy", (2, 2))
    assert names(RUN, train=Seen()) != first


def method(factor):
    class Reading(FedAvg):
        def update(self, node, mean, clients):
            self.apply(node, mean[0], factor(node.round_number))

    return replace(RUN, strategy=Reading())


def test_a_file_of_a_method_costs_no_baseline_and_counts_for_each_seed_despite_a_cache():
    def study(rate):
        Path("rate.json").write_text(rate)
        read = functools.cache(lambda: json.loads(Path("rate").with_suffix(".json").read_text()))
        return names(method(lambda _: read()), RUN, seeds=[0, 1])

    first, second = study("1.0"), study("0.5")
    assert [old == new for old, new in zip(first, second, strict=True)] == [False, True, False, True]


def test_a_file_that_was_missing_counts_when_it_appears():
    def rate(_):
        try:
            return float(Path("rate.txt").read_text())
        except FileNotFoundError:
            return 1.0

    first = names(method(rate))
    Path("rate.txt").write_text("0.5")
    assert names(method(rate)) != first


def test_so_does_a_file_for_which_your_code_only_asks():
    run = method(lambda _: 0.5 if Path("slow.flag").exists() else 1.0)
    first = names(run)
    assert names(run) == first
    Path("slow.flag").touch()
    assert names(run) != first


def test_an_open_archive_counts_by_its_file():
    def study():
        with np.load("rates.npz") as rates:
            return names(method(lambda _: float(rates["rate"])))

    np.savez("rates.npz", rate=1.0)
    first = study()
    assert study() == first
    np.savez("rates.npz", rate=0.5)
    assert study() != first


FOUND = """
from torch import nn
RATE = {0}
def rate(): return RATE
def make(): return nn.Sequential(nn.Dropout({0}), nn.Linear(4, 2))
class Net(nn.Linear):
    def forward(self, inputs): return {0} * super().forward(inputs)
"""


def from_a_library():
    import found_later

    return found_later.RATE


def from_a_registry(name):
    """Return a model's factory that gets it from a module of Python, where no digest looks."""
    return lambda: vars(json)["registered"][name](*(4, 2) * (name == "Net"))


@pytest.mark.parametrize(
    ("place", "is_loaded", "model", "rate"),
    [
        ("code", False, None, lambda _: importlib.import_module("found_later").RATE),
        ("code", False, None, lambda _: runpy.run_path("code/found_later.py")["RATE"]),
        ("code", False, None, lambda _: pydoc.locate("found_later.rate")()),
        ("code", True, None, lambda _: pydoc.locate("found_later.rate")()),
        ("code", False, lambda: pydoc.locate("found_later.Net")(4, 2), None),
        ("code", True, from_a_registry("Net"), None),
        ("code", True, from_a_registry("make"), None),
        ("site-packages", False, None, lambda _: from_a_library()),
    ],
)
def test_code_that_is_found_only_while_it_runs(place, is_loaded, model, rate, monkeypatch):
    Path(place).mkdir()
    monkeypatch.syspath_prepend(Path(place).absolute())
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr("manyhands.trainer.recognition.digest.loaded_files", dict)  # those of other tests

    def after_a_restart(value):
        Path(place, "found_later.py").write_text(FOUND.format(value))
        importlib.invalidate_caches()
        digest._digest_of_package.cache_clear()
        files._read_by.clear()
        if is_loaded:
            monkeypatch.setattr(json, "registered", vars(importlib.import_module("found_later")), raising=False)
        task = mh.Task(model=model or functools.partial(nn.Linear, 4, 2), train=DATA, test=DATA)
        try:
            return mh.compare([method(rate) if rate else RUN], task=task, out="study", jobs=1).runs[0].folder.name
        finally:
            sys.modules.pop("found_later", None)

    assert after_a_restart(0.5) == after_a_restart(0.5) != after_a_restart(0.25)


def test_what_a_run_writes_and_reads_again_is_no_input():
    def through_a_file(number):
        torch.save(torch.rand(()), f"state{number}.pt")
        return float(torch.load(f"state{number}.pt"))

    first = names(method(through_a_file), seeds=[0, 1])
    for file in Path().glob("state*.pt"):
        file.unlink()
    assert names(method(through_a_file), seeds=[0, 1]) == first


def test_a_file_that_you_edit_while_the_run_trains_counts_as_changed():
    def edit(row):
        if row["completed"] == 1:
            Seen.write(UNPROBED, -X[UNPROBED])
            raise KeyboardInterrupt

    task = mh.Task(model=functools.partial(nn.Linear, 4, 2), train=written(Seen), test=DATA)
    Seen.write(UNPROBED, X[UNPROBED])
    with pytest.raises(KeyboardInterrupt):
        mh.train(RUN, task=task, out="run", observer=lambda row: row["completed"] == 1 and _outside(edit, row))
    with pytest.raises(mh.UserError, match=rf"because the file data.{UNPROBED}\.npy changed: .*unchanged"):
        mh.resume("run", task=task)


def _outside(action, *arguments):
    """Act as another program would, which the run does not see."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "_watches", [])
        action(*arguments)


def test_a_damaged_list_trains_again():
    (first,) = names(RUN, train=written(Seen))
    Path("study", first, "inputs.jsonl").write_text("{\n")
    assert names(RUN, train=Seen()) != [first]
