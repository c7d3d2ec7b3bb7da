"""Top-k in blocks of a layer's matrix, and of its frequencies."""

import numpy as np
import pytest
import torch
from scipy.fft import dctn, idctn

from manyhands.strategies import parse_strategy
from manyhands.updates.compression import COMPRESSIONS, Coder
from manyhands.utils.errors import UserError

SHAPES = ((70, 130), (5,), (3, 2, 2))
SIZE = 70 * 130 + 5 + 12


def sent(text: str) -> tuple[torch.Tensor, torch.Tensor]:
    """A vector, and what arrives of it."""
    vector = torch.randn(SIZE, generator=torch.Generator().manual_seed(0))
    coder = Coder(COMPRESSIONS.parse(text), SHAPES, {}, "update", seed=0, rank=0)
    return vector, coder.decode(coder.encode(vector, feedback=False))


def blocks(matrix: torch.Tensor) -> list[torch.Tensor]:
    return [part for rows in matrix.split(64) for part in rows.split(64, dim=1)]


def test_the_largest_numbers_of_each_block_arrive() -> None:
    vector, arrived = sent("block-top-k:50")
    pairs = zip(blocks(vector[:9100].view(70, 130)), blocks(arrived[:9100].view(70, 130)), strict=True)
    for block, found in pairs:
        limit = block.abs().flatten().sort(descending=True).values[:50][-1]
        assert torch.equal(found, torch.where(block.abs() >= limit, block, 0))
    assert torch.equal(arrived[9100:], vector[9100:])  # smaller than 50 numbers


def test_the_strongest_frequencies_of_each_block_arrive() -> None:
    vector, arrived = sent("block-top-k:50,dct=true")
    block, found = (blocks(each[:9100].view(70, 130))[0].double().numpy() for each in (vector, arrived))
    waves = dctn(block, norm="ortho")
    limit = np.sort(np.abs(waves).flatten())[-50]
    np.testing.assert_allclose(found, idctn(np.where(np.abs(waves) >= limit, waves, 0), norm="ortho"), atol=1e-5)


def test_two_bits_keep_the_sign_and_whether_a_number_is_large() -> None:
    vector, arrived = sent("block-top-k:50,2")
    block, found = (blocks(each[:9100].view(70, 130))[0].flatten() for each in (vector, arrived))
    chosen = found != 0
    assert int(chosen.sum()) == 50
    assert torch.equal(found[chosen].sign(), block[chosen].sign())
    small, large = sorted(set(found.abs().tolist()) - {0.0})
    middle = float(block[chosen].abs().mean())
    assert small < middle < large
    assert torch.equal(found[chosen].abs() == large, block[chosen].abs() > middle)
    assert float(found.abs().sum()) == pytest.approx(float(block[chosen].abs().sum()), rel=1e-5)


@pytest.mark.parametrize("text", ["block-top-k:0.3", "block-top-k:0.3,2", "block-top-k:0.3,dct=true"])
def test_the_mean_over_senders_divides_by_those_who_sent_a_number(text: str) -> None:
    compression, transformed = COMPRESSIONS.parse(text), "dct" in text
    coder = Coder(compression, ((128, 64),), {}, "update", seed=0, rank=0)
    vectors = torch.randn(5, 128 * 64, generator=torch.Generator().manual_seed(0))
    payloads = [coder.encode(vector, feedback=False) for vector in vectors]

    def numbers(vector: torch.Tensor) -> np.ndarray:
        both = vector.view(2, 64, 64).double().numpy()
        return np.asarray(dctn(both, axes=(1, 2), norm="ortho")) if transformed else both

    each = np.ma.masked_inside([numbers(coder.decode(payload)) for payload in payloads], -1e-3, 1e-3)
    assert set(each.count(axis=0).flatten()) == {0, 1, 2, 3, 4, 5}
    found = numbers(compression.mean_of_senders(payloads, coder.stream))
    np.testing.assert_allclose(found, each.mean(axis=0).filled(0), atol=1e-5)


@pytest.mark.parametrize("strategy", ["demo", "sparse-loco"])
def test_the_mean_over_senders_refuses_other_compressions(strategy: str) -> None:
    with pytest.raises(UserError, match="senders needs the compression block-top-k or none, not int8"):
        parse_strategy(f"{strategy}:mean_over=senders,compression=int8")
