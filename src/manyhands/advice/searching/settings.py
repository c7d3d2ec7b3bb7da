"""The ways to train among which an advice chooses."""

from dataclasses import dataclass
from math import log2

from manyhands.strategies import (
    AllReduce,
    DiLoCo,
    LocalSGD,
    Single,
    Strategy,
    StreamingDiLoCo,
    StreamingSGD,
    parse_strategy,
)
from manyhands.strategies.local_sgd import Periodic
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.codes.eden import Eden
from manyhands.updates.compression import Uncompressed
from manyhands.utils.config.json_files import Json

MILD_OUTER_STEP = "outer_lr=1,outer_momentum=0.6"
"""The paper's outer step suits long pretrainings. Others learn more with this one; see ``docs/evidence/auto.md``."""
PERIODS = (4, 16, 64)
LONG_PERIOD, LONG_TRAINING = 256, 5000
"""one more period, if one worker takes at least so many steps"""
_NAMES: dict[type[Strategy], str] = {
    AllReduce: "DDP",
    LocalSGD: "local SGD",
    DiLoCo: "DiLoCo",
    StreamingDiLoCo: "streaming DiLoCo",
    StreamingSGD: "streaming SGD",
}
"""the simplest first"""


def usual_strategies(steps: int) -> list[Strategy]:
    """What is searched by default, if one worker takes so many steps. All of it also runs in `manyhands.distribute`."""
    texts = [f"all-reduce:compression={compression}" for compression in ("none", "bf16", "powersgd:4")]
    for period in (*PERIODS, LONG_PERIOD) if steps >= LONG_TRAINING else PERIODS:
        for compression in ("none", "bf16"):
            options = f"period={period},compression={compression}"
            texts += [f"local-sgd:{options}", f"diloco:{options},{MILD_OUTER_STEP}"]
    return list(map(parse_strategy, texts))


@dataclass(frozen=True)
class Setting:
    """A way to train, except for its learning rate."""

    strategy: Strategy
    workers: int
    batch_size: int
    """of each worker; 0 if a script has not told it"""
    is_from_rule: bool = False
    """whether the rule of ``auto`` has chosen the strategy's options"""

    @property
    def _has_short_name(self) -> bool:
        return self.is_from_rule or self.strategy in _USUAL

    @property
    def _compression(self) -> str:
        compression = self.strategy.compression
        if isinstance(compression, Eden) and (self.is_from_rule or compression == Eden(compression.bits)):
            return f"{compression.bits}-bit"
        return compression.name if self.is_from_rule else str(compression)

    @property
    def is_single(self) -> bool:
        return isinstance(self.strategy, Single)

    @property
    def is_ddp(self) -> bool:
        return self.strategy == AllReduce()

    @property
    def compresses(self) -> bool:
        return not isinstance(self.strategy.compression, Uncompressed)

    @property
    def period(self) -> int:
        """The steps between two exchanges of a weight; 1 if the strategy has no such number."""
        return traits_of(self.strategy).cycle(self.workers) if isinstance(self.strategy, Periodic | StreamingSGD) else 1

    @property
    def total_batch(self) -> int:
        return self.workers * self.batch_size

    @property
    def complexity(self) -> tuple[int, int, bool]:
        """Less is simpler: fewer workers, then the more common strategy, then no compression."""
        kind = type(self.strategy)
        return self.workers, [*_NAMES, kind].index(kind), self.compresses

    def distance(self, other: "Setting") -> float:
        """How differently two settings are likely to learn. Twice the workers count as 1."""
        return (
            abs(log2(self.workers / other.workers))
            + abs(log2(self.batch_size / other.batch_size))
            + abs(log2(self.period / other.period)) / 2
            + 2 * (self.strategy.name != other.strategy.name)
            + (self.strategy.compression != other.strategy.compression) / 4
        )

    @property
    def family(self) -> str:
        """The strategy without its options: ``local SGD``."""
        return _NAMES.get(type(self.strategy), self.strategy.name)

    @property
    def method(self) -> str:
        """The strategy in a sentence: ``local SGD with period 16``."""
        if not self._has_short_name:
            return str(self.strategy)
        options = []
        if self.period > 1:
            options.append(f"period {self.period}")
        if self.compresses:
            compression = self._compression
            options.append("4-bit compression" if compression == "e3m0" else f"{compression} compression")
        return f"{self.family} with {' and '.join(options)}" if options else self.family

    @property
    def label(self) -> str:
        """The strategy in a table: ``local SGD 16, bf16``."""
        if not self._has_short_name:
            return "one worker" if self.is_single else str(self.strategy)
        label = self.family
        if self.period > 1:
            label += f" {self.period}"
        if self.compresses:
            label += f", {self._compression}"
        return label

    def to_json(self) -> Json:
        return {
            "strategy": str(self.strategy),
            "name": self.strategy.name,
            "label": self.label,
            "workers": self.workers,
            "batch_size": self.batch_size or None,
        }

    def __str__(self) -> str:
        return "one worker" if self.is_single else f"{self.method} on {self.workers} workers"


_USUAL = usual_strategies(LONG_TRAINING)
"""the strategies whose names leave out their other options"""
