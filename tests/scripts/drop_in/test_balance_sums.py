"""What scripts do with a sum after a step. Only those that train with it may raise the alarm."""

import copy
import io
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from manyhands.scripts.drop_in.balance.sums import check_before_pass, follow, stop_following

LOGS = {
    "prints": lambda total, state: f"{total[0] / total[1]:.3f} {total} {total.tolist()} {total.numpy()}",
    "adds up": lambda total, state: repr(state.add_(total)),
    "fills a table": lambda total, state: repr(state[:2].copy_(total[:2])),
    "keeps a list": lambda total, state: torch.stack([total, total.clone()]).max(0).values.tolist(),
    "slices by it": lambda total, state: state[: total[1].long()].tolist(),
    "copies": lambda total, state: repr(copy.deepcopy(total)),
}
UPDATES = {
    "in place": lambda total, state: state.lerp_(total / 2, 0.1),
    "of a view": lambda total, state: state[1:].add_(total[0]),
    "of an item": lambda total, state: state.__setitem__(0, total[0]),
    "through data": lambda total, state: state.data.mul_(0.9).add_(total),
    "of data": lambda total, state: setattr(state, "data", total / 2),
    "with out": lambda total, state: torch.div(total, 2, out=state),
    "for each": lambda total, state: torch._foreach_add_([state], [total]),
}


@pytest.fixture
def alarm():
    yield Mock(side_effect=stop_following)
    stop_following()


@pytest.fixture
def total(alarm):
    follow(total := torch.arange(3.0), alarm)
    return total


@pytest.mark.parametrize("log", LOGS)
def test_a_log_stays_the_same(log, total, alarm):
    assert LOGS[log](total, torch.zeros(3)) == LOGS[log](torch.arange(3.0), torch.zeros(3))
    check_before_pass([])
    nn.Linear(3, 1)(torch.ones(3)).backward()
    assert not alarm.called


def test_a_saved_sum_is_a_plain_tensor(total):
    torch.save({"best": total.min()}, file := io.BytesIO())
    assert b"manyhands" not in file.getvalue()
    assert type(torch.load(io.BytesIO(file.getvalue()))["best"]) is torch.Tensor


@pytest.mark.parametrize("update", UPDATES)
def test_a_state_that_reaches_the_loss_raises_the_alarm(update, total, alarm):
    UPDATES[update](total, state := torch.zeros(3))
    check_before_pass([])
    (nn.Linear(3, 3)(torch.ones(3)) - state).sum().backward()
    assert alarm.called
    assert type(state) is type(total) is torch.Tensor


def test_a_gradient_that_the_script_averages_raises_the_alarm(alarm):
    scale = nn.Parameter(torch.ones(()))
    scale.backward()
    follow(scale.grad, alarm)
    torch.optim.Adam([scale]).step()
    assert alarm.called


def test_an_input_raises_the_alarm(total, alarm):
    check_before_pass([{"images": torch.ones(3) - total}])
    assert alarm.called


@pytest.mark.slow
@pytest.mark.parametrize("fullgraph", [False, True])
def test_a_compiled_loss_raises_the_alarm(fullgraph, total, alarm):
    torch.compiler.reset()
    loss = torch.compile(lambda outputs: (outputs - total).square().sum(), backend="aot_eager", fullgraph=fullgraph)
    loss(2 * (weights := torch.zeros(3, requires_grad=True))).backward()
    loss(2 * weights).backward()
    assert weights.grad.tolist() == [0, -8, -16]
    assert alarm.called
