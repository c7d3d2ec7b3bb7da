"""What `manyhands.distribute` costs if each host is one worker, for a planned model as for a measured script."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from math import ceil, lcm

from manyhands.advice.evidence import MOST_WORKERS, ExtraSteps, expected_by_auto
from manyhands.advice.stand_in import StandInModel, StrategyCost
from manyhands.advice.step import exchange_seconds, steps_between_exchanges
from manyhands.clusters.simulated.hardware.gpus import PAYLOAD
from manyhands.scripts.distribute.start.suitability import Usage, check_usage
from manyhands.strategies import AllReduce, DiLoCo, LocalSGD, Strategy, StreamingDiLoCo, StreamingSGD, parse_strategy
from manyhands.strategies.auto import (
    CHOICES,
    COMPRESSED,
    GPU_COMPRESSION,
    AutoStrategy,
    StrategyChoice,
    TrainingConditions,
    choose,
)
from manyhands.strategies.helpers.capabilities import capabilities_of
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import NetworkKind, rate_of_each
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.chunks import GPU_CHUNK
from manyhands.updates.codes.eden import bits_in_buckets
from manyhands.updates.codes.eden_coder import bytes_by_bits
from manyhands.utils.config.units import format_size, nanoseconds
from manyhands.utils.errors import UserError

TOO_SHORT = "The training is too short for local steps."
OFFLOAD_RATE = 12e9
"""bytes/s between a GPU and its host's memory; an assumption, which is half the rate of PCIe 4"""
WORKING_CHUNKS = 8
"""that an exchange in chunks holds at once"""


@dataclass(frozen=True)
class AutoChoice:
    """The best strategy that communicates little, by the rule of ``auto``."""

    strategy: Strategy
    steps_factor: float
    """how many times the steps of all-reduce the rule expects it to need"""
    is_auto: bool
    """whether ``auto`` takes it. Otherwise ``auto`` takes all-reduce"""
    workers: int

    def extra_steps(self, published: ExtraSteps) -> ExtraSteps:
        """Neither the rule nor the studies know many workers."""
        return published if self.workers > MOST_WORKERS else expected_by_auto(self.steps_factor, published)


@dataclass(frozen=True, kw_only=True)
class HostWorkers:
    """Hosts that are one worker each. Each rank exchanges a part of the weights, over its share of the host's link."""

    hosts: int
    ranks: int
    """in each host"""
    network: NetworkKind
    """of each host"""
    on_gpus: bool
    weights: int
    """that are trained"""
    gradient_bytes: int
    step_seconds: float
    """of the slowest host, without the strategy"""
    gather_seconds: float
    """in which the ranks of a host gather their parts after an exchange; 0 if they shard the model"""
    intervals: tuple[int, ...]
    """the steps between the script's evaluations, and between its saves"""
    whole: StandInModel | None
    """the model that DDP has at each rank; None if the ranks shard it"""

    def choices_of_auto(self, steps: float | None, *, is_adaptive: bool, is_plain: bool) -> Iterator[AutoChoice]:
        """The choice for a training of so many steps, and then those for devices that have no room for it.

        There is none if only a period would help, and the training is too short. The flags describe the optimizer.
        """
        conditions = TrainingConditions(
            workers=self.hosts,
            step_seconds=self.step_seconds,
            bandwidth=PAYLOAD * self._bandwidth,
            latency=nanoseconds(self.network.latency) / 1e9,
            weights=self.weights,
            gradient_bytes=4 * self.weights if self.ranks > 1 else self.gradient_bytes,  # parts travel in float32
            steps=ceil(steps) if steps else None,
            ranks_per_worker=self.ranks,
            optimizer_is_adaptive=is_adaptive,
            optimizer_is_plain=is_plain,
            intervals=self.intervals,
        )
        if self.on_gpus:
            fixed, per_weight = GPU_COMPRESSION
            conditions = replace(conditions, compression_seconds=fixed + per_weight * self.weights / self.ranks)
        candidates = [CHOICES - {COMPRESSED}, CHOICES - {COMPRESSED, StreamingSGD.name}]
        if self.whole:
            backward, sizes = self.whole.coded_buckets(self.step_seconds), bytes_by_bits(self.whole.shapes)
            coding = self.whole.profile.eden_ns(self.weights, self.hosts) / 1e9
            conditions = replace(conditions, backward=backward, eden_bytes=sizes, eden_seconds=coding)
            candidates.insert(0, CHOICES)
        for allowed in candidates:
            choice = choose(replace(conditions, allowed=allowed - {AllReduce.name}))
            is_auto = choose(replace(conditions, allowed=allowed)).strategy == choice.strategy
            if choice.strategy == AllReduce.name:
                return
            yield self._advised(choice, is_auto=is_auto)
            if can_offload(parse_strategy(choice.strategy)):
                return

    def _advised(self, choice: StrategyChoice, *, is_auto: bool) -> AutoChoice:
        speedup = self.hosts * self.step_seconds / choice.seconds_per_step
        return AutoChoice(parse_strategy(choice.strategy), speedup / choice.worth, is_auto, self.hosts)

    def predict(self, strategy: Strategy, parts: Iterable[StandInModel]) -> StrategyCost:
        """What a strategy costs if the ranks of a host have such parts. See `StandInModel.predict`."""
        if self.whole and is_coded_in_ddp(strategy):  # one rank of each host sends the whole model
            cluster = Simulated(bandwidth=f"{self._bandwidth}B/s", latency=self.network.latency)
            return self.whole.predict(strategy, self.hosts, cluster, self.step_seconds)
        cluster = Simulated(bandwidth=f"{self._bandwidth / self.ranks}B/s", latency=self.network.latency)
        seconds, kept = max(part.predict(strategy, self.hosts, cluster, self.step_seconds) for part in parts)
        seconds += self.gather_seconds / steps_between_exchanges(strategy, self.hosts)
        seconds += self._means_per_step(strategy) * self._mean_seconds
        if not self.on_gpus:
            seconds += exchange_seconds(strategy, self.hosts)
        return StrategyCost(seconds, kept)

    def offload_seconds(self, strategy: Strategy, offloaded: float) -> float:
        """What offloading so many bytes adds to the mean step: for each exchange, they go to the GPU and back."""
        return 2 * offloaded / OFFLOAD_RATE / traits_of(strategy).cycle(self.hosts)

    @property
    def _bandwidth(self) -> float:
        """The bytes/s that a host's connections reach while all hosts send."""
        return rate_of_each(self.network.reached(self.ranks, stalls=self.on_gpus).bandwidth, self.hosts)

    @property
    def _mean_seconds(self) -> float:
        """The time of a ring that averages the weights in float32."""
        return 2 * (1 - 1 / self.hosts) * 4 * self.weights / (PAYLOAD * self._bandwidth)

    def _means_per_step(self, strategy: Strategy) -> float:
        """The share of the steps after which an evaluation or a save sends all weights."""
        capabilities = capabilities_of(strategy)
        if capabilities.keeps_replicas_equal or capabilities.has_shared_weights:
            return 0.0
        share = _share_of_multiples(self.intervals)
        if isinstance(strategy, LocalSGD | DiLoCo):  # right after an exchange, the hosts have the same weights
            cycle = traits_of(strategy).cycle(self.hosts)
            share -= _share_of_multiples([lcm(interval, cycle) for interval in self.intervals])
        return share


def without_auto(strategies: Sequence[Strategy]) -> Sequence[Strategy]:
    """An answer chooses by itself if no strategy is named. Raises UserError if ``auto`` is among others."""
    if AutoStrategy() not in strategies:
        return strategies
    if len(strategies) > 1:
        raise UserError("--strategy auto chooses by itself: give it alone, or only other strategies")
    return ()


def can_offload(strategy: Strategy) -> bool:
    try:
        check_usage(strategy, Usage(length="steps", offloads=True))
    except UserError:
        return False
    return True


def is_coded_in_ddp(strategy: Strategy) -> bool:
    """Whether it is all-reduce with eden and no other option, which an unchanged DDP script can use too."""
    return bool(bits_in_buckets(strategy.compression)) and strategy == AllReduce(compression=strategy.compression)


def working_bytes(strategy: Strategy, weights: float, ranks: int, *, is_sharded: bool) -> float:
    """What each of a host's ranks holds during an exchange of so many weights, besides the strategy's state.

    The numbers of float32 vectors are those that ``tests/advice/test_allocations.py`` finds.
    """
    part = weights / ranks
    if is_coded_in_ddp(strategy) and not is_sharded:  # the messages, and buckets unless the host has some already
        return (1 if ranks > 1 else 5) * weights
    if can_offload(strategy):
        return 4 * WORKING_CHUNKS * min(part, GPU_CHUNK)
    if isinstance(strategy, StreamingSGD):  # one more byte stands for its messages, and for a model's rounding errors
        return 4 * WORKING_CHUNKS * min(part, GPU_CHUNK) + part
    if isinstance(strategy, StreamingDiLoCo):
        vectors = 3 / strategy.fragments
    elif isinstance(strategy, AllReduce):
        vectors = 5 if strategy.compression.layerwise else 3
    else:
        vectors = 4
    return 4 * vectors * part


def about_offloading(size: float) -> str:
    """A sentence about so many bytes in a host's memory."""
    return f"It needs offload=True, which takes {format_size(size)} of each host's RAM."


def _share_of_multiples(numbers: Sequence[int]) -> float:
    """The share of all whole numbers that at least one of these divides, by inclusion and exclusion."""
    groups = (group for size in range(len(numbers)) for group in combinations(numbers, size + 1))
    return sum((1 if len(group) % 2 else -1) / lcm(*group) for group in groups)
