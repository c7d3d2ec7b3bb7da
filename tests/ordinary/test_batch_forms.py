"""The kernels take every form of batch that PyTorch takes, and their trial leaves no trace in the data."""

import json
from collections import namedtuple
from dataclasses import dataclass
from itertools import cycle
from operator import attrgetter

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pack_sequence, pad_packed_sequence
from torch.utils.data import Dataset, IterableDataset, default_collate

from manyhands import Processes, Task
from own_loop import Y, assert_same, specify, trained

pytestmark = pytest.mark.usefixtures("native_kernels")

IMAGES = torch.randn(16, 16, 4, 4, generator=torch.Generator().manual_seed(0))
PAIRS = list(zip(IMAGES, Y, strict=False))
Pair = namedtuple("Pair", "x y")


def network():
    return nn.Sequential(nn.Conv2d(16, 16, 3, padding=1), nn.ReLU(), nn.Flatten(), nn.Linear(256, 3))


@dataclass(frozen=True)
class Record:
    x: torch.Tensor
    y: torch.Tensor


class Graphs:
    """As in PyTorch Geometric: an object with the nodes of all samples in one tensor."""

    def __init__(self, x, y):
        self.nodes, self.y = x.flatten(0, 1), y
        self.owners = torch.arange(len(y)).repeat_interleave(16)

    def pair(self):
        return torch.stack([self.nodes[self.owners == graph] for graph in range(len(self.y))]), self.y


class Stream(IterableDataset):
    def __iter__(self):
        return ({"image": x, "label": y} for x, y in PAIRS)


def encoding(x, y):
    return pytest.importorskip("transformers").BatchEncoding({"x": x, "y": y})


def with_step(unpack, train=PAIRS, pack=None):
    """The arguments of a task whose step gets ``pack(images, classes)``, and unpacks it again."""

    def step(model, batch):
        x, y = unpack(batch)
        return F.cross_entropy(model(x), y)

    return {"train": train, "step": step, "collate": pack and (lambda items: pack(*default_collate(items)))}


FORMS = {
    "columns": {"train": {"img": IMAGES, "label": Y[:16]}},
    "dicts": {"train": [{"image": x, "label": int(y)} for x, y in PAIRS]},
    "stream": {"train": Stream()},
    "tensors": with_step(tuple, (IMAGES, Y[:16])),
    "no targets": with_step(lambda x: (x, x[:, :3, 0, 0].argmax(1)), list(IMAGES)),
    "nested": with_step(lambda batch: (batch[0]["views"][1], batch[1]), [({"views": [-x, x]}, y) for x, y in PAIRS]),
    "namedtuple": with_step(attrgetter("x", "y"), [Pair(*pair) for pair in PAIRS]),
    "strings": with_step(
        lambda batch: (batch[0], torch.tensor(list(map("abc".index, batch[1])))), [(x, "abc"[y]) for x, y in PAIRS]
    ),
    "emptied by the step": with_step(
        lambda batch: (batch.pop("x").mul_(2), batch.pop("y")), {"x": IMAGES, "y": Y[:16]}
    ),
    "dataclass": with_step(attrgetter("x", "y"), pack=Record),
    "BatchEncoding": with_step(attrgetter("x", "y"), pack=encoding),
    "with numbers": with_step(lambda batch: (batch[0] / batch[2], batch[1]), pack=lambda x, y: (x, y, len(y), None)),
    "list of samples": with_step(default_collate, pack=lambda x, y: list(zip(x, y, strict=True))),
    "sequence first": with_step(
        lambda batch: (batch[0].movedim(0, 1), batch[1]), pack=lambda x, y: (x.movedim(1, 0), y)
    ),
    "packed": with_step(
        lambda batch: (pad_packed_sequence(batch[0], batch_first=True, total_length=16)[0], batch[1]),
        pack=lambda x, y: (pack_sequence([rows[: 16 - place] for place, rows in enumerate(x)]), y),
    ),
    "graphs": with_step(Graphs.pair, pack=Graphs),
}


def check_kernels(make_task, all_kernels, folder, **options):
    wanted = trained(specify("all-reduce", kernels="torch", **options), make_task(), folder / "torch")
    for kernels in all_kernels:
        assert_same(trained(specify("all-reduce", kernels=kernels, **options), make_task(), folder / kernels), wanted)
        assert json.loads((folder / kernels / "run.json").read_text())["kernels"]["chosen"] == kernels


def task_of(form):
    return Task(model=network, test=FORMS[form]["train"], **FORMS[form])


@pytest.mark.fast_cases("columns-dense")
@pytest.mark.parametrize(("form", "kernels"), list(zip(FORMS, cycle(["dense", "winograd", "channels-last"]))))
def test_a_form_trains_as_with_pytorch(form, kernels, tmp_path):
    check_kernels(lambda: task_of(form), [kernels], tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"batch_size": 1}, {"batch_size": 3, "accumulate": 2}, {"cluster": Processes()}])
def test_and_so_in_small_batches_and_on_processes(options, tmp_path):
    check_kernels(lambda: task_of("packed"), ["dense"], tmp_path, **options)


class Noisy(Dataset):
    """Each item that is read changes all later ones."""

    def __init__(self):
        self.generator = torch.Generator().manual_seed(0)

    def __len__(self):
        return len(PAIRS)

    def __getitem__(self, row):
        return IMAGES[row] + torch.randn(16, 4, 4, generator=self.generator), Y[row]


def backwards(items):
    return default_collate(items[::-1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("collate", "options"), [(None, {}), (None, {"validation": 0.25, "batch_size": 6}), (backwards, {"batch_size": 3})]
)
def test_a_trial_reads_no_item(collate, options, tmp_path):
    def make_task():
        return Task(model=network, train=Noisy(), test=PAIRS, collate=collate)

    all_kernels = ["winograd", "dense"] if collate else ["native", "dense"]
    check_kernels(make_task, all_kernels, tmp_path, workers=1, **options)
