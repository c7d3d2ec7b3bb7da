"""IFCA: the server has several models, and each client trains the one that suits its data best.

manyhands compare --strategy examples/ifca.py:IFCA fedavg --partition dirichlet:0.1 --rounds 10

Simplified: a client is tested with the model that it chose last, or with the first one until it has trained. Clients
count by their samples. This is the variant that averages models, without shared layers or restarts.
"""

from dataclasses import dataclass

import torch

from manyhands.strategies import FedAvg, seeded


@dataclass(frozen=True, kw_only=True)
class IFCA(FedAvg):
    """Each client joins the cluster whose model has the lowest loss on its samples."""

    clusters: int = 2
    """how many models the server has (k in the paper)"""

    paper = "Ghosh et al. 2020, An Efficient Framework for Clustered Federated Learning"
    url = "https://arxiv.org/abs/2006.04088"

    def models(self, node):
        """The weights of each cluster, [k, P]. The first begins like the run's model."""
        if "models" not in node.state:
            others = [self.new_weights(node, cluster) for cluster in range(1, self.clusters)]
            node.kept("models", torch.stack([node.initial_weights, *others]))
        return node.state["models"]

    def new_weights(self, node, cluster):
        model = node.model(node.initial_weights)
        with seeded(self.clusters * node.seed + cluster, node.initial_weights.device):
            for layer in model.modules():
                if hasattr(layer, "reset_parameters"):
                    layer.reset_parameters()
        return node.weights_of(model)

    def choices(self, node):
        """The cluster that each client has chosen last."""
        return node.kept("choices", torch.zeros(node.setup.everybody, dtype=torch.int64))

    def outgoing(self, node):
        return tuple(self.models(node))

    async def client(self, node, received):
        losses = [await node.loss(weights) for weights in received]
        cluster = losses.index(min(losses))
        return *await super().client(node, (received[cluster],)), {"cluster": cluster}

    def aggregate(self, node, replies):
        changes = torch.zeros_like(self.models(node))
        for cluster in range(self.clusters):
            members = [reply for reply in replies if reply.info["cluster"] == cluster]
            self.choices(node)[[reply.source for reply in members]] = cluster
            if self.enough(members):
                (changes[cluster],) = super().aggregate(node, members)
        return (changes,)

    def update(self, node, mean, clients):
        self.models(node).add_(mean[0])

    def tested_weights(self, node, client):
        return self.models(node)[self.choices(node)[client]]
