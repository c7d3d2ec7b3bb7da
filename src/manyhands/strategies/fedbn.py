from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.strategies.base import register
from manyhands.strategies.fedper import Personal, named_layers, names_in
from manyhands.utils.config.keywords import OrText

if TYPE_CHECKING:
    from manyhands.nodes.layout import Layout, Ranges


@register("fedbn")
@dataclass(frozen=True, kw_only=True)
class FedBN(Personal):
    """Federated averaging in which each client keeps its own norm layers, for data with different features.

    Scales, shifts and batch statistics stay with the clients. This includes group and layer norms, which the paper does
    not discuss. Without norm layers, this is federated averaging.
    """

    personal_layers: OrText[tuple[str, ...]] = ()
    """names of the layers that stay with the clients, in place of the norm layers. Use those of
    named_modules(), such as head, or patterns such as blocks.*.norm"""

    tagline = "Each client keeps its own norm layers."
    paper = "Li et al. 2021, FedBN: Federated Learning on Non-IID Features via Local Batch Normalization"
    url = "https://arxiv.org/abs/2102.07623"
    sends = "C · (P − H) per round; server: n · C · (P − H) per round"

    def own(self, layout: "Layout") -> "Ranges":
        names = names_in(self.personal_layers)
        return named_layers(layout, names) if names else layout.norms
