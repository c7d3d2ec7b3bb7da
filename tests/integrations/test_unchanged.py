"""Libraries that build DDP themselves train with `manyhands.DistributedDataParallel` in its place."""

from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.testing import assert_close

pytestmark = [pytest.mark.slow, pytest.mark.unix, pytest.mark.needs("lightning", "peft")]
STEPS = 12


def rows():
    samples = torch.randn(2 * 4 * STEPS, 4, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.DataLoader(samples, 4)


def line():
    torch.manual_seed(0)
    return nn.Linear(4, 1)


def loss_of(model, samples):
    return (model(samples) - samples.sum(1, keepdim=True)).square().mean()


def with_accelerate():
    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=2), line()
    net, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), rows())
    for samples in loader:
        with accelerator.accumulate(net):
            accelerator.backward(loss_of(net, samples))
            optimizer.step()
            optimizer.zero_grad()
    assert accelerator.unwrap_model(net) is model
    return model


def with_lightning(*, is_manual=False):
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.line, self.automatic_optimization = line(), not is_manual

        def training_step(self, samples):
            if not is_manual:
                return loss_of(self.line, samples)
            for half in samples.split(2):
                self.optimizers().zero_grad()
                self.manual_backward(loss_of(self.line, half))
                self.optimizers().step()
            return None

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    trainer = lightning.Trainer(accelerator="cpu", num_nodes=2, strategy="ddp", max_epochs=1, barebones=True)
    trainer.fit(model := Model(), rows())
    return model


def with_manual_lightning():
    return with_lightning(is_manual=True)


def with_trl():
    from integrations.waits import trl_trainer

    trainer = trl_trainer("sft", None, max_steps=STEPS, learning_rate=0.1)
    trainer.train()
    return trainer.model


def weights_after(name):
    """With PyTorch's class, and then with ours and each strategy. The libraries are imported already."""
    import manyhands

    def trained():
        return torch.cat([one.detach().flatten() for one in globals()[name]().parameters() if one.requires_grad])

    weights, ours = [trained()], manyhands.DistributedDataParallel
    patch("torch.nn.parallel.DistributedDataParallel", ours).start()
    patch("lightning.pytorch.strategies.ddp.DistributedDataParallel", ours).start()
    for strategy in ("all-reduce", "streaming-sgd"):
        with patch.object(ours, "launch_options", (manyhands.strategies.parse_strategy(strategy), None)):
            weights.append(trained())
    return weights


needs_trl = pytest.mark.needs("trl")


@pytest.mark.parametrize(
    "training", [with_accelerate, with_lightning, with_manual_lightning, pytest.param(with_trl, marks=needs_trl)]
)
def test_all_reduce_has_the_bits_of_ddp_and_streaming_ends_near_them(training, at_two_hosts):
    (with_ddp, with_all_reduce, streamed), at_second_host = at_two_hosts(weights_after, training.__name__)
    assert_close(at_second_host, [with_ddp, with_ddp, streamed], atol=0, rtol=0)
    assert with_all_reduce.equal(with_ddp)
    assert not streamed.equal(with_ddp)
    assert torch.cosine_similarity(streamed, with_ddp, 0) > 0.9
