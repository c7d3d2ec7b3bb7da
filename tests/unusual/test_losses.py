"""Right losses that look like the usual mistakes. They train as in a plain loop, and get no false warning."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from unusual_programs import SPLIT, X, Y, network, task, weights_of

from manyhands.learner.torch_losses import TORCH_LOSSES

pytestmark = pytest.mark.slow

ONE_HOT, YES = F.one_hot(Y).float(), (X[:, :1] > 0).float()
UNKNOWN = torch.where(X[:, 1:2] > 1, -1, YES)


def masked(outputs, targets):
    losses = F.binary_cross_entropy_with_logits(outputs, targets, reduction="none")
    return (losses * (targets >= 0)).mean()


LOSSES = {  # the outputs, the last layer, the targets and the loss
    "targets with a sum below 1": (3, nn.LogSoftmax(1), 0.2 * ONE_HOT + 0.1, nn.KLDivLoss(reduction="batchmean")),
    "logarithms as targets": (
        3,
        nn.LogSoftmax(1),
        ONE_HOT.log_softmax(1),
        nn.KLDivLoss(reduction="sum", log_target=True),
    ),
    "unknown labels of -1": (1, nn.Identity(), UNKNOWN, masked),
    "a picked logit": (3, nn.Identity(), Y, lambda out, y: F.nll_loss(out, y) + out.logsumexp(1).mean()),
    "a mixture": (3, nn.Softmax(1), Y, lambda out, y: F.nll_loss((0.9 * out + 0.1 / 3).log(), y)),
    "a negative Poisson loss": (1, nn.Identity(), 9 * YES, nn.PoissonNLLLoss()),
    "a reward": (3, nn.Identity(), Y, lambda out, y: F.cross_entropy(out, y) - 5),
    "rates": (1, nn.Sigmoid(), X[:, :1].sigmoid(), nn.BCELoss()),
}


def plain_loop(model, targets, loss):
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for _ in range(3):
        optimizer.zero_grad()
        loss(model(X[:SPLIT]), targets[:SPLIT]).backward()
        optimizer.step()
    return dict(model.state_dict())


def whole_batches(train, own):
    return train(own, strategy="single", workers=1, epochs=3, batch_size=SPLIT, lr=0.01)


@pytest.mark.parametrize("name", LOSSES)
def test_a_right_loss_is_not_blamed(name, train):
    outputs, last, targets, loss = LOSSES[name]
    model = nn.Sequential(network(outputs), last)
    run = whole_batches(train, task(model, targets, loss=loss))
    torch.testing.assert_close(weights_of(run), plain_loop(model, targets, loss))
    assert not [
        warning for warning in run.warnings if "Loss needs" in warning or "fault" in warning or "second" in warning
    ]


def test_a_linear_loss_of_logits_is_trained_with_a_warning(train):
    """It is the "unhinged" loss, but far more often a missing LogSoftmax."""
    run = whole_batches(train, task(model := network(), loss=nn.NLLLoss()))
    torch.testing.assert_close(weights_of(run), plain_loop(model, Y, nn.NLLLoss()))
    assert "NLLLoss needs log-probabilities" in str(run.warnings)


def test_the_table_has_all_losses_of_torch():
    deprecated_or_layers = {"NLLLoss2d", "AdaptiveLogSoftmaxWithLoss"}
    names = {name for name in dir(nn) if name.endswith("Loss")} - deprecated_or_layers
    assert names == {loss.name for loss in TORCH_LOSSES.values()}


def test_a_metric_of_a_library_is_not_blamed_for_its_counter(train):
    from torchmetrics import Accuracy

    class Counting(nn.Module):
        def __init__(self):
            super().__init__()
            self.network, self.hits = network(), Accuracy("multiclass", num_classes=3)

    def step(model, batch):
        model.hits(logits := model.network(batch[0]), batch[1])
        return F.cross_entropy(logits, batch[1])

    assert "make it a buffer" not in str(train(task(Counting, step=step)).warnings)
