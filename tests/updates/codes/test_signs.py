"""The code of streaming-sgd, in PyTorch and compiled."""

from math import inf, nan

import pytest
import torch

from manyhands.updates.codes import signs
from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode
from manyhands.updates.codes.signs import code_bytes, decode, encode, exchange_progress


def progress(size, seed=0):
    """Magnitudes that differ from block to block, with scattered zeros in the second and all zeros in the fourth."""
    generator = torch.Generator().manual_seed(seed)
    numbers = torch.randn(size, generator=generator) * 10.0 ** -(torch.arange(size) // 256 % 5)
    numbers[256:512:3] = numbers[768:1024] = numbers[1024:1100] = 0
    return numbers


def test_a_block_sends_its_signs_and_one_and_a_half_times_its_mean_magnitude():
    numbers = torch.tensor([1.0, -3.0]).repeat(128)
    assert len(encode(numbers)) == 34
    assert decode(encode(numbers), 256).equal(3 * numbers.sign())


def test_a_block_with_zeros_sends_its_larger_half_and_keeps_the_zeros():
    numbers, expected = torch.zeros(256), torch.zeros(256)
    numbers[[5, 130, 255]], expected[[130, 255]] = torch.tensor([2.0, -1.0, 3.0]), torch.tensor([-3.0, 3.0])
    assert decode(encode(numbers), 256).equal(expected)


@pytest.mark.parametrize("size", [1, 200, 256, 3001])
def test_what_is_left_unsent_vanishes(size):
    wanted, received = progress(size), torch.zeros(size)
    for _ in range(150):
        received += decode(encode(wanted - received), size)
    assert not received[wanted == 0].any()
    torch.testing.assert_close(received, wanted, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("value", [nan, inf, -inf, 3e38])
def test_a_block_that_is_not_finite_sends_nothing(value):
    numbers = torch.ones(512)
    numbers[300] = value
    assert decode(encode(numbers), 512).tolist() == [1.5] * 256 + [0] * 256


@pytest.mark.parametrize("size", [1, 129, 256, 1500, 70_001])
@pytest.mark.parametrize("rate", [1, 1.3])
def test_the_compiled_code_has_the_bits_of_pytorch(size, rate, monkeypatch):
    if not signs.code_kernels(torch.empty(0)).has_kernels():
        pytest.skip("needs the kernels")

    def exchange(*ends):
        shared = torch.randn(size, generator=torch.Generator().manual_seed(9))
        own, codes = shared + progress(size), torch.empty(2, code_bytes(size), dtype=torch.uint8)
        own[1300:1301] = inf
        earlier, others = encode(progress(size) / 2), [encode(progress(size, seed)) for seed in (1, 2)]
        arrived = ArrivedCodes(codes[0], [others[0], codes[0], others[1]], [0.3, 1 / 3, 0.77])
        exchange_progress(own.tensor_split(ends), shared, None, LeavingCode(codes[0], [earlier, earlier], rate))
        exchange_progress(own.tensor_split(ends), shared, arrived, LeavingCode(codes[1], [earlier], rate))
        exchange_progress(own.tensor_split(ends), shared, arrived, None)
        return codes, own, shared

    compiled = exchange(0, 3, 3, 512, 700, 701)
    monkeypatch.setattr("manyhands.updates.compiled.is_plain", lambda tensor: False)
    torch.testing.assert_close(compiled, exchange(), rtol=0, atol=0)


@pytest.mark.parametrize("is_compiled", [False, True])
def test_weights_without_progress_keep_their_bits(is_compiled, monkeypatch):
    monkeypatch.setattr("manyhands.updates.compiled.is_plain", lambda tensor: is_compiled)
    first, changes = torch.tensor([-0.0, 0.0]).repeat(256), torch.zeros(512)
    changes[3] = 1
    own, shared, codes = first.clone(), first.clone(), [encode(torch.zeros(512)), encode(changes)]
    exchange_progress([own], shared, ArrivedCodes(codes[0], codes, [0.5, 0.5]), None)
    first[3] = 0.75
    assert own.view(torch.int32).equal(first.view(torch.int32))
    assert shared.view(torch.int32).equal(first.view(torch.int32))
