from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.strategies.base import register
from manyhands.strategies.fedper import Personal

if TYPE_CHECKING:
    from manyhands.nodes.layout import Layout, Ranges


@register("alone")
@dataclass(frozen=True, kw_only=True)
class Alone(Personal):
    """Each client trains its own model on its own samples: the baseline that shows what federation is worth.

    The server only starts the rounds. Papers call this local training.
    """

    tagline = "Each client trains by itself."
    paper = "Smith et al. 2017, Federated Multi-Task Learning"
    url = "https://arxiv.org/abs/1705.10467"
    sends = "nothing"

    def own(self, layout: "Layout") -> "Ranges":
        return (range(layout.parameters + layout.buffers),)
