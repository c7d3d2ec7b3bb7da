from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.nodes.message import Tensors
from manyhands.strategies.base import register
from manyhands.strategies.fedavg import FedAvg
from manyhands.strategies.helpers.refusals import record_privacy
from manyhands.utils.bounds import Strength
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.layout import Layout
    from manyhands.nodes.node import Node
    from manyhands.tasks.task import Task


@register("ditto")
@dataclass(frozen=True, kw_only=True)
class Ditto(FedAvg):
    """Federated averaging in which each client also trains a model of its own, pulled towards the shared one.

    In a round, a client first takes the steps of federated averaging. Then it takes a step on each of the same batches,
    as in the authors' code, to minimise F(v) + pull/2 · ‖v − w_t‖². Here v is its own model, which it never sends, and
    w_t are the weights that it received. The shared model is that of federated averaging, whatever the pull. With
    ``pull=0``, each client trains its own model alone.
    """

    pull: Strength = 1.0
    """how strongly a client's model is pulled towards the shared model (λ in the paper; the authors' code tries 0.1, 1
    and 2)"""

    tagline = "Each client's own model is pulled towards the shared one."
    paper = "Li et al. 2021, Ditto: Fair and Robust Federated Learning Through Personalization"
    url = "https://arxiv.org/abs/2012.04221"
    refuses = (record_privacy("its clients use each batch for two models"),)

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights, batches = received[0], self.batches(node)
        node.weights = weights
        if not await node.train(batches):
            return ()
        change = node.weights - weights
        personal = node.kept("personal", node.initial_weights)
        node.weights = personal
        if not await node.train(batches, pull=self.pull, anchor=weights[: node.layout.parameters]):
            return ()
        personal.copy_(node.weights)
        return (change,)

    def personal(self, layout: "Layout") -> "Tensor":
        return layout.mask([range(layout.parameters + layout.buffers)])

    def check_task(self, task: "Task") -> None:
        if task.acting:
            raise UserError(
                f"the clients of {self.name} train two models, but only one of them can choose the actions in "
                f"{task.name}: use fedavg"
            )

    def check_model(self, layout: "Layout") -> None:
        super().check_model(layout)
        if layout.corrected:
            raise UserError(
                "--lora exact=true corrects only the shared model of ditto, not the clients' own: remove exact"
            )
