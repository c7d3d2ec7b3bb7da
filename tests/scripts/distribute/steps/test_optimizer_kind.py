"""What "auto" learns about a script's optimizer."""

from contextlib import ExitStack

import pytest
import torch
from torch import nn

from manyhands.scripts.distribute.watchers.optimizer_kind import OptimizerKind


@pytest.mark.parametrize(
    ("kind", "limit", "is_adaptive"),
    [(torch.optim.SGD, 0.01, True), (torch.optim.SGD, 1000, False), (torch.optim.Adam, 1000, True)],
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_sgd_counts_as_adaptive_if_its_gradients_are_clipped(kind, limit, is_adaptive, dtype):
    model = nn.Linear(2, 1, dtype=dtype)
    optimizer = kind(model.parameters(), 0.1)
    with ExitStack() as hooks:
        watched = OptimizerKind(optimizer, hooks)
        for step in range(4):
            optimizer.zero_grad()
            model(torch.full([2], step, dtype=dtype)).backward()
            nn.utils.clip_grad_norm_(model.parameters(), limit)
            optimizer.step()
    assert watched.is_adaptive == is_adaptive
    assert watched.is_plain == (kind is torch.optim.SGD)
