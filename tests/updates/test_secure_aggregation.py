"""Secure aggregation: masks hide every reply, but not the sum."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from manyhands.clusters.simulated.meta_tensors import as_meta
from manyhands.updates.privacy import Reply, SecureAggregation

repeatable = settings(derandomize=True, deadline=None, max_examples=40)


def replies(seed: int, clients: int, size: int = 12, scale: float = 1.0) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [scale * torch.randn(size, generator=generator) for _ in range(clients)]


def hidden(masks: SecureAggregation, vectors: list[Tensor], weights: list[float]) -> list[Tensor]:
    return [
        masks.mask(rank, vector.split([5, len(vector) - 5]), weight)
        for rank, vector, weight in zip(masks.clients, vectors, weights, strict=True)
    ]


def revealed(masks: SecureAggregation, sent: list[Tensor], sizes: list[int], missing: int = 0) -> tuple[Tensor, ...]:
    """What the server learns if the last clients are missing."""
    present = masks.clients[: len(masks.clients) - missing]
    others = torch.tensor(present)
    found = [Reply(rank, own, masks.secrets(rank, others)) for rank, own in zip(present, sent, strict=False)]
    return SecureAggregation.unmask(found, sizes)


def mean_of(vectors: list[Tensor], weights: list[float]) -> Tensor:
    weighted = [vector.double() * weight for vector, weight in zip(vectors, weights, strict=True)]
    return sum(weighted, torch.zeros(len(vectors[0])).double()) / sum(weights)


@pytest.mark.slow
@repeatable
@given(
    seed=st.integers(0, 10**6),
    weights=st.lists(st.integers(1, 60_000).map(float), min_size=2, max_size=9),
    scale=st.sampled_from([1e-3, 1.0, 100.0]),
)
def test_the_masks_cancel(seed: int, weights: list[float], scale: float) -> None:
    clients = tuple(range(3, 3 + len(weights)))
    vectors = replies(seed, len(weights), scale=scale)
    masks = SecureAggregation(seed, 4, clients)
    parts = revealed(masks, hidden(masks, vectors, weights), [5, 7])
    assert [part.dtype for part in parts] == [torch.float32] * 2
    assert [len(part) for part in parts] == [5, 7]
    expected = mean_of(vectors, weights)
    assert float((torch.cat(list(parts)).double() - expected).norm() / expected.norm()) <= 1e-6


@pytest.mark.parametrize("missing", [0, 1, 3])
def test_the_mean_is_that_of_the_clients_that_have_replied(missing: int) -> None:
    masks, vectors, weights = SecureAggregation(1, 0, (0, 1, 2, 5, 7)), replies(2, 5), [3.0, 1.0, 2.0, 5.0, 4.0]
    (found,) = revealed(masks, hidden(masks, vectors, weights), [12], missing)
    left = 5 - missing
    torch.testing.assert_close(found.double(), mean_of(vectors[:left], weights[:left]), rtol=0, atol=1e-6)


def test_masked_replies_look_random() -> None:
    """Each of the 64 bits is set in half of the numbers, whatever the reply."""
    masks, zeros = SecureAggregation(7, 0, (0, 1, 2)), torch.zeros(20_000)
    for rank in masks.clients:
        sent = masks.mask(rank, [zeros], 1.0)
        for bit in range(64):
            assert float(((sent >> bit) & 1).double().mean()) == pytest.approx(0.5, abs=0.02)
    one, other = masks.mask(0, [zeros], 1.0), masks.mask(0, [zeros + 1], 1.0)
    assert torch.equal(other[:-1] - one[:-1], torch.full((20_000,), 2**32))  # anyone with the seed could see this


def test_a_late_reply_stays_hidden() -> None:
    """The server learns all masks that its client shares with others, but not its own."""
    masks = SecureAggregation(7, 0, (0, 1, 2))
    late = masks.mask(2, [torch.zeros(20_000)], 1.0)
    for rank in (0, 1):
        _, (other, seed) = masks.secrets(rank, torch.tensor([0, 1])).tolist()
        assert other == 2
        shared = np.random.default_rng(seed).integers(2**64, size=len(late), dtype=np.uint64).view(np.int64)
        late += torch.from_numpy(shared)
    for bit in range(64):
        assert float(((late >> bit) & 1).double().mean()) == pytest.approx(0.5, abs=0.02)


def test_each_round_seed_and_pair_has_its_own_masks() -> None:
    def mask(seed: int, number: int, other: int) -> tuple[int, ...]:
        return tuple(SecureAggregation(seed, number, (0, other)).mask(0, [torch.zeros(5)], 1.0).tolist())

    keys = [(1, 0, 1), (1, 1, 1), (2, 0, 1), (1, 0, 2)]
    assert len({mask(*key) for key in keys}) == len(keys)
    assert mask(1, 0, 1) == mask(1, 0, 1)


@pytest.mark.parametrize("wild", [float("inf"), -float("inf"), float("nan"), 1e30])
def test_extreme_numbers_only_affect_their_own_coordinate(wild: float) -> None:
    """They are limited to the range, so that the sum cannot overflow."""
    vectors = replies(3, 4)
    vectors[1][2] = wild
    masks = SecureAggregation(1, 0, (0, 1, 2, 3))
    (found,) = revealed(masks, hidden(masks, vectors, [5.0] * 4), [12])
    clean = [vector.clone() for vector in vectors]
    clean[1][2] = 0.0
    others = torch.arange(12) != 2
    assert torch.allclose(found[others].double(), mean_of(clean, [5.0] * 4)[others], rtol=1e-6)
    assert found[2].isfinite()
    assert wild != wild or abs(float(found[2])) <= 1 or float(found[2].sign()) == (1 if wild > 0 else -1)


def test_clients_learn_who_takes_part() -> None:
    masks = SecureAggregation(9, 3, (1, 4, 6))
    assert masks.participants().dtype == torch.int64
    assert SecureAggregation.of(masks.participants(), 9, 3) == masks


@pytest.mark.parametrize("valueless", [lambda like: like.to("meta"), as_meta], ids=["torch", "dry run"])
def test_masked_meta_tensors_have_the_same_length(valueless: object) -> None:
    assert callable(valueless)
    masks, vectors = SecureAggregation(1, 0, (0, 1, 2)), replies(1, 3)
    real = hidden(masks, vectors, [1.0] * 3)
    empty = [masks.mask(rank, [valueless(part) for part in vectors[rank].split([5, 7])], 1.0) for rank in range(3)]
    assert all(sent.is_meta for sent in empty)
    assert [(sent.shape, sent.dtype, sent.nbytes) for sent in empty] == [
        (sent.shape, sent.dtype, sent.nbytes) for sent in real
    ]
    parts = revealed(masks, empty, [5, 7])
    assert [(part.shape, part.dtype, part.is_meta) for part in parts] == [
        ((5,), torch.float32, True),
        ((7,), torch.float32, True),
    ]
