"""Summaries that show whether large tensors differ."""

import pytest
import torch

from manyhands.clusters.processes.means import digests
from manyhands.clusters.processes.means.digests import digest, sketch


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    digests._factors.cache_clear()
    digests._signs.cache_clear()
    monkeypatch.setattr(digests, "PIECE", 256)
    yield
    digests._factors.cache_clear()
    digests._signs.cache_clear()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int8])
def test_a_digest_sees_the_order_and_the_signs(dtype):
    mask = torch.ones(33, 33, dtype=dtype).tril()
    others = [mask.T, mask.flip(0), -mask, mask.flatten().roll(256), mask.flatten().roll(1)]
    assert len({int(digest(tensor)) for tensor in [mask, *others]}) == 6
    assert digest(mask.T.contiguous().T) == digest(mask)


def test_sketches_are_about_as_far_apart_as_their_tensors():
    weights = torch.randn(1000, generator=torch.Generator().manual_seed(0))
    for change in (torch.ones(1000), torch.eye(1000)[999], weights.roll(1) - weights):
        assert 0.5 < sketch(weights + change).dist(sketch(weights)) / change.norm() < 2
    assert not sketch(torch.empty(0)).any()
