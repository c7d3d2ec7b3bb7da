"""Old members, hooks and options of strategies.

``self`` is ``Any`` where a function uses old members, which type checkers do not see.
"""

import re
from abc import ABCMeta
from collections.abc import Callable, Sequence
from functools import cache, partial, wraps
from operator import attrgetter
from types import MethodType, ModuleType
from typing import TYPE_CHECKING, Any

from manyhands._compat.names.imports import after_import, kept
from manyhands._compat.names.members import Function, OldMembers, built_in, inherited
from manyhands._compat.names.warning import warn
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.layout import Layout
    from manyhands.nodes.message import Message, Tensors
    from manyhands.nodes.node import Node
    from manyhands.tasks.sampler import Batch

# ---- All strategies

strategy = OldMembers("strategies.base.Strategy", listed=False)
strategy.renamed(
    admits="supported_faults",
    asynchronous="evaluates_while_training",
    conductors="coordinators",
    followers_keep_weights="workers_keep_weights",
)
strategy.answered(
    "trainer.traits.traits_of",
    "trainer.traits.StrategyTraits",
    "adds_mean after_crash contrastive counting_in cycle delay divided_axis epochs_per_round exchanges facts limits "
    "method needed needs_last_layer own_step pools_data rounds rounds_to_wire settled_steps sharded shares_weights "
    "steps_locally symbols takes_rounds",
    quantities="symbols",
)


@after_import("trainer.traits")
def _ask_old_members(module: ModuleType) -> None:
    @cache
    def traits_for(kind: Any) -> Any:
        """Return traits that ask a user's class for the answers that it gives with its own members."""
        names = strategy.overriding(kind)
        answers = {new: property(attrgetter(f"strategy.{old}")) for new, old in names.items()}
        if "sharded" in answers:  # without servers, it gave wrong weights
            answers["sharded"] = property(lambda traits: traits.strategy.sharded and traits.strategy.servers > 0)
        return type(kind.__name__, (module.StrategyTraits,), {"__module__": kind.__module__, **answers})

    class WithOldAnswers(metaclass=ABCMeta):  # noqa: B024 - it only selects classes
        @classmethod
        def __subclasshook__(cls, kind: type) -> bool:
            return issubclass(kind, module.Strategy) and bool(strategy.overriding(kind))

    def traits_of(instance: Any) -> Any:
        kind: type = type(instance)
        return traits_for(kind)(instance)

    module.traits_of.register(WithOldAnswers, traits_of)


@strategy.attribute("synchronous", use="order_matters, which is its opposite")
def _synchronous(self: Any) -> bool:
    return not inherited(self, "synchronous").order_matters


@strategy.bridged_attribute("order_matters", "synchronous")
def _order_matters(self: Any) -> bool:
    return not self.synchronous


@strategy.attribute("polls", use='"poll" in needs')
def _polls(self: Any) -> bool:
    return "poll" in inherited(self, "polls").needs


@strategy.bridged_attribute("needs", "polls")
def _needs(self: Any) -> frozenset[str]:
    return frozenset(inherited(self, "polls").needs | ({"poll"} if self.polls else set()))


@strategy.method("fit", use="check_model(layout)")
def _fit(self: Any, parameters: int) -> None:
    self.compression.check(parameters)
    if self.servers > parameters:
        raise UserError(f"--strategy.servers {self.servers} is more than the {parameters:,} parameters")


@strategy.method("fit_layers", use="check_model(layout)")
def _fit_layers(self: Any, layout: "Layout") -> None:
    built_in(type(self), "check_model")(self, layout)


@strategy.bridge("check_model", "fit", "fit_layers")
def _check_model(self: Any, check_model: Function, layout: "Layout") -> None:
    """Today's checks apply even if a hook does not call ``super()``: some of them prevent wrong results."""
    check_model(layout)
    self.fit(layout.parameters)
    self.fit_layers(layout)


def positive(strategy: str, option: str, value: float) -> None:
    if not value > 0:
        raise UserError(f"--strategy.{option.replace('_', '-')} of {strategy} must be positive, not {value}")


@strategy.method("require_accurate_compression", use="compression.accurate")
def _require_accurate_compression(self: Any, reason: str) -> None:
    if not self.compression.accurate:
        raise UserError(f"{self.name} cannot use {self.compression}: {reason}; use bf16, int8 or qsgd:255")


def dense_alone(strategy: Any, why: str) -> None:
    _require_accurate_compression(strategy, why)


kept("strategies.base", positive, use="the type manyhands.utils.bounds.Positive for the option")
kept("strategies.base", dense_alone, use="compression.accurate")

all_reduce = OldMembers("strategies.all_reduce.AllReduce")


@all_reduce.attribute("plain", use="collective and compression")
def _plain(self: Any) -> bool:
    return bool(self.collective.name == "native" and self.compression.name == "none")


# ---- Federated methods


class _Due(float):
    """When the replies of a round are due, which ``collect`` got instead of when the round starts."""

    start: float


@after_import("strategies.federated")
def _take_due(module: ModuleType) -> None:
    current = module.Federated.collect

    @wraps(current)
    async def collect(self: Any, node: "Node", cohort: Sequence[int], number: int, start: float | None) -> Any:
        if start is None:  # there is no deadline
            start = await node.now() if self.cohort.uses_clock else 0.0
        return await current(self, node, cohort, number, start.start if isinstance(start, _Due) else start)

    module.Federated.collect = collect


federated = OldMembers("strategies.federated.Federated", listed=False)
federated.renamed(use="a mean of your own in regroup", renew_mean="_renew_mean")
federated.renamed(chosen="selected", share="weight_share", unpacked="decode")
federated.renamed(
    use="the inherited server and worker, and the hooks that they call",
    announced="_participants_of",
    can_reject="_can_reject",
    checked_update="_checked_update",
    clamp_variances="_clamp_variances",
    deadline_seconds="_deadline_seconds",
    drops_stragglers="_drops_stragglers",
    first_replies="_first_replies",
    hurries="_drops_stragglers",
    mend="_clamp_variances",
    participants="_participants_of",
    received="_without_participants",
    reject="_reject_replies",
    reveal="_reveal_masks",
    send_outgoing="_send_outgoing",
)
federated.watched(
    "checked_update clamp_variances deadline_seconds first_replies participants received reject reveal send_outgoing"
)
federated.listed_in("strategies.fedavg.FedAvg", "chosen move")
federated.listed_in("strategies.fedasync.FedAsync", "first received share")
federated.listed_in("strategies.alone.Alone", "chosen first opened participants received share")
federated.keywords("collect", due="start")
federated.removed("first", "use collect, which also tells late clients to undo what they have changed")


@federated.around("collect", parameter="due", use="start, the time at which the round starts")
def _collect(
    self: Any, collect: Function, node: "Node", cohort: Sequence[int], number: int, start: float | None
) -> Any:
    if start is None or isinstance(start, _Due) or not self.deadline:
        return collect(node, cohort, number, start if self.deadline else None)
    due = _Due(start + self._deadline_seconds())
    due.start = start
    return collect(node, cohort, number, due)


@federated.bridged_attribute("joint_steps", "steps_locally")
def _joint_steps(self: Any) -> bool:
    if built_in(type(self), "joint_steps") is False:  # an asynchronous method
        return False
    return bool(self.local_steps == 1 or not self.steps_locally)


@federated.method("move", use="apply")
def _move(self: Any, node: "Node", change: "Tensor", length: float = 1.0) -> None:
    inherited(self, "move").apply(node, change, length)


@federated.bridge("apply", "move")
def _apply(self: Any, apply: Function, node: "Node", change: "Tensor", scale: float = 1.0) -> None:
    self.move(node, change, scale)


@federated.method("packed", use="encode")
def _packed(self: Any, node: "Node", reply: "Tensors", masks: Any = None) -> Any:
    return inherited(self, "packed").encode(node, reply, masks)


@federated.bridge("encode", "packed")
def _encode(self: Any, encode: Function, node: "Node", reply: "Tensors", masks: Any) -> Any:
    return self.packed(node, reply, masks)


@federated.method("patience", use="deadline")
def _patience(self: Any) -> Any:
    return inherited(self, "patience")._deadline_seconds() if self.deadline else None


@federated.bridge("_deadline_seconds", "patience")
def _deadline_seconds(self: Any, deadline_seconds: Function) -> Any:
    return self.patience()


@federated.bridge("check", "patience")
def _check_patience(self: Any, check: Function, workers: int) -> None:
    check(workers)
    if not self.deadline and self.patience() is not None:
        raise UserError(
            f"{type(self).__name__}.patience only counts with a deadline: give the strategy any, such as deadline='1s'"
        )


@federated.method("opened", use="the argument received of client")
def _opened(self: Any, node: "Node", message: "Message") -> tuple["Tensors", Any]:
    from manyhands.updates.privacy import SecureAggregation

    masks = SecureAggregation.of(message.tensors[-1], node.seed, message.tag) if self.secure else None
    return inherited(self, "opened")._without_participants(message), masks


@federated.bridge("worker", "opened")
async def _federated_worker(self: Any, worker: MethodType, node: "Node") -> None:
    await worker.__func__(_with(self, _without_participants=lambda message: self.opened(node, message)[0]), node)


@federated.signature("combine", use="aggregate(node, replies)")
def _combine(self: Any, node: "Node", replies: "Sequence[Message]") -> Any:
    from manyhands.strategies.federated import Federated

    return Federated.aggregate(_with(self, combine=partial(Federated.combine, self)), node, replies)


@federated.bridge("aggregate", "combine")
def _aggregate(self: Any, aggregate: Function, node: "Node", replies: "Sequence[Message]") -> Any:
    return self.combine(node, replies)


@federated.signature("enough", use="enough(replies), with the messages")
def _enough(self: Any, replies: int, asked: int) -> bool:
    from manyhands.strategies.federated import Federated

    messages: Any = range(replies)  # only their number matters
    return Federated.enough(self, messages)


@federated.bridge("server", "enough")
async def _federated_server(self: Any, server: MethodType, node: "Node") -> None:
    asked: list[int] = []

    async def choose(node: "Node", number: int) -> Any:
        cohort, start = await self.choose(node, number)
        asked[:] = cohort
        return cohort, start

    view = _with(self, choose=choose, enough=lambda replies: self.enough(len(replies), len(asked)))
    await server.__func__(view, node)


def _with(strategy: Any, **methods: Function) -> Any:
    """A copy of a strategy in which today's code finds these functions instead of its methods."""
    copy = object.__new__(type(strategy))
    vars(copy).update(vars(strategy), **methods)
    return copy


asynchronous = OldMembers("strategies.asynchronous.Asynchronous")
asynchronous.renamed(replies_per_update="updates_per_step")
asynchronous.keywords("merge", arrivals="updates")
asynchronous.removed("serve", "use server, in which clients now go on from one round to the next")


@asynchronous.around("merge", parameter="arrivals", use="updates, whose start is the weights themselves")
def _merge(self: Any, merge: Function, node: "Node", updates: list[Any]) -> None:
    from dataclasses import replace

    arrivals = [replace(update, start=update.start.detach()) for update in updates]
    for arrival, update in zip(arrivals, updates, strict=True):
        arrival.start.weights = update.start
    merge(node, arrivals)


# ---- Gossip

gossip = OldMembers("strategies.gossip.Gossip")


@gossip.method("mix", use="outgoing and combine")
async def _mix(self: Any, node: "Node", step: int) -> Any:
    place, workers = node.place, node.workers
    mixing = {workers[j]: share for j, share in self.topology.mixing(place, len(workers), step).items()}
    if self.compression.name != "none":
        return await self.mix_estimates(node, mixing)
    receivers = [workers[j] for j in self.topology.neighbours(place, len(workers), step)]
    return await _exchange(self, node, mixing, receivers)


@gossip.method("mix_estimates", use="outgoing and combine")
async def _mix_estimates(self: Any, node: "Node", mixing: dict[int, float]) -> Any:
    return await _exchange(self, node, mixing, [rank for rank in mixing if rank != node.rank])


async def _exchange(self: Any, node: "Node", mixing: dict[int, float], receivers: list[int]) -> Any:
    own = self.outgoing(node)
    await node.broadcast(receivers, own)
    return self.combine(node, mixing, own, await node.gather([rank for rank in mixing if rank != node.rank]))


@gossip.bridge("worker", "mix", "mix_estimates")
async def _gossip_worker(self: Any, worker: Function, node: "Node") -> None:
    """The hooks average after the step, whatever ``order`` says."""
    async for batch in node.batches():
        node.step(await node.gradient(batch))
        node.weights = await self.mix(node, batch.step)


ad_psgd = OldMembers("strategies.ad_psgd.AsynchronousGossip")
for _old, _new in {"farewell": "say_goodbye", "neighbours": "topology.neighbours", "take": "handle"}.items():
    ad_psgd.removed(_old, f"ad-psgd was corrected, and exchanges other messages now; use {_new}")

# ---- The parameter server

parameter_server = OldMembers("strategies.parameter_server.ParameterServer")
parameter_server.renamed(aggregate="update")
for _old in ("serve", "answer"):
    parameter_server.removed(_old, "use server, in which workers now go on from one epoch to the next")


@parameter_server.signature("pull", use="pull(node, first), which asks all servers")
async def _pull(self: Any, node: "Node", server: int, version: int) -> "Message":
    await node.send(server, tag=max(0, version))  # -1 asked for any version
    return await node.receive(server)


@parameter_server.method("pull_latest", use="pull(node, first)")
async def _pull_latest(self: Any, node: "Node", server: int) -> Any:
    return await self.pull(node, server, -1)


@parameter_server.method("pull_all", use="pull(node, first)")
async def _pull_all(self: Any, node: "Node", first: "Message") -> list[int]:
    from manyhands.strategies.parameter_server import shards

    node.buffers = first.tensors[1]
    messages = [first]
    for server in node.servers[1:]:
        pulling = self.pull(node, server, first.tag) if self.consistency.waits else self.pull_latest(node, server)
        messages.append(await pulling)
    for part, message in zip(shards(node, node.parameters), messages, strict=True):
        part.copy_(message.tensors[0])
    return [message.tag for message in messages]


@parameter_server.bridge("worker", "pull", "pull_all", "pull_latest")
async def _pulling_worker(self: Any, worker: MethodType, node: "Node") -> None:
    await worker.__func__(_with(self, pull=self.pull_all), node)


# ---- Local SGD and DiLoCo

periodic = OldMembers("strategies.local_sgd.Periodic")
periodic.renamed(agree="adopt", looks_back="needs_anchor")


@periodic.method("due", use="ends_period(node, batch)")
def _due(self: Any, batch: "Batch", offset: int = 0) -> bool:
    return batch.ends_epoch or (self.period != "epoch" and (batch.step + 1) % self.period == offset % self.period)


@periodic.bridge("ends_period", "due")
def _ends_period(self: Any, ends_period: Function, node: "Node", batch: "Batch", start: int = 0) -> Any:
    return self.due(batch, start) if start else self.due(batch)


diloco = OldMembers("strategies.diloco.DiLoCo")


@diloco.attribute("fragments", use="StreamingDiLoCo")
def _fragments(self: Any) -> int:
    return 1


@diloco.method("offset", use="StreamingDiLoCo.due")
def _offset(self: Any, number: int) -> Any:
    return 0 if self.period == "epoch" else number * self.period // self.fragments


@diloco.signature("outer_step", use="outer_step(weights, gradient, velocity)")
async def _outer_step(self: Any, node: "Node", fragment: slice, velocity: "Tensor", number: int) -> None:
    from manyhands.strategies.diloco import OuterNesterov

    anchor, own = self.anchor(node)[fragment], node.parameters[fragment]
    OuterNesterov.outer_step(self, anchor, await node.mean(anchor - own, stream=f"fragment-{number}"), velocity)
    own.copy_(anchor)


@diloco.bridge("worker", "fragments", "offset", "outer_step")
async def _diloco_worker(self: Any, worker: Function, node: "Node") -> None:
    velocity = node.kept("velocity", node.parameters * 0)
    async for batch in node.batches():
        node.step(await node.gradient(batch))
        for number in range(self.fragments):
            if self.due(batch, self.offset(number)):
                fragment = node.layout.shard(number, self.fragments)
                await self.outer_step(node, fragment, velocity[fragment], number)
        if batch.ends_epoch:
            await self.average_statistics(node)


def sends_in_turn(fragments: object, period: object) -> bool:
    """Whether DiLoCo with these options is ``streaming-diloco`` now. Otherwise, all its fragments left together."""
    if not re.fullmatch(r"0*[1-9][0-9]*", str(fragments)):
        raise UserError(f"--strategy.fragments of diloco must be a whole number of at least 1, not {fragments}")
    return int(str(fragments)) > 1 and period != "epoch"


@after_import("strategies.diloco")
def _take_fragments(module: ModuleType) -> None:
    diloco = module.DiLoCo
    initialise = diloco.__init__

    def new(cls: type[Any], /, **options: Any) -> Any:
        if "fragments" not in options or "fragments" in cls.__dataclass_fields__:
            return object.__new__(cls)
        if cls is not diloco:
            raise UserError(
                f"{cls.__name__} no longer inherits the option fragments from DiLoCo: derive it from StreamingDiLoCo, "
                "or give it the field 'fragments: int = 1'"
            )
        if not sends_in_turn(options["fragments"], options.get("period", "epoch")):
            warn("DiLoCo(fragments=)", "DiLoCo() without it, which is the same here")
            return object.__new__(cls)
        from manyhands.strategies.streaming_diloco import StreamingDiLoCo

        warn("DiLoCo(fragments=)", "StreamingDiLoCo(fragments=, overlap=0)")
        return StreamingDiLoCo(overlap=0, **options)

    @wraps(initialise)
    def init(self: Any, *, fragments: int = 1, **options: Any) -> None:
        initialise(self, **options)

    diloco.__new__, diloco.__init__ = staticmethod(new), init


@after_import("strategies.base")
def _read_fragments(module: ModuleType) -> None:
    parse: Callable[[str], Any] = module.parse_strategy

    @wraps(parse)
    def parse_strategy(text: str) -> Any:
        name, _, rest = text.strip().partition(":")
        parts = rest.split(",")
        options = {key: value for key, _, value in (part.partition("=") for part in parts)}
        if name != "diloco" or "fragments" not in options:
            return parse(text)
        if sends_in_turn(options["fragments"], options.get("period", "epoch")):
            new = f"streaming-diloco:{rest},overlap=0"
        else:
            new = f"diloco:{','.join(part for part in parts if not part.startswith('fragments='))}".removesuffix(":")
        warn(text, new)
        return parse(new)

    vars(module)["parse_strategy"] = parse_strategy
