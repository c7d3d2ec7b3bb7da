"""LoRA: train small matrices beside a model's dense layers, and leave everything else as it is.

The weights that nodes train, send and save are then those of the small matrices alone. See `training.adapters`.
"""

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from manyhands.utils.bounds import Count, Positive
from manyhands.utils.config.values import Unnamed, Value, write_fields

if TYPE_CHECKING:
    from manyhands.tasks.task import Task


@dataclass(frozen=True)
class Lora(Value):
    """Which dense layers get adapters, and how large these are.

    Hu et al. 2022, LoRA: Low-Rank Adaptation of Large Language Models, https://arxiv.org/abs/2106.09685
    """

    rank: Count
    """r, the rank of each adapter; at most the smaller side of its layer"""
    alpha: Positive | None = None
    """α: what an adapter adds is multiplied by α / r; default: r"""
    layers: str = "*"
    """names of the dense layers with an adapter, with * for any text, as in dense*; default: all"""

    exact: bool = False
    """whether a server also averages the products B A (FedEx-LoRA); it then sends whole weights, but clients do not"""

    def __str__(self) -> str:
        return write_fields(self)

    @property
    def scale(self) -> float:
        """α / r"""
        return 1.0 if self.alpha is None else self.alpha / self.rank

    def adapt(self, task: "Task", exact: bool) -> "Task":
        """The task with adapters in its model; raises UserError if no layer can have one.

        ``exact``: whether the mean of the adapters is exact anyway, because workers average their gradients.
        """
        from manyhands.learner.adapters import adapt

        names = task.name_in_model(self.layers)
        return task.with_model(
            partial(adapt, rank=self.rank, scale=self.scale, names=names, exact=self.exact and not exact)
        )


Unnamed("lora", Lora, "rank=N,alpha=X,layers=NAMES,exact=true")
