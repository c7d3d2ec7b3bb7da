"""What simulated nodes can have in common without noticing. Your own strategies never share: they may do anything."""

from manyhands.config.own_code import is_of_package
from manyhands.strategies.base import Strategy
from manyhands.strategies.federated import Federated


def only_reads_broadcasts(strategy: Strategy) -> bool:
    """Whether no receiver changes what it gets. Contrastive clients give it to the model, which could."""
    return isinstance(strategy, Federated) and is_of_package(type(strategy)) and not strategy.contrastive
