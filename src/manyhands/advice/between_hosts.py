"""What `manyhands.distribute` costs if each host is one worker, for a planned model as for a measured script."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from math import ceil, lcm

from manyhands.advice.evidence import MOST_WORKERS, ExtraSteps, expected_by_auto
from manyhands.advice.stand_in import StandInModel, StrategyCost
from manyhands.advice.step import exchange_seconds, steps_between_exchanges
from manyhands.clusters.simulated.gpus import PAYLOAD
from manyhands.own_loop.choosing import GPU_COMPRESSION
from manyhands.own_loop.coding_time import PER_STEP
from manyhands.own_loop.suitability import Usage, check_usage
from manyhands.strategies import AllReduce, DiLoCo, LocalSGD, Strategy, StreamingDiLoCo, StreamingSGD, parse_strategy
from manyhands.strategies.auto import (
    CHOICES,
    COMPRESSED,
    AutoStrategy,
    DdpConditions,
    StrategyChoice,
    TrainingConditions,
    bucket_bytes,
    choose,
    pack_buckets,
)
from manyhands.strategies.capabilities import capabilities_of
from manyhands.trainer.cluster import Simulated
from manyhands.trainer.networks import NetworkKind
from manyhands.updates.chunks import GPU_CHUNK
from manyhands.utils.config.units import bytes_per_second, format_size, nanoseconds
from manyhands.utils.errors import UserError

TOO_SHORT = "The training is too short for local steps."
OFFLOAD_RATE = 12e9
"""bytes/s between a GPU and its host's memory; an assumption, which is half the rate of PCIe 4"""
GPU_EDEN = 4e-11
"""seconds to encode or decode a weight with Triton; an assumption, which is two copies of it at 400 GB/s"""
HOOK_BYTES = 1
"""for each weight, at most, that the messages of compressed gradients take in an unchanged DDP script"""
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
    hook_seconds: float | None = None
    """what it adds to a step of an unchanged DDP script; None if it is meant for `manyhands.distribute`"""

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
    gradients: Sequence[tuple[float, float]] = ()
    """the weights of each layer, and the seconds from its gradient to the last one; empty if the script has no DDP"""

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
        in_hook = self._compressed_in_hook(conditions)
        for allowed in (CHOICES, CHOICES - {COMPRESSED}, CHOICES - {COMPRESSED, StreamingSGD.name}):
            choice = choose(replace(conditions, allowed=allowed - {AllReduce.name}))
            is_auto = choose(replace(conditions, allowed=allowed)).strategy == choice.strategy
            if in_hook and in_hook.worth > choice.worth:
                hook_seconds = in_hook.seconds_per_step - self.step_seconds
                yield replace(self._advised(in_hook, is_auto=True), hook_seconds=hook_seconds)
            if choice.strategy == AllReduce.name:
                return
            yield self._advised(choice, is_auto=is_auto)
            if can_offload(parse_strategy(choice.strategy)):
                return

    def _advised(self, choice: StrategyChoice, *, is_auto: bool) -> AutoChoice:
        speedup = self.hosts * self.step_seconds / choice.seconds_per_step
        return AutoChoice(parse_strategy(choice.strategy), speedup / choice.worth, is_auto, self.hosts)

    def _compressed_in_hook(self, conditions: TrainingConditions) -> StrategyChoice | None:
        """The best bits for an unchanged DDP script, each of whose ranks decodes the whole gradient."""
        if not self.gradients:
            return None
        weights, leads = zip(*self.gradients, strict=True)
        full = bucket_bytes(self.weights, self.gradient_bytes, self.hosts, conditions.bandwidth, conditions.latency)
        ddp = DdpConditions(buckets=pack_buckets(weights, leads, full / self.gradient_bytes * self.weights))
        coding = GPU_EDEN * (1 + self.hosts) * self.weights + PER_STEP if self.on_gpus else None
        whole = replace(conditions, ranks_per_worker=1, eden_seconds=coding)
        return choose(replace(whole, ddp=ddp, allowed=frozenset({COMPRESSED})))

    def predict(self, strategy: Strategy, parts: Iterable[StandInModel]) -> StrategyCost:
        """What a strategy costs if the ranks of a host have such parts. See `StandInModel.predict`."""
        cluster = Simulated(bandwidth=f"{self._bandwidth / self.ranks}B/s", latency=self.network.latency)
        seconds, kept = max(part.predict(strategy, self.hosts, cluster, self.step_seconds) for part in parts)
        seconds += self.gather_seconds / steps_between_exchanges(strategy, self.hosts)
        seconds += self._means_per_step(strategy) * self._mean_seconds
        if not self.on_gpus:
            seconds += exchange_seconds(strategy, self.hosts)
        return StrategyCost(seconds, kept)

    def offload_seconds(self, strategy: Strategy, offloaded: float) -> float:
        """What offloading so many bytes adds to the mean step: for each exchange, they go to the GPU and back."""
        return 2 * offloaded / OFFLOAD_RATE / strategy.cycle(self.hosts)

    @property
    def _bandwidth(self) -> float:
        """The bytes/s that a host's connections reach."""
        return bytes_per_second(self.network.reached(self.ranks, stalls=self.on_gpus).bandwidth)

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
            share -= _share_of_multiples([lcm(interval, strategy.cycle(self.hosts)) for interval in self.intervals])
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


def working_bytes(strategy: Strategy, part: float) -> float:
    """What a rank holds during an exchange of so many weights, besides the state that the strategy keeps.

    The numbers of float32 vectors are those that ``tests/advice/test_allocations.py`` finds.
    """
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
