"""The gradient at a model's outputs tells a summed loss from a mean, and never takes a mean for a sum."""

import pytest
import torch
import torch.nn.functional as F

from manyhands.scripts.drop_in.balance.reduction import WATCHED_PASSES, OutputGradients, is_summed


def classes(size):
    return F.cross_entropy, torch.randn(size, 10), torch.randint(10, (size,))


def numbers(size):
    return F.mse_loss, torch.randn(size, 1), torch.randn(size, 1)


def rare_hard_samples(size):
    """A model that is nearly trained, so that most batches of a slow rank have no gradient to speak of."""
    return F.cross_entropy, 20 * torch.eye(2)[(torch.rand(size) < 0.02).long()], torch.zeros(size, dtype=torch.int64)


def heavy_tails(size):
    return F.mse_loss, torch.zeros(size, 1), torch.empty(size, 1).cauchy_()


def padded_tokens(size):
    targets = torch.randint(10, (size, 12)).masked_fill(torch.arange(12) > torch.randint(12, (size, 1)), -100)
    return F.cross_entropy, torch.randn(size, 10, 12), targets


def verdicts(problem, sizes, reduction, seed):
    """Return the verdict after each sixth pass, as at the ranks' meetings."""
    torch.manual_seed(seed)
    ranks = [OutputGradients() for _ in sizes]
    for gradients, size in zip(ranks, sizes, strict=True):
        for _ in range(WATCHED_PASSES):
            loss, outputs, targets = problem(size)
            loss(outputs.requires_grad_(), targets, reduction=reduction).backward()
            gradients.note(outputs.grad, sizes)
            gradients.end_pass(size)
    measured = [gradients.read() for gradients in ranks]
    return [is_summed([rank[:passes] for rank in measured]) for passes in range(6, WATCHED_PASSES + 1, 6)]


@pytest.mark.parametrize("sizes", [(48, 16), (62, 2), (40, 8, 8, 8), (36, 28)], ids=str)
@pytest.mark.parametrize("problem", [classes, numbers, rare_hard_samples, heavy_tails, padded_tokens])
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 40), marks=pytest.mark.slow)], ids=["few", "many"])
def test_a_mean_is_never_taken_for_a_sum(problem, sizes, seeds):
    assert not any(any(verdicts(problem, sizes, "mean", seed)) for seed in seeds)


@pytest.mark.parametrize("sizes", [(48, 16), (58, 6), (40, 8, 8, 8)], ids=str)
@pytest.mark.parametrize("problem", [classes, numbers, padded_tokens])
def test_a_sum_shows_within_twelve_passes(problem, sizes):
    assert all(any(verdicts(problem, sizes, "sum", seed)[:2]) for seed in range(2))


def test_a_sum_shows_although_the_gradients_shrink_quickly():
    torch.manual_seed(0)
    noise = torch.rand(2, 17).add(1.5).tolist()
    by_rank = [[(size, size * 0.7**step * noise[size > 8][step]) for step in range(17)] for size in (24, 8)]
    assert is_summed(by_rank)


def test_a_models_own_loss_and_passes_without_training_say_nothing():
    gradients = OutputGradients()
    gradients.note(torch.tensor(1.0), (48, 16))
    gradients.end_pass(48)
    gradients.note(torch.ones(48, 1), (48, 16))  # as for a gradient penalty
    gradients.end_pass(0)
    assert gradients.read() == []
