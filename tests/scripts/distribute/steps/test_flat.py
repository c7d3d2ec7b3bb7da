"""A FlatVector acts like the concatenation of its tensors' memory."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from manyhands.scripts.distribute.steps import flat
from manyhands.scripts.distribute.steps.flat import FlatVector, VectorWindow, memory_order

TYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64]
FORMS = {
    "scalar": (1, lambda numbers: numbers[0]),
    "empty": (0, lambda numbers: numbers.view(0, 3)),
    "matrix": (6, lambda numbers: numbers.view(2, 3)),
    "transposed": (6, lambda numbers: numbers.view(2, 3).t()),
    "channels last": (24, lambda numbers: numbers.view(2, 2, 2, 3).permute(0, 3, 1, 2)),
    "columns": (6, lambda numbers: numbers.view(3, 2).repeat(1, 2)[:, :2]),
    "every other": (3, lambda numbers: numbers.repeat_interleave(2)[::2]),
}


def tensors_of(vector, kinds):
    parts = vector.split([FORMS[form][0] for form, _ in kinds])
    return [FORMS[form][1](part.to(dtype, copy=True)) for part, (form, dtype) in zip(parts, kinds, strict=True)]


@given(st.lists(st.tuples(st.sampled_from(list(FORMS)), st.sampled_from(TYPES)), min_size=1, max_size=6), st.data())
def test_slices_are_read_and_assigned(kinds, data):
    expected = torch.arange(sum(FORMS[form][0] for form, _ in kinds), dtype=torch.float32)
    tensors = tensors_of(expected, kinds)
    first, start, stop, last = sorted(data.draw(st.integers(0, len(expected))) for _ in range(4))
    window = VectorWindow(FlatVector(tensors, list(map(memory_order, tensors))), slice(first, last))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(flat, "PIECE", data.draw(st.sampled_from([5, 1000])))
        assert window[:].equal(expected[first:last])
        borrowed = window.vector.borrow(window.place)
        window[:] = borrowed  # perhaps onto itself
        assert borrowed.equal(expected[first:last])
        window[:].zero_()  # a copy
        window[start - first : stop - first] = expected[start:stop].neg_()
    torch.testing.assert_close(tensors, tensors_of(expected, kinds), atol=0, rtol=0)


def test_float64_is_rounded_only_if_it_changes():
    kept, changed = torch.full((2, 3), 0.1, dtype=torch.float64)
    FlatVector([kept, changed], [[0], [0]])[:] = torch.tensor([0.1] * 3 + [0.5] * 3)
    assert (kept.tolist(), changed.tolist()) == ([0.1] * 3, [0.5] * 3)
