"""Data as people have them."""

import os
import random
from collections import Counter
from dataclasses import dataclass
from functools import cache, partial

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils import data as loading

from both_sides import far
from manyhands import Processes, RunView, Simulated, StartingPoint, Task, lab, train
from manyhands.clusters.payload import Payload
from manyhands.runs.folder import RunFolder
from manyhands.tasks.partition import PARTITIONS
from manyhands.trainer import runtime
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import UserError
from own_loop import DATA, WAYS, X, Y, assert_same, mlp, own_loop, specify, stop_after, trained


class Rows(loading.Dataset):
    def __init__(self, rows, item=lambda row: (X[row], int(Y[row]))):
        self.rows, self.item, self.reads = rows, item, Counter()

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, place):
        self.reads[place] += 1
        return self.item(self.rows[place])


class Streamed(loading.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return ((X[row % 64], Y[row % 64]) for row in self.rows)


def table(rows):
    return pd.DataFrame(X[rows].double().numpy(), index=list(rows)).assign(label=["abc"[one] for one in Y[rows]])


def of_the_hub(rows):
    import datasets

    return datasets.Dataset.from_dict({"x": X[rows].tolist(), "label": Y[rows].tolist(), "id": list(map(str, rows))})


FORMS = {
    "arrays": lambda rows: (X[rows].double().numpy(), Y[rows].numpy().astype(np.int32)),
    "a list of tensors with gradients": lambda rows: [X[rows].requires_grad_() * 1, Y[rows]],
    "dict": lambda rows: {"pixels": X[rows], "labels": Y[rows]},
    "table": table,
    "series": lambda rows: (table(rows).drop(columns="label"), table(rows)["label"].astype("category")),
    "dataset": Rows,
    "arrays in a dataset": partial(Rows, item=lambda row: (X[row].double().numpy()[::-1][::-1], np.uint8(Y[row]))),
    "list of dicts": lambda rows: [{"input": X[row].tolist(), "y": int(Y[row])} for row in rows],
    "subset": lambda rows: loading.Subset(loading.Subset(Rows(range(63, -1, -1)), range(63, -1, -1)), rows),
    "concatenation": lambda rows: loading.ConcatDataset([Rows(rows[:5]), Rows(rows[5:])]),
    "loader": lambda rows: loading.DataLoader(Rows(rows), batch_size=8, shuffle=True),
    "sampler": lambda rows: loading.DataLoader(Rows(range(64)), 8, sampler=loading.SubsetRandomSampler(rows)),
    "batches": lambda rows: loading.DataLoader(Rows(range(64)), batch_sampler=[rows[:3], rows[3:]]),
    "stream": Streamed,
    "hub": of_the_hub,
}


@pytest.fixture(scope="module")
def with_tensors(tmp_path_factory):
    """The folder of a run of fedavg with a partition."""

    @cache
    def run(partition):
        task = Task(model=mlp, groups=[0] * 16 + [1] * 32 if partition == "groups" else None, **DATA)
        return train(specify("fedavg", partition=partition), task=task, out=tmp_path_factory.mktemp("tensors"))

    return run


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_every_form_trains_like_tensors(form, with_tensors, tmp_path):
    task = Task(model=mlp, train=FORMS[form](range(48)), test=FORMS[form](range(48, 64)))
    found = trained(specify("fedavg", partition="dirichlet:1"), task, tmp_path)
    assert_same(found, RunFolder(with_tensors("dirichlet:1")).read_model(), 1e-6)
    runs = [RunView.read(folder) for folder in (tmp_path, with_tensors("dirichlet:1"))]
    assert runs[0].evaluation["confusion"] == runs[1].evaluation["confusion"]
    assert runs[0].partition["counts"] == runs[1].partition["counts"]
    assert runs[0].clients == runs[1].clients


@pytest.mark.slow
@pytest.mark.both_sides
def test_a_dataset_keeps_the_bits_of_tensors(tmp_path):
    lazy = Task(model=mlp, train=Rows(range(48)), test=Rows(range(48, 64)))
    wanted = trained(specify("fedavg"), Task(model=mlp, **DATA), tmp_path / "tensors")
    assert_same(trained(specify("fedavg"), lazy, tmp_path / "run"), wanted, 0)
    assert torch.equal(lazy.train.inputs, X[:48])


@pytest.mark.slow
def test_only_the_items_of_batches_are_read(tmp_path):
    data = Rows([row % 48 for row in range(100_000)])
    task = Task(model=mlp, train=data, test=DATA["test"])
    assert not data.reads
    train(
        specify("fedavg:local_steps=2", epochs=None, rounds=1, cluster=Simulated(threads=1)),
        task=task,
        out=tmp_path / "run",
    )
    assert 32 <= len(data.reads) < 100


@pytest.mark.slow
@pytest.mark.parametrize(("targets", "reads_all"), [(Y[:48].tolist(), False), ((2 - Y[:48]).tolist(), True)])
@pytest.mark.both_sides
def test_partitions_use_the_targets_if_items_confirm_them(targets, reads_all):
    data = Rows(range(48))
    data.targets = targets
    specification = specify("fedavg", partition=PARTITIONS.parse("shards:1"))
    parts = lab.prepare(specification, Task(model=mlp, train=data, test=DATA["test"])).split.train
    assert all(map(np.array_equal, parts, lab.prepare(specification, Task(model=mlp, **DATA)).split.train))
    assert (len(data.reads) == 48) == reads_all


def jittered(row):
    return X[row] + 0.1 * (torch.randn(6) + np.random.rand() + random.random()), Y[row]


def dropping():
    return nn.Sequential(nn.Dropout(0.1), mlp())


AUGMENTED = Task(model=dropping, train=Rows(range(48), jittered), test=Rows(range(48, 64), jittered))


def test_augmentation_is_fresh_in_each_pass_and_at_each_worker():
    point = StartingPoint(specify("fedavg"), AUGMENTED)
    noise = [float(row.sum()) for worker in (0, 1, 0) for inputs, _ in point.one_pass(worker) for row in inputs]
    assert len(set(noise)) == 72


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS[1:])
def test_augmentation_is_the_same_with_other_processes_and_after_a_stop(way, tmp_path, monkeypatch):
    state = random.getstate()
    whole = trained(specify(way, epochs=3, accumulate=2, batch_size=4), AUGMENTED, tmp_path / "whole")
    assert random.getstate() == state
    monkeypatch.setattr(runtime, "SLOW_BATCH", 0)
    monkeypatch.setattr(runtime, "SLOW_RUN", 0)
    monkeypatch.setattr(runtime, "available_cores", lambda: 4)
    specification = specify(way, epochs=3, accumulate=2, batch_size=4, cluster=Simulated(threads=3))
    AUGMENTED.train.dataset.reads.clear()
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=AUGMENTED, out=tmp_path / "run", observer=stop_after(3))
    assert AUGMENTED.train.dataset.reads.total() < 3 * 48, "others have read the batches"
    assert_same(trained(specification, AUGMENTED, tmp_path / "run"), whole, 0)
    losses = [[row["test_loss"] for row in RunView.read(tmp_path / name).history] for name in ("whole", "run")]
    assert losses[0] == losses[1]


@pytest.mark.slow
def test_augmentation_is_the_same_on_real_processes(tmp_path):
    real = trained(specify("all-reduce", cluster=Processes()), AUGMENTED, tmp_path / "real")
    assert_same(real, trained(specify("all-reduce"), AUGMENTED, tmp_path / "simulated"), 1e-6)


class InFile(loading.Dataset):
    """Opens its file when it first needs it."""

    def __init__(self, path):
        self.path, self.file = path, None
        X.numpy().tofile(path)

    def __len__(self):
        return 48

    def __getitem__(self, row):
        self.file = self.file or open(self.path, "rb")  # noqa: SIM115
        self.file.seek(24 * row)
        return np.frombuffer(self.file.read(24), np.float32), Y[row]


class Reopening(InFile):
    def __getstate__(self):
        return vars(self) | {"file": None}


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "notes"), [(InFile, 1), (Reopening, 0)])
def test_an_open_file_is_never_shared(kind, notes, tmp_path, monkeypatch):
    monkeypatch.setattr(runtime, "SLOW_BATCH", 0)
    monkeypatch.setattr(runtime, "SLOW_RUN", 0)
    task = Task(model=mlp, train=kind(tmp_path / "rows"), test=DATA["test"])
    assert not Runtime(lab.prepare(specify(), task)).reads_ahead
    sent = Payload.of(lab.prepare(specify("fedavg", cluster=Processes()), task).task).open()
    assert len(sent.notes) == notes
    assert torch.equal(sent.train.read(np.arange(48), 0)[0], X[:48])


def test_a_mapped_file_is_not_copied_to_other_processes(tmp_path):
    np.save(tmp_path / "rows.npy", numbers := np.arange(100_000).reshape(-1, 10))
    payload = Payload.of(np.load(tmp_path / "rows.npy", mmap_mode="r")[500::3, 2:])
    assert len(payload.pickled) < 1000
    assert np.array_equal(payload.open(), numbers[500::3, 2:])


@dataclass
class Graph:
    nodes: torch.Tensor
    y: torch.Tensor


class OfGraphs(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(1, 8), nn.Tanh(), nn.Linear(8, 3))

    def forward(self, graphs):
        return self.layers(graphs.nodes[..., None]).sum(1)


def graph(row):
    return Graph(X[row, : 2 + row % 5], Y[row])


def join(graphs):
    return Graph(pad_sequence([one.nodes for one in graphs], True), torch.stack([one.y for one in graphs]))


@pytest.mark.slow
@pytest.mark.parametrize("in_loader", [False, far(True)])
def test_objects_of_different_sizes(in_loader, tmp_path):
    def step(model, rows):
        batch = join([graph(int(row)) for row in rows])
        return F.cross_entropy(model(batch), batch.y)

    parts = {"train": Rows(range(48), graph), "test": Rows(range(48, 64), graph)}
    if in_loader:
        parts = {name: loading.DataLoader(part, 8, collate_fn=join) for name, part in parts.items()}
    task, specification = Task(model=OfGraphs, collate=None if in_loader else join, **parts), specify("all-reduce")
    assert_same(trained(specification, task, tmp_path / "run"), own_loop(specification, task, OfGraphs, step))


@pytest.mark.slow
def test_dicts_can_be_cut_and_sent(tmp_path):
    task = Task(model=mlp, train=FORMS["dict"](range(48)), test=DATA["test"])
    wanted = trained(specify("data-parallel"), Task(model=mlp, **DATA), tmp_path / "tensors")
    assert_same(trained(specify("data-parallel"), task, tmp_path / "run"), wanted, 1e-6)


@pytest.mark.slow
def test_the_run_says_what_it_does_not_take_from_a_loader_or_a_stream(tmp_path, capsys):
    loader = loading.DataLoader(Rows(range(48)), 16, sampler=loading.DistributedSampler(range(48), 1, 0))
    task = Task(model=mlp, train=loader, test=Streamed(range(10**12)))
    run = train(specify(test_samples=20), task=task, out=tmp_path / "run")
    stream, replaced = RunView.read(run).record["warnings"]
    assert "test= was read once: its 20 samples" in stream
    assert "batches of 8 samples (--batch-size), not 16" in replaced
    assert "DistributedSampler" in replaced
    assert "DistributedSampler" in capsys.readouterr().err


SITES = {"south": range(16), "north": range(16, 48)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "named"),
    [("arrays", False), ("table", True), ("dataset", False), ("loader", True), ("list of dicts", True)],
)
def test_one_dataset_for_each_client(form, named, with_tensors, tmp_path):
    own = {name: FORMS[form](rows) for name, rows in SITES.items()}
    tests = {"north": FORMS[form](range(48, 53)), "south": FORMS[form](range(53, 64))}
    task = (
        Task(model=mlp, train=own, test=tests) if named else Task(model=mlp, train=[*own.values()], test=DATA["test"])
    )
    wanted = RunFolder(with_tensors("groups")).read_model()
    assert_same(trained(specify("fedavg"), task, tmp_path / "run"), wanted, 1e-6)
    if named:
        partition = RunFolder(tmp_path / "run").read_json("partition.json")
        assert (partition["clients"], partition["test_samples"]) == (["south", "north"], [11, 5])
    with pytest.raises(UserError, match="has 2 clients, not 3: use --workers 2"):
        lab.prepare(specify("fedavg", workers=3), task)
    assert lab.prepare(specify("fedavg", workers=None), task).specification.workers == 2


@pytest.mark.slow
def test_fewer_samples_are_a_share_of_each_client():
    task = Task(model=mlp, train={name: Rows(rows) for name, rows in SITES.items()}, test=DATA["test"])
    assert StartingPoint(specify("fedavg", samples=12), task).samples == [4, 8]


def open_site(name, log):
    with open(log, "a") as file:
        print(os.getpid(), name, file=file)
    return Rows(SITES[name])


@pytest.mark.slow
def test_a_real_worker_opens_only_its_own_dataset(tmp_path):
    sites = {name: partial(open_site, name, tmp_path / "log") for name in SITES}
    task = Task(model=dropping, train=sites, test=DATA["test"])
    real = trained(specify("fedavg", cluster=Processes()), task, tmp_path / "real")
    opened = [line.split() for line in (tmp_path / "log").read_text().splitlines()]
    elsewhere = {process: name for process, name in opened if int(process) != os.getpid()}
    assert sorted(elsewhere.values()) == ["north", "south"]
    assert len(opened) == 4
    assert_same(real, trained(specify("fedavg"), task, tmp_path / "simulated"), 1e-6)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (
            Rows(range(48), lambda row: (X[row], {}[row] if row == 29 else 0)),
            r"item 29 of train= .*KeyError.*test_data.py, line",
        ),
        (
            Rows(range(48), lambda row: {"x": X[row, : 6 - (row == 1)], "y": 0}),
            r"item 1\['x'\] has shape \[5\], but item 0.*collate=",
        ),
        (
            Rows(range(48), lambda row: (X[row], 3 * (row == 29))),
            "sample 29 has the target 3, but the classes .* 0 to 2",
        ),
        (Rows(range(48), lambda row: (X[row], "cat")), "must be classes, whole numbers, not str"),
        (
            Rows(range(48), lambda row: (X[row], None)),
            r"item 0\[1\] is a NoneType, which torch cannot stack: give the task collate=",
        ),
        (Rows(range(48), lambda row: X[row]), "has no targets, and the model returns no loss"),
        ({"x": X[:48], "labels": Y[:40]}, r"train\['x'\] has 48, train\['labels'\] has 40"),
        (table(range(48)).rename(columns={"label": "kind"}), "has no column called labels, label"),
        ({"a": (X, Y), "b": (X[:, :5], Y)}, "the samples of 'a' and 'b' differ in type or shape"),
        ([], "train= is empty"),
        ((), "train= is empty"),
        ((X.to_sparse(), Y), "sparse tensors are not supported"),
        (Rows(range(48), lambda row: (X[row] * (np.nan if row == 29 else 1), 0)), "sample 29 has a value that is NaN"),
        ("train.csv", "train= must be .* not str"),
    ],
)
@pytest.mark.both_sides
def test_bad_data_take_one_line(data, message, tmp_path):
    with pytest.raises(UserError, match=message):
        train(specify(), task=Task(model=mlp, train=data, test=DATA["test"]), out=tmp_path / "run")
    assert not (tmp_path / "run" / "model.safetensors").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("operations")
@pytest.mark.parametrize(
    "record",
    [
        "clusters.simulated.operations.record_operations",
        "trainer.results.evaluator.Evaluator.confused",
        "trainer.results.evaluator.Evaluator.episode",
    ],
)
def test_what_only_the_report_needs_cannot_fail_a_run(record, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(f"manyhands.{record}", lambda *_: 1 / 0)
    run = RunView.read(train(specify(), task=Task(model=mlp, **DATA), out=tmp_path / "run"))
    assert run.status == "finished"
    assert "ZeroDivisionError" in run.operations.get("unplayable", capsys.readouterr().err)
