"""Federated methods without common rounds: the server uses each update when it arrives."""

from bisect import insort
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from manyhands.nodes.message import Tensors
from manyhands.strategies.federated import Federated
from manyhands.strategies.helpers.subclasses import overrides
from manyhands.updates.effects import note_effect
from manyhands.utils.bounds import NotNegative
from manyhands.utils.config.keywords import OrText
from manyhands.utils.config.refusals import Refusal
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node

_WITHOUT_ROUNDS = "it has no rounds in which all clients start together"


@dataclass(frozen=True)
class Discount(Value):
    """A factor s(u) for an update that is u versions old: 1 for u = 0, and never more for larger u.

    The functions are those of Xie et al. 2019, section 5.2, https://arxiv.org/abs/1903.03934.
    """

    def factor(self, staleness: float) -> float:
        """s(u), above 0 and at most 1."""
        raise NotImplementedError


STALENESS: Family[Discount] = Family("staleness", Discount)


@STALENESS.register("constant")
@dataclass(frozen=True)
class ConstantDiscount(Discount):
    """Every update counts fully, however stale it is."""

    def factor(self, staleness: float) -> float:
        return 1.0


@STALENESS.register("polynomial")
@dataclass(frozen=True)
class PolynomialDiscount(Discount):
    """An update that is u versions old counts (1 + u)^−a times."""

    a: NotNegative = 0.5
    """how quickly the factor falls; with 0, stale updates count fully"""

    def factor(self, staleness: float) -> float:
        return float((1 + staleness) ** -self.a)


@STALENESS.register("hinge")
@dataclass(frozen=True)
class HingeDiscount(Discount):
    """An update that is u versions old counts fully for u ≤ b, and 1 / (a · (u − b) + 1) times above."""

    a: NotNegative = 10.0
    """how quickly the factor falls once an update is more than b versions old"""
    b: NotNegative = 4.0
    """the staleness up to which an update counts fully"""

    def factor(self, staleness: float) -> float:
        return 1 / (self.a * max(0.0, staleness - self.b) + 1)


@dataclass(frozen=True, eq=False)
class ClientUpdate:
    """A client's reply, and what the server needs to know to apply it."""

    client: int
    reply: Tensors
    start: "Tensor"
    """the weights that the client started from, float32 [P]"""
    staleness: int
    """how often the server has changed its weights since then"""
    info: dict[str, Any] = field(default_factory=dict)
    """the numbers and tensors that the client has returned beside its update, by name"""


@dataclass(frozen=True, kw_only=True)
class Asynchronous(Federated):
    """A federated server that does not wait for rounds. After each reply, it asks a random idle client to train.

    A ``fraction`` of the clients train at any time, as in federated averaging. With n clients, a round consists of n
    updates, so fast clients contribute more than slow ones. An update that arrives after the end of a round counts in a
    later round. The server waits for all clients only at the end of the training.
    """

    staleness: OrText[Discount] = PolynomialDiscount()
    """how much less an update counts if it was computed from old weights"""

    evaluates_while_training = True
    joint_steps = False
    refuses = (
        Refusal("cohort", "it chooses one client at a time, uniformly"),
        Refusal("deadline", "it never waits for slow clients"),
        Refusal("over_selection", "it never waits for slow clients"),
        Refusal("bucket", _WITHOUT_ROUNDS, advice="remove it, or use fedavg"),
        Refusal("privacy", _WITHOUT_ROUNDS, advice="remove it, or use fedavg"),
        Refusal("secure", _WITHOUT_ROUNDS, advice="remove it, or use fedavg"),
    )

    async def server(self, node: "Node") -> None:
        concurrent = self.cohort_size(len(node.workers))
        to_start = len(node.workers) * (node.plan.total - node.completed)
        idle = list(node.workers)
        running: dict[int, tuple[int, Tensor]] = {}  # for each client, the version and the weights that it started from
        version, weights = 0, node.weights.clone()
        updates: list[ClientUpdate] = []
        async for number in node.rounds():
            for _ in node.workers:
                clients = node.choose(idle, min(to_start, concurrent - len(running)), "starters", to_start)
                to_start -= len(clients)
                for client in clients:
                    idle.remove(client)
                    running[client] = version, weights
                await self._send_outgoing(node, clients, number)
                message = await node.receive_any()
                start_version, start = running.pop(message.source)
                insort(idle, message.source)
                node.count(replies=bool(message.tensors), dropped=not message.tensors)
                if message.tensors:
                    staleness = version - start_version
                    node.meter.count_staleness(staleness)
                    reply = self.decode(node, message)
                    updates.append(ClientUpdate(message.source, reply, start, staleness, message.info))
                if updates and (len(updates) == self.updates_per_step or not (to_start or running)):
                    self.merge(node, sorted(updates, key=lambda update: update.client))
                    self._clamp_variances(node)
                    version, weights, updates = version + 1, node.weights.clone(), []
            if not version:  # there was nothing to aggregate yet
                note_effect("aggregation")

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights = received[0]
        node.weights = weights
        done = await node.train(self.batches(node))
        return (node.weights - weights,) if done else ()

    @property
    def updates_per_step(self) -> int:
        """How many updates the server collects before it changes its weights."""
        raise NotImplementedError

    def merge(self, node: "Node", updates: list[ClientUpdate]) -> None:
        """Apply the clients' ``updates`` to the server's weights. The updates are ordered by rank.

        The last call of a run may get fewer than `updates_per_step`.
        """
        raise NotImplementedError

    def __post_init__(self) -> None:
        super().__post_init__()
        for hook in ("choose_clients", "client_answer"):
            if overrides(type(self), hook) and not overrides(type(self), "server"):
                raise UserError(f"{self.name} has no common rounds, so it never calls {hook}: subclass FedAvg instead")
