"""Whether a strategy can do what a script asks of it. `distribute`, ``advise``, ``plan`` and the manual ask here."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import MISSING, dataclass, fields, replace
from typing import Literal

from manyhands.nodes.calls import CALLS
from manyhands.scripts.distribute.hints import OWN_LOOP, Hints
from manyhands.strategies.base import DividedModel, Strategy
from manyhands.strategies.helpers.capabilities import Capabilities, capabilities_of
from manyhands.strategies.helpers.subclasses import algorithm_of
from manyhands.strategies.local_sgd import Periodic
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.compression import Coder, Sparse
from manyhands.updates.exchange import is_cut
from manyhands.utils.errors import UserError

Length = Literal["unknown", "steps", "epochs"]
LOCAL_SGD = "local-sgd:period=50"
"""for advice; without a period, it would need epochs"""
NEAREST = {
    "ad-psgd": "gossip",
    "decoupled-diloco": "streaming-diloco:period=50",
    "elastic-averaging": LOCAL_SGD,
    "fedopt": "diloco:period=50",
    "fedsgd": "all-reduce",
}
"""for strategies that are refused; otherwise local-sgd if they have rounds, or else all-reduce"""


@dataclass(frozen=True, kw_only=True)
class Usage:
    """What a script asks of its strategy. The defaults ask the least."""

    length: Length = "epochs"
    """in what the script gives the length of the training"""
    ranks_per_worker: int = 1
    is_sharded: bool = False
    sizes: tuple[int, ...] = ()
    """of the model's trainable tensors, if they are known"""
    is_weighted: bool = False
    """whether the workers have different ``weight``s"""
    offloads: bool = False
    needs_equal_replicas: tuple[str, str] | None = None
    """what is wrong if the workers' weights differ, and how to do without it"""


def check_usage(strategy: Strategy, usage: Usage, hints: Hints = OWN_LOOP) -> list[str]:
    """Raise UserError if the strategy cannot be used like this. Returns a warning for each thing that is unknown."""
    if why := obstacle(strategy):
        raise UserError(
            f"{strategy.name} cannot run in your own loop, because {why}: use {_nearest(strategy)}, or train a Task"
        )
    capabilities = capabilities_of(strategy)
    if usage.length != "epochs" and isinstance(strategy, Periodic) and strategy.period == "epoch":
        raise UserError(
            f"this run counts steps, not epochs: give the period in steps, as in '{strategy.name}:period=50'"
        )
    if usage.length == "unknown" and capabilities.needs_length:
        raise UserError(f"{strategy.name} needs to know the length of the training: {hints.give_length}")
    if usage.ranks_per_worker > 1:
        _check_parts(strategy, usage)
    if usage.offloads:
        _check_offloading(strategy)
    if usage.is_weighted and capabilities.takes_weighted_means is False:
        culprit, other = _to_blame(strategy, lambda better: bool(better.takes_weighted_means))
        raise UserError(
            f"{culprit} takes no mean over all workers, so they cannot have different `weight`s: leave these out, or "
            f"use {other}"
        )
    if usage.needs_equal_replicas and capabilities.keeps_replicas_equal is False:
        problem, remedy = usage.needs_equal_replicas
        raise UserError(
            f"manyhands cannot train with {problem}, because with {strategy.name} each worker has its own weights: "
            f"{remedy}, or use all-reduce"
        )
    return [
        f"{strategy.name} does not declare `{name}`, so {risk}: check the algorithm, and give its class "
        f"`capabilities = manyhands.Capabilities({name}=True)`"
        for name, risk in _risks(usage)
        if getattr(capabilities, name) is None
    ]


def obstacle(strategy: Strategy) -> str:
    """Why a strategy cannot run in a script's loop; empty if it can."""
    if algorithm_of(strategy):
        return "its workers act in environments"
    if strategy.servers:
        return "it needs a server"
    if isinstance(strategy, DividedModel):
        return "it divides the model"
    if traits_of(strategy).pools_data or len(strategy.coordinators(range(2), range(0))) < 2:
        return "one worker drives the others"
    if strategy.order_matters:
        return "it is asynchronous"
    if strategy.unit == "round":
        return "it counts rounds, not steps"
    return f"it must {CALLS[min(strategy.needs)]}" if strategy.needs else ""


def _nearest(strategy: Strategy) -> str:
    for kind in type(strategy).__mro__:
        if nearest := NEAREST.get(vars(kind).get("name", "")):
            return nearest
    return LOCAL_SGD if strategy.unit == "round" else "all-reduce"


def _check_parts(strategy: Strategy, usage: Usage) -> None:
    capabilities, compression = capabilities_of(strategy), strategy.compression
    if capabilities.works_on_parts is False:
        raise UserError(f"{strategy.name} needs the whole model at each rank: leave `ranks_per_worker` out")
    if capabilities.needs_whole_layers:
        culprit, other = _to_blame(strategy, lambda better: not better.needs_whole_layers)
        if compression.layerwise:
            other = "compression=top-k:0.01"
        if usage.is_sharded:
            raise UserError(
                f"{culprit} needs whole layers, but fully_shard gives each rank a part of every layer: use {other}, or "
                "do not shard the model"
            )
        if 0 < len(usage.sizes) < usage.ranks_per_worker:
            raise UserError(
                f"{culprit} needs whole layers, but the model has too few trainable tensors for the "
                f"{usage.ranks_per_worker} ranks of a worker: give a smaller `ranks_per_worker`"
            )
    if isinstance(compression, Sparse) and isinstance(compression.k, int) and not compression.layerwise:
        share = min(1.0, compression.k / sum(usage.sizes)) if usage.sizes else 0.01
        raise UserError(
            f"with compression={compression}, each rank of a worker would send that many numbers: give a share "
            f"instead, as in k={share:#.3g}"
        )


def _check_offloading(strategy: Strategy) -> None:
    if not capabilities_of(strategy).works_in_chunks:
        culprit, other = _to_blame(strategy, lambda better: better.works_in_chunks)
    elif not is_cut(Coder(strategy.compression, (), {}, stream="", seed=0, rank=0)):
        culprit, other = f"compression={strategy.compression}", "compression=e3m0"
    else:
        return
    raise UserError(f"{culprit} needs whole vectors on the model's device: leave `offload` out, or use {other}")


def _to_blame(strategy: Strategy, is_able: Callable[[Capabilities], bool]) -> tuple[str, str]:
    """What lacks a capability, and what has it instead. That is an option if its default has the capability."""
    for option in fields(strategy):
        if option.init and option.default is not MISSING:
            with suppress(UserError):  # the default does not go with another option
                if is_able(capabilities_of(replace(strategy, **{option.name: option.default}))):
                    chosen = f"{option.name}={getattr(strategy, option.name)}"
                    return f"{strategy.name} with {chosen}", f"{option.name}={option.default}"
    return strategy.name, f"all-reduce or {LOCAL_SGD}"


def _risks(usage: Usage) -> Iterator[tuple[str, str]]:
    """The capabilities on which a usage relies, each with what happens without it."""
    if usage.ranks_per_worker > 1:
        yield "works_on_parts", "`ranks_per_worker` may change its result, because each rank has a part of the weights"
    if usage.is_weighted:
        yield "takes_weighted_means", "it may ignore `weight`"
    if usage.needs_equal_replicas:
        yield "keeps_replicas_equal", f"it may be wrong with {usage.needs_equal_replicas[0]}"
