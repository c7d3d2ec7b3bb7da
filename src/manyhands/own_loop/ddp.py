"""A script's backward pass under DistributedDataParallel."""

from torch import Tensor, nn

from manyhands.clusters.processes.ddp import Buckets
from manyhands.clusters.processes.heartbeat import waiting
from manyhands.own_loop.node import ScriptNode
from manyhands.own_loop.weights import SharedWeights
from manyhands.utils.errors import UserError


class StandIn(nn.Module):
    """Has the parameters of a model, and returns a loss that was computed with them."""

    def __init__(self, weights: SharedWeights) -> None:
        super().__init__()
        self.model = weights.model
        # torch warns at length if the first step uses all parameters.
        self.nothing = nn.Parameter(weights.parameters[0].new_empty(0))

    def forward(self, loss: Tensor) -> Tensor:
        return loss


class AveragingBackward:
    """DDP wraps the loss instead of the model. So it averages only in this call, whatever else uses the model.

    It always looks for unused parameters. Then it never rearranges its buckets, and a resumed script has the same sums.
    """

    def __init__(self, weights: SharedWeights, node: ScriptNode) -> None:
        self._buckets = Buckets(node, node.timer, node.links.group_for(node.workers, weights.vector))
        frozen_for_now = [one.requires_grad_() for one in weights.parameters if not one.requires_grad]
        self._parallel = self._buckets.wrap(StandIn(weights), unused=True, as_views=True)
        for parameter in frozen_for_now:
            parameter.requires_grad_(False)

    def __call__(self, loss: Tensor, retain_graph: bool) -> None:
        self._buckets.begin()
        try:
            with waiting(group=self._buckets.group):
                self._parallel(loss).backward(retain_graph=retain_graph)
        except RuntimeError as error:
            if "ready only once" in str(error):
                raise UserError("DDP cannot see into activation checkpoints: give them use_reentrant=False") from None
            raise
        self._buckets.book()
