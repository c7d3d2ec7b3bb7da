"""The strategy ``"auto"`` in an unchanged DDP script: exact or compressed gradients.

Both keep one set of weights, and so suit every script. Streaming SGD does not, so the user must name it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from manyhands.scripts.distribute.auto.choosing import ALL_REDUCE, STREAMING_SGD, StrategyChooser
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.strategies.auto import SYNCHRONOUS, StrategyChoice, TrainingConditions, choose

TWO_BITS = f"{ALL_REDUCE}:compression=eden:2"
BEARABLE_EXCHANGE, BEARABLE_LINK = 0.1, 1e8
"""seconds, and bytes per second; with either, the gradients of the trial are exact"""
LONGEST_EXCHANGE = 3.0
"""seconds beyond which they never are, so that the choice comes within a minute"""
TRY_STREAMING = (
    'The strategy "{}" may be {:.1f} times as fast as this choice. But each host then trains its own weights, which '
    "can ruin some scripts: if you name it, compare the loss with that of this run."
)


class DropInChooser(StrategyChooser):
    """Chooses exact DDP or compressed gradients, and recommends streaming SGD if that may be clearly faster."""

    _follows_ddp = True
    _is_preliminary = False
    """whether the latest trial has begun before the shares of ``--balance``. Its choice holds until they apply"""
    awaits_shares = False
    """whether ``--balance`` is about to change the times of the steps"""
    could_stream = False
    """whether the script has an optimizer that streaming SGD accepts"""
    broadcast_bytes = 0
    """of the buffers that DDP has sent in the last step"""

    def _bytes_of(self, parameters: Sequence[Tensor]) -> int:
        return sum(parameter.nbytes for parameter in parameters)

    def _strategy_of_trial(self, link: WorkersLink) -> str:
        is_slow = link.exchange_seconds > BEARABLE_EXCHANGE and link.bandwidth < BEARABLE_LINK
        return TWO_BITS if is_slow or link.exchange_seconds > LONGEST_EXCHANGE else ALL_REDUCE

    def never_compress(self) -> None:
        """Call this before the first step."""
        self.allows_eden = False
        self._run(ALL_REDUCE)

    def _time_step(self) -> None:
        if not self._moments:
            if self._is_preliminary and self.awaits_shares:
                return
            self._is_preliminary = self.awaits_shares and not self.choice
        super()._time_step()

    def _report(self) -> dict[str, Any]:
        return super()._report() | {"share": self._node.weighting.factor}

    def _conditions(self, told: Sequence[Mapping[str, Any]]) -> TrainingConditions:
        self._shares = [rank["share"] for rank in told]
        conditions = super()._conditions(told)
        ddp = replace(conditions.backward, broadcast_bytes=self.broadcast_bytes)
        return replace(conditions, ddp=ddp, allowed=conditions.allowed & SYNCHRONOUS)

    def _choose(self, told: Sequence[Mapping[str, Any]]) -> StrategyChoice:
        choice, conditions = super()._choose(told), self._conditions(told)
        fastest = choose(replace(conditions, allowed=conditions.allowed | {STREAMING_SGD}))
        if not (self.could_stream and fastest.strategy.startswith(STREAMING_SGD) and fastest.worth > 1):
            return choice
        advice = TRY_STREAMING.format(fastest.strategy, fastest.worth / choice.worth)
        return replace(choice, remark=f"{choice.remark} {advice}".lstrip())

    def _needs_another_trial(self, choice: StrategyChoice) -> bool:
        if self._is_preliminary:  # shorter steps will need at least as much compression
            self._run(choice.strategy)
        return self._is_preliminary
