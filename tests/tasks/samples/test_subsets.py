"""``--samples`` and ``--test-samples`` stand for all samples, however these are sorted."""

from dataclasses import replace
from itertools import cycle, repeat

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, IterableDataset, default_collate

from earlier import as_of_release
from manyhands import Specification, Task, lab, load_task
from manyhands.tasks.samples import subsets
from manyhands.utils.errors import UserError

INPUTS = torch.randn(400, 5, generator=torch.Generator().manual_seed(0))
SORTED = torch.arange(4).repeat_interleave(100)
SHUFFLED = SORTED[torch.randperm(400, generator=torch.Generator().manual_seed(0))]


class Unlisted(Dataset):
    """Shows its labels only in its items."""

    def __init__(self, classes):
        self._classes = classes

    def __len__(self):
        return 400

    def __getitem__(self, place):
        return INPUTS[place], self._classes[place]


class Stream(IterableDataset):
    def __init__(self, targets):
        self.targets, self.items_read = targets, 0

    def __iter__(self):
        for item in zip(cycle(INPUTS), self.targets()):
            self.items_read += 1
            yield item


def task_of(data, **options):
    return Task(model=nn.Linear(5, 4), train=data, test=data, **options)


def test_sorted_classes_keep_their_shares():
    task = task_of((INPUTS, SORTED))
    assert task.subset(40).train.targets.bincount().tolist() == [10] * 4
    assert task.test_subset(4).test.targets.tolist() == [0, 1, 2, 3]


def test_a_rare_class_at_the_end_is_kept():
    labels = (torch.arange(400) >= 397).long()
    assert task_of((INPUTS, labels)).subset(20).train.targets.bincount().tolist() == [19, 1]


def test_a_class_that_was_appended_to_shuffled_data_is_kept():
    labels = torch.where(torch.arange(400) < 380, SHUFFLED % 3, 3)
    assert task_of((INPUTS, labels)).subset(100).train.targets.bincount()[3] == 5


def test_a_larger_draw_contains_a_smaller_one():
    small, large = (set(task_of((INPUTS, SORTED)).subset(count).train.inputs[:, 0].tolist()) for count in (30, 90))
    assert small < large


@pytest.mark.parametrize("count", [20, 300])
def test_sorted_amounts_and_inputs_are_drawn_from_all_over(count):
    by_input = INPUTS[INPUTS[:, 3].argsort()]
    assert task_of((by_input, SHUFFLED)).subset(count).train.inputs[:, 3].max() > 0.9
    amounts = torch.linspace(0, 1, 400)[:, None].expand(-1, 4)
    assert task_of((INPUTS, amounts), loss=nn.MSELoss()).subset(count).train.targets.max() > 0.8


def test_a_dataset_need_not_list_its_labels():
    assert set(task_of(Unlisted(SORTED)).subset(40).train.targets.tolist()) == {0, 1, 2, 3}


def test_a_class_that_was_appended_to_such_a_dataset_is_drawn():
    labels = torch.where(torch.arange(400) < 360, SHUFFLED % 3, 3)
    assert 3 in task_of(Unlisted(labels)).subset(100).train.targets


def subset_of_stream(stream, count, **options):
    task = Task(model=nn.Linear(5, 4), train=stream, test=Stream(stream.targets), **options)
    return task.without_streams(count, 2).subset(count).train


@pytest.mark.slow
def test_a_sorted_stream_is_read_to_its_end():
    assert subset_of_stream(Stream(lambda: SORTED), 40).targets.bincount().tolist() == [10] * 4


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"collate": lambda items: default_collate(items)},
        {"step": lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1])},
    ],
    ids=["collate", "step"],
)
def test_so_is_one_whose_labels_only_its_batches_show(options):
    subset = subset_of_stream(Stream(lambda: SORTED), 8, **options)
    assert subset.labels(read=True).tolist() == [0, 0, 1, 1, 2, 2, 3, 3]


@pytest.mark.slow
def test_a_stream_that_drifts_is_read_further():
    amounts = torch.linspace(0, 1, 400)[:, None].expand(-1, 4)
    assert subset_of_stream(Stream(lambda: amounts), 40, loss=nn.MSELoss()).targets.max() > 0.8


def test_a_shuffled_stream_is_read_no_further_than_needed():
    stream = Stream(lambda: cycle(SHUFFLED))
    assert subset_of_stream(stream, 40).inputs.equal(INPUTS[:40])
    assert stream.items_read == 40


@pytest.mark.slow
def test_an_endless_stream_is_refused_only_if_it_is_sorted(monkeypatch):
    monkeypatch.setattr(subsets, "_FURTHEST", 300)
    assert len(subset_of_stream(Stream(lambda: repeat(0)), 40)) == 40
    with pytest.raises(UserError, match="sorted by class, so 40 of them do not stand for it: shuffle it"):
        subset_of_stream(Stream(lambda: cycle(SORTED)), 40)


def test_sorted_groups_are_all_kept():
    assert np.bincount(task_of((INPUTS, SHUFFLED), groups=SORTED.numpy()).subset(40).groups).min() >= 8


def test_each_client_keeps_its_share_and_its_classes():
    subset = task_of({"north": (INPUTS, SORTED), "south": (INPUTS[::2], SORTED[::2])}).subset(60)
    assert np.bincount(4 * subset.groups + subset.train.labels()).tolist() == [10] * 4 + [5] * 4


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 40, 399])
@pytest.mark.parametrize("labels", [SHUFFLED, torch.arange(400) % 4])
def test_mixed_data_keep_their_first_samples(labels, count):
    for data in ((INPUTS, labels), Unlisted(labels)):
        subset = task_of(data).subset(count)
        assert subset.train.inputs.equal(INPUTS[:count])


@pytest.mark.slow
@pytest.mark.parametrize("count", [8, 100, 500, 2000])
def test_the_bundled_digits_keep_their_first_samples(count):
    task = load_task("mnist-mini/logistic")
    assert task.subset(count).train.digest == task.train.first(count).digest
    assert task.test_subset(count // 4).test.digest == task.test.first(count // 4).digest


@pytest.mark.slow
def test_a_run_from_before_the_draw_keeps_its_first_samples(tmp_path):
    options = Specification(strategy="single", epochs=1, samples=40, test_samples=40)
    task = replace(task_of((INPUTS, SORTED)), classes=4)
    first = replace(task, train=(INPUTS[:40], SORTED[:40]), test=(INPUTS[:40], SORTED[:40]))
    stored = lab.train(options, task=first, out=tmp_path / "stored")
    as_of_release(stored, "0.6.0")
    assert lab.evaluate(stored, task=task).loss == stored.history[-1]["test_loss"]
    longer = replace(options, epochs=2)
    assert (
        lab.train(longer, task=task, out=stored).history
        == lab.train(longer, task=first, out=tmp_path / "whole").history
    )
