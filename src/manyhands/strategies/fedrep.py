from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from manyhands.strategies.base import register
from manyhands.strategies.fedper import Personal, last_layers, names_in
from manyhands.strategies.helpers.refusals import record_privacy
from manyhands.utils import limits
from manyhands.utils.bounds import Bounds, Whole
from manyhands.utils.config.keywords import OrText

if TYPE_CHECKING:
    from manyhands.nodes.layout import Layout, Ranges
    from manyhands.nodes.node import Node


@register("fedrep")
@dataclass(frozen=True, kw_only=True)
class FedRep(Personal):
    """Federated averaging in which each client keeps its own last layers, and trains them before the others.

    In a round, a client first trains its own layers (the head) while the shared ones (the representation) stay as they
    are. Then it trains the shared layers with its new head. Batch statistics follow the samples in both parts. With
    ``layers=0``, this is federated averaging. If the model has only one linear layer, clients share nothing.
    """

    layers: Whole = 1
    """how many of the model's last linear layers stay with the clients. Convolutions count too, if they compute after
    all linear layers"""
    personal_layers: OrText[tuple[str, ...]] = ()
    """names of the layers that stay with the clients, in place of the last ones. Use those of
    named_modules(), such as head, or patterns such as blocks.*.norm"""
    head_epochs: Annotated[int, Bounds(least=0, most=limits.LOCAL_EPOCHS.most)] = 1
    """number of local epochs in which a client trains its head; the paper mostly uses 10"""

    tagline = "Each client trains its own last layers, then the others."
    paper = "Collins et al. 2021, Exploiting Shared Representations for Personalized Federated Learning"
    url = "https://arxiv.org/abs/2102.07078"
    sends = "C · (P − H) per round; server: n · C · (P − H) per round"
    refuses = (record_privacy("its clients pass over their data once more, to train the head"),)

    def own(self, layout: "Layout") -> "Ranges":
        return last_layers(layout, self.layers, names_in(self.personal_layers))

    async def train(self, node: "Node") -> bool:
        head, representation = self.own(node.layout), self.shared(node.layout)
        passes = node.local_batches(self.head_epochs) if head else []
        return await node.train(passes, fixed=representation) and await node.train(self.batches(node), fixed=head)
