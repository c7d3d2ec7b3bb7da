"""What all strategies have in common, and the registry of their names.

The questions that the trainer, the reports and the advice ask about a strategy are in
`manyhands.trainer.options.traits`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal, cast

from manyhands.learner.mesh import Mesh, Ranks
from manyhands.nodes.calls import Call
from manyhands.strategies.helpers.capabilities import Capabilities
from manyhands.strategies.helpers.subclasses import check_hiding_options, needless_coroutines, overrides
from manyhands.strategies.pipeline_schedules import GPipe, PipelineSchedule
from manyhands.updates.compression import Compression, Uncompressed
from manyhands.utils.config.keywords import OrText
from manyhands.utils.config.refusals import Refusal, check_refusals
from manyhands.utils.config.values import Component, Family, accept_fields
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.user_code.own_code import is_of_package

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.layout import Layout
    from manyhands.nodes.node import Node
    from manyhands.tasks.sampler import Batch
    from manyhands.tasks.task import Task

Kept = Mapping[int, "dict[str, Tensor]"]
"""what each node has in `Node.kept`, by rank"""


def from_options[T](compute: Callable[[Any], T]) -> T:
    """Like ``property``, for an attribute of a strategy that depends on its options.

    If you read the attribute from the class, you get its value for the default options.
    """
    return cast(T, _FromOptions(compute))


@dataclass(frozen=True)
class _FromOptions:
    compute: Callable[[Any], object]

    def __get__(self, strategy: object, kind: type) -> object:
        return self.compute(kind() if strategy is None else strategy)


@dataclass(frozen=True)
class _ImpliedBy:
    """A setting that holds if another ``setting`` does, or if a parent class has switched that one on."""

    setting: str

    def __get__(self, strategy: object, kind: type) -> bool:
        is_inherited = any(vars(parent).get(self.setting) is True for parent in kind.__mro__)
        return is_inherited or bool(getattr(kind if strategy is None else strategy, self.setting))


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

    compression: OrText[Compression] = Uncompressed()
    """how updates are compressed, usually with error feedback. With many workers, some compressions save no bytes
    in an all-reduce"""

    # ---- The algorithm

    async def worker(self, node: "Node") -> None:
        """Train on a worker's ``node``. The cluster calls this on each worker, and again after a resume or a crash."""
        raise NotImplementedError

    async def server(self, node: "Node") -> None:
        """Train on a server's ``node``. The cluster calls this like `worker`, on each of the `servers`."""
        raise NotImplementedError

    # ---- Settings. Assign them in your class, or compute them `from_options`

    @property
    def servers(self) -> int:
        """The number of nodes in addition to the workers."""
        return 0

    unit: ClassVar[Literal["epoch", "round"]] = "epoch"
    """the unit of the run's length. If you write a server and leave this open, a run with ``rounds=`` counts rounds"""
    default_optimizer: ClassVar[str] = "sgd"
    """the optimizer that the workers use if you do not choose one"""
    algorithm: ClassVar[str] = ""
    """the algorithm of reinforcement learning that the strategy needs, such as v-trace; default: that of the task"""
    needs: ClassVar[frozenset[Call]] = frozenset()
    """the optional calls of `Node` that the strategy uses, such as ``{"poll"}``. The run is refused if the cluster
    lacks one of them"""
    capabilities: ClassVar[Capabilities] = Capabilities()
    """the things that `distribute` and the integrations may do with the strategy"""
    refuses: ClassVar[tuple[Refusal, ...]] = ()
    """the inherited options that the strategy cannot use, in addition to those that its base classes refuse. Such an
    option is an error, and the help does not offer it"""
    supported_faults: ClassVar[frozenset[str]] = frozenset({"data"})
    """the things that faults may change (`manyhands.nodes.faults.Touches`)"""
    workers_keep_weights: ClassVar[bool] = False
    """whether a server's workers keep their weights between rounds. A worker also keeps them if, in its first round, it
    reads ``node.weights`` before it assigns to them"""
    local_passes: ClassVar[float] = 1.0
    """the number of forward and backward passes in `Federated.local_step`. If you set it, the simulated clock uses it
    instead of counting the step's operations. Dry runs cannot count, so they always use it"""
    divisible: ClassVar[bool] = False
    """whether the strategy works with `--mesh`, which splits each copy of the model among several workers"""
    symmetric: ClassVar[bool] = False
    """whether all workers do the same, and meet only in collective operations; dry runs then simulate one for all"""
    joint_steps: ClassVar[bool] = True
    """whether each step averages over several workers, so that more workers allow a larger learning rate. Local steps
    do not: each is as noisy as one worker's batch"""
    divides_by_lr: ClassVar[bool] = False
    """whether the strategy divides steps by their learning rate, `Node.lr`. If so, all parameters must have the same
    rate, and a task's scheduler may change it only between epochs or rounds"""

    evaluates_while_training: ClassVar[bool] = False
    """whether workers go on while the servers' weights are evaluated, instead of pausing after each epoch"""
    order_matters: ClassVar[bool] = cast(bool, _ImpliedBy("evaluates_while_training"))
    """whether the result depends on the order in which messages arrive. It does if workers never pause"""

    averages_gradients: ClassVar[bool] = False
    """whether N workers with batch size b take the same steps as one worker with batch size N · b, without compression,
    batch norm, skewed data and losses of uneven weight"""
    sends_gradients: ClassVar[bool] = cast(bool, _ImpliedBy("averages_gradients"))
    """whether workers send gradients, as in every strategy that averages gradients. If so, a task cannot define its own
    ``update``"""

    tagline: ClassVar[str] = ""
    """the strategy in up to 60 characters, for the list that `manyhands strategies` prints"""
    paper: ClassVar[str] = ""
    """the authors, year and title of the method's paper"""
    url: ClassVar[str] = ""
    """the address of that paper"""

    @property
    def sends(self) -> str:
        """The bytes that a node sends, as a formula such as ``2 (n − 1)/n · G per step``; empty if unknown.

        The formula is for training without compression, deadlines, drop-outs and secure aggregation.
        """
        return ""

    # ---- Hooks before the run

    def check(self, workers: int) -> None:
        """Raise UserError if the strategy cannot run with this many ``workers``. The specification calls this."""

    def check_task(self, task: "Task") -> None:
        """Raise UserError if the strategy cannot learn this ``task``. The trainer calls this before the run."""

    def check_model(self, layout: "Layout") -> None:
        """Raise UserError if the strategy cannot train a model of this ``layout``. The trainer calls this, too."""
        self.compression.check(layout.parameters)

    def coordinators(self, workers: Ranks, servers: range) -> Ranks:
        """Choose the ``workers`` or ``servers`` that loop. The trainer asks, and evaluates their mean weights."""
        return servers or workers

    def cohort_size(self, workers: int) -> int:
        """Return how many of the ``workers`` take part in a step or round. The default learning rate follows this."""
        return workers

    def personal(self, layout: "Layout") -> "Tensor | None":
        """Mark the weights of a ``layout`` that each worker keeps for itself, bool [P]. Evaluations call this.

        Return None if there are none. Once a worker has trained, its own are in ``node.state["personal"]``, in the
        order of the weights. Before that, they equal the initial weights.
        """
        return None

    # ---- Hooks for crashes and scripts

    def regroup(self, kept: Kept, present: Ranks, samples: Sequence[int]) -> None:
        """Correct what nodes keep about each other. The trainer calls this when workers have crashed or returned.

        Change the dictionaries in ``kept``. ``present`` lists the workers that are there now, and ``samples`` has the
        number that each worker holds.
        """

    def rebase_state(self, node: "Node", places: Sequence[slice]) -> None:
        """Correct what a ``node`` keeps. `distribute` calls this when a script has loaded weights at these ``places``.

        All workers have loaded the same weights, and their anchors have them already.
        """

    async def finish(self, node: "Node") -> None:
        """Update the shared weights, if any, and give them to the ``node``. `distribute` calls this at the end."""

    # ---- Checks of the class and its options

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if not is_of_package(cls):  # your own code may do anything
            cls.symmetric = vars(cls).get("symmetric", False)
            for claim in {"tagline", "paper", "url", "sends"} - vars(cls).keys():
                setattr(cls, claim, "")

    def __post_init__(self) -> None:
        """Parse options that are texts, and raise UserError for a wrong one. Subclasses call this first."""
        accept_fields(self, "--strategy.", f" of {self.name}")
        check_refusals(self, "--strategy.")
        if not is_of_package(type(self)):
            check_hiding_options(self, self._required_members())
            self._check_coroutines()

    def _required_members(self) -> set[str]:
        """Return the members that every run uses, so that no option can take their place."""
        hooks = {"worker", "check", "check_task", "check_model", "coordinators", "personal"}
        return hooks | {"servers", "needs", "default_optimizer"} | ({"server"} if self.servers else set())

    def _may_be_async(self) -> set[str]:
        """Return the plain methods whose callers also handle a coroutine."""
        return set()

    def _check_coroutines(self) -> None:
        """Raise UserError for an ``async`` method that would never run. A loop of your own can await what it likes."""
        kind: type = type(self)
        if overrides(kind, "server" if self.servers else "worker"):
            return
        if names := [name for name in needless_coroutines(kind) if name not in self._may_be_async()]:
            raise UserError(f"nothing awaits {names[0]} of {kind.__name__}: write def instead of async def")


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
    """Base of the strategies that compute the model block by block, with the calls of ``node.model_part``.

    Write `worker` for a whole step. Or write only `gradient`: the inherited `worker` then averages the gradients of all
    copies of the model, and takes the step.
    """

    shards_weights: ClassVar[bool] = False
    """whether each of n workers owns only 1 / n of every block, as in ZeRO. ``node.parameters`` then has its shards"""
    axis: ClassVar[Literal["data", "pipeline", "tensor"]] = "data"
    """the axis of the mesh that gets all workers if the run has no ``--mesh``. Along ``"pipeline"``, each holds some
    consecutive layers. Along ``"tensor"``, each holds a share of every layer that can be split"""

    needs = frozenset({"forward"})
    divisible = True
    averages_gradients = True
    supported_faults = frozenset[str]()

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
        return replace(Mesh(data=1), **{self.axis: workers})

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            node.step(await node.mean_gradient(batch))

    async def gradient(self, node: "Node", batch: "Batch") -> "Tensor":
        """Compute the gradient of a ``batch`` for this worker's blocks, float32 [ΣC]. `Node.gradient` calls this."""
        raise RunError(f"{type(self).__name__} has no method gradient: compute the passes with node.model_part")
