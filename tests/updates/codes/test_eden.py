"""The compression eden against theory, and its compiled code against PyTorch."""

from math import inf, nan, pi

import pytest
import torch
from compressing import Workers, vector
from scipy.linalg import hadamard

from manyhands.updates.codes import eden_coder, eden_codes
from manyhands.updates.compression import COMPRESSIONS
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import without_gradient

each_width = pytest.mark.parametrize("bits", [1, 2, 4])
SQUARED_ERRORS = {1: 1 - 2 / pi, 2: 0.1175, 4: 0.01154}
"""of rounding a standard normal number: Max 1960, Quantizing for minimum distortion, tables I and II"""


@pytest.fixture(autouse=True)
def small_tensors_are_coded(monkeypatch):
    monkeypatch.setattr(eden_coder, "_exact_tensors", lambda shapes: set())
    for cached in ("_pieces", "_gathered_parts"):
        monkeypatch.setattr(eden_coder, cached, getattr(eden_coder, cached).__wrapped__)


def mean_of(bits, *vectors, shapes=None):
    first, *others = Workers(f"eden:{bits}", len(vectors), shapes or [vectors[0].shape]).mean(vectors)
    assert all(other.view(torch.int32).equal(first.view(torch.int32)) for other in others)
    return first


def squared_error(estimate, numbers):
    return float((estimate.double() - numbers).square().sum() / numbers.double().square().sum())


@each_width
@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("scale", [1e-20, 1, 1e25])
def test_the_error_is_that_of_theory_and_falls_with_the_workers(bits, workers, scale):
    numbers = scale * torch.randn(2**16, generator=torch.Generator().manual_seed(0)) ** 3
    variance = SQUARED_ERRORS[bits] / (1 - SQUARED_ERRORS[bits])  # π/2 − 1 for one bit
    assert squared_error(mean_of(bits, *[numbers] * workers), numbers) == pytest.approx(variance / workers, rel=0.05)
    assert COMPRESSIONS.parse(f"eden:{bits}").quality(()) == pytest.approx(1 - variance, abs=1e-3)


@each_width
@pytest.mark.parametrize("block", [vector(1, 128), torch.ones(128), torch.tensor([1, 0.3, *[0.02] * 126])])
def test_errors_cancel_out_even_beside_a_large_number(bits, block):
    """Each copy of the block gets its own rotation."""
    copies = 8000
    estimates = mean_of(bits, block.repeat(copies)).view(copies, -1)
    assert squared_error(estimates.mean(0), block) < 0.001 * SQUARED_ERRORS[bits]


def test_the_transform_is_hadamards():
    assert eden_codes._hadamard(torch.eye(128)).tolist() == hadamard(128).tolist()


@each_width
def test_a_message_has_its_bits_and_a_mean_keeps_only_a_counter(bits):
    workers = Workers(f"eden:{bits}", 2, [(10, 256), (16, 8)])
    workers.mean([vector(seed, 21 * 128) for seed in range(2)])
    assert workers.sent[0][0].nbytes == 4 + 21 * (16 * bits + 2) + 2 * (10 + 256 + 16 + 8)
    assert [kept.numel() for kept in workers.states[0].values()] == [1]


@each_width
@pytest.mark.parametrize("width", [1, 3, 16, 128, 200])
def test_rows_that_no_worker_has_used_stay_zero(bits, width):
    first, second = torch.zeros(2, 300, width)
    first[::7], second[5::11] = 1, -2
    mean = mean_of(bits, first.flatten(), second.flatten(), shapes=[first.shape]).view_as(first)
    assert mean.any(1).equal((first + second).any(1))


def test_a_tensor_counts_as_unused_only_if_it_is_at_all_workers():
    shapes = [(5, 3)] * 4
    first = torch.tensor([-0.0, -0.0, -0.0, 1.0]).repeat_interleave(15)
    second = torch.tensor([-0.0, 0.0, 1.0, 1.0]).repeat_interleave(15)
    assert without_gradient(mean_of(2, first, second, shapes=shapes), shapes) == [True, False, False, False]


def test_a_large_tensor_adds_no_noise_to_its_small_neighbour():
    numbers = torch.cat([torch.full((50,), 1e6), torch.full((50,), 1e-6)])
    assert squared_error(mean_of(2, numbers, shapes=[(50,), (50,)])[50:], numbers[50:]) < 0.2


@each_width
@pytest.mark.parametrize("overflow", [inf, -inf, nan])
def test_all_see_an_overflow_at_one_worker(bits, overflow):
    numbers = torch.zeros(256)
    numbers[200] = overflow
    mean = mean_of(bits, torch.ones(256), numbers, shapes=[(64, 4)])
    assert mean[:128].isfinite().all()
    assert mean[200].isnan()


def test_wrong_bits_and_short_messages_are_refused():
    with pytest.raises(UserError, match="bits must be 1, 2 or 4, not 3"):
        COMPRESSIONS.parse("eden:3")
    coder = Workers("eden", 1).coder()
    with pytest.raises(RuntimeError, match="eden expected"):
        coder.decode(coder.encode(vector(0))[:-1])
