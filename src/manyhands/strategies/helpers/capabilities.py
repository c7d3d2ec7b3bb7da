"""What a strategy says about itself, so that a script's loop can run it without guessing."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Literal, Protocol

from manyhands.updates.chunks import is_elementwise
from manyhands.updates.compression import Compression


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    """What `distribute` and the integrations may do with a strategy. Set it as the class attribute ``capabilities``.

    None means unknown: a run that depends on the answer goes on with a warning. A subclass inherits the capabilities
    until it overrides a method of the algorithm.
    """

    works_on_parts: bool | None = None
    """whether each rank of a worker can run the strategy on its own part of the weights. This is false if the strategy
    needs the norm of a whole vector, for example"""
    needs_whole_layers: bool = False
    """whether such a part must consist of whole tensors"""
    takes_weighted_means: bool | None = None
    """whether it combines the workers only with means that follow their ``weight``, such as `Node.mean`,
    `Node.all_reduce` and `Node.outer_update`"""
    needs_length: bool = True
    """whether it must know the number of steps in advance"""
    keeps_replicas_equal: bool | None = None
    """whether it exchanges only gradients, so that all workers have the same parameters after every step"""
    has_shared_weights: bool = False
    """whether all workers have the same `Storage.shared_weights` after every step, besides their own. Evaluations and
    saves then use these, and send no weights"""
    steps_with_mean_gradient: bool = False
    """whether it uses gradients only to step with their mean. DDP can then average them in place"""
    may_move_before_gradient: bool = True
    """whether it may change the weights at the start of a step, before it asks for the gradient"""
    needs_master_weights: bool = False
    """whether it changes the weights by so little that a model of 16 bits needs a float32 copy to add the changes up"""
    acts_before_gradient: bool = True
    """whether it may send something, or change what it keeps, before it asks for the gradient. A checkpoint within a
    step then needs copies from the step's start"""
    initial_weights: Literal["kept", "anchor", "unused"] = "kept"
    """whether it reads `Node.initial_weights` at any time, only starts one anchor from them, or never uses them. The
    last two save 4 bytes for each weight, and leave NaN in their place"""
    works_in_chunks: bool = False
    """whether it touches the weights, and what it keeps, only chunk by chunk, as `Node.outer_update` does. That allows
    ``offload=True``"""


MEAN_OF_WEIGHTS = Capabilities(
    works_on_parts=True,
    takes_weighted_means=True,
    needs_length=False,
    keeps_replicas_equal=False,
    may_move_before_gradient=False,
    acts_before_gradient=False,
    initial_weights="anchor",
)
"""of strategies such as local SGD"""
MEAN_OF_GRADIENTS = replace(
    MEAN_OF_WEIGHTS, keeps_replicas_equal=True, steps_with_mean_gradient=True, initial_weights="unused"
)
"""of strategies such as all-reduce"""
MEAN_OF_NEIGHBOURS = replace(
    MEAN_OF_WEIGHTS, takes_weighted_means=False, acts_before_gradient=True, initial_weights="unused"
)
"""of strategies such as gossip"""

DESCRIPTIVE = {"check", "check_model", "check_task"}
"""the methods of a strategy that are no part of its algorithm"""


class Declaring(Protocol):
    """A strategy, as far as its capabilities depend on it."""

    @property
    def capabilities(self) -> Capabilities: ...
    @property
    def compression(self) -> Compression: ...
    @property
    def sends_gradients(self) -> bool: ...


def capabilities_of(strategy: Declaring) -> Capabilities:
    """What is known about a strategy. A subclass with another algorithm inherits only the restrictions."""
    known = strategy.capabilities
    if not isinstance(known, Capabilities):  # an attribute of the user's own with this name
        known = Capabilities()
    if any(_overridden_methods(type(strategy))):
        promises = ("works_on_parts", "takes_weighted_means", "keeps_replicas_equal")
        denied: dict[str, Any] = {name: False for name in promises if getattr(known, name) is False}
        known = Capabilities(
            needs_whole_layers=known.needs_whole_layers, needs_master_weights=known.needs_master_weights, **denied
        )
    if known.keeps_replicas_equal is None and not strategy.sends_gradients:
        known = replace(known, keeps_replicas_equal=False)
    if strategy.compression.layerwise:
        known = replace(known, needs_whole_layers=True)
    return known


def _overridden_methods(kind: type) -> Iterator[str]:
    """The methods of the algorithm that a class has replaced since its capabilities were declared."""
    declaring = next(base for base in kind.__mro__ if "capabilities" in vars(base))
    inherited = set(dir(declaring)) - DESCRIPTIVE
    for base in set(kind.__mro__) - set(declaring.__mro__):
        for name, member in vars(base).items():
            is_method = callable(member) or isinstance(member, classmethod)
            if is_method and name in inherited and not name.startswith("__") and not is_elementwise(member):
                yield name
