"""The specification of a run: one value that holds all options, on the command line, in Python and in ``run.json``."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import MISSING, InitVar, dataclass, field, fields, is_dataclass, replace
from math import ceil
from os.path import expanduser
from pathlib import Path
from types import NoneType
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args

from manyhands.learner.lora import Lora
from manyhands.learner.loss import CrossEntropy
from manyhands.learner.mesh import Mesh
from manyhands.nodes.faults import Fault, check_faults
from manyhands.optim.optimizers import OPTIMIZERS, AdamW, Optimizer
from manyhands.optim.schedule import Constant, LrScaling, Schedule
from manyhands.runs.folder import RunFolder, first_weights, read_record, require_task
from manyhands.runs.format import RunRecord
from manyhands.runs.migrations import migrated_specification
from manyhands.strategies import STRATEGIES, AllReduce, Strategy
from manyhands.strategies.helpers.subclasses import built_in_base
from manyhands.tasks.partition import Iid, Partition
from manyhands.tasks.recipes import recipe_of
from manyhands.trainer.options.cluster import CLUSTERS, Cluster, Simulated, without_network
from manyhands.trainer.options.traits import traits_of
from manyhands.utils import limits
from manyhands.utils.bounds import LARGEST, Bounds, Count, Finite, NotNegative, Positive, Whole
from manyhands.utils.config.json_files import check_field, make
from manyhands.utils.config.keywords import OrText, advice_on_keyword, translating
from manyhands.utils.config.options import options_of
from manyhands.utils.config.unstated import is_unstated, plain, unstated
from manyhands.utils.config.values import (
    Component,
    Family,
    Value,
    accept,
    accept_fields,
    family_of,
    is_list,
    is_value,
    perhaps,
)
from manyhands.utils.errors import BOTH_BATCHES, UserError
from manyhands.utils.user_code.own_code import file_of
from manyhands.utils.user_code.own_files import loaded, run_file

DEFAULT_EPOCHS = 10
_STEPS = re.compile(r"[1-9][0-9]{0,11} ?steps?")
_OTHER_NAMES = {
    **dict.fromkeys(["workers", "clients", "world_size", "nodes"], "workers"),
    **dict.fromkeys(["epochs", "max_epochs"], "epochs"),
    "rounds": "rounds",
    "learning_rate": "lr",
}
"""our name for each option of other libraries, where it may begin with ``num_``"""
QUICKLY_TESTED = 1000
"""the most test samples with which a run also evaluates the untrained model, without being asked to"""
_BATCH_SIZE, _CONSTANT, _CROSS_ENTROPY = unstated(32), unstated(Constant()), unstated(CrossEntropy())


@dataclass(frozen=True, kw_only=True)
class Variables:
    """What a study compares: its runs can differ in these options."""

    task: str = "mnist-mini/lenet5"
    """dataset and model, e.g. cifar10/resnet18:norm=group, or your own: FILE.py:NAME. The model quicknet has its own
    defaults for training"""
    strategy: OrText[Strategy] = field(default_factory=AllReduce)
    """training strategy"""
    cluster: OrText[Cluster] = field(default_factory=Simulated)
    """where the workers run: in a simulation, as real processes, or at sites with their own data"""
    workers: Count | None = None
    """number of workers; by default 8 in a simulation, 2 on processes, or the number of invited sites"""
    mesh: OrText[Mesh | None] = None
    """combine data, pipeline and tensor parallelism. Give the number of workers on each axis"""
    batch_size: Count = _BATCH_SIZE
    """batch size of each worker"""
    total_batch: Count | None = None
    """samples of all workers together in a step, instead of --batch-size. The workers divide the batches that one
    worker would draw"""
    lora: OrText[Lora | None] = None
    """fine-tune with LoRA, which trains and sends only a small adapter for each dense layer. Its options are"""
    partition: OrText[Partition] = field(default_factory=Iid)
    """how the samples are divided among the workers"""
    seed: Whole = 0
    """seed of all random numbers"""


@dataclass(frozen=True, kw_only=True)
class Training:
    """How a model is trained. All runs of a study share these options."""

    epochs: Count | None = None
    """passes over the training data; default: 10, or up to 200 for a small tabular dataset"""
    rounds: Count | None = None
    """communication rounds of federated strategies, instead of --epochs"""
    until: Finite | None = None
    """stop once the accuracy, or the task's first metric, reaches this value, e.g. 0.95. The metric is measured on the
    validation data, or else on the test set. --epochs or --rounds is then the upper limit"""
    validation: Annotated[float, Bounds(above=0, below=1)] | None = None
    """share of the training samples to hold out as validation data, e.g. 0.1; default: the task's own validation data,
    if any"""
    patience: Count | None = None
    """stop if the validation score has not improved for this many evaluations"""
    keep: Literal["last", "best"] = "last"
    """which weights to save: the last ones, or those with the best validation score"""
    accumulate: Count = 1
    """number of batches whose gradients a worker accumulates for one step; batch norm treats each batch separately"""
    drop_last: bool = False
    """skip the last batch of each pass if it is smaller, as drop_last=True does in a DataLoader"""
    micro_batch: Count | None = None
    """samples per micro-batch, for pipeline or tensor parallelism. It does not change the total batch"""
    recompute: Literal["none", "full"] = "none"
    """activation checkpointing. With full, each block keeps only its inputs, and repeats its forward pass later"""
    sequence_parallel: bool = False
    """with tensor parallelism, also divide the token positions among the workers, which saves memory"""
    lr: Positive | None = None
    """learning rate. The default is that of the task's own optimizer, or else 0.05 for sgd, 0.001 for adamw, 1 for
    lars, 0.01 for lamb, 0.001 for muon, 0.001 for sign"""
    lr_scaling: LrScaling = "none"
    """multiply the learning rate by the number of batches in a step (linear), or by the square root of that number
    (sqrt). A step has one batch for each worker, unless the strategy applies each worker's update separately"""
    schedule: OrText[Schedule] = _CONSTANT
    """how the learning rate changes during training; exponential:0.998 multiplies it by 0.998 after each round or
    epoch"""
    warm_up: NotNegative = 0.0
    """epochs or rounds at the start in which the learning rate rises linearly"""
    optimizer: OrText[Optimizer | None] = None
    """optimizer of each node; default: that of the task or of the strategy, usually sgd"""
    loss: OrText[CrossEntropy] = _CROSS_ENTROPY
    loss_mean: Literal["workers", "global"] = "workers"
    """how to average the workers' gradients. With "workers", every worker counts the same, as in DDP. With "global",
    each worker counts in proportion to the tokens or class weights in its batch. The gradients of a loss that is a sum
    are added up"""
    pretrained: str = ""
    """start with the final weights of the run in this folder, or with those in this .safetensors or .pth file"""
    samples: Count | None = None
    """train on N samples that stand for the dataset; default: all"""
    test_samples: Count | None = None
    """evaluate on N samples that stand for the test data; default: all"""
    faults: OrText[tuple[Fault, ...]] = ()
    """make some workers send harmful updates, drop out or crash. The choices are"""
    augment: bool = unstated(False)
    """crop and flip the training images at random. A task's own augmentation replaces this, and always applies"""
    precision: Literal["fp32", "tf32", "bf16", "fp16", "auto"] = "fp32"
    """precision of the computation. tf32 uses the tensor cores of recent NVIDIA GPUs. fp16 uses loss scaling, and is
    for GPUs without bf16. auto measures whether fp32 or bf16 is faster"""
    wire: Literal["fp32", "bf16"] = "fp32"
    """precision in which all-reduce and model parallelism send gradients, weights and activations"""
    kernels: Literal["auto", "native", "winograd", "dense", "channels-last", "compiled", "cuda-graph", "torch"] = "auto"
    """which kernels compute the gradients. The value auto picks those that are probably fastest. The value torch means
    plain PyTorch. For CPUs, manyhands has its own kernels for small models (native), convolutional networks (winograd)
    and transformers (dense). channels-last is PyTorch with a faster layout of images. compiled uses torch.compile on
    CPUs, and cuda-graph uses CUDA graphs"""
    device: str = "auto"
    """cpu, cuda or mps; auto measures whether cpu or cuda is faster"""
    gpu_algorithms: Literal["repeatable", "strict", "autotuned"] = "repeatable"
    """which algorithms CUDA may use. repeatable uses deterministic algorithms, except for attention. strict uses them
    everywhere, and fails if an operation has no deterministic algorithm. autotuned uses the fastest algorithms, so
    results vary between runs"""
    readers: Annotated[int, Bounds(least=0, most=256)] | None = None
    """number of processes that load data, like num_workers of a DataLoader. Each real worker gets this many processes;
    in a simulation, all workers share them. The default is the num_workers of the task's DataLoader. Without a
    DataLoader, the default depends on how slow the loading is"""
    evaluate_every: int | float | str = 1
    """number of epochs or rounds between two evaluations. A run can write a checkpoint only after an evaluation. To
    also evaluate within epochs, give a fraction such as 0.1, or steps such as 50steps"""
    evaluate_early: bool = unstated(True)
    """evaluate partway through the first epochs. These early evaluations make the time to a target more exact"""
    evaluate_untrained: bool = False
    """also evaluate before the first step. Runs with at most 1,000 test samples always do this"""
    evaluate_train: bool = False
    """also evaluate on the training samples, so that the report has each worker's training accuracy"""


def _as_fields(options: dict[str, Any]) -> dict[str, Any]:
    """The arguments of a `Specification`, with those of its cluster moved there, as ``--network`` is."""
    _refuse_parts_of_task(options)
    taken = Specification.__dataclass_fields__
    if not (others := {name: options.pop(name) for name in list(options) if name not in taken}):
        return options
    cluster = accept("--cluster", Cluster, options.get("cluster", Simulated()))
    of_cluster = [field.name for field in fields(cluster)]
    if type(cluster) is Simulated:
        of_cluster.append("network")
    known = [field.name for field in fields(Specification)]
    for name in others:
        if name not in of_cluster:
            raise UserError(f"unknown option '{name}'{_where_else(name) or perhaps(name, [*known, *of_cluster])}")
    if type(cluster) is Simulated:
        others = without_network(others)
    return options | {"cluster": replace(cluster, **others)}


def _where_else(name: str) -> str:
    """The end of the error for an option that has another name or belongs to something else; otherwise empty."""
    if name == "num_workers":
        return ": here, workers train the model, and readers load the data as those of a DataLoader do"
    if ours := _OTHER_NAMES.get(name.removeprefix("num_").removeprefix("n_")):
        return f": here it is called {ours}"
    if advice := advice_on_keyword(name):
        return advice
    families: list[Family[Any]] = [CLUSTERS, OPTIMIZERS, STRATEGIES]
    for family in families:
        for member in family.values():
            if name in (field.name for field in fields(member)):
                return f': it belongs to the {family.title}, as in {family.title}="{member.name}:{name}=…"'
    return ""


def _refuse_parts_of_task(options: Mapping[str, Any]) -> None:
    """Say where your own objects go: a specification is stored as text, so it cannot hold them."""
    if is_dataclass(options.get("task")):
        raise UserError("a Specification takes only the name of a task: write train(Specification(…), task=task)")
    for name in ("model", "optimizer", "loss"):
        given = options.get(name)
        if (callable(given) or hasattr(given, "param_groups")) and not is_dataclass(given):
            raise UserError(f"your own {name} belongs to the task: write Task({name}=…)")


@translating(_as_fields)
@dataclass(frozen=True, kw_only=True)
class Specification(Training, Variables):
    """The options of one training run. They are those of ``manyhands train``, with underscores instead of hyphens.

    You can give an option as an object, as a string in command-line syntax, or as a dict. So
    ``strategy="local-sgd:period=8"`` is the same as ``strategy={"name": "local-sgd", "period": 8}``. To use a YAML or
    Hydra configuration, write ``Specification(**config)``. The keywords ``network``, ``profile`` and ``slow`` are
    passed on to the cluster.

    Some models, such as quicknet, have their own defaults for these options. Raises UserError for a wrong option.
    """

    _copied_batch: InitVar[tuple[int, int | None] | None] = None
    """the batch size and total batch of the original in ``dataclasses.replace``, which shows what was changed"""

    if TYPE_CHECKING:

        def __init__(
            self,
            *,
            task: str = ...,
            strategy: Strategy | Mapping[str, Any] | str = ...,
            cluster: Cluster | Mapping[str, Any] | str = ...,
            workers: int | str | None = ...,
            mesh: Mesh | Mapping[str, Any] | str | None = ...,
            batch_size: int | str = ...,
            total_batch: int | str | None = ...,
            lora: Lora | Mapping[str, Any] | str | None = ...,
            partition: Partition | Mapping[str, Any] | str = ...,
            seed: int | str = ...,
            epochs: int | str | None = ...,
            rounds: int | str | None = ...,
            until: float | str | None = ...,
            validation: float | str | None = ...,
            patience: int | str | None = ...,
            keep: str = ...,
            accumulate: int | str = ...,
            drop_last: bool | str = ...,
            micro_batch: int | str | None = ...,
            recompute: str = ...,
            sequence_parallel: bool | str = ...,
            lr: float | str | None = ...,
            lr_scaling: str = ...,
            schedule: Schedule | Mapping[str, Any] | str = ...,
            warm_up: float | str = ...,
            optimizer: Optimizer | Mapping[str, Any] | str | None = ...,
            loss: CrossEntropy | Mapping[str, Any] | str = ...,
            loss_mean: str = ...,
            pretrained: Path | str = ...,
            samples: int | str | None = ...,
            test_samples: int | str | None = ...,
            faults: Sequence[Fault | Mapping[str, Any] | str] | Fault = ...,
            augment: bool | str = ...,
            precision: str = ...,
            wire: str = ...,
            kernels: str = ...,
            device: str = ...,
            gpu_algorithms: str = ...,
            readers: int | str | None = ...,
            evaluate_every: int | float | str = ...,
            evaluate_early: bool | str = ...,
            evaluate_untrained: bool | str = ...,
            evaluate_train: bool | str = ...,
            network: str = ...,
            profile: Path | str = ...,
            slow: Sequence[str] = ...,
        ) -> None: ...

    def __post_init__(self, _copied_batch: tuple[int, int | None] | None) -> None:
        accept_fields(self, "--")
        if self.pretrained.startswith("~"):
            object.__setattr__(self, "pretrained", expanduser(self.pretrained))
        if self.workers is None:
            default = 1 if self.strategy.name == "single" else self.cluster.default_workers
            if self.mesh:
                default = (self.mesh.data or max(1, default // self.mesh.holders)) * self.mesh.holders
            object.__setattr__(self, "workers", default)
        limits.WORKERS.check(self.size, f"the run has {self.size:,} workers", "use fewer")
        limits.SERVERS.check(self.strategy.servers, f"the run has {self.strategy.servers:,} servers", "use fewer")
        self._settle_batch(_copied_batch)
        self._fill_unstated()
        object.__setattr__(self, "_copied_batch", (self.batch_size, self.total_batch))
        self._check_evaluations()
        if self.epochs is not None and self.rounds is not None:
            raise UserError("use --epochs or --rounds, not both")
        object.__setattr__(self, "strategy", traits_of(self.strategy).counting_in("round" if self.rounds else "epoch"))
        if self.rounds is not None and self.strategy.unit != "round":
            raise UserError(f"{self.strategy.name} has no rounds: use --epochs")
        if isinstance(self.cluster, Simulated) and (rank := max(self.cluster.slow_factors(), default=0)) >= self.nodes:
            raise UserError(f"--cluster.slow names node {rank}, but the nodes are 0 … {self.nodes - 1}")
        check_faults(self.faults, self.strategy.name, self.strategy.supported_faults, self.size)
        self.strategy.check(self.size)
        if self.mesh:
            self._check_mesh(self.mesh)
        assert self.total > 0  # raises UserError if the strategy cannot convert epochs to rounds

    def _settle_batch(self, copied: tuple[int, int | None] | None) -> None:
        """Derive the batch size from the total batch. In a copy, the one that was changed replaces the other."""
        if self.total_batch is None:
            return
        earlier_size, earlier_total = copied or (None, None)
        if not is_unstated(self.batch_size) and self.batch_size != earlier_size:
            if self.total_batch != earlier_total:
                raise UserError(BOTH_BATCHES)
            object.__setattr__(self, "total_batch", None)
            return
        if self.lr_scaling != "none":
            raise UserError("with --total-batch, more workers do not make a step larger: remove --lr-scaling")
        object.__setattr__(self, "batch_size", ceil(self.total_batch / (self.size * self.accumulate)))

    def _fill_unstated(self) -> None:
        """Epochs, optimizer and rate stay None until `resolved`, so that they follow a change of the strategy."""
        defaults: dict[str, object] = {}
        if recipe := recipe_of(self.task):
            defaults = {
                "epochs": recipe.epochs,  # for commands that have another default than None
                "batch_size": recipe.batch_size(self.size if self.lr_scaling == "none" else 1),
                "schedule": recipe.schedule,
                "loss": CrossEntropy(label_smoothing=recipe.label_smoothing),
                "augment": recipe.augment,
                "evaluate_early": recipe.evaluate_early,
            }
        for name, value in list(vars(self).items()):
            if is_unstated(value):
                object.__setattr__(self, name, defaults.get(name, plain(value)))

    def _check_evaluations(self) -> None:
        every = self.evaluate_every
        if isinstance(every, float) and every.is_integer():
            object.__setattr__(self, "evaluate_every", every := int(every))
        if isinstance(every, str):
            is_valid = bool(_STEPS.fullmatch(every))
        else:
            is_valid = 0 < every <= (LARGEST if isinstance(every, int) else 1)
        if not is_valid:
            raise UserError(
                "--evaluate-every must be a whole number from 1, a fraction below 1, or steps such as 50steps, "
                f"not {every!r:.40}"
            )

    def _check_mesh(self, mesh: Mesh) -> None:
        """Raise UserError if the workers cannot be arranged like this, or if the strategy needs whole models."""
        mesh, axis = mesh.of(self.size), traits_of(self.strategy).divided_axis
        if axis and self.size > 1 and getattr(mesh, axis) == 1:
            raise UserError(f"{self.strategy.name} needs --mesh with {axis}=2 or more: without it, use all-reduce")
        if traits_of(self.strategy).shares_weights:
            if mesh.pipeline > 1 and not self.strategy.divisible:
                raise UserError(f"{self.strategy} cannot form a pipeline: use --strategy.stage 1")
        elif mesh.holders > 1 and not self.strategy.divisible:
            able = ", ".join(name for name, kind in STRATEGIES.items() if kind().divisible)
            raise UserError(f"{self.strategy} needs the whole model at each worker: with --mesh, use {able}, or zero")

    @property
    def size(self) -> int:
        """The number of workers."""
        assert self.workers is not None
        return self.workers

    @property
    def nodes(self) -> int:
        """The number of workers and servers."""
        return self.size + self.strategy.servers

    @property
    def samples_per_step(self) -> int:
        """The number of samples per worker and step."""
        return self.batch_size * self.accumulate

    @property
    def joint_batch(self) -> int:
        """The number of samples of all workers together in a step."""
        return self.total_batch or self.size * self.samples_per_step

    @property
    def batch_option(self) -> str:
        """The option that has set the size of the batches, for messages."""
        return "--total-batch" if self.total_batch else "--batch-size"

    def steps_per_epoch(self, samples: int) -> int:
        """The number of steps in which all workers together see this number of samples; the last may be smaller."""
        samples = self.in_full_batches(samples) if self.drop_last else samples
        return ceil(samples / self.joint_batch)

    def in_full_batches(self, samples: int, holders: int = 1) -> int:
        """How many of an epoch's samples fill batches; all if they fill none. ``holders``: workers that draw as one."""
        if self.total_batch:
            return samples - samples % self.total_batch or samples
        per_copy = ceil(samples * holders / self.size)
        return per_copy // (self.batch_size * holders) * self.batch_size * self.size or samples

    @property
    def chosen_optimizer(self) -> Optimizer:
        """The given optimizer, or the default of the recipe or the strategy."""
        return self.optimizer or usual_optimizer(self.task, self.strategy, self.mesh)

    @property
    def chosen_lr(self) -> float:
        """The given learning rate, or the default of the recipe or the optimizer, before scaling."""
        if self.lr is not None:
            return self.lr
        recipe, optimizer = recipe_of(self.task), self.chosen_optimizer
        return recipe.lr_for(optimizer) if recipe else optimizer.default_lr

    @property
    def _chosen_epochs(self) -> int | None:
        """The given epochs, or those of the recipe unless rounds are given."""
        recipe = recipe_of(self.task)
        return self.epochs or (recipe.epochs if recipe and not self.rounds else None)

    def resolved(self) -> "Specification":
        """The specification with the optimizer and rate in use, and a recipe's epochs, for ``run.json``."""
        return replace(self, optimizer=self.chosen_optimizer, lr=self.chosen_lr, epochs=self._chosen_epochs)

    @property
    def total(self) -> int:
        """The length of the training in the strategy's unit, epochs or rounds. With ``until``, its upper limit."""
        return self.rounds or traits_of(self.strategy).rounds(self._chosen_epochs or DEFAULT_EPOCHS)

    @property
    def evaluation_period(self) -> int:
        """The epochs or rounds from one row of the history to the next."""
        return self.evaluate_every if isinstance(self.evaluate_every, int) else 1

    def steps_between_evaluations(self, steps_per_epoch: int) -> int | None:
        """If evaluations within epochs were asked for, the steps from one to the next."""
        if isinstance(self.evaluate_every, str):
            return int(self.evaluate_every.partition("s")[0])
        return max(1, round(self.evaluate_every * steps_per_epoch)) if self.evaluate_every < 1 else None

    def evaluates_after(self, completed: int) -> bool:
        """Whether an evaluation follows after this number of epochs or rounds."""
        if not completed:
            return self.evaluate_untrained
        return completed % self.evaluation_period == 0 or completed == self.total

    def traces_after(self, completed: int) -> bool:
        """Whether the trace may be written then: early on, for those who watch the run, and at its end."""
        return completed in (self.evaluation_period, self.total) or self.may_stop_early

    @property
    def may_stop_early(self) -> bool:
        """Whether an evaluation can end the training."""
        return self.until is not None or self.patience is not None

    def to_json(self) -> dict[str, Any]:
        """The specification as nested dictionaries of plain values; values such as partitions become short strings."""
        return {field.name: _to_json(getattr(self, field.name)) for field in fields(self)}

    @classmethod
    def from_json(cls, data: Any) -> "Specification":
        """Read what `to_json` has written, in any version. Raises UserError, which names the wrong field."""
        data = migrated_specification(data) if isinstance(data, dict) else data
        if isinstance(data, dict) and data.get("total_batch"):
            data = {name: value for name, value in data.items() if name != "batch_size"}  # it follows from the total
        specification: Specification = _from_json(cls, data, "the specification")
        return specification


# Only the defaults of __init__ need their marks. Programs may read those of the classes.
Variables.batch_size = plain(Variables.batch_size)
Training.augment, Training.evaluate_early = plain(Training.augment), plain(Training.evaluate_early)


def without_batch_size(specification: Specification) -> Specification:
    """Return a copy whose batch size counts as not stated, so that its fields can be given with a total batch."""
    defaults = copy(specification)
    object.__setattr__(defaults, "batch_size", _BATCH_SIZE)
    return defaults


def usual_optimizer(task: str, strategy: Strategy | type[Strategy], mesh: Mesh | None = None) -> Optimizer:
    """The recipe's optimizer, unless the strategy has its own, relies on the steps of SGD, or splits layers."""
    recipe = recipe_of(task)
    if recipe and strategy.default_optimizer == Strategy.default_optimizer:
        traits = traits_of(strategy if isinstance(strategy, Strategy) else built_in_base(strategy)())
        if strategy.divides_by_lr or traits.prefers_plain_sgd:
            return OPTIMIZERS[strategy.default_optimizer]()
        by_tensor = traits.divided_axis == "tensor" or (mesh and mesh.tensor > 1)
        splits_layers = traits.sharded or traits.shares_weights or by_tensor
        return AdamW() if splits_layers and recipe.optimizer.layerwise else recipe.optimizer
    return OPTIMIZERS[strategy.default_optimizer]()


def read_strategy(data: Any) -> Strategy:
    """The strategy in the specification of a ``run.json``; does not check whether it suits the workers."""
    strategy: OrText[Strategy] = _from_json(
        Strategy, migrated_specification({"strategy": data})["strategy"], "the strategy"
    )
    return strategy


def _to_json(value: Any) -> Any:
    if isinstance(value, Value) and not isinstance(value, Component):
        return str(value)
    if is_dataclass(value) and not isinstance(value, type):
        named = {"name": value.name} if isinstance(value, Component) else {}
        return named | {field.name: _to_json(getattr(value, field.name)) for field in fields(value)}
    return list(map(_to_json, value)) if isinstance(value, tuple) else plain(value)


def with_defaults(stored: dict[str, Any], kind: type[Any] = Specification) -> dict[str, Any]:
    """A specification as ``run.json`` has it, with the defaults of the options that were added since it was stored."""
    filled = dict(stored)
    for option in options_of(kind):
        name, members = option.field.name, option.components
        if name not in stored and option.default is not MISSING:
            filled[name] = _to_json(option.default)
        elif members and isinstance(part := stored.get(name), dict) and str(part.get("name")) in members:
            filled[name] = with_defaults(part, members[part["name"]])
    return filled


_OF_THE_MODEL = (
    "task",
    "loss",
    "batch_size",
    "augment",
    "samples",
    "test_samples",
    "workers",
    "partition",
    "seed",
    "precision",
    "device",
)
"""the fields of a specification that matter for the evaluation of a model"""


def own_code(record: Mapping[str, Any]) -> list[str]:
    """The parts of a run that are in your own files, each as ``FILE.py:NAME``, from its ``run.json``."""
    return list(filter(file_of, [*record.get("source", {}).get("own", ()), record["specification"]["task"]]))


def read_specification(
    run: RunFolder | Path, *, trust: bool = False, trained: bool = True, task: str = ""
) -> Specification:
    """The specification in the folder of a run, or in a copy of its ``run.json``.

    With ``trained=False`` it has only the task and the model, for a single worker. ``task`` replaces its task.

    With ``trust``, the Python files that its folder names are run, because they define parts of it. Raises UserError if
    they are needed and not trusted, or if the specification is damaged or uses something that this version lacks.
    """
    stored = run if isinstance(run, Path) else run.path / "run.json"
    place = stored.parent if stored.name == "run.json" else stored
    record = read_record(stored, "run", RunRecord)
    require_task(record, place)
    data = record["specification"]
    if isinstance(pretrained := data.get("pretrained"), str):
        data = data | {"pretrained": first_weights(pretrained, record)}
    if task:  # its file is not that of the folder, and is run only when the task is loaded
        data, record = data | {"task": task}, record | {"specification": data | {"task": ""}}
    if not trained:
        data = {key: data[key] for key in _OF_THE_MODEL if key in data} | {"strategy": {"name": "all-reduce"}}
        record = {**record, "specification": data}
        with suppress(UserError):
            Specification.from_json(data)
            record = {"specification": data}  # none of your classes is needed, only the task if it is yours
    for name in own_code(record):
        file = file_of(name)
        assert file
        if not trust and not loaded(file):
            raise UserError(f"{place} uses the code in {file}: read that file, then add --trust to run it")
        module = loaded(file) or run_file(file, "the run uses its code")
        part = getattr(module, name.rpartition(":")[2], None)
        if isinstance(part, type) and issubclass(part, Value):
            family_of(part).add(part)
    try:
        return Specification.from_json(data)
    except UserError as error:
        raise UserError(f"{stored} cannot be used: {error}") from None


def _from_json(kind: Any, data: Any, where: str) -> Any:
    if data is not None and NoneType in get_args(kind) and is_dataclass(get_args(kind)[0]):
        kind = get_args(kind)[0]
    if is_value(kind, Component):
        name = check_field(dict, data, where).get("name", kind.family.usual)
        kind, data = kind.family.member(str(name), kind.family.title), {key: data[key] for key in data if key != "name"}
    elif is_value(kind):
        return kind.family.parse(check_field(str, data, where))
    elif is_list(kind) and is_value(member := get_args(kind)[0]):
        return tuple([_from_json(member, text, where) for text in check_field(list, data, where)])
    elif not is_dataclass(kind):
        return tuple(data) if isinstance(check_field(kind, data, where), list) else data
    return make(kind, data, where, _from_json)
