from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from manyhands.nodes.message import Tensors
from manyhands.strategies.base import register
from manyhands.strategies.fedavg import FedAvg
from manyhands.strategies.helpers.refusals import record_privacy
from manyhands.utils.bounds import Positive, Strength
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from manyhands.nodes.layout import Layout
    from manyhands.nodes.node import Node


@register("moon")
@dataclass(frozen=True, kw_only=True)
class Moon(FedAvg):
    """Clients learn to represent samples like the server's model, and unlike their own previous one.

    Clients add a model-contrastive term to their loss (`training.loss.Contrast`). It compares representations,
    the input of the model's ``head``, with those of two other models: the weights that the client received, and its
    weights at the end of its previous round (in its first round, the initial weights). The paper adds layers to the
    model and compares their output instead. With ``mu=0``, this is federated averaging.
    """

    mu: Strength = 1.0
    """weight of the contrastive term (μ in the paper, which tries 0.1 to 10)"""
    temperature: Positive = 0.5
    """temperature of the contrastive term (τ in the paper)"""
    head: str = ""
    """name of the layer whose inputs are the representations, as in named_modules(), or a pattern that matches one
    layer; default: the linear or convolutional layer that computes last"""

    tagline = "Clients add a contrastive term to their loss."
    paper = "Li, He & Song 2021, Model-Contrastive Federated Learning"
    url = "https://arxiv.org/abs/2103.16257"
    refuses = (record_privacy("its clients also use their data for the contrastive term"),)

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights = received[0]
        node.weights, previous = weights, node.kept("previous", node.initial_weights)
        contrast = (self.mu, self.temperature, weights, previous, self.named_head(node.layout)) if self.mu else None
        if not await node.train(self.batches(node), contrast=contrast):
            return ()
        previous.copy_(node.weights)
        return (node.weights - weights,)

    def named_head(self, layout: "Layout") -> str:
        """Return the name of the layer that `head` means, or an empty one for the last. May raise UserError."""
        if not (self.head and isinstance(self.head, str)):  # a subclass may have its own option, such as a width
            return ""
        matches = [name for name in layout.layer_names if name == self.head or fnmatchcase(name, self.head)]
        if len(matches) != 1:
            choices = ", ".join((matches or layout.layer_names)[-12:])
            raise UserError(f"--strategy.head {self.head} must name one layer with weights, such as one of {choices}")
        return matches[0]

    def check_model(self, layout: "Layout") -> None:
        super().check_model(layout)
        name, candidates = self.named_head(layout), (*layout.linears, *layout.final_convolutions)
        if not (name or candidates):
            raise UserError(
                f"{self.name} compares the inputs of the last linear layer, but the model has none: name another "
                "layer with --strategy.head"
            )
        head = layout.positions(name) if name else candidates[-1]
        if self.mu and layout.mask(head)[: layout.parameters].all():
            raise UserError(
                f"{self.name} compares the inputs of {self.head or 'the last linear layer'}, but this model has no "
                "layer before it, so they never change: use a deeper model, or fedavg, to which this is equal"
            )
