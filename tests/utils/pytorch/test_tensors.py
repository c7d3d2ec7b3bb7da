"""The negative zeros that mark tensors without a gradient, and the comparison of bits."""

import pytest
import torch

from manyhands.optim.loss_scaling import is_skipped, skipped
from manyhands.utils.pytorch.tensors import mark_unused, same_bits, without_gradient


@pytest.fixture(autouse=True)
def fills_lose_the_sign_of_zero(monkeypatch):
    """As on MPS with torch 2.11."""
    fill, full_like = torch.Tensor.fill_, torch.full_like
    monkeypatch.setattr(torch.Tensor, "fill_", lambda tensor, value: fill(tensor, value + 0))
    monkeypatch.setattr(torch, "full_like", lambda tensor, value: full_like(tensor, value + 0))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16], ids=str)
def test_a_tensor_to_which_nothing_is_added_has_no_gradient(dtype):
    gradient = mark_unused(torch.full((5,), torch.nan, dtype=dtype))
    gradient[:2] += 0.0
    assert without_gradient(gradient, [(2,), (3,)]) == [False, True]


def test_a_gradient_that_has_overflowed_is_recognised():
    assert is_skipped(skipped(torch.full((3,), torch.inf)))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("layout", [torch.clone, lambda t: t.to(memory_format=torch.channels_last), lambda t: t.mT])
def test_same_bits_sees_the_last_number_in_any_layout(dtype, layout):
    numbers = torch.arange(120, dtype=dtype).view(2, 3, 4, 5)
    numbers[0, 0, 0, 0] = torch.nan
    one, other = layout(numbers.clone()), layout(numbers.clone())
    assert same_bits(one, other)
    assert same_bits(one, other.contiguous())
    other[-1, -1, -1, -1] = 0
    assert not same_bits(one, other)
