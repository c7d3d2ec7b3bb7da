from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import TYPE_CHECKING

from manyhands.strategies.base import from_options, register
from manyhands.strategies.capabilities import MEAN_OF_GRADIENTS, Capabilities
from manyhands.strategies.local_sgd import Periodic
from manyhands.utils.bounds import WithinOne

if TYPE_CHECKING:
    from manyhands.nodes.layout import Layout
    from manyhands.nodes.node import Node
    from manyhands.optim.schedule import TrainingPlan


@register("post-local-sgd")
@dataclass(frozen=True, kw_only=True)
class PostLocalSGD(Periodic):
    """All-reduce at first, while the weights change quickly, and local SGD later.

    With ``period=1`` and no momentum, this equals all-reduce throughout. With ``switch=0``, it is local SGD.
    """

    switch: WithinOne = 0.5
    """share of the training after which local SGD begins"""

    paper = "Lin et al. 2020, Don't Use Large Mini-Batches, Use Local SGD"
    url = "https://arxiv.org/abs/1808.07217"
    sends = "2 (n − 1)/n · (f · G + (1 − f) · P/k) per step, and 2 (n − 1)/n · P once"
    sends_gradients = True

    @from_options
    def capabilities(self) -> Capabilities:
        """A script may repeat the step of the switch, which then starts the anchor again."""
        needs = replace(MEAN_OF_GRADIENTS, needs_length=True, keeps_replicas_equal=False)
        return replace(needs, initial_weights="kept") if self.needs_anchor else needs

    async def worker(self, node: "Node") -> None:
        switch = round(self.switch * node.plan.steps)
        async for batch in node.batches():
            if batch.step < switch:
                node.step(await node.mean_gradient(batch))
                if batch.step + 1 == switch:  # the workers still have different batch statistics
                    self.adopt(node, await node.all_reduce(node.weights))
            else:
                await node.learn(batch)
                if self.ends_period(node, batch, switch):
                    # Compression must not add the errors of gradients to changes of the weights.
                    self.adopt(node, await self.average(node, stream="weights"))

    def exchanges(self, plan: "TrainingPlan") -> Sequence[int] | None:
        switch = round(self.switch * plan.steps)
        if self.period == "epoch":
            later = range(
                (switch // plan.steps_per_epoch + 1) * plan.steps_per_epoch, plan.steps + 1, plan.steps_per_epoch
            )
        else:
            later = range(switch + self.period, plan.steps + 1, self.period)
        return [*range(1, switch + 1), *later]

    def settled_steps(self, plan: "TrainingPlan") -> int:
        if not self.switch:
            return super().settled_steps(plan)
        return max(0, round(self.switch * plan.steps) - 1)

    def cycle(self, workers: int) -> int:
        """Each further step in an epoch moves the switch by ``switch`` steps.

        A cycle must move it by a whole number of steps. This number must be even, because ``round`` rounds halves to
        even numbers.
        """
        whole = Fraction(self.switch).limit_denominator(1000).denominator
        return super().cycle(workers) * whole * (1 + (whole % 2 == 0))

    def symbols(self, layout: "Layout", workers: int, steps: int) -> dict[str, float]:
        return super().symbols(layout, workers, steps) | {"f": self.switch}
