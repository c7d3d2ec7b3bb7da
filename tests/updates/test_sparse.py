import pytest
import torch
from compressing import SIZE, Workers, vector
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from manyhands.updates.chunks import CHUNK
from manyhands.updates.compression import _largest

everywhere_the_same = settings(derandomize=True, deadline=None, max_examples=20)
seeds = st.integers(0, 10**6)


def through(text: str, sent: Tensor) -> Tensor:
    coder = Workers(text, 1, shapes=[(len(sent),)]).coder()
    return coder.decode(coder.encode(sent))


@everywhere_the_same
@given(seeds, st.data())
def test_top_k_sends_the_largest_numbers(seed: int, data: st.DataObject) -> None:
    sent = vector(seed)
    k = data.draw(st.integers(1, SIZE))
    arrived = through(f"top-k:{k}", sent)
    kept = arrived != 0
    assert torch.equal(arrived[kept], sent[kept])
    assert kept.sum() == min(k, int((sent != 0).sum()))
    assert sent[~kept].abs().max() <= sent[kept].abs().min() if not kept.all() else True


@everywhere_the_same
@given(seeds, st.data())
def test_random_k_sends_k_numbers(seed: int, data: st.DataObject) -> None:
    sent = vector(seed).abs() + 1
    k = data.draw(st.integers(1, SIZE))
    arrived = through(f"random-k:{k}", sent)
    kept = arrived != 0
    assert torch.equal(arrived[kept], sent[kept])
    assert kept.sum() == k


def test_random_k_chooses_all_positions_equally_often() -> None:
    """Each of 83 places is drawn 200 · 20 / 83 = 48 times, plus or minus five standard deviations of 6."""
    workers, drawn = Workers("random-k:20", 1, shapes=[(83,)]), torch.zeros(83)
    for _ in range(200):
        drawn += workers.coder().decode(workers.coder().encode(torch.ones(83), feedback=False))
    assert drawn.sum() == 200 * 20
    assert (drawn - 48).abs().max() <= 30


@pytest.mark.parametrize(
    ("k", "size", "entries"),
    [("3", 10, 3), ("3", 2, 2), ("0.3", 10, 3), ("0.001", 10, 1), ("1.0", 10, 10), ("1", 10, 1), ("0.5", 0, 0)],
)
def test_k_is_a_number_or_a_share(k: str, size: int, entries: int) -> None:
    """At least one number is sent, and all if a vector has fewer than k."""
    assert int((through(f"top-k:{k}", torch.ones(size)) != 0).sum()) == entries
    assert int((through(f"random-k:{k}", torch.ones(size)) != 0).sum()) == entries


def test_the_mean_of_random_k_uses_the_same_positions_on_all_workers() -> None:
    workers, vectors = Workers("random-k:9", 3), [vector(seed).abs() + 1 for seed in range(3)]
    first = workers.mean(vectors)[0]
    assert [[tensor.nbytes for tensor in sent] for sent in workers.sent] == [[4 * 9]] * 3
    kept = first != 0
    assert kept.sum() == 9
    assert torch.allclose(first[kept], torch.stack(vectors).mean(0)[kept])
    second = workers.mean(vectors)[0]
    assert not torch.equal(second != 0, kept)


def test_the_mean_of_top_k_gathers_all_messages() -> None:
    workers, vectors = Workers("top-k:9", 3), [vector(seed) for seed in range(3)]
    mean = workers.mean(vectors)[0]
    assert [[tensor.nbytes for tensor in sent] for sent in workers.sent] == [[8 * 9]] * 3
    assert torch.allclose(mean, torch.stack([through("top-k:9", each) for each in vectors]).mean(0))


@pytest.mark.slow
@pytest.mark.parametrize("share", [1e-5, 0.01, 0.12, 0.5])
@pytest.mark.parametrize("equal", [False, True])
@pytest.mark.parametrize("damaged", [False, True])
def test_a_long_vector_sends_the_same_numbers_as_if_all_were_sorted(share: float, equal: bool, damaged: bool) -> None:
    """Of equal numbers, it takes the first."""
    magnitudes = vector(3, 2 * CHUNK + 5).abs()
    if equal:
        magnitudes = magnitudes.round()
    if damaged:
        magnitudes[7] = torch.nan
    count = round(share * len(magnitudes))
    expected = magnitudes.sort(descending=True, stable=True).indices[:count]
    signs = torch.arange(len(magnitudes)) % 2 * 2 - 1
    assert torch.equal(_largest(signs * magnitudes, count), expected.sort().values)


@pytest.mark.parametrize("count", [3, 4, 6])
def test_a_long_vector_of_few_numbers_fills_its_message_with_the_first_zeros(count: int) -> None:
    sent = torch.zeros(CHUNK + 5)
    sent[[1, 9, 11, CHUNK + 4]] = torch.tensor([1e-45, -2.0, 3.0, 1.0])
    assert _largest(sent, count).tolist() == sorted([11, 9, CHUNK + 4, 1, 0, 2][:count])


def test_top_k_keeps_positions_beyond_int32(monkeypatch: pytest.MonkeyPatch) -> None:
    """The vector repeats one number, so that it takes no memory."""
    size, places = 2**32 + 8, torch.tensor([5, 2**31 + 1, 2**32 + 3])
    monkeypatch.setattr("manyhands.updates.compression._largest", lambda vector, count: places)
    coder = Workers("top-k:3", 1, shapes=[(size,)]).coder()
    payload = coder.encode(torch.tensor([1.5]).expand(size), feedback=False)
    assert payload.nbytes == 3 * 12
    for place in places.tolist():
        assert coder.reader(payload, size).read(slice(place - 1, place + 2)).tolist() == [0, 1.5, 0]
