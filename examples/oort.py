"""Oort: the server prefers clients that have a high loss and finish quickly.

manyhands compare --strategy examples/oort.py:Oort fedavg:fraction=0.25 --partition dirichlet:0.3 --rounds 20

Simplified: the server takes the best clients, where the paper draws among them, and it explores uniformly. The
preferred duration is the median of the known ones, without a pacer. A client's duration leaves out its messages.
"""

from dataclasses import dataclass
from math import ceil, log

import torch
import torch.nn.functional as F

from manyhands.strategies import FedAvg


@dataclass(frozen=True, kw_only=True)
class Oort(FedAvg):
    """Clients report their utility and their time, by which the server chooses those of the next round."""

    fraction: float = 0.25
    """share of all clients that train in a round"""
    exploration: float = 0.3
    """share of these that have never trained, as long as there are any (ε in the paper)"""
    penalty: float = 2.0
    """exponent of the penalty for slow clients"""

    paper = "Lai et al. 2021, Oort: Efficient Federated Learning via Guided Participant Selection"
    url = "https://arxiv.org/abs/2010.06081"
    order_matters = True  # clients read the clock

    def reports(self, node):
        """For each client: its last utility, seconds and round. Rounds count from 1, so 0 marks an unknown client."""
        return node.kept("reports", torch.zeros(node.setup.everybody, 3, dtype=torch.float64))

    def choose_clients(self, node, number):
        utility, seconds, last = self.reports(node).T
        known = [client for client in node.workers if last[client]]
        unknown = [client for client in node.workers if not last[client]]
        speed = (seconds[known].median() / seconds).clamp(max=1)
        scores = (utility + (0.1 * log(number + 1) / last).sqrt()) * speed**self.penalty
        size = self.selected(len(node.workers))
        new = min(len(unknown), max(ceil(self.exploration * size), size - len(known)))
        best = sorted(known, key=lambda client: -scores[client])[: size - new]
        return best + node.choose(unknown, new, "explored", number)

    async def client(self, node, received):
        squares = node.kept("squares", node.initial_weights.new_zeros(())).zero_()
        (weights,), batches, start = received, self.batches(node), await node.now()
        node.weights = weights
        if not await node.train(batches):
            return ()
        utility = node.samples_of(node.rank) * (squares.item() / sum(map(len, batches))) ** 0.5
        seconds = round(await node.now() - start, 9)  # the clock counts nanoseconds
        return node.weights - weights, {"utility": utility, "seconds": seconds}

    def local_loss(self, model, batch, local):
        inputs, targets = batch
        losses = F.cross_entropy(model(inputs), targets, reduction="none")
        local.kept["squares"] += losses.detach().square().sum()
        return losses.mean()

    def aggregate(self, node, replies):
        reports = self.reports(node)
        for reply in replies:
            report = reply.info["utility"], reply.info["seconds"], node.round_number + 1
            reports[reply.source] = reports.new_tensor(report)
        return super().aggregate(node, replies)
