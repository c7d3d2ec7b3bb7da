"""What all strategies have in common, and the registry of their names."""

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from math import ceil
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self, TypeVar, cast

from manyhands.learner.mesh import Mesh, Ranks
from manyhands.nodes.calls import Call
from manyhands.strategies.capabilities import Capabilities
from manyhands.strategies.pipeline_schedules import GPipe, PipelineSchedule
from manyhands.strategies.subclasses import built_in_base, needless_coroutines, overrides
from manyhands.updates.compression import Compression, Uncompressed
from manyhands.utils.bounds import LARGEST
from manyhands.utils.config.keywords import OrText
from manyhands.utils.config.options import first_line
from manyhands.utils.config.own_code import is_of_package
from manyhands.utils.config.values import Component, Family, accept_fields
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.layout import Layout
    from manyhands.nodes.node import Node
    from manyhands.optim.schedule import TrainingPlan
    from manyhands.tasks.sampler import Batch
    from manyhands.tasks.task import Task

T = TypeVar("T")
Kept = Mapping[int, "dict[str, Tensor]"]
"""what each node has in `Node.kept`, by rank"""


def from_options(compute: Callable[[Any], T]) -> T:
    """Like ``property``, for an attribute of a strategy that depends on its options.

    If you read the attribute from the class, you get its value for the default options.
    """
    return cast(T, _FromOptions(compute))


@dataclass(frozen=True)
class _FromOptions:
    compute: Callable[[Any], object]

    def __get__(self, strategy: object, kind: type) -> object:
        return self.compute(kind() if strategy is None else strategy)


@dataclass(frozen=True, kw_only=True)
class Strategy(Component):
    """How the nodes of a cluster train together. Each worker and server runs one coroutine.

    Without servers, every worker loops over ``node.batches()`` or ``node.epochs()``. With servers, the servers loop
    over ``node.epochs()`` or ``node.rounds()``, and the workers answer their messages. The nodes that loop are the
    *coordinators*.

    The coroutines start again when a run is resumed, and when a worker has crashed or returned. So keep lasting state
    in ``node.weights`` and ``node.kept(name, initial)``. Local variables are safe only within one iteration of the
    loop.
    """

    paper: ClassVar[str] = ""
    url: ClassVar[str] = ""
    unit: ClassVar[Literal["epoch", "round"]] = "epoch"
    """what the run counts. If you write a server and leave this open, a run with ``rounds=`` counts rounds"""
    default_optimizer: ClassVar[str] = "sgd"
    """the optimizer that the workers use if you do not choose one"""
    algorithm: ClassVar[str] = ""
    """the algorithm of reinforcement learning that the strategy needs, such as v-trace; default: that of the task"""

    compression: OrText[Compression] = Uncompressed()
    """how updates are compressed, usually with error feedback. With many workers, some compressions save no bytes
    in an all-reduce"""

    # ---- What a strategy can do, and what it needs. Set these in your class, or compute them `from_options`.

    capabilities: ClassVar[Capabilities] = Capabilities()
    """what `distribute` and the integrations may do with the strategy"""
    order_matters: ClassVar[bool] = False
    """whether the result depends on the order in which messages arrive"""
    evaluates_while_training: ClassVar[bool] = False
    """whether workers go on while the servers' weights are evaluated, instead of pausing after each epoch"""
    needs: ClassVar[frozenset[Call]] = frozenset()
    """the optional calls of `Node` that the strategy uses, such as ``{"poll"}``. The run is refused if the cluster
    lacks one of them"""
    symmetric: ClassVar[bool] = False
    """whether all workers do the same, and meet only in collective operations; dry runs then simulate one for all"""
    supported_faults: ClassVar[frozenset[str]] = frozenset({"data"})
    """what faults may change (`manyhands.nodes.faults.Touches`)"""

    joint_steps: ClassVar[bool] = True
    """whether each step averages over several workers, so that more workers allow a larger learning rate. Local steps
    do not: each is as noisy as one worker's batch"""
    averages_gradients: ClassVar[bool] = False
    """whether N workers with batch size b take the same steps as one worker with batch size N · b, without compression,
    batch norm, skewed data and losses of uneven weight"""
    sends_gradients: ClassVar[bool] = False
    """whether workers send gradients. If so, you cannot use the strategy with a task that defines its own ``update``"""
    local_passes: ClassVar[float] = 1.0
    """how many forward and backward passes `Federated.local_step` takes. The simulation uses this to compute its
    time"""
    adds_mean: ClassVar[bool] = False
    """whether a server knows the changes of all clients and just adds their mean to its weights, as exact LoRA needs"""
    steps_locally: ClassVar[bool] = True
    """with rounds: whether clients take local steps, so that it makes sense to evaluate their own weights"""
    divides_by_lr: ClassVar[bool] = False
    """whether the strategy divides steps by their learning rate. If so, all parameters must have the same rate"""
    contrastive: ClassVar[bool] = False
    """whether clients add a contrastive term to their loss, which only PyTorch can compute"""
    needs_last_layer: ClassVar[bool] = False
    """whether the model must end in one layer, and not in two side by side"""

    pools_data: ClassVar[bool] = False
    """whether the first worker holds all samples and draws the batches of all workers"""
    workers_keep_weights: ClassVar[bool] = False
    """with servers: whether workers keep their weights between rounds. A worker also keeps them if its first round
    reads them before it assigns any"""
    sharded: ClassVar[bool] = False
    """whether each server holds only a part of the weights"""
    shares_weights: ClassVar[bool] = False
    """whether each worker owns only a shard of the weights, as with ZeRO"""
    divisible: ClassVar[bool] = False
    """whether the strategy works with `--mesh`, which splits each copy of the model among several workers"""
    rounds_to_wire: ClassVar[bool] = False
    """whether the strategy sends everything through calls that follow `--wire`, such as `Node.mean_gradient`"""
    divided_axis: ClassVar[Literal["", "pipeline", "tensor"]] = ""
    """the axis of `--mesh` along which the strategy divides the model"""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if not is_of_package(cls):  # your own code may do anything
            cls.symmetric = vars(cls).get("symmetric", False)
            for claim in {"paper", "url", "sends"} - vars(cls).keys():
                setattr(cls, claim, "")

    def __post_init__(self) -> None:
        """Parse options that are texts, and raise UserError for a wrong one. Subclasses call this first."""
        accept_fields(self, "--strategy.", f" of {self.name}")
        self._check_coroutines()

    def _may_be_async(self) -> set[str]:
        """The plain methods whose callers also handle a coroutine."""
        return set()

    def _check_coroutines(self) -> None:
        """Raise UserError for an ``async`` method that would never run. A loop of your own can await what it likes."""
        kind: type = type(self)
        if is_of_package(kind) or overrides(kind, "server" if self.servers else "worker"):
            return
        if names := [name for name in needless_coroutines(kind) if name not in self._may_be_async()]:
            raise UserError(f"nothing awaits {names[0]} of {kind.__name__}: write def instead of async def")

    async def worker(self, node: "Node") -> None:
        """What each worker does, from the start of the training to its end."""
        raise NotImplementedError

    async def server(self, node: "Node") -> None:
        """What each server does, if the strategy has `servers`."""
        raise NotImplementedError

    async def finish(self, node: "Node") -> None:
        """With shared weights: bring them up to date, and give them to the worker, because a script ends its run."""

    @property
    def own_step(self) -> Callable[..., Any] | None:
        """The strategy's own local steps for `Node.train`, if it defines any: see `Federated.local_step`."""
        return None

    # ---- Who takes part

    @property
    def servers(self) -> int:
        """The number of nodes in addition to the workers."""
        return 0

    def coordinators(self, workers: Ranks, servers: range) -> Ranks:
        """The nodes whose loops drive the training. The mean of their weights is its result."""
        return servers or workers

    def needed(self, workers: Ranks) -> Ranks:
        """The workers that the run cannot do without. If one of them crashes, the others wait until it returns."""
        return ()

    def regroup(self, kept: Kept, present: Ranks, samples: Sequence[int]) -> None:
        """Correct what nodes keep about each other, because workers have crashed or returned.

        ``kept``: change these dictionaries. ``present``: the workers that are there now. ``samples``: how many each
        worker holds.
        """

    def rebase_state(self, node: "Node", places: Sequence[slice]) -> None:
        """Correct what a node keeps, because all workers of a script have loaded the same weights at these places.

        The anchors have the loaded weights already.
        """

    @property
    def after_crash(self) -> str:
        """What happens when a worker has crashed, in words."""
        if len(self.needed(range(4))) == 4:
            return "the others wait for it, and then all continue from the last checkpoint"
        if self.servers:
            return f"the server continues with the others from the next {self.unit}"
        return "the others continue without it from the next step"

    def cohort_size(self, workers: int) -> int:
        """How many workers take part in a step or round."""
        return workers

    def personal(self, layout: "Layout") -> "Tensor | None":
        """Which of the weights each worker keeps for itself, bool [P]; None if there are none.

        Once a worker has trained, its own are in ``node.state["personal"]``, in the order of the weights. Before that,
        they equal the initial weights.
        """
        return None

    # ---- Timing

    def delay(self, workers: int) -> float:
        """The mean staleness: how many updates old the weights of a gradient are when it is used."""
        return 0.0

    def limits(self, workers: int, shapes: tuple[tuple[int, ...], ...]) -> dict[str, float]:
        """For options that can make the training diverge: the largest values that are safe.

        ``shapes``: the shapes of the layers. `manyhands.trainer.stability` warns of larger values.
        """
        return {}

    @property
    def takes_rounds(self) -> bool:
        """Whether the length of a run can be given in rounds."""
        return self.unit == "round" or self._leaves_unit_open

    @property
    def _leaves_unit_open(self) -> bool:
        return bool(self.servers) and built_in_base(type(self)) is Strategy and not overrides(type(self), "unit")

    def counting_in(self, unit: Literal["epoch", "round"]) -> Self:
        """The strategy for a run whose length is given in this unit. Only a server of your own can follow the run."""
        if unit == self.unit or not self._leaves_unit_open:
            return self
        strategy = copy(self)
        object.__setattr__(strategy, "unit", unit)
        return strategy

    def rounds(self, epochs: int) -> int:
        """The number of units (epochs or rounds) that draw as many samples as ``epochs`` passes over the data."""
        return ceil(min(epochs / self.epochs_per_round(), LARGEST))

    def epochs_per_round(self) -> float:
        """The expected number of passes over all training data in one unit of the strategy."""
        return 1.0

    def exchanges(self, plan: "TrainingPlan") -> Sequence[int] | None:
        """The steps after which the workers communicate, counted from the start of the run; None: all of them.

        Within an epoch, a run is evaluated only after these steps. Otherwise it would get an average without paying for
        the communication.
        """
        return None

    def settled_steps(self, plan: "TrainingPlan") -> int:
        """The number of first steps that are the same in every longer run. A run that grows repeats the others.

        This is for built-in strategies. With your own code, the run also watches what is read of `Node.plan`.
        """
        return plan.steps

    def cycle(self, workers: int) -> int:
        """The number of steps after which the nodes repeat what they do, apart from what they do once per epoch."""
        return 1

    # ---- Description

    @property
    def sends(self) -> str:
        """The bytes that a node sends, in the notation of `manyhands.strategies.formula`; empty if unknown.

        The formula is for training without compression, deadlines, drop-outs and secure aggregation.
        """
        return ""

    def symbols(self, layout: "Layout", workers: int, steps: int) -> dict[str, float]:
        """The values of the symbols in ``sends`` that depend on the strategy's options. ``steps``: per epoch."""
        return {}

    def method(self) -> dict[str, str]:
        """A description of the strategy, with its paper and its traffic if they are known."""
        about = first_line(type(self))
        facts = {"about": about, "paper": self.paper, "url": self.url, "sends": self.sends}
        if built_in_base(type(self)) is not Strategy:  # a variant has the entries of its parent, even if they are empty
            return facts
        return {key: value for key, value in facts.items() if value}

    def facts(self, workers: int, rounds: int) -> dict[str, float | str]:
        """Properties that are known before the run, such as the spectral gap of the topology.

        ``rounds``: how many epochs or rounds the training lasts.
        """
        return {}

    # ---- Checks

    def check(self, workers: int) -> None:
        """Raise UserError if the strategy does not work with this number of workers."""

    def check_task(self, task: "Task") -> None:
        """Raise UserError if the strategy does not work with this task."""

    def check_model(self, layout: "Layout") -> None:
        """Raise UserError if the strategy does not work with a model of these layers."""
        self.compression.check(layout.parameters)

    def require_accurate_compression(self, reason: str) -> None:
        """Raise UserError if compression loses more than error feedback could correct here."""
        if not self.compression.accurate:
            raise UserError(f"{self.name} cannot use {self.compression}: {reason}; use bf16, int8 or qsgd:255")


STRATEGIES: Family[Strategy] = Family("strategy", Strategy)
STRATEGIES.other_names = {
    **dict.fromkeys(["ddp", "distributeddataparallel", "mirroredstrategy", "horovod"], "all-reduce"),
    **dict.fromkeys(["fsdp", "fsdp2", "zero3"], "zero:stage=3"),
    "decentralizedparameterserver": "peer-gradients",
    "easgd": "elastic-averaging",
    "fedadam": "fedopt",
    "fedavgm": "fedopt:server_optimizer=sgd:momentum=0.9",
    "gpipe": "pipeline:schedule=gpipe",
    "slowmo": "slow-momentum",
}
register = STRATEGIES.register
parse_strategy = STRATEGIES.find


@dataclass(frozen=True, kw_only=True)
class DividedModel(Strategy):
    """Base of the strategies that divide the model, or its weights, among workers.

    If there are several copies of the model, their gradients are averaged. `Node.gradient` and `Node.mean_gradient`
    call ``gradient`` here, also for other strategies with `--mesh`.
    """

    needs = frozenset({"forward"})
    divisible = True
    rounds_to_wire = True
    averages_gradients = sends_gradients = True
    supported_faults = frozenset[str]()

    def needed(self, workers: Ranks) -> Ranks:
        return workers  # each has a part of the weights

    @property
    def schedule(self) -> PipelineSchedule:
        """The order in which each worker computes the micro-batches of a step."""
        return GPipe()

    @property
    def micro_batches(self) -> int:
        """The number of micro-batches in a batch."""
        return 1

    def usual_mesh(self, workers: int, blocks: int) -> Mesh:
        """The mesh to use without `--mesh`. ``blocks``: the number of the model's blocks that have weights."""
        return Mesh(data=workers)

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            node.step(await node.mean_gradient(batch))

    async def gradient(self, node: "Node", batch: "Batch") -> "Tensor":
        """The gradient of a batch for this worker's part of the model, float32 [T]. All holders of a copy call this."""
        raise NotImplementedError
