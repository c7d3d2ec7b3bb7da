from itertools import pairwise
from math import ceil

import pytest
import torch
from compressing import Workers, distance, vector
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from manyhands.nodes.message import VERSION
from manyhands.updates.compression import COMPRESSIONS
from manyhands.updates.quantisation import QSGD, Int8, as_bytes, as_floats, pack, padded, unpack

everywhere_the_same = settings(derandomize=True, deadline=None, max_examples=20)
sizes = st.integers(1, 700)
seeds = st.integers(0, 10**6)


def through(text: str, sent: Tensor, *, feedback: bool = False) -> Tensor:
    """The vector after encoding and decoding."""
    coder = Workers(text, 1, shapes=[(len(sent),)]).coder()
    return coder.decode(coder.encode(sent, feedback=feedback))


def buckets(sent: Tensor, size: int) -> list[Tensor]:
    return list(sent.split(size))


@everywhere_the_same
@given(seeds, sizes)
def test_bf16_rounds_to_the_nearest_number(seed: int, size: int) -> None:
    sent = vector(seed, size)
    assert ((through("bf16", sent) - sent).abs() <= 2**-8 * sent.abs()).all()


@everywhere_the_same
@given(seeds, sizes, st.sampled_from([3, 64, 512]))
def test_the_error_of_int8_is_below_the_scale_of_the_bucket(seed: int, size: int, bucket: int) -> None:
    sent = vector(seed, size)
    for arrived, bound in zip(buckets(through(f"int8:{bucket}", sent), bucket), buckets(sent, bucket), strict=True):
        scale = bound.abs().max() / 127
        assert (arrived - bound).abs().max() <= 1.0001 * scale


@pytest.mark.slow
@everywhere_the_same
@given(seeds, sizes, st.sampled_from([3, 512]))
def test_e3m0_sends_the_nearest_power_of_two(seed: int, size: int, bucket: int) -> None:
    sent = vector(seed, size)
    for arrived, wanted in zip(buckets(through(f"e3m0:{bucket}", sent), bucket), buckets(sent, bucket), strict=True):
        powers = wanted.abs().max() * torch.tensor([0.0, *(0.5**e for e in range(7))])
        numbers = torch.cat([powers, -powers])
        nearest = (wanted[:, None] - numbers).abs().min(1).values
        assert torch.allclose((arrived - wanted).abs(), nearest, rtol=1e-5, atol=1e-7 * float(powers.max()))


@pytest.mark.slow
@everywhere_the_same
@given(seeds, sizes, st.sampled_from([1, 7, 200]), st.sampled_from([16, 512]))
def test_the_error_of_qsgd_is_below_a_level_and_signs_are_right(seed: int, size: int, levels: int, bucket: int) -> None:
    sent = vector(seed, size)
    decoded = through(f"qsgd:{levels},{bucket}", sent)
    for arrived, bound in zip(buckets(decoded, bucket), buckets(sent, bucket), strict=True):
        assert (arrived - bound).abs().max() <= 1.0001 * bound.norm() / levels
    assert (decoded * sent >= 0).all()


@pytest.mark.slow
@pytest.mark.parametrize("text", ["int8", "int8:50", "qsgd:1", "qsgd:7", "qsgd:300,64"])
def test_random_rounding_is_unbiased(text: str) -> None:
    """The mean of many messages is within five standard errors of the vector, in each coordinate.

    A number between two levels that are ``step`` apart is rounded up with a probability p of the way it has come, which
    gives it the variance step² p (1 - p).
    """
    times, sent, workers = 500, vector(7, 200), Workers(text, 1, shapes=[(200,)])
    compression = COMPRESSIONS.parse(text)
    assert isinstance(compression, Int8 | QSGD)
    steps = [
        torch.full_like(
            part, float(part.abs().max() / 127 if isinstance(compression, Int8) else part.norm() / compression.levels)
        )
        for part in sent.split(compression.bucket)
    ]
    step = torch.cat(steps)
    p = (sent / step).frac().abs()
    draws = torch.stack([workers.coder().decode(workers.coder().encode(sent, feedback=False)) for _ in range(times)])
    assert ((draws.mean(0) - sent).abs() <= step * (5 * (p * (1 - p) / times).sqrt() + 10 / times)).all()
    assert torch.allclose(draws.var(0).sum(), (step**2 * p * (1 - p)).sum(), rtol=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("text", ["qsgd:1", "qsgd:7", "qsgd:7,16", "qsgd:127", "qsgd:40,1000"])
def test_the_variance_of_qsgd_is_below_the_papers_bound(text: str) -> None:
    """E‖Q(v) - v‖² ≤ ω ‖v‖² without feedback; with feedback, the error is smaller than the vector."""
    compression = COMPRESSIONS.parse(text)
    assert isinstance(compression, QSGD)
    for seed in range(3):
        sent, workers = vector(seed, 3000), Workers(text, 1, shapes=[(3000,)])
        ratios, damped = [], []
        for _ in range(50):
            ratios.append(distance(workers.coder().decode(workers.coder().encode(sent, feedback=False)), sent) ** 2)
            workers.states[0].pop("update/residual", None)
            damped.append(distance(workers.coder().decode(workers.coder().encode(sent)), sent) ** 2)
        assert sum(ratios) / 50 <= compression.variance
        assert sum(damped) / 50 <= 1.05 * (1 - 1 / (1 + compression.variance))


@pytest.mark.slow
def test_random_rounding_in_chunks_has_the_mean_and_variance_of_independent_draws(monkeypatch) -> None:
    """All chunks have the same numbers, so the error of their sum would grow if they were rounded alike."""
    monkeypatch.setattr("manyhands.updates.chunks.CHUNK", 8)
    sent, workers = torch.tensor([127, 0.5, 0.3, 0.9, -0.5, 0.1, 0.5, 0.7]).repeat(4), Workers("int8:8", 1, [(32,)])
    draws = torch.stack([workers.coder().decode(workers.coder().encode(sent, feedback=False)) for _ in range(200)])
    up = sent - sent.floor()
    assert ((draws.mean(0) - sent).abs() <= 4 * (up * (1 - up) / 200).sqrt()).all()
    assert float(draws.sum(1).var()) == pytest.approx(float((up * (1 - up)).sum()), rel=0.3)


@pytest.mark.parametrize("text", ["e3m0:3", "int8:5", "qsgd:7,16"])
def test_a_message_does_not_depend_on_the_chunks_of_its_reader(text: str, monkeypatch) -> None:
    """A site's GPU encodes a whole vector, and the server's processor decodes chunks."""
    coder = Workers(text, 1).coder()
    payload = coder.encode(vector(1))
    whole = coder.decode(payload)
    monkeypatch.setattr("manyhands.updates.chunks.CHUNK", 8)
    assert torch.equal(coder.decode(payload), whole)


def test_bf16_sends_a_vector_that_has_this_type_already() -> None:
    assert through("bf16", torch.ones(3, dtype=torch.bfloat16), feedback=True).tolist() == [1, 1, 1]


@pytest.mark.parametrize(
    ("text", "numbers", "message"),
    [
        ("bf16", [1, -2], "803f00c0"),
        ("int8", [127, -2, 3], "0000803f7ffe03"),
        ("e3m0", [1, -0.5, 0.25], "0000803fe7050000"),
        ("qsgd:4", [0, -2, 0], "0000004000000500"),
        ("sign", [1, -1, 1], "0000803f05"),
        ("top-k:1", [1, -2, 0], "01000000000000c0"),
    ],
)
def test_messages_keep_their_bytes_within_a_protocol(text: str, numbers: list[float], message: str) -> None:
    """If they change, raise the protocol, or nodes with different commits would misread each other."""
    coder = Workers(text, 1, shapes=[(len(numbers),)]).coder()
    payload = coder.encode(torch.tensor(numbers, dtype=torch.float32), feedback=False)
    assert as_bytes(payload).numpy().tobytes().hex() == message
    assert VERSION.endswith("(protocol 3)")


def test_qsgd_with_feedback_is_damped() -> None:
    sent = torch.tensor([3.0, -4.0])
    assert torch.allclose(through("qsgd:5,2", sent), sent)
    assert torch.allclose(through("qsgd:5,2", sent, feedback=True), sent / (1 + 2 / 25))


@everywhere_the_same
@given(seeds, sizes)
def test_sign_sends_signs_and_the_mean_magnitude(seed: int, size: int) -> None:
    sent = vector(seed, size)
    expected = torch.where(sent >= 0, 1.0, -1.0) * sent.abs().mean()
    assert torch.allclose(through("sign", sent), expected, rtol=1e-5)


@everywhere_the_same
@given(seeds, sizes)
def test_the_error_of_sign_agrees_with_the_paper(seed: int, size: int) -> None:
    """‖C(v) - v‖² = (1 - ‖v‖₁² / (n ‖v‖₂²)) ‖v‖²: less than the vector (Karimireddy et al. 2019)."""
    sent = vector(seed, size) + 1e-3
    density = float(sent.abs().sum() ** 2 / (size * sent.norm() ** 2))
    assert distance(through("sign", sent), sent) ** 2 == pytest.approx(1 - density, abs=1e-5)


@pytest.mark.parametrize("text", ["bf16", "int8", "e3m0", "qsgd:7", "sign"])
def test_zeros_stay_zeros(text: str) -> None:
    assert torch.equal(through(text, torch.zeros(600)).abs(), torch.zeros(600))


@pytest.mark.parametrize("text", ["int8", "qsgd:127", "int8:7"])
def test_levels_are_exact(text: str) -> None:
    """This applies to a number that is alone in its bucket, and to the largest of each bucket of int8."""
    alone = torch.zeros(600)
    alone[[3, 599]] = torch.tensor([-2.5, 1e-6])
    assert torch.allclose(through(text, alone), alone, rtol=1e-5, atol=0)


@pytest.mark.parametrize("text", ["bf16", "int8", "qsgd:7", "sign", "top-k:2", "powersgd:1"])
@pytest.mark.parametrize("wrong", [float("nan"), float("inf")])
def test_nan_and_infinity_stay_not_finite(text: str, wrong: float) -> None:
    """So a diverging training still raises an error."""
    sent = vector(1, 64)
    sent[5] = wrong
    coder = Workers(text, 1, shapes=[(8, 8)]).coder()
    assert not coder.decode(coder.encode(sent)).isfinite().all()


@everywhere_the_same
@given(st.data(), st.integers(1, 16))
def test_packed_numbers_can_be_unpacked(data: st.DataObject, width: int) -> None:
    numbers = torch.tensor(data.draw(st.lists(st.integers(0, 2**width - 1), max_size=40)), dtype=torch.int32)
    packed = pack(numbers, width)
    assert (packed.dtype, packed.shape) == (torch.uint8, (width * ceil(len(numbers) / 8),))
    assert unpack(packed, len(numbers), width).tolist() == numbers.tolist()


def test_the_bits_of_a_byte_belong_to_distant_numbers() -> None:
    """The lowest bits of the numbers 0 to 15 come first: of 0, 2, 4, …, then of 1, 3, 5, …; then the second bits."""
    assert pack(torch.tensor([0, 1] * 8), 1).tolist() == [0b00000000, 0b11111111]
    assert pack(torch.tensor([2] + [0] * 15), 2).tolist() == [0, 0, 1, 0]


@everywhere_the_same
@given(st.lists(st.floats(width=32, allow_nan=False), max_size=9), st.integers(0, 9))
def test_floats_need_not_be_aligned(numbers: list[float], before: int) -> None:
    """The bytes need not start at a multiple of four."""
    payload = as_bytes(torch.zeros(before, dtype=torch.int8), torch.tensor(numbers))
    assert len(payload) == before + 4 * len(numbers)
    assert as_floats(payload[before:]).tolist() == numbers


@everywhere_the_same
@given(st.integers(0, 30), st.integers(1, 12))
def test_padding_extends_to_the_next_multiple(size: int, multiple: int) -> None:
    vector = padded(torch.ones(size), multiple)
    assert len(vector) == ceil(size / multiple) * multiple
    assert vector.tolist() == [1.0] * size + [0.0] * (len(vector) - size)


@pytest.mark.parametrize(("levels", "sent", "coded"), [(1, 2.06, 0.45), (7, 4.06, 1.5), (127, 8.06, 6.1)])
def test_the_documented_bits_per_number_of_qsgd(levels: int, sent: float, coded: float) -> None:
    """What is sent, and what the paper's Elias code would make of it: the better of its two ways."""
    size, compression = 2**15, QSGD(levels)
    stream = Workers(str(compression), 1, [(size,)]).coder().stream
    payload = compression.encode(torch.randn(size, generator=torch.Generator().manual_seed(0)), stream)
    codes = unpack(payload[4 * size // 512 :], size, compression.width).int() - levels
    sparse = dense = 32 * size // 512  # the norms
    for bucket in codes.view(-1, 512).tolist():
        places = [place for place, level in enumerate(bucket) if level]
        gaps = [after - before for before, after in pairwise([-1, *places])]
        sparse += sum(elias(gap) + 1 + elias(abs(bucket[place])) for gap, place in zip(gaps, places, strict=True))
        dense += sum(elias(abs(level) + 1) + (level != 0) for level in bucket)
    assert 8 * payload.nbytes / size == pytest.approx(sent, abs=0.005)
    assert min(sparse, dense) / size == pytest.approx(coded, rel=0.04)


def elias(number: int) -> int:
    """The bits of a whole number from 1 on in Elias' recursive code."""
    return 1 if number == 1 else number.bit_length() + elias(number.bit_length() - 1)
