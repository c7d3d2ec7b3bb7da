"""The loss of many logits of 16 bits: the bits of a plain cross-entropy, in the memory that plans count."""

import pytest
import torch
import torch.nn.functional as F
from torch.profiler import ProfilerActivity, profile

from manyhands.advice.plan.model import LOSS_KEEPS
from manyhands.tasks import next_token
from manyhands.tasks.layers.vocabulary import HeadShare
from manyhands.tasks.next_token import next_character, next_token_of_shares

TOKENS, VOCABULARY = (4, 64), 1000


def plain(head, vectors, targets):
    return F.cross_entropy(F.linear(vectors, head.weight).float().mT, targets, reduction="none").mean(1)


def whole(head, vectors, targets):
    return next_character(F.linear(vectors, head.weight), targets)


def divided(head, vectors, targets):
    return next_token_of_shares(head(vectors, targets), targets)


def step(loss):
    """The losses, the gradient, and the most bytes that were allocated for each logit."""
    generator = torch.Generator().manual_seed(0)
    head = HeadShare(torch.randn(VOCABULARY, 2, generator=generator).bfloat16().requires_grad_(), 0, 1)
    vectors = torch.randn(*TOKENS, 2, generator=generator).bfloat16()
    targets = torch.randint(VOCABULARY, TOKENS, generator=generator)
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as recorded:
        losses = loss(head, vectors, targets)
        losses.sum().backward()
    events = [event for event in recorded.profiler.kineto_results.events() if event.name() == "[memory]"]
    changes = torch.tensor([event.nbytes() for event in sorted(events, key=lambda event: event.start_ns())])
    return losses, head.weight.grad, changes.cumsum(0).max().item() / (targets.numel() * VOCABULARY)


@pytest.mark.slow
@pytest.mark.parametrize("loss", [whole, divided])
def test_parts_halve_the_memory_and_change_no_bit(loss, monkeypatch):
    *at_once, peak_at_once = step(loss)
    monkeypatch.setattr(next_token, "MANY", 1)
    *in_parts, peak = step(loss)
    torch.testing.assert_close(in_parts, at_once, rtol=0, atol=0)
    torch.testing.assert_close(in_parts[0], step(plain)[0])
    assert round(peak, 2) <= 2 * LOSS_KEEPS["fused"] < 12 <= peak_at_once, (
        "some processors add a few bytes for each token"
    )
