"""A tiny task, and what the tests of unusual programs ask of its runs."""

import torch
from torch import nn

import manyhands as mh
from earlier import as_of_release
from manyhands.runs.folder import RunFolder

X = torch.randn(160, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long() + (X[:, 1] > 0).long()
SPLIT = 96


def network(outputs=3):
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, outputs))


def task(model=network, targets=Y, **fields):
    return mh.Task(model=model, train=(X[:SPLIT], targets[:SPLIT]), test=(X[SPLIT:], targets[SPLIT:]), **fields)


def specify(**options):
    length = {} if "rounds" in options else {"epochs": 2}
    return mh.Specification(**{"workers": 2, "batch_size": 16, "kernels": "torch", **length} | options)


def weights_of(run):
    return RunFolder(run.folder).read_model()


def assert_same_weights(run, other):
    torch.testing.assert_close(weights_of(run), weights_of(other))


def as_of_an_earlier_release(runs):
    """Return the runs, with the records of 0.6.0, which have no digest of their code."""
    for run in runs:
        as_of_release(run.folder, "0.6.0")
    return runs
