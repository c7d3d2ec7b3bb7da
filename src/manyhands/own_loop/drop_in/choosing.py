"""The strategy ``"auto"`` in an unchanged DDP script.

Its trial has one set of weights, with exact or compressed gradients. From there, any choice can follow at any time.
There is no way back from streaming SGD, because the optimizers of the hosts then differ.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from manyhands.clusters.processes.notices import notify
from manyhands.own_loop.choosing import ALL_REDUCE, STREAMING_SGD, StrategyChooser
from manyhands.own_loop.link import WorkersLink
from manyhands.strategies.auto import COMPRESSED, StrategyChoice, TrainingConditions, choose

TWO_BITS = f"{ALL_REDUCE}:compression=eden:2"
STREAMING = f"{STREAMING_SGD}:period=1,overlap=1"
BEARABLE_EXCHANGE, BEARABLE_LINK = 0.1, 1e8
"""seconds, and bytes per second; with either, the gradients of the trial are exact"""
LONGEST_EXCHANGE = 3.0
"""seconds beyond which they never are, so that the choice comes within a minute"""
UNLIKE_DDP = (
    "unlike with DDP, each host now trains its own weights with its own gradients. Outside of training passes, the "
    f"model has the shared weights, which lag by a few steps. To keep one set of weights, use {TWO_BITS}"
)
DRIFTING = (
    "the ranks take different steps with the same gradients, so their weights drift apart. If they have resumed from "
    "optimizers of their own, give all the checkpoint of rank 0, or use the strategy streaming-sgd"
)
DISTURBS = "the script changes its weights between a backward pass and the update"
FEWEST_UPDATES = 3
SAMPLED, ROUNDING = 4, 0.05
"""numbers of each parameter that show such a drift, and the share of their progress by which devices may differ"""


@dataclass
class ScriptFacts:
    """What the wrapper finds out at one rank."""

    updates: int = 0
    awaits_shares: bool = False
    """whether ``--balance`` is about to change the times of the steps"""
    has_resumed: bool = False
    disturbs_weights: Tensor | bool = False
    """whether they have changed between a backward pass and its update, as with SAM. A tensor saves a wait for a GPU"""
    why_not_streaming: str = ""
    broadcast_bytes: int = 0
    """of the buffers that DDP has sent in the last step"""


class DropInChooser(StrategyChooser):
    """Chooses exact DDP, compressed gradients or streaming SGD, and prefers them in this order."""

    _follows_ddp = True
    _is_preliminary = False
    """whether the latest trial has begun before the shares of ``--balance``. Its choice holds until they apply"""

    @cached_property
    def facts(self) -> ScriptFacts:
        return ScriptFacts()

    def _bytes_of(self, parameters: Sequence[Tensor]) -> int:
        return sum(parameter.nbytes for parameter in parameters)

    def _strategy_of_trial(self, link: WorkersLink) -> str:
        is_slow = link.exchange_seconds > BEARABLE_EXCHANGE and link.bandwidth < BEARABLE_LINK
        return TWO_BITS if is_slow or link.exchange_seconds > LONGEST_EXCHANGE else ALL_REDUCE

    def never_compress(self) -> None:
        """Call this before the first step."""
        self.allows_eden = False
        self._run(ALL_REDUCE)

    def keep_streaming(self) -> None:
        """Choose only among the settings of streaming SGD, because the workers' optimizers differ already."""
        self._run(STREAMING)

    def _time_step(self) -> None:
        if not self._moments:
            if self._is_preliminary and self.facts.awaits_shares:
                return
            self._is_preliminary = self.facts.awaits_shares and not self.choice
            self._first_sample = self.sample()
        super()._time_step()

    def sample(self) -> Tensor:
        """Return a few numbers of each parameter, on its device."""
        numbers = [parameter.detach().flatten()[:SAMPLED].float() for parameter in self._weights.parameters]
        return torch.cat(numbers)

    def _report(self) -> dict[str, Any]:
        disturbs_weights = bool(self.facts.disturbs_weights)
        shows_drift = self.facts.has_resumed and not disturbs_weights
        return super()._report() | {
            "why_not_streaming": self.facts.why_not_streaming or (DISTURBS if disturbs_weights else ""),
            "share": self._node.weighting.factor,
            "updates": self.facts.updates,
            "progress": (self.sample() - self._first_sample).cpu() if shows_drift else None,
        }

    def _conditions(self, told: Sequence[Mapping[str, Any]]) -> TrainingConditions:
        self._shares = [rank["share"] for rank in told]
        conditions = super()._conditions(told)
        return replace(conditions, ddp=replace(conditions.backward, broadcast_bytes=self.facts.broadcast_bytes))

    def _allowed(self, told: Sequence[Mapping[str, Any]]) -> frozenset[str]:
        allowed = super()._allowed(told) & {ALL_REDUCE, COMPRESSED, STREAMING_SGD}
        if _why_not_streaming(told) and not self._streams:
            return allowed - {STREAMING_SGD}
        return frozenset({STREAMING_SGD}) if _drift_apart(told) else allowed

    def _choose(self, told: Sequence[Mapping[str, Any]]) -> StrategyChoice:
        """The choice. It says so if only the script or the memory keeps it from streaming."""
        choice, conditions = super()._choose(told), self._conditions(told)
        if _drift_apart(told) and not self._streams:
            if choice.strategy.startswith(STREAMING_SGD):
                return replace(choice, reason="the hosts have resumed from optimizers that differ")
            if not self._is_preliminary:
                notify(DRIFTING)
        unhindered = choose(replace(conditions, allowed=conditions.allowed | {STREAMING_SGD}, free_memory=None))
        if unhindered.strategy == choose(conditions).strategy:
            return choice
        obstacle = _why_not_streaming(told) or "its copies of the weights do not fit into the memory"
        return replace(choice, reason=f"{choice.reason}; {STREAMING_SGD} would be faster, but {obstacle}")

    def _needs_another_trial(self, choice: StrategyChoice, told: Sequence[Mapping[str, Any]]) -> bool:
        """A script that accumulates without ``no_sync`` shows its habits only after many backward passes."""
        begins_streaming = choice.strategy.startswith(STREAMING_SGD) and not self._streams
        if self._is_preliminary:  # shorter steps will need at least as much compression
            if not begins_streaming:
                self._run(choice.strategy)
            elif COMPRESSED in self._allowed(told):
                self._run(TWO_BITS)
            return True
        return begins_streaming and min(rank["updates"] for rank in told) < FEWEST_UPDATES

    def _adopt(self, choice: StrategyChoice) -> None:
        has_streamed = self._streams
        super()._adopt(choice)
        if self._streams and not has_streamed:
            self._say(UNLIKE_DDP)


def _why_not_streaming(told: Sequence[Mapping[str, Any]]) -> str:
    return next(filter(None, (rank["why_not_streaming"] for rank in told)), "")


def _drift_apart(told: Sequence[Mapping[str, Any]]) -> bool:
    """Whether the ranks of a resumed script make different progress, as they do with the optimizers of streaming."""
    progress = [rank["progress"] for rank in told if rank["progress"] is not None]
    return any(other.dist(progress[0]) > ROUNDING * progress[0].norm() for other in progress)
