"""What a run demands of a strategy that is not built in, and what it cannot promise for one."""

from collections.abc import Iterator, Sequence
from dataclasses import fields

from manyhands.nodes.faults import Fault
from manyhands.nodes.guards.duties import Duty
from manyhands.strategies.base import Strategy
from manyhands.strategies.federated import Federated
from manyhands.strategies.helpers.subclasses import built_in_base, overrides
from manyhands.strategies.parameter_server import ParameterServer
from manyhands.trainer.options.specification import Specification
from manyhands.updates.compression import Uncompressed
from manyhands.utils.config.values import parts_of
from manyhands.utils.user_code.own_code import is_of_package

_ENCODE = "self.encode(node, reply)"
_AGGREGATE = "the inherited aggregate(node, replies)"
_COMBINE = "the inherited combine(node, replies, samples)"
_CHOOSE = "the inherited choose_clients(node, number)"
_COLLECT = "the inherited collect(node, cohort, number, start)"
_AROUND_THE_NOISE = (
    "server",
    "worker",
    "choose",
    "choose_clients",
    "collect",
    "aggregate",
    "combine",
    "decode",
    "encode",
)
"""the methods of `Federated` in which a reply can bypass the clipping, the sampling or the noise"""


def runs_own_code(strategy: Strategy) -> bool:
    """Whether the strategy or one of its options, such as its compression, is not built in."""
    return not all(is_of_package(type(part)) for part in parts_of(strategy))


def duties_of(specification: Specification, faults: Sequence[Fault]) -> Iterator[Duty]:
    """What the options of a run ask of its servers, and of a worker with these faults."""
    strategy = specification.strategy
    if not isinstance(strategy.compression, Uncompressed) and specification.nodes > 1:
        call = _ENCODE if isinstance(strategy, Federated) else "node.compress(update) or node.mean(update)"
        yield Duty("compression", strategy.compression, "worker", "compression", call)
    for fault in faults:
        if fault.touches == "reply":
            call = _ENCODE if isinstance(strategy, Federated) else "node.corrupt(reply)"
            yield Duty("faults", fault, "worker", "attack", call, recurs=True)
        elif fault.touches == "presence":
            yield Duty("faults", fault, "worker", "drop-out", "node.drops_out(node.round_number)")
    if isinstance(strategy, ParameterServer):
        yield from _if_changed(strategy, ("aggregation", "bucket"), "the inherited update")
    if isinstance(strategy, Federated):
        yield from _of_privacy(strategy, specification.size)
        has_usual_rounds = type(strategy).server is Federated.server  # another server may skip a round's aggregation
        yield from _if_changed(strategy, ("aggregation",), _COMBINE, recurs=has_usual_rounds)
        yield from _if_changed(strategy, ("bucket",), _AGGREGATE)
        yield from _if_changed(strategy, ("cohort",), _CHOOSE)
        yield from _if_changed(strategy, ("deadline", "over_selection"), _COLLECT)


def _of_privacy(strategy: Federated, workers: int) -> Iterator[Duty]:
    if strategy.secure:
        yield Duty("secure", "true", "worker", "masks", "the inherited worker(node)", recurs=True)
    if strategy.privacy.private:
        yield Duty("privacy", strategy.privacy, "worker", "clipping", _ENCODE, recurs=True)
        yield Duty("privacy", strategy.privacy, "server", "noise", _AGGREGATE, recurs=True)
        if strategy.selected(workers) < workers:  # then ε relies on the random choice of the clients
            yield Duty("privacy", strategy.privacy, "server", "sampling", _CHOOSE, recurs=True)


def _if_changed(strategy: Strategy, options: Sequence[str], call: str, recurs: bool = False) -> Iterator[Duty]:
    """The server's duties for those options that do not have their default. Each notes its own name as its effect."""
    for option in fields(built_in_base(type(strategy))):
        if option.name in options and (value := getattr(strategy, option.name)) != option.default:
            yield Duty(option.name, value, "server", option.name, call, recurs)


def must_earn_epsilon(strategy: Strategy) -> bool:
    """Whether a run states its ε only after a round has shown that the strategy adds noise."""
    return isinstance(strategy, Federated) and strategy.privacy.private and bool(_around_the_noise(strategy))


def privacy_warnings(strategy: Strategy) -> list[str]:
    """A run sees that the noise is added, but not what else your code does with the replies."""
    if not must_earn_epsilon(strategy):
        return []
    methods = _around_the_noise(strategy)
    return [
        f"{strategy.name} has its own {' and '.join(methods)}: its ε holds only if the server chooses clients at "
        "random, and uses nothing of them but one noisy mean in each round"
    ]


def _around_the_noise(strategy: Strategy) -> list[str]:
    return [name for name in _AROUND_THE_NOISE if overrides(type(strategy), name)]
