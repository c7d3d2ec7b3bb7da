"""Means over the batch in unusual forms. ``--balance`` must not take them for sums."""

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler

from hosts import on_hosts
from manyhands.scripts.drop_in.balance.reduction import WATCHED_PASSES, OutputGradients, is_summed
from manyhands.scripts.drop_in.replacement import balance_batches, replace_ddp

SAMPLES = torch.randn(32 * 26, 8, generator=torch.Generator().manual_seed(0))


def weighted_classes(outputs):
    return F.cross_entropy(outputs, torch.randint(8, outputs.shape[:1]), torch.arange(1.0, 9) ** 3)


def contrastive(outputs):
    views = F.normalize(outputs), F.normalize(outputs.detach() + torch.randn_like(outputs))
    return F.cross_entropy(views[0] @ views[1].T / 0.2, torch.arange(len(outputs)))


MEANS = {
    "a sum divided by the size": lambda outputs: outputs.square().sum() / len(outputs),
    "batchmean": lambda outputs: F.kl_div(outputs.log_softmax(1), torch.rand(outputs.shape), reduction="batchmean"),
    "a root": lambda outputs: outputs.square().mean().sqrt(),
    "the worst quarter": lambda outputs: outputs.square().sum(1).topk(len(outputs) // 4).values.mean(),
    "all pairs": lambda outputs: torch.pdist(outputs).mean(),
    "masked numbers": lambda outputs: outputs[torch.rand(outputs.shape) < 0.15].square().mean(),
    "weighted classes": weighted_classes,
    "contrastive": contrastive,
}


@pytest.mark.parametrize("sizes", [(48, 16), (58, 6)], ids=str)
@pytest.mark.parametrize("name", MEANS)
def test_a_mean_is_not_taken_for_a_sum(name, sizes):
    torch.manual_seed(0)
    ranks = [OutputGradients() for _ in sizes]
    for _ in range(WATCHED_PASSES):
        for gradients, size in zip(ranks, sizes, strict=True):
            MEANS[name](outputs := torch.randn(size, 8, requires_grad=True)).backward()
            gradients.note(outputs.grad, sizes)
            gradients.end_pass(size)
        assert not is_summed([gradients.read() for gradients in ranks])


class OwnLosses(nn.Module):
    """Takes a tuple of samples, and returns a loss for each, beside an output that has no samples."""

    def __init__(self):
        super().__init__()
        self.layer, self.scale = nn.Linear(8, 8), nn.Parameter(torch.ones(8))

    def forward(self, samples):
        inputs = torch.stack(samples)
        return {"losses": (self.layer(inputs) - inputs).square(), "scale": self.scale.exp()}


def train(wrap, loader):
    """Train two models in turn, with a scaler."""
    torch.manual_seed(0)
    first, second = wrap(OwnLosses()), wrap(nn.Linear(8, 1))
    models, scaler = nn.ModuleList([first, second]), torch.amp.GradScaler("cpu", growth_interval=4)
    optimizer = torch.optim.SGD(models.parameters(), 0.02)
    for batch in loader:
        optimizer.zero_grad()
        outputs = first(tuple(batch))
        scaler.scale((outputs["losses"] * outputs["scale"]).sum() / len(batch)).backward()
        scaler.scale((second(batch) - 1).square().sum() / len(batch)).backward()
        scaler.step(optimizer)
        scaler.update()
    return nn.utils.parameters_to_vector(models.parameters()).detach()


def train_with_shares():
    replace_ddp("all-reduce")
    balance_batches((3, 1))
    dist.init_process_group("gloo")
    loader = DataLoader(SAMPLES, 16, sampler=DistributedSampler(SAMPLES, shuffle=False))
    return train(torch.nn.parallel.DistributedDataParallel, loader)


@pytest.mark.slow
def test_two_models_with_such_losses_get_the_weights_of_one_host(tmp_path):
    expected = train(lambda model: model, SAMPLES.split(32))
    for rank in on_hosts(tmp_path, train_with_shares):
        assert_close(rank.result, expected, rtol=0, atol=1e-5)
        assert "--shares 24,8" in rank.printed
        assert "warning" not in rank.printed
