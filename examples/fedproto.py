"""FedProto: clients keep their own models, and exchange only the mean features of each class, its prototype.

manyhands compare --task mnist-mini/mlp --strategy examples/fedproto.py:FedProto alone --rounds 10

Simplified: a client is tested with its last layer, where the paper takes the nearest prototype. All clients have the
same architecture, an nn.Sequential that ends in a linear layer. Clients count by all their samples, not by those of a
class, and also send zeros for the classes that they lack.
"""

from dataclasses import dataclass

import torch.nn.functional as F

from manyhands.strategies import Personal


@dataclass(frozen=True, kw_only=True)
class FedProto(Personal):
    """Each client pulls the features of its samples towards the mean prototypes of all clients."""

    strength: float = 1.0
    """of the pull (λ in the paper)"""

    paper = "Tan et al. 2022, FedProto: Federated Prototype Learning across Heterogeneous Clients"
    url = "https://arxiv.org/abs/2105.00243"

    def own(self, layout):
        return (range(layout.parameters + layout.buffers),)

    def prototypes(self, node):
        """[classes, features], which is the shape of the last layer's matrix. Those of unseen classes are zero."""
        return node.kept("prototypes", node.initial_weights.new_zeros(node.layout.shapes[-2]))

    def outgoing(self, node):
        return (self.prototypes(node),)

    async def client(self, node, received):
        prototypes = self.prototypes(node).copy_(received[0])
        sums = node.kept("sums", prototypes).zero_()
        counts = node.kept("counts", prototypes[:, 0]).zero_()
        node.weights = personal = node.kept("personal", node.initial_weights)
        if not await node.train(self.batches(node)):
            return ()
        personal.copy_(node.weights)
        return (sums / counts.clamp(min=1)[:, None]).flatten(), (counts > 0).float()

    def local_loss(self, model, batch, local):
        inputs, targets = batch
        features = model[:-1](inputs)
        local.kept["sums"].index_add_(0, targets, features.detach().float())
        local.kept["counts"].add_(targets.bincount(minlength=len(local.kept["counts"])))
        prototypes = local.kept["prototypes"][targets]
        is_known = prototypes.any(dim=1, keepdim=True)
        pull = (is_known * (features - prototypes).square()).mean()
        fit = F.cross_entropy(model[-1](features), targets)
        local.log(fit=fit, pull=pull)
        return fit + self.strength * pull

    def reply_sizes(self, node):
        return self.prototypes(node).numel(), len(self.prototypes(node))

    def update(self, node, mean, clients):
        prototypes, (sums, shares) = self.prototypes(node), mean
        seen = shares > 0
        prototypes[seen] = sums.view_as(prototypes)[seen] / shares[seen, None]
