"""What fewer exchanges cost in learning: a break-even, and the extra steps that published runs of DiLoCo needed.

``benchmarks/evidence.py`` has the runs and their sources. It fits `PUBLISHED` to them, and judges it on each study
that the fit has not seen.
"""

from dataclasses import dataclass
from math import log, log2, sqrt

from manyhands.strategies import Strategy
from manyhands.strategies.diloco import OuterNesterov
from manyhands.trainer.options.traits import traits_of

CREDIT = "Charles et al. 2025 and five other studies"
LOSS_EXPONENT = 0.0953 / 2
"""The loss of data parallelism falls with the parameters to the power of 0.0953 (Charles et al. 2025, table 7,
https://arxiv.org/abs/2503.09799), and the computing grows with their square. So 1 % of loss is worth 23 % of it."""
MARGIN = 1.1
"""how many times as fast a method must be, with its extra steps, to be worth the change"""
UNKNOWN_MARGIN = 1.5
"""how many times as fast its steps must be at least, if no published run is like the job"""

# what the published runs cover
FEWEST_PARAMETERS, MOST_PARAMETERS = 35_000_000, 10_000_000_000
SHORTEST_PERIOD, LONGEST_PERIOD = 25, 2000
MOST_WORKERS = 8
LEAST_TOKENS = 10
"""for each parameter. Most runs had at least twice as many, and DiLoCo falls behind at the start of a training."""
OTHER_OUTER_STEP = "their outer steps have a rate of 0.4 to 1 and a momentum of 0.9"
COMPRESSIONS = ("none", "bf16", "int8", "e3m0")
"""rounding to 16 bits (Jaghouar et al. 2024) or to 4 (Douillard et al. 2025) made no difference"""


@dataclass(frozen=True, kw_only=True)
class LossLaw:
    """By how many percent DiLoCo's loss exceeds that of data parallelism, after the same number of tokens.

    extra = scale · log₂(workers) · (parameters / 10⁹)^−by_size · log(period) / log(100)
    """

    scale: float
    by_size: float
    below: float
    """the range begins at extra − below · √extra"""
    above: float
    """the range ends at extra + above · √extra"""

    def extra_loss(self, workers: int, parameters: float, period: int) -> float:
        """The likely extra loss, in percent."""
        of_size: float = (parameters / 1e9) ** -self.by_size
        return self.scale * log2(workers) * of_size * log(period) / log(100)

    def range_around(self, extra_loss: float) -> tuple[float, float]:
        """The least and the most extra loss of most runs with this likely one, in percent."""
        return extra_loss - self.below * sqrt(extra_loss), extra_loss + self.above * sqrt(extra_loss)


PUBLISHED = LossLaw(scale=0.46, by_size=0.39, below=0.86, above=1.35)


@dataclass(frozen=True)
class ExtraSteps:
    """How many times the steps of exact data parallelism a method needs for the same loss: 1.25 means 25 % more."""

    low: float
    likely: float
    high: float
    outside: str = ""
    """why no published run is like the job; then the factors are a guess that can only rank periods"""
    basis: str = ""
    """a sentence about the factors, if they are not from published runs"""


def extra_steps(
    strategy: Strategy,
    *,
    workers: int,
    parameters: float,
    pretrains_language: bool,
    optimizer: str = "adamw",
    tokens: float | None = None,
) -> ExtraSteps:
    """The steps that a strategy needs, if its workers together have the batch of exact data parallelism.

    ``workers``: those that take their own steps, such as whole hosts. ``tokens``: of the whole training, if known.
    """
    outside = _unusual_job(workers, parameters, pretrains_language, optimizer, tokens) or _unusual_method(strategy)
    period = max(traits_of(strategy).cycle(workers), SHORTEST_PERIOD)
    likely = PUBLISHED.extra_loss(workers, max(parameters, FEWEST_PARAMETERS), period)
    low, high = PUBLISHED.range_around(likely)
    return ExtraSteps(_steps_to_make_up(low), _steps_to_make_up(likely), _steps_to_make_up(high), outside)


def expected_by_auto(factor: float, published: ExtraSteps) -> ExtraSteps:
    """The steps of a choice of ``auto``: from published runs if they are like it, or else its rule's ``factor``.

    The range of that is a guess: from no extra steps to about half as many again, or to the published end.
    """
    if not published.outside:
        return published
    high = max(factor**1.5, MARGIN * factor)
    basis = f"This advice assumes {_factor(factor)} times, as in small trainings."
    if published.outside == OTHER_OUTER_STEP:
        high = max(published.high, factor)
        basis += f" Published pretrainings with another outer step suggest {_factor(published.likely)} times."
    return ExtraSteps(min(1.0, factor), factor, high, basis=basis)


def is_worth(seconds: float, rival_seconds: float, steps: ExtraSteps) -> bool:
    """Whether to recommend a method with so many seconds per step, in place of an exact rival."""
    if steps.outside:
        return seconds * max(steps.high, UNKNOWN_MARGIN) <= rival_seconds
    return seconds * steps.likely * MARGIN <= rival_seconds


def verdict(seconds: float, rival_seconds: float, steps: ExtraSteps) -> str:
    """The break-even against an exact rival, and what is published. The text continues "DiLoCo is"."""
    condition = break_even_words(seconds, rival_seconds)
    if not _is_faster(seconds, rival_seconds):
        return condition
    if steps.basis:
        return f"{condition} {steps.basis}"
    if steps.outside:
        return f"{condition} The studies of DiLoCo do not cover this job: {steps.outside}."
    return (
        f"{condition} For pretraining, published runs suggest {_factor(steps.likely)} times, and {steps.low:.1f} to "
        f"{steps.high:.1f} in most cases ({CREDIT})."
    )


def break_even_words(seconds: float, rival_seconds: float) -> str:
    """The first sentence of the `verdict`, without what is published."""
    if not _is_faster(seconds, rival_seconds):
        return "no faster, even if it needs no more steps."
    return f"faster unless it needs {_factor(rival_seconds / seconds)} times the steps."


def _is_faster(seconds: float, rival_seconds: float) -> bool:
    return rival_seconds / seconds >= 1.01


def _factor(value: float) -> str:
    if value < 1.2:
        return f"{value:.2f}"
    return f"{value:.1f}" if value < 10 else f"{value:,.0f}"


def _steps_to_make_up(extra_loss: float) -> float:
    """How many times the steps make up for so many percent of loss."""
    factor: float = (1 + extra_loss / 100) ** (1 / LOSS_EXPONENT)
    return factor


def _unusual_job(
    workers: int, parameters: float, pretrains_language: bool, optimizer: str, tokens: float | None
) -> str:
    """Why no published run is like a job; empty if some are."""
    if not FEWEST_PARAMETERS <= parameters <= MOST_PARAMETERS:
        return "their models have 35 million to 10 billion parameters"
    if not pretrains_language:
        return "they all pretrain language models"
    if workers > MOST_WORKERS:
        return f"they have at most {MOST_WORKERS} workers"
    if optimizer != "adamw":
        return "they all use AdamW"
    if tokens is not None and tokens < LEAST_TOKENS * parameters:
        return f"they pretrain on more tokens, at least {LEAST_TOKENS} for each parameter"
    return ""


def _unusual_method(strategy: Strategy) -> str:
    """Why no published run has a strategy; empty if some have."""
    if strategy.name not in ("diloco", "streaming-diloco") or not isinstance(strategy, OuterNesterov):
        return "it uses another method"
    if strategy.period == "epoch" or not SHORTEST_PERIOD <= strategy.period <= LONGEST_PERIOD:
        return f"their periods have {SHORTEST_PERIOD} to {LONGEST_PERIOD:,} steps"
    if strategy.compression.name not in COMPRESSIONS:
        return "they compress only by rounding"
    if not 0.4 <= strategy.outer_lr <= 1 or strategy.outer_momentum != 0.9:
        return OTHER_OUTER_STEP
    return ""
