from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.nodes.message import Tensors
from manyhands.strategies.base import register
from manyhands.strategies.federated import Federated
from manyhands.strategies.helpers.refusals import layerwise_compression
from manyhands.utils.bounds import Whole
from manyhands.utils.config.keywords import OrText
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.layout import Layout, Ranges
    from manyhands.nodes.node import Node


@dataclass(frozen=True, kw_only=True)
class Personal(Federated):
    """Federated averaging in which each client keeps some layers for itself.

    Clients send only the other layers. The server's weights for the personal layers never change. If there are no
    personal layers, this is federated averaging; if all are personal, each client trains alone.
    """

    refuses = (layerwise_compression("its clients keep some of the layers"),)

    def own(self, layout: "Layout") -> "Ranges":
        """The personal positions in the weights: a tuple of ascending ``range`` objects. May raise UserError."""
        raise NotImplementedError

    def shared(self, layout: "Layout") -> "Ranges":
        """The positions of the layers that clients send and the server averages."""
        return layout.others(self.own(layout))

    def outgoing(self, node: "Node") -> Tensors:
        return (node.layout.take(node.weights, self.shared(node.layout)),)

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights, layout = received[0], node.layout
        own, shared = self.own(layout), self.shared(layout)
        personal = node.kept("personal", layout.take(node.initial_weights, own))
        node.weights = node.initial_weights  # a client that reads its weights first would keep them
        layout.put(node.weights, shared, weights)
        layout.put(node.weights, own, personal)
        if not await self.train(node):
            return ()
        personal.copy_(layout.take(node.weights, own))
        return (layout.take(node.weights, shared) - weights,)

    async def train(self, node: "Node") -> bool:
        """Take the local steps of a round, on all layers. Returns False if the server interrupts them."""
        return await node.train(self.batches(node))

    def reply_sizes(self, node: "Node") -> tuple[int, ...]:
        return (sum(map(len, self.shared(node.layout))),)

    def shared_statistics(self, layout: "Layout") -> int:
        return sum(len(range(max(part.start, layout.parameters), part.stop)) for part in self.shared(layout))

    def statistics_in(self, layout: "Layout", size: int) -> int:
        return self.shared_statistics(layout) if size == sum(map(len, self.shared(layout))) else 0

    def update(self, node: "Node", mean: Tensors, clients: Sequence[int]) -> None:
        (change,), shared = mean, self.shared(node.layout)
        node.layout.put(node.weights, shared, node.layout.take(node.weights, shared) + change)

    def personal(self, layout: "Layout") -> "Tensor | None":
        own = self.own(layout)
        return layout.mask(own) if own else None

    def check_model(self, layout: "Layout") -> None:
        super().check_model(layout)
        self.own(layout)


@register("fedper")
@dataclass(frozen=True, kw_only=True)
class FedPer(Personal):
    """Federated averaging in which each client keeps its own last layers, for data with different classes.

    Clients train all layers together. With ``layers=0``, this is federated averaging. If the model has only one linear
    layer, clients share nothing.
    """

    layers: Whole = 1
    """how many of the model's last linear layers stay with the clients (K_P in the paper). Convolutions count too, if
    they compute after all linear layers"""
    personal_layers: OrText[tuple[str, ...]] = ()
    """names of the layers that stay with the clients, in place of the last ones. Use those of
    named_modules(), such as head, or patterns such as blocks.*.norm"""

    tagline = "Each client keeps its own last layers."
    paper = "Arivazhagan et al. 2019, Federated Learning with Personalization Layers"
    url = "https://arxiv.org/abs/1912.00818"
    sends = "C · (P − H) per round; server: n · C · (P − H) per round"

    def own(self, layout: "Layout") -> "Ranges":
        return last_layers(layout, self.layers, names_in(self.personal_layers))


def names_in(option: object) -> list[str]:
    """Return the names in ``personal_layers``. A subclass may have its own option of that name, such as a count."""
    return [name for name in option if isinstance(name, str)] if isinstance(option, Iterable) else []


def named_layers(layout: "Layout", names: Sequence[str]) -> "Ranges":
    """Return the positions of the layers that ``--strategy.personal-layers`` names. May raise UserError."""
    try:
        return layout.positions(*names)
    except UserError as error:
        raise UserError(f"--strategy.personal-layers: {error}", option="--strategy.personal-layers") from None


def last_layers(layout: "Layout", count: int, names: Sequence[str] = ()) -> "Ranges":
    """Return the positions of the last ``count`` layers, or of those with these ``names``. May raise UserError."""
    if names and count != 1:
        raise UserError("--strategy.layers and --strategy.personal-layers both choose the personal layers: keep one")
    if names:
        return named_layers(layout, names)
    candidates = (*layout.linears, *layout.final_convolutions)
    if count > len(candidates):
        kinds = "linear layers and final convolutions" if layout.final_convolutions else "linear layers"
        raise UserError(
            f"--strategy.layers {count} is more than the number of {kinds} in the model ({len(candidates)}): lower it, "
            "or name the layers with --strategy.personal-layers"
        )
    last = candidates[len(candidates) - count :]
    if last and not any(last):
        raise UserError(
            "the last linear layers are frozen, so clients have nothing of their own to train: "
            "raise --strategy.layers, or include these layers in --lora"
        )
    return tuple(sorted((part for layer in last for part in layer), key=lambda part: part.start))
