"""The rule behind ``"auto"``: it chooses exact or compressed gradients, streaming SGD, DiLoCo or local SGD.

The rule assumes that the workers divide one host's batch, and keep its steps and its learning rate. It takes the choice
with the best *worth*: the time that one host needs for the same final loss, divided by the time of all hosts.
The constants of the outer steps and of the efficiencies are from ``benchmarks/worth_search.py`` and ``worth.py``.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from math import cbrt, ceil, gcd, inf, isqrt, log, log2, sqrt
from typing import NamedTuple

from manyhands.strategies.all_reduce import AllReduce
from manyhands.strategies.base import STRATEGIES, Strategy
from manyhands.strategies.diloco import DiLoCo
from manyhands.strategies.local_sgd import LocalSGD
from manyhands.strategies.streaming_sgd import StreamingSGD
from manyhands.updates.codes.eden import BUCKETS, SLICES_CODE_LIKE, USUAL_BUCKET, VARIANCES, Eden
from manyhands.updates.codes.eden_layout import tile_size
from manyhands.utils.config.refusals import Refusal
from manyhands.utils.config.units import format_seconds, format_size

AUTO = "auto"
COMPRESSED = Eden.name
"""stands for all-reduce with this compression"""
CHOICES = frozenset({AllReduce.name, COMPRESSED, StreamingSGD.name, DiLoCo.name})
"""the strategies that the rule knows. Local SGD counts as DiLoCo without its state"""
SYNCHRONOUS = frozenset({AllReduce.name, COMPRESSED})
"""those that average every gradient"""
TOLERATED_WAITING = 0.1
"""the share of its time that all-reduce may lose to the link, before the rule looks for something else"""
PERIODS = (4, 5, 8, 10, 16, 20, 25, 32, 40, 50, 64, 80, 100, 125, 160, 200, 250, 400, 500)
ASSUMED_STEPS = 2000
"""the length of a training that does not state it"""
FEWEST_EXCHANGES = 4
EXCHANGES_FOR_DEFAULTS = 200
"""with fewer exchanges, DiLoCo's default outer step does harm"""
MOST_MOMENTUM = 0.6
"""of DiLoCo's outer step"""
E3M0_BYTES = 0.5 + 4 / 512
"""per weight, with the scales"""
SIGN_BYTES = 34 / 256
"""the same for streaming SGD"""
SIGN_PADDING = 17
"""bytes: half a block, by which a worker's slice of the signs is longer on average"""
SIGNS_IN_ONE_PASS, SIGNS_IN_TWO_PASSES = 0.45, 0.75
"""the time to merge and encode signs, as a share of that of e3m0. With one slice, one pass does both"""
GPU_COMPRESSION = 7e-4, 5e-10
"""estimated seconds of a compression on a GPU, for an exchange and for each weight"""
STREAMING_STATE = 5
"""the bytes that streaming SGD keeps for each weight, at most, besides its messages"""
LINK_SHARE = 0.85
"""the share of the time for which streaming SGD may use the link. The rest lets it catch up after a pause"""
LONGEST_RAMP, RAMP_SHARE = 50, 0.1
"""of streaming SGD's outer rate, in steps, and as a share of the training"""
CLEARLY_BETTER = 1.1
"""the factor by which shorter steps must raise the worth, to make up for older progress. Short trainings lose more by
that than `streaming_efficiency` expects"""
FEW_WORKERS = 3
"""with up to so many, SGD without momentum learns more with DiLoCo than with streaming SGD"""
UNEVENNESS = 0.25
"""the share of a step by which a worker may be late, before another one waits for its message"""
NOISE_POWER = 0.25
"""The steps to a loss grow with this power of the gradient's squared norm, if noise adds to that."""
STREAMING_CROWD, DILOCO_CROWD = 4, 8
"""the workers beyond which each doubling costs more learning than the one before"""
EDEN_WORK = {1: 0.9, 2: 1.0, 4: 1.4}
"""by bits: the processor's time for coding and sending, against that with two"""
SLOWER_LINK = 2 / 3
"""the share of the measured bandwidth with which four bits must still beat two. They learn only a little more, but
lose much on a full link, and a short measurement overrates a link that allows bursts"""
WORTH_TWO_MODELS = 1.15
"""the factor by which streaming SGD must raise the worth, before it is recommended for an unchanged script"""
TOLERATED_LATENCY = 0.2
"""the share of a step for which such a script may wait for a far host, without that counting towards this factor"""
MESSAGE_BYTES = 400
"""that each message adds on the link: Gloo announces it in both directions, and TCP acknowledges that"""
MOST_BUCKETS, SHORTEST_MESSAGE = 16, 4e-3
"""of a small model; and the seconds for which a bucket should keep the link busy"""
BATCH_FACTORS = tuple(2**doublings for doublings in range(1, 11))
"""the multiples of the batch that the rule tries, if one worker alone would be faster"""


@dataclass(frozen=True, kw_only=True)
class AutoStrategy(Strategy):
    """Chooses exact or compressed all-reduce, streaming-sgd or diloco from the times of a step and of the link."""

    name = AUTO
    refuses = (Refusal("compression", "it chooses the compression itself", advice="remove it, or name a strategy"),)


STRATEGIES.placeholders[AUTO] = AutoStrategy


@dataclass(frozen=True, kw_only=True)
class DdpConditions:
    """How DDP hands over the gradients during the backward pass."""

    buckets: tuple[tuple[float, float], ...]
    """in their order: the share of each in the gradient, and the seconds by which it is ready before the last one"""
    broadcast_bytes: int = 0
    """of the buffers that DDP sends and waits for in each step"""
    is_processor_busy: bool = False
    """whether it computes the passes itself, so that the work for each bucket's messages delays them"""


@dataclass(frozen=True, kw_only=True)
class TrainingConditions:
    """What `choose` needs to know. A worker is a host, or whatever else sits at one end of the slow link."""

    workers: int
    step_seconds: float
    """the slowest worker's optimizer step with its share of the batch, without any exchange between workers"""
    bandwidth: float
    """the bytes per second that a worker can send, while it receives as many"""
    latency: float = 0.0
    """the seconds that a short message takes, one way"""
    weights: int
    """the number of trainable weights"""
    gradient_bytes: int
    """the size of the gradient that all-reduce would average"""
    overlap_seconds: float = 0.0
    """how much of all-reduce's exchange the backward pass can hide"""
    exact_buckets: int = 1
    """that all-reduce sends one after another, each with the latencies of a ring"""
    compression_seconds: float | None = None
    """what e3m0 adds to the computation of one exchange; default: its time on one CPU core for each rank"""
    eden_seconds: float | None = None
    """the same for eden without slices, if it was measured"""
    sign_seconds: float | None = None
    """the same for streaming SGD with all weights; default: a share of e3m0's"""
    eden_bytes: Mapping[int, int] | None = None
    """a worker's messages by their bits, with scales, exact tensors and sparse gradients; default: only the blocks"""
    backward: DdpConditions = DdpConditions(buckets=((1.0, 0.0),))
    """the buckets in which eden would travel, unless `ddp` has them; default: one, after the pass"""
    buffer_bytes: int = 0
    """of the buffers that change in training, which streaming SGD sends uncompressed"""
    ddp: DdpConditions | None = None
    """None unless the script is unchanged"""
    message_seconds: float = 2e-3
    """what the messages of streaming SGD add to the computation of a step, whatever their size"""
    message_gap: float = 0.0
    """the seconds for which the link is idle between two of these. The simulation lets each arrive before the next"""
    alone_seconds: float | None = None
    """the fastest worker's step with the whole batch; default: ``workers * step_seconds``"""
    update_seconds: float = 0.0
    """the optimizer's part of both steps, which does not grow with the batch"""
    steps: int | None = None
    """the length of the training, if it is known"""
    optimizer_is_adaptive: bool = True
    """whether it scales its steps by the size of the gradients, as AdamW does and SGD does not"""
    optimizer_is_plain: bool = False
    """whether it is SGD without momentum"""
    free_memory: float | None = None
    """the bytes that each rank's device has left at the peak of a step; default: enough"""
    ranks_per_worker: int = 1
    can_offload: bool = False
    """whether the strategy's state can move to the host's memory"""
    free_host_memory: float | None = None
    """the bytes that each rank could offload; default: enough"""
    intervals: tuple[int, ...] = ()
    """the steps between two evaluations, and between two saves"""
    allowed: frozenset[str] = CHOICES
    """the names of the strategies to choose from. If none of them can run, the choice is all-reduce"""


@dataclass(frozen=True, kw_only=True)
class StrategyChoice:
    """What `choose` answers. As a string, it is the message for the user."""

    strategy: str
    """the text that you can write in place of ``"auto"``"""
    offload: bool = False
    """whether the strategy's state must move to the host's memory"""
    reason: str
    """one sentence, without a capital or a full stop"""
    seconds_per_step: float
    """the expected mean time of a step, with the exchanges"""
    worth: float
    """the expected speedup over one worker at equal final loss; below 1, one worker alone is faster. It is exactly 1
    if there is nothing to expect: for one worker, or if the choice was made for another number of workers"""
    remark: str = ""
    """whole sentences on what would be faster: a larger batch, or a strategy that the user must name"""

    def __str__(self) -> str:
        return self.describe(with_condition=True)

    def describe(self, *, with_condition: bool) -> str:
        offloading = " with offloading" if self.offload else ""
        message = f'auto chose "{self.strategy}"{offloading}: {self.reason}.'
        condition = ", and only if you use the same total batch and steps as on one worker" if with_condition else ""
        if self.worth < 1:
            share = min(self.worth, 0.99)  # so that it is not rounded to 1
            message += f" One machine alone would be faster: at equal loss, all are {share:.2g} times as fast."
        elif self.worth > 1:
            message += f" At equal loss, expect a speedup of at most {self.worth:.1f}{condition}."
        return f"{message} {self.remark}".rstrip()


def choose(conditions: TrainingConditions) -> StrategyChoice:
    """The strategy that is expected to reach the loss of all-reduce soonest.

    One worker gets all-reduce. If others may join later, choose again when they do.
    """
    choice = _best_choice(conditions)
    if choice.worth < 1:
        return replace(choice, remark=_batch_that_pays(conditions))
    return choice


def _synchronous_worth(conditions: TrainingConditions) -> float:
    """Return the worth of the best choice that averages every gradient, even if none is allowed."""
    return _best_choice(replace(conditions, allowed=conditions.allowed & SYNCHRONOUS or SYNCHRONOUS)).worth


def _batch_that_pays(conditions: TrainingConditions) -> str:
    """Say from which batch n workers that average every gradient are worth √n; nothing if no batch helps.

    The larger batch is taken as accumulated, so its backward pass hides no more of the exchange.
    """
    steps = conditions.step_seconds, _alone_seconds(conditions)
    update = min(conditions.update_seconds, *steps)  # they are measured apart, so the part may exceed the whole
    for factor in BATCH_FACTORS:
        step, alone = (update + factor * (now - update) for now in steps)
        worth = _synchronous_worth(replace(conditions, step_seconds=step, alone_seconds=alone))
        if worth >= sqrt(conditions.workers):
            return (
                f"If your training suits a batch {factor} times as large, that would give a speedup of up to "
                f"{worth:.1f} over one machine with the same batch."
            )
    return ""


def _best_choice(conditions: TrainingConditions) -> StrategyChoice:
    every_step, allowed = _all_reduce(conditions), conditions.allowed
    is_fast = conditions.step_seconds >= (1 - TOLERATED_WAITING) * every_step.seconds_per_step
    if conditions.workers == 1 or (is_fast and AllReduce.name in allowed):
        return every_step
    longest = (conditions.steps or ASSUMED_STEPS) // FEWEST_EXCHANGES
    choices = [every_step] if AllReduce.name in allowed else []
    if COMPRESSED in allowed:
        codes = [eden for eden in _eden_choices(conditions.workers) if _has_spare_link(conditions, eden)]
        choices += [_compressed(conditions, eden) for eden in codes]
    margin = WORTH_TWO_MODELS * (1 + min(conditions.latency / max(conditions.step_seconds, 1e-9), TOLERATED_LATENCY))
    least_worth = margin * max(choice.worth for choice in choices) if choices and conditions.ddp else 0
    prefers_diloco = conditions.optimizer_is_plain and conditions.workers <= FEW_WORKERS and DiLoCo.name in allowed
    if StreamingSGD.name in allowed and not prefers_diloco:
        streaming = _without_needless_delay([*_streaming_choices(conditions, longest)])
        choices += [choice for choice in streaming if choice.worth >= least_worth]
    if DiLoCo.name in allowed:
        periods = [period for period in _periods(conditions.intervals) if period <= longest]
        choices += [_periodic(conditions, *options) for options in product(periods, _compressions(conditions))]
    return max(choices, key=lambda choice: choice.worth, default=every_step)


def expected_efficiency(strategy: Strategy, workers: int, *, is_adaptive: bool = True) -> float | None:
    """The share of a strategy's steps in which one worker with the whole batch would reach the same loss.

    None if the search has not covered the strategy, or such settings.
    """
    if workers == 1 or strategy == AllReduce():
        return 1.0
    if isinstance(strategy.compression, Eden) and strategy == AllReduce(compression=strategy.compression):
        return compressed_efficiency(strategy.compression, workers)
    if type(strategy) is StreamingSGD:
        return streaming_efficiency(workers, strategy.period, strategy.steps_in_flight)
    if type(strategy) is LocalSGD and strategy.period != "epoch":
        return efficiency(workers, strategy.period, has_outer_step=False)
    if type(strategy) is DiLoCo and strategy.period != "epoch" and strategy.outer_momentum <= MOST_MOMENTUM:
        return efficiency(workers, strategy.period, is_adaptive=is_adaptive)
    return None


def compressed_efficiency(eden: Eden, workers: int) -> float:
    """Like `efficiency`, for all-reduce with eden.

    The noise of the workers' messages averages out as that of their samples does. That of the way back does not, so it
    counts as much again.
    """
    growth = (1 + VARIANCES[eden.bits]) * (1 + VARIANCES.get(eden.bits_back(workers), 0))
    return float(growth**-NOISE_POWER)


def bucket_bytes(weights: int, gradient_bytes: int, workers: int, bandwidth: float, latency: float) -> float:
    """Return the size of DDP's buckets for compressed gradients. Nothing hides the last one, but each adds messages.

    ``latency``: 0 unless each bucket waits for the one before, as with NCCL.
    """
    sending = 2 * (workers - 1) / workers * _eden_bytes(weights, bits=2) / bandwidth
    most, trips = (BUCKETS, 2) if Eden().bits_back(workers) else (MOST_BUCKETS, 1)
    count = min(most, ceil(sending / trips / max(SHORTEST_MESSAGE, latency)))
    return min(USUAL_BUCKET, gradient_bytes / count)


def pack_buckets(sizes: Sequence[float], leads: Sequence[float], full: float) -> tuple[tuple[float, float], ...]:
    """`DdpConditions.buckets` for tensors of these bytes, each of which is ready so many seconds before the last."""
    buckets, held, total = [], 0.0, sum(sizes)
    for lead, size in sorted(zip(leads, sizes, strict=True), reverse=True):
        held += size
        if held >= full:
            buckets.append((held / total, lead))
            held = 0
    return *buckets, (held / total, 0.0)


def streaming_rate(workers: int, period: int, is_adaptive: bool) -> float:
    """The outer learning rate of streaming SGD.

    It makes up for the shorter steps of an adaptive optimizer on a noisier batch, as far as old progress allows that.
    """
    return round(float(workers ** (0.25 / sqrt(period))), 2) if is_adaptive else 1.0


def streaming_efficiency(workers: int, period: int, overlap: int) -> float:
    """Like `efficiency`, for streaming SGD. ``overlap``: its `StreamingSGD.steps_in_flight`."""
    age = (period - 1) / 2 + overlap  # of the mean progress, in steps, when it reaches the other workers
    return _efficiency_with_drift(workers, 0.075 * age**0.6, STREAMING_CROWD)


def outer_step(workers: int, period: int, steps: int, is_adaptive: bool) -> tuple[float, float]:
    """DiLoCo's outer learning rate and momentum for a training of so many steps.

    An adaptive optimizer takes shorter steps on a noisier share of the batch, and the momentum makes up for that.
    """
    if not is_adaptive:
        return 0.8, 0.3
    most = MOST_MOMENTUM if steps >= 10 * period else 0.45
    return 0.8, round(min(0.1 + 0.1 * log2(workers) + 0.05 * log2(period), most), 2)


def efficiency(workers: int, period: int, *, is_adaptive: bool = True, has_outer_step: bool = True) -> float:
    """The share of its steps in which one worker with the whole batch would reach the same loss."""
    drift = 0.09 if is_adaptive and has_outer_step else 0.12
    return _efficiency_with_drift(workers, drift * cbrt(period), DILOCO_CROWD)


def _efficiency_with_drift(workers: int, drift: float, crowd: int) -> float:
    """At worst, all workers together learn as much as one does with its share of the batch."""
    return float(workers ** -min(drift * max(log(workers, crowd), 1), 1))


def nearest_period(period: int, intervals: Iterable[int]) -> int:
    """The period that divides all intervals, and differs from this one by the smallest factor."""
    common = gcd(*intervals)
    if common == 0:
        return period
    small = [divisor for divisor in range(1, isqrt(common) + 1) if common % divisor == 0]
    divisors = small + [common // divisor for divisor in reversed(small)]
    return min(divisors, key=lambda divisor: abs(log2(divisor / period)))


def short_run_warning(strategy: Strategy, steps: int | None, steps_per_epoch: int | None = None) -> str | None:
    """A warning if the strategy is DiLoCo with its default outer step, and the run is too short for that."""
    if type(strategy) is not DiLoCo:
        return None
    period = steps_per_epoch if strategy.period == "epoch" else strategy.period
    has_defaults = (strategy.outer_lr, strategy.outer_momentum) == (DiLoCo.outer_lr, DiLoCo.outer_momentum)
    if not (has_defaults and steps and period) or steps >= EXCHANGES_FOR_DEFAULTS * period:
        return None
    return (
        f"diloco's default outer step needs hundreds of exchanges, but this run has only {ceil(steps / period)}. "
        f'Use the strategy "{AUTO}", which chooses settings that suit the length'
    )


def _periods(intervals: tuple[int, ...]) -> list[int]:
    """The periods to choose from. One that divides the intervals replaces all within a factor of two."""
    fitting = {nearest_period(period, intervals) for period in PERIODS} - {1}
    others = [period for period in PERIODS if all(abs(log2(period / divisor)) > 1 for divisor in fitting)]
    return sorted([*fitting, *others])


def _all_reduce(conditions: TrainingConditions) -> StrategyChoice:
    buckets = conditions.exact_buckets
    waiting = max(
        buckets * _ring_seconds(conditions, conditions.gradient_bytes / buckets) - conditions.overlap_seconds, 0
    )
    if conditions.ddp and not conditions.overlap_seconds:
        latencies = _ring_seconds(conditions, 0)
        waiting = latencies + _after_backward_pass(conditions.ddp, waiting - latencies)
    waiting += _broadcast_seconds(conditions)
    seconds = conditions.step_seconds + waiting
    reason = f"it waits for the link only {100 * waiting / seconds:.0f} % of the time"
    if conditions.workers == 1:
        reason = "there is only one worker"
    elif waiting > TOLERATED_WAITING * seconds:
        reason = f"{_times(conditions)}, but no other possible choice is worth more"
    worth = _alone_seconds(conditions) / seconds
    return StrategyChoice(strategy="all-reduce", reason=reason, seconds_per_step=seconds, worth=worth)


def _eden_choices(workers: int) -> Iterator[Eden]:
    """Yield each number of bits. Where it takes slices, also yield it without them, and with more bits back."""
    for bits in VARIANCES:
        yield (plain := Eden(bits))
        if plain.bits_back(workers):
            yield Eden(bits, reduce="gather")
        if 2 * bits in VARIANCES and (finer := Eden(bits, back=2 * bits)).bits_back(workers):
            yield finer


def _has_spare_link(conditions: TrainingConditions, eden: Eden) -> bool:
    """Whether it has at most the usual bits, or would beat these on a slower link too."""
    usual, slower = Eden(), replace(conditions, bandwidth=SLOWER_LINK * conditions.bandwidth)
    if max(eden.bits, eden.bits_back(conditions.workers)) <= usual.bits:
        return True
    return _compressed(slower, eden).worth > _compressed(slower, usual).worth


def _compressed(conditions: TrainingConditions, eden: Eden) -> StrategyChoice:
    workers, ddp = conditions.workers, conditions.ddp or conditions.backward
    traffic = _sliced(conditions, ddp, eden) if eden.bits_back(workers) else _gathered(conditions, ddp, eden)
    waiting = traffic.waiting + _broadcast_seconds(conditions)
    seconds = conditions.step_seconds + traffic.coding + waiting
    if ddp.is_processor_busy:
        seconds += traffic.messages * conditions.message_seconds
    return StrategyChoice(
        strategy=f"{AllReduce.name}:compression={eden}",
        reason=f"{_times(conditions)}; this choice should wait {100 * waiting / seconds:.0f} % of the time",
        seconds_per_step=seconds,
        worth=compressed_efficiency(eden, workers) * _alone_seconds(conditions) / seconds,
    )


class _CodedTraffic(NamedTuple):
    """What eden adds to a step."""

    waiting: float
    """seconds after the backward pass"""
    coding: float
    """seconds"""
    messages: float
    """to each other worker"""


def _gathered(conditions: TrainingConditions, ddp: DdpConditions, eden: Eden) -> _CodedTraffic:
    messages = len(ddp.buckets)
    sending = _sending_to_all(conditions, _message_bytes(conditions, eden.bits), messages)
    coding = EDEN_WORK[eden.bits] * _eden_seconds(conditions)
    return _CodedTraffic(_after_backward_pass(ddp, sending) + conditions.latency, coding, messages)


def _sliced(conditions: TrainingConditions, ddp: DdpConditions, eden: Eden) -> _CodedTraffic:
    """However idle the links are, the last tile must pass through its owner's link once for each other worker."""
    workers, buckets, back = conditions.workers, len(ddp.buckets), eden.bits_back(conditions.workers)
    bucket, tile = conditions.weights / buckets, tile_size(conditions.weights, workers)
    owners = min(max(bucket / tile, 1), workers)
    scales = 4 * buckets * (sqrt(bucket * owners) - sqrt(bucket))  # that the cuts add
    both_ways = _message_bytes(conditions, eden.bits) + _message_bytes(conditions, back) + 2 * scales
    messages = 2 * buckets * owners / workers
    all_tiles = _after_backward_pass(ddp, _sending_to_all(conditions, both_ways / workers, messages))
    last_bucket_share = next((share for share, _ in reversed(ddp.buckets) if share), 0.0)
    last_tile_share = min(last_bucket_share, tile / conditions.weights)
    last_tile = _sending_to_all(conditions, both_ways * last_tile_share, messages=2)
    work = (EDEN_WORK[eden.bits] + EDEN_WORK[back]) / 2 * (1 + SLICES_CODE_LIKE) / (1 + workers)
    return _CodedTraffic(max(all_tiles, last_tile) + 2 * conditions.latency, work * _eden_seconds(conditions), messages)


def _sending_to_all(conditions: TrainingConditions, size: float, messages: float) -> float:
    """Return the seconds in which each other worker gets so many bytes, in so many messages."""
    return (conditions.workers - 1) * (size + messages * MESSAGE_BYTES) / conditions.bandwidth


def _message_bytes(conditions: TrainingConditions, bits: int) -> float:
    return conditions.eden_bytes[bits] if conditions.eden_bytes else _eden_bytes(conditions.weights, bits)


def _after_backward_pass(ddp: DdpConditions, sending: float) -> float:
    """How much is left of so many seconds, if each bucket leaves when it is ready and the link is free."""
    end = -inf
    for share, lead in ddp.buckets:
        end = max(end, -lead) + share * sending
    return end


def _broadcast_seconds(conditions: TrainingConditions) -> float:
    if not (conditions.ddp and conditions.ddp.broadcast_bytes):
        return 0.0
    return ceil(log2(conditions.workers)) * (conditions.latency + conditions.ddp.broadcast_bytes / conditions.bandwidth)


def _eden_bytes(weights: int, bits: int) -> float:
    return weights * (bits / 8 + 1 / 64)  # with the scales of the blocks


def _eden_seconds(conditions: TrainingConditions) -> float:
    """To encode one message and decode all. With two workers, that takes about as long as with e3m0."""
    if conditions.eden_seconds is None:
        return _e3m0_seconds(conditions) * (1 + conditions.workers) / 3
    return conditions.eden_seconds


def _streaming_choices(conditions: TrainingConditions, longest: int) -> Iterator[StrategyChoice]:
    """Streaming SGD with each period whose slices the link can carry, or else with the longest one."""
    periods = [period for period in sorted({*range(1, 8), *PERIODS}) if period <= longest]
    copies, copying = 0, 0.0
    if conditions.ddp:  # each rank also keeps the weights that the script sees, and a copy that shows their changes
        copies = 2 * (conditions.gradient_bytes + conditions.buffer_bytes) * conditions.ranks_per_worker
        copying = min(_e3m0_seconds(conditions), _eden_seconds(conditions))  # with kernels, as many passes over memory
    plain = [StreamingSGD(period=period) for period in periods]
    sliced = [replace(streaming, reduce="slices") for streaming in plain] if conditions.workers > 2 else []
    for streaming in plain + sliced:
        period, message = streaming.period, _streamed_bytes(conditions, streaming)
        sending = (conditions.workers - 1) * message / conditions.bandwidth
        computing = conditions.step_seconds + conditions.message_seconds + _sign_seconds(conditions, period) + copying
        if sending > LINK_SHARE * computing and period != periods[-1]:
            continue
        seconds = max(computing, sending + conditions.message_gap)
        travelling = 2 * conditions.latency + sending  # Gloo first waits for word that the receiver is ready
        streaming = replace(streaming, overlap=ceil(travelling / seconds + UNEVENNESS))
        kept = STREAMING_STATE * conditions.weights + copies + streaming.overlap * conditions.workers * message
        if streaming.reduce == "slices":  # what the means of its slice have missed, and its own codes
            kept += (4 / conditions.workers + streaming.steps_in_flight * SIGN_BYTES / period) * conditions.weights
        if _fits(conditions, kept / (4 * conditions.weights), conditions.free_memory):
            yield _streaming(conditions, streaming, seconds)


def _streamed_bytes(conditions: TrainingConditions, streaming: StreamingSGD) -> float:
    """Return the mean length of a message to one other worker."""
    code = SIGN_BYTES * conditions.weights / streaming.period
    buffers = conditions.buffer_bytes / streaming.statistics_period(conditions.workers)
    if streaming.reduce == "gather":
        return code + buffers
    return 2 * (code / conditions.workers + SIGN_PADDING) + buffers


def _sign_seconds(conditions: TrainingConditions, period: int) -> float:
    """Return the time to merge and encode one slice."""
    if conditions.sign_seconds is not None:
        return conditions.sign_seconds / period
    return (SIGNS_IN_ONE_PASS if period == 1 else SIGNS_IN_TWO_PASSES / period) * _e3m0_seconds(conditions)


def _without_needless_delay(choices: list[StrategyChoice]) -> list[StrategyChoice]:
    """The choice that learns most in a step, and those that are clearly worth more."""
    if not choices:
        return []
    best = max(choices, key=lambda choice: choice.worth * choice.seconds_per_step)
    return [best, *(other for other in choices if other.worth >= CLEARLY_BETTER * best.worth)]


def _streaming(conditions: TrainingConditions, streaming: StreamingSGD, seconds: float) -> StrategyChoice:
    period, overlap = streaming.period, streaming.overlap
    share = streaming_efficiency(conditions.workers, period, streaming.steps_in_flight)
    slicing = ",reduce=slices" if streaming.reduce == "slices" else ""
    rate = streaming_rate(conditions.workers, period, conditions.optimizer_is_adaptive)
    ramp = min(LONGEST_RAMP, round(RAMP_SHARE * (conditions.steps or ASSUMED_STEPS)))
    scaling = f",outer_lr={rate:g},ramp={ramp}" if rate != 1 else ""
    reason = f"{_times(conditions)}; this choice sends while it computes"
    if conditions.buffer_bytes > SIGN_BYTES * conditions.weights:
        reason += f", but mostly {format_size(conditions.buffer_bytes)} of buffers"
    return StrategyChoice(
        strategy=f"{StreamingSGD.name}:period={period},overlap={overlap}{scaling}{slicing}",
        reason=reason,
        seconds_per_step=seconds,
        worth=share * _alone_seconds(conditions) / seconds,
    )


def _periodic(conditions: TrainingConditions, period: int, compression: str) -> StrategyChoice:
    """DiLoCo, or local SGD if there is no room for DiLoCo's state."""
    workers, steps = conditions.workers, conditions.steps or ASSUMED_STEPS
    is_adaptive = conditions.optimizer_is_adaptive
    waiting = _exchange_seconds(conditions, compression) / period
    for interval in set(conditions.intervals):
        if interval % period:  # an evaluation or a save between two exchanges needs its own, uncompressed mean
            waiting += _exchange_seconds(conditions, "") / interval
    seconds = conditions.step_seconds + waiting
    reason = f"{_times(conditions)}; this choice should wait {100 * waiting / seconds:.0f} % of the time"
    vectors = 3 if compression else 2
    has_outer_step = _has_room(conditions, vectors)
    if has_outer_step:
        rate, momentum = outer_step(workers, period, steps, is_adaptive)
        strategy = f"diloco:period={period},outer_lr={rate:g},outer_momentum={momentum:g}"
    else:
        strategy = f"local-sgd:period={period}"
        reason += ", and the memory is too full for diloco"
    share = efficiency(workers, period, is_adaptive=is_adaptive, has_outer_step=has_outer_step)
    return StrategyChoice(
        strategy=f"{strategy},compression={compression}" if compression else strategy,
        offload=has_outer_step and not _fits(conditions, vectors, conditions.free_memory),
        reason=reason,
        seconds_per_step=seconds,
        worth=share * _alone_seconds(conditions) / seconds,
    )


def _compressions(conditions: TrainingConditions) -> list[str]:
    """The compressions whose residual fits into the memory. An empty text stands for none."""
    if not _has_room(conditions, vectors=3):
        return [""]
    return ["", "e3m0:reduce=slices" if conditions.workers > 3 else "e3m0"]


def _has_room(conditions: TrainingConditions, vectors: int) -> bool:
    """Whether a worker can keep so many float32 copies of the weights, on its devices or else in its host."""
    if _fits(conditions, vectors, conditions.free_memory):
        return True
    return conditions.can_offload and _fits(conditions, vectors, conditions.free_host_memory)


def _fits(conditions: TrainingConditions, vectors: float, free_bytes: float | None) -> bool:
    """Whether a rank's part of so many copies fits into its free bytes."""
    return free_bytes is None or 4 * vectors * conditions.weights / conditions.ranks_per_worker <= free_bytes


def _exchange_seconds(conditions: TrainingConditions, compression: str) -> float:
    if not compression:
        return _ring_seconds(conditions, 4 * conditions.weights)
    computing, message = _e3m0_seconds(conditions), E3M0_BYTES * conditions.weights
    if compression.endswith("slices"):
        return computing + _ring_seconds(conditions, message)
    return computing + (conditions.workers - 1) * (conditions.latency + message / conditions.bandwidth)


def _e3m0_seconds(conditions: TrainingConditions) -> float:
    if conditions.compression_seconds is None:
        return 1e-3 + 4e-9 * conditions.weights / conditions.ranks_per_worker
    return conditions.compression_seconds


def _ring_seconds(conditions: TrainingConditions, size: float) -> float:
    """The time of a ring all-reduce of so many bytes."""
    return 2 * (conditions.workers - 1) * (conditions.latency + size / conditions.workers / conditions.bandwidth)


def _alone_seconds(conditions: TrainingConditions) -> float:
    return conditions.alone_seconds or conditions.workers * conditions.step_seconds


def _times(conditions: TrainingConditions) -> str:
    exchange = format_seconds(_ring_seconds(conditions, conditions.gradient_bytes))
    return f"a step takes {format_seconds(conditions.step_seconds)} and an exchange of gradients {exchange}"
