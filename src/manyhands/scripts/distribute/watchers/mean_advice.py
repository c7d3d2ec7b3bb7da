"""Advice for a script whose evaluations and saves cause much of its traffic."""

from math import gcd

from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.watchers.watcher import RunWarnings
from manyhands.strategies.auto import nearest_period
from manyhands.strategies.helpers.subclasses import is_symmetric
from manyhands.strategies.local_sgd import Periodic

EXPENSIVE = 0.5
"""the bytes of the means, as a share of those of the exchanges, from which they deserve a warning"""
SHORTEST_PERIOD = 0.75
"""that is advised, as a share of the present one. Its exchanges still send less than these and `EXPENSIVE` means"""


class MeanAdvice:
    """Warns once it is clear that the script often needs the workers' mean between two exchanges.

    ``intervals``: the steps between evaluations and between saves, as far as they are known.
    """

    def __init__(self, node: ScriptNode, warn: RunWarnings, intervals: tuple[int, ...]) -> None:
        self._node, self._warn, self._intervals = node, warn, intervals
        self._steps: set[int] = set()
        """those after which the script has needed the mean"""
        self._has_warned = False

    def after_mean(self, *, is_auto: bool) -> None:
        """Note that the script has needed the mean. ``is_auto``: whether ``auto`` has chosen the period."""
        node, strategy, ledger = self._node, self._node.strategy, self._node.account.ledger
        if not (isinstance(strategy, Periodic) and is_symmetric(strategy)) or self._has_warned:
            return
        if node.done == node.last_step:  # it always ends a period
            return
        self._steps.add(node.done)
        period = strategy.length(node)
        between = [step for step in self._steps if step % period]
        is_routine = len(between) > 1 or (between and gcd(*self._intervals) % period)
        for_means, _ = ledger.overheads["means"]
        for_exchanges = ledger.bytes_sent - ledger.overhead_bytes
        if not is_routine or for_means <= EXPENSIVE * for_exchanges:
            return
        remedy = f"evaluate and save after multiples of {period:,} steps"
        fitting = nearest_period(period, [*self._steps, *self._intervals])  # means that are free must stay so
        if is_auto:
            remedy = f"{node.hints.give_intervals}, or {remedy}"
        elif fitting >= SHORTEST_PERIOD * period:
            remedy = f"use period={fitting}, or {remedy}"
        self._has_warned = True
        self._warn.for_all(
            "each evaluation or save between two exchanges sends all trainable weights in float32, so far "
            f"{100 * for_means / (for_means + for_exchanges):.0f} % of the traffic: {remedy}"
        )
