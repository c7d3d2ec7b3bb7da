"""The check of a coded mean accepts eden's noise, however the gradients look, and finds wrong means."""

from dataclasses import replace
from math import prod

import numpy as np
import pytest
import torch

from manyhands.clusters.processes.means import mean_check
from manyhands.updates.codes.eden import Eden

pytestmark = pytest.mark.fails_a_trial
SHAPES = ((64, 96), (64,), (200, 32), (3, 5), (16, 8, 3, 3))
GRADIENTS = {
    "normal": torch.randn,
    "heavy tails": lambda shape: torch.empty(shape).cauchy_() ** 3,
    "sparse": lambda shape: torch.randn(shape) * (torch.rand(shape) < 0.02),
    "spikes over noise": lambda shape: 1e-4 * torch.randn(shape) + (torch.rand(shape) < 0.01),
    "unlike rows": lambda shape: (torch.randn(shape).transpose(0, -1) * torch.randn(shape[0]) ** 7).transpose(0, -1),
    "unlike columns": lambda shape: torch.randn(shape) * torch.randn(shape[-1]) ** 7,
    "constant": torch.ones,
    "signs": lambda shape: torch.randn(shape).sign(),
    "tiny": lambda shape: 1e-30 * torch.randn(shape),
    "zeros": torch.zeros,
    "overflow": lambda shape: torch.randn(shape) / 0,
}
FAULTS = {
    "zeros": lambda mean, vectors: 0 * mean,
    "a sum": lambda mean, vectors: 2 * mean,
    "a quarter too small": lambda mean, vectors: 0.75 * mean,
    "shifted": lambda mean, vectors: mean.roll(1),
    "one worker's": lambda mean, vectors: vectors[0],
    "one tensor is lost": lambda mean, vectors: mean * (torch.arange(len(mean)) >= prod(SHAPES[0])),
    "one NaN": lambda mean, vectors: mean.index_fill(0, torch.tensor(5), torch.nan),
    "noise": lambda mean, vectors: mean + 3 * torch.randn_like(mean),
}


def is_accepted(eden, workers, gradient, monkeypatch, fault=lambda mean, vectors: mean, seed=0, shapes=SHAPES):
    """Be the first rank. The sum over the ranks adds what the others' checks have noted."""
    torch.manual_seed(seed)
    vectors = [torch.cat([gradient(shape).flatten() for shape in shapes]) for _ in range(workers)]
    coder = eden.coder(shapes, workers)
    mean = coder.mean_of([replace(coder, worker=rank).encode(vector, seed) for rank, vector in enumerate(vectors)])
    checks, bucket = [mean_check.MeanCheck(None) for _ in vectors], vectors[0].clone()
    monkeypatch.setattr("torch.distributed.get_world_size", lambda group: workers)
    for check, vector in zip(checks, [bucket, *vectors[1:]], strict=True):
        check.note(vector, range(len(shapes)), coder, factor=1)
    of_others = [sum(torch.cat([noted.sample, noted.norms]) for check in checks[1:] for noted in check._buckets)]

    def add_others(own, *_, group):
        if of_others:
            own.add_(of_others.pop())

    monkeypatch.setattr("torch.distributed.all_reduce", add_others)
    bucket.copy_(fault(mean, vectors))
    checks[0].note_mean(bucket)
    return checks[0].conclude()


@pytest.mark.parametrize("gradient", GRADIENTS)
@pytest.mark.parametrize(("eden", "workers"), [(Eden(1), 2), (Eden(4), 2), (Eden(2), 4)], ids=str)
def test_right_means_pass(eden, workers, gradient, monkeypatch):
    assert is_accepted(eden, workers, GRADIENTS[gradient], monkeypatch)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("workers", [2, 4])
def test_wrong_means_fail(workers, fault, monkeypatch):
    assert not is_accepted(Eden(2), workers, torch.randn, monkeypatch, FAULTS[fault])


@pytest.mark.parametrize("shape", [(128, 128), (96, 256), (100, 100)])
@pytest.mark.parametrize("spoiled", [np.s_[:48], np.s_[48:], np.s_[:, :64], np.s_[:, 1::2]], ids=str)
def test_the_sample_covers_the_whole_matrix(shape, spoiled, monkeypatch):
    def negate(mean, vectors):
        mean.view(shape)[spoiled] *= -1
        return mean

    assert not is_accepted(Eden(4), 2, torch.randn, monkeypatch, negate, shapes=(shape,))


def test_a_large_last_row_is_no_fault(monkeypatch):
    """In a language model, it may belong to the token that ends each text."""

    def gradient(shape):
        return torch.cat([torch.randn(shape[0] - 1, shape[1]), 30 * torch.randn(1, shape[1])])

    assert is_accepted(Eden(2), 2, gradient, monkeypatch, shapes=((128, 256),))
