"""Two federated methods that change what a client does with a batch, in plain PyTorch.

manyhands train --strategy examples/local_steps.py:FedSAM --partition dirichlet:0.3 --rounds 5
manyhands train --strategy examples/local_steps.py:Distilling --partition dirichlet:0.3 --rounds 5
"""

from dataclasses import dataclass

import torch
import torch.nn.functional as F

from manyhands.strategies import FedAvg


@dataclass(frozen=True, kw_only=True)
class FedSAM(FedAvg):
    """Clients take sharpness-aware steps: with the gradient at the worst weights nearby."""

    rho: float = 0.05
    """distance of those weights"""

    def local_step(self, model, optimizer, batch, local):
        optimizer.zero_grad()
        (loss := self.local_loss(model, batch, local)).backward()
        before = {one: one.detach().clone() for one in model.parameters() if one.grad is not None}
        norm = torch.nn.utils.get_total_norm([one.grad for one in before])
        for one in before:
            one.data += self.rho * one.grad / (norm + 1e-12)
        before |= {one: one.clone() for one in model.buffers()}  # batch statistics see only the first pass
        optimizer.zero_grad()
        self.local_loss(model, batch, local).backward()
        for one, values in before.items():
            one.data.copy_(values)
        optimizer.step()
        return loss


@dataclass(frozen=True, kw_only=True)
class Distilling(FedAvg):
    """Clients also learn from the predictions of the server's model, so that they forget less of it."""

    strength: float = 1.0
    """weight of the distillation term"""
    temperature: float = 2.0
    """softens the predictions of both models"""

    def local_loss(self, model, batch, local):
        inputs, targets = batch
        logits = model(inputs)
        student, teacher = (F.log_softmax(one / self.temperature, dim=1) for one in (logits, local.start(inputs)))
        distance = F.kl_div(student, teacher, log_target=True, reduction="batchmean")
        return F.cross_entropy(logits, targets) + self.strength * self.temperature**2 * distance
