"""The settings, weights and state of one node, and what a checkpoint saves of them. `Node` is built on it."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf, isfinite
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor

from manyhands.errors import RunError
from manyhands.nodes.faults import Fault
from manyhands.nodes.layout import Layout
from manyhands.nodes.ledger import Ledger, NodeAccount
from manyhands.nodes.message import NOTHING, Tensors
from manyhands.nodes.trace import Kind
from manyhands.optim.optimizers import Optimizer
from manyhands.optim.schedule import Plan
from manyhands.tasks.sampler import Sampler
from manyhands.training.mesh import Axis, Ranks
from manyhands.updates.compression import Compression, Uncompressed, Use, UseKind

if TYPE_CHECKING:
    from manyhands.nodes.node import Node
    from manyhands.nodes.travelling_mean import TravellingMean

Role = Literal["worker", "server"]


@dataclass(eq=False)
class NodeState:
    """The settings, weights and state of one node."""

    rank: int
    role: Role
    workers: Ranks
    """workers with the same part of the model: all that are there, or with a mesh those on its axis "data"  """
    servers: range
    layout: Layout
    plan: Plan
    seed: int
    optimizer: Optimizer
    decay_mask: Tensor | None
    samples_per_worker: Sequence[int]
    sampler: Sampler | None
    initial_weights: Tensor
    coordinators: Ranks = range(0)
    """the nodes whose loops drive the training"""
    groups: Mapping[Axis, Ranks] = field(default_factory=dict)
    """if it has only a part of the model: the workers along each axis of the mesh, itself included; otherwise empty"""
    counted: Tensor | None = None
    """for each parameter of such a part, one over the number of workers that have it, float32 [T]"""
    activations: int = 0
    """bytes that a forward pass of the whole model keeps for the backward pass; 0 for nodes that compute none"""
    uses_all: bool = True
    """whether every step gives all parameters a gradient; otherwise the optimizer skips those without one"""
    reads_ahead: bool = False
    """whether each batch names the one after it, so that a Dataset can be read in the meantime"""
    accumulated: int = 1
    """batches whose gradients are accumulated for one step"""
    compression: Compression = field(default_factory=Uncompressed)
    shard: slice = field(default_factory=lambda: slice(None))
    """the parameters that this node is responsible for: a part if several servers share them, otherwise all"""
    keeps_weights: bool = True
    """whether the weights belong to this node and go into checkpoints; a client that only answers a server has none"""
    faults: tuple[Fault, ...] = ()
    """what it does wrong on purpose"""
    evaluates_after: Callable[[int], bool] = field(default=lambda completed: True)
    """whether an evaluation follows after this many epochs or rounds"""
    _weights: Tensor | None = None
    optimizer_state: dict[str, Tensor] = field(default_factory=dict)
    state: dict[str, Tensor] = field(default_factory=dict)
    """what a strategy keeps from one epoch or round to the next, besides the weights; saved in checkpoints"""
    completed: int = 0
    """epochs or rounds done"""
    begun: int = 0
    """steps of the current epoch that were done when the workers of the cluster changed"""
    changes_at: float = inf
    """the step, counted from the start of the run, before which workers crash or return"""
    over: bool = False
    """whether the training has ended, perhaps before the last planned epoch or round; coordinators know it first"""
    restored: bool = False
    """whether it continues from a checkpoint"""
    progress: float = 0.0
    """share of the whole training that is done, 0 to 1; messages carry it from servers to workers"""
    job: int = NOTHING
    """the number by which its next local steps can be halted; NOTHING: they cannot be halted"""
    travelling: "TravellingMean | None" = None
    """the mean that travels while the node computes"""
    vector_bytes: int = 0
    """memory traffic of vector arithmetic since the last call, in bytes; the simulation turns it into time"""
    matrix_flops: int = 0
    """the same for the operations in the matrix products of its optimizer"""
    compressions: Counter[Use] = field(default_factory=Counter)
    """how often the compression was used since the last call; the simulation turns this into time, too"""
    arithmetic: Kind = "compute"
    """the kind of time that its own arithmetic counts as"""
    lap: Callable[[], object] = field(default=lambda: None)
    """on a real clock: book the time since the last call as arithmetic"""
    account: NodeAccount = field(default_factory=NodeAccount)
    """what the cluster writes down about this node"""

    @property
    def weights(self) -> Tensor:
        """float32 [P]: the trainable parameters, then the float buffers."""
        if self._weights is None:
            self._weights = self.initial_weights.clone()
        return self._weights

    @weights.setter
    def weights(self, value: Tensor) -> None:
        if self._weights is None:
            self._weights = torch.empty_like(self.initial_weights).copy_(value)
        elif value is not self._weights:
            self._weights.copy_(value)

    @property
    def model_bytes(self) -> int:
        """The memory for the weights, also for those that are frozen."""
        return self.weights.nbytes + self.weights.element_size() * self.layout.frozen

    @property
    def server(self) -> int:
        """The rank of the first server."""
        return self.servers[0]

    def samples_of(self, worker: int) -> int:
        """The number of training samples that a worker holds."""
        return self.samples_per_worker[worker]

    @property
    def everybody(self) -> int:
        """The number of workers, also of those that have crashed."""
        return len(self.samples_per_worker)

    @property
    def steps_done(self) -> int:
        """Counted from the start of the run."""
        return self.completed * self.plan.steps_per_epoch + self.begun

    @property
    def place(self) -> int:
        """This worker's place among the workers, from 0; usually its rank."""
        return self.workers.index(self.rank)

    @property
    def parameters(self) -> Tensor:
        """The trainable part of the weights, float32 [T], a view; if several servers share them, only this node's."""
        return self.weights[: self.layout.parameters][self.shard]

    @property
    def buffers(self) -> Tensor:
        """Batch statistics and other float buffers, float32 [P - T], a view; most small models have none."""
        return self.weights[self.layout.parameters :]

    @buffers.setter
    def buffers(self, value: Tensor) -> None:
        self.buffers.copy_(value)

    @contextmanager
    def statistics_aside(self) -> Iterator[Callable[[], None]]:
        """Yields a function that undoes the changes of the statistics since the block began; its end adds them again.

        Those of norm layers stay as they are: running means only become slower if they are diluted.
        """
        layout = self.layout
        if not (places := layout.own_statistics):
            yield lambda: None
            return
        before = layout.take(self.weights, places)
        change = before * 0

        def put_aside() -> None:
            change.add_(layout.take(self.weights, places) - before)
            layout.put(self.weights, places, before)

        yield put_aside
        layout.put(self.weights, places, layout.take(self.weights, places) + change)

    @property
    def holds_weights(self) -> bool:
        """Whether it has weights now. A client has none before its first round, or after `forget`."""
        return self._weights is not None

    def forget(self, completed: int | None = None) -> None:
        """Free a client's weights: it gets new ones when it is chosen again.

        They stay if an evaluation follows after ``completed`` epochs or rounds, because that looks at clients' weights.
        """
        if not self.keeps_weights and (completed is None or not self.evaluates_after(completed)):
            self._weights = None

    def note_memory(self, optimizer: Mapping[str, Tensor] | None = None) -> None:
        """Note how much memory the training needs at this node; these amounts stay the same."""
        ledger = self.account.ledger
        if optimizer is None and "gradients" in ledger.memory:
            return
        if optimizer is not None:
            ledger.hold("optimizer", sum([state.nbytes for state in optimizer.values()]))
        for what, size in {"weights": self.model_bytes, "gradients": self.parameters.nbytes}.items():
            if what not in ledger.memory:
                ledger.hold(what, size)
        if self.activations:
            ledger.hold("activations", self.activations)

    @contextmanager
    def compressing(self, kind: UseKind, size: int) -> Iterator[None]:
        """Book the arithmetic in this block as compression. It uses the compression for a vector [size]."""
        self.lap()
        self.arithmetic = "compression"
        self.compressions[Use(kind, size)] += 1
        try:
            yield
        finally:
            self.lap()
            self.arithmetic = "compute"

    @property
    def lr(self) -> float:
        """The current learning rate."""
        return self.plan.lr_at(self.progress)

    def count(self, **figures: float) -> None:
        """Add to figures that the report shows, by name, such as ``late=1`` for a reply that came too late."""
        for name, more in figures.items():
            self.account.figures[name] = self.account.figures.get(name, 0) + more

    def count_staleness(self, versions: int) -> None:
        """Record that an update was computed from weights this many versions old."""
        self.account.ledger.note_staleness(versions)

    def corrupt(self, reply: Tensors) -> Tensors:
        """What this worker sends instead of a reply: the reply itself, unless the worker attacks."""
        for fault in self.faults:
            if fault.touches == "reply":
                assert self.sampler is not None, "servers do not attack"
                reply = fault.corrupt(reply, self.seed, self.rank, self.sampler.drawn)  # another number each time
        return reply

    def drops_out(self, number: int) -> bool:
        """Whether a fault keeps this worker out of a round."""
        return any(fault.drops_out(self.seed, self.rank, number) for fault in self.faults)


READ_TOGETHER = 50
"""losses of a node to read from a GPU at once"""


def note_loss(node: NodeState, loss: Tensor | float, samples: int, step: int) -> None:
    """Record the loss of one batch; raises RunError if it is not finite.

    To read a loss from a GPU, the processor must wait until the GPU has finished the step. So such losses are read
    together: after some dozens of steps, and by `read_losses` at the end of an epoch or round.
    """
    node.account.samples += samples
    if isinstance(loss, float) or loss.is_cpu:
        _add_loss(node, float(loss), samples, step)
        return
    node.account.unread.append((loss, samples, step))
    if len(node.account.unread) == READ_TOGETHER:
        read_losses(node)


def read_losses(node: NodeState) -> None:
    """Record the losses that are still on a GPU; raises RunError if one is not finite."""
    if unread := node.account.unread:
        node.account.unread = []
        losses = torch.stack([loss for loss, _, _ in unread]).tolist()
        for loss, (_, samples, step) in zip(losses, unread, strict=True):
            _add_loss(node, loss, samples, step)


def _add_loss(node: NodeState, loss: float, samples: int, step: int) -> None:
    if not isfinite(loss):
        raise RunError(
            f"the loss is {loss} at step {step} of worker {node.rank}: the training diverged; "
            f"a smaller --lr (now {node.lr:g}) or --optimizer.clip-norm may help"
        )
    node.account.loss_sum += loss * samples
    node.account.loss_samples += samples


# ---- checkpoints


def saved_numbers(node: NodeState) -> dict[str, Any]:
    """The scalar part of a node's state, for JSON."""
    return {
        "completed": node.completed,
        "begun": node.begun,
        "over": node.over,
        "progress": node.progress,
        "samples": node.account.samples,
        "loss": [node.account.loss_sum, node.account.loss_samples],
        "environment_steps": node.account.environment_steps,
        "sampler": node.sampler.state() if node.sampler else None,
        "ledger": node.account.ledger.state(),
        "figures": dict(node.account.figures),
    }


def saved_tensors(node: NodeState) -> dict[str, Tensor]:
    """The vectors of a node's state."""
    saved = {f"state/{key}": value for key, value in node.state.items()}
    saved |= {f"optimizer/{key}": value for key, value in node.optimizer_state.items()}
    if node.sampler and node.sampler.actor:
        saved |= {f"actor/{key}": value for key, value in node.sampler.actor.state().items()}
    return saved | {"weights": node.weights} if node.keeps_weights else saved


def restore(node: "Node", numbers: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> None:
    """Give a node the state that a checkpoint saved."""
    node.restored = True
    node.completed, node.progress = numbers["completed"], numbers["progress"]
    node.over = numbers.get("over", False)
    node.begun = numbers.get("begun", 0)
    node.account.loss_sum, node.account.loss_samples = numbers.get("loss", (0.0, 0))
    if node.sampler:
        node.sampler.restore(numbers["sampler"])
        for step in range(node.sampler.drawn, numbers.get("drawn", 0)):
            node.next_batch(step)  # the worker was away
    node.account.samples = numbers["samples"]
    node.account.environment_steps = numbers.get("environment_steps", 0)
    node.account.ledger = Ledger(**numbers["ledger"])
    node.account.figures = dict(numbers.get("figures", {}))
    experience: dict[str, Tensor] = {}
    for key, value in tensors.items():
        kind, _, name = key.partition("/")
        if kind == "weights":
            node.weights = value
        elif kind == "optimizer":
            node.optimizer_state[name] = value.to(node.initial_weights.device, copy=True)
        elif kind == "actor":
            experience[name] = value
        else:
            # Vectors belong on the device. Counts and `Node.number` are of other types, and never leave the processor.
            device = node.initial_weights.device if value.dtype == torch.float32 else "cpu"
            node.state[name] = value.to(device, copy=True)
    if node.sampler and node.sampler.actor:
        node.sampler.actor.restore(experience, node.initial_weights.device)
