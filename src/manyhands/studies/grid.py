"""The runs of a study: every combination of chosen options, or a list from a Python file. Nothing is trained here."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import product
from math import isfinite, log
from pathlib import Path
from typing import Any, ClassVar, Literal

from manyhands.learner.lora import Lora
from manyhands.learner.mesh import Mesh
from manyhands.nodes.faults import Crash, Fault
from manyhands.optim.optimizers import AdamW
from manyhands.runs.format import SolutionRecord, TrialRecord
from manyhands.strategies import STRATEGIES, AllReduce, Single, Strategy, parse_strategy
from manyhands.tasks.partition import Iid, Partition
from manyhands.trainer.options.cluster import CLUSTERS, Cluster, Processes, Simulated, Sites
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.config.json_files import Json, flatten
from manyhands.utils.config.values import write
from manyhands.utils.errors import UserError
from manyhands.utils.grouping import group_by
from manyhands.utils.user_code.own_code import errors_name_the_line
from manyhands.utils.user_code.own_files import run_file

FIRST = Specification(workers=8, batch_size=16, until=0.95, validation=0.104, evaluate_every=0.25)
"""What the runs of ``manyhands compare`` without options have in common.

5,376 training samples are left, which fill 42 steps: a last step with few samples would make the accuracy drop just
where a run can stop. The runs need about an epoch or more for their target, so dense evaluations of their first steps
would only double their cost.
"""
FIRST_SETTING = "8 workers, batches of 16 and iid data"
FIRST_STRATEGIES = ("all-reduce", "local-sgd:period=8", "fedavg")
FIRST_SEEDS = (0, 1, 2)
"""One seed can give twice the speedup of another. There is time for three with this part of the `TEACHING_SET`."""

TEACHING_SET = (
    "all-reduce",  # the usual way: synchronous, without a server
    "parameter-server",  # the same steps through a server, whose link is the bottleneck
    "parameter-server:consistency=async",  # nobody waits, so gradients are stale
    "gossip",  # no server: workers talk only to their neighbours, and their models differ
    "local-sgd:period=8",  # communicate rarely
    "fedavg",  # a server averages models that clients have trained for an epoch
)
"""The strategies of ``manyhands compare`` for another task or length of training: one for each idea, without variants.

``data-parallel`` and ``peer-gradients`` make the same steps as all-reduce with other traffic, ``push-sum`` and
``ad-psgd`` are gossip over one-way edges and without waiting, and ``post-local-sgd``, ``slow-momentum``, ``diloco`` and
``elastic-averaging`` refine local SGD.
"""
ADAMW_RATES = {
    "single": 0.002,
    "all-reduce": 0.008,
    "parameter-server": 0.008,
    "parameter-server:consistency=async": 0.0005,
    "gossip": 0.004,
    "ad-psgd": 0.004,
    "local-sgd:period=8": 0.004,
    "diloco": 0.004,
    "fedavg": 0.004,
}
"""The learning rates of AdamW for `FIRST`, which ``benchmarks/learning_rates.py`` has chosen.

With AdamW, the accuracy rises steadily. With SGD, it falls back by tens of points at every rate that is fast.
"""
RATES = {
    "single": 0.1,
    "all-reduce": 0.1,
    "parameter-server": 0.1,
    "parameter-server:consistency=async": 0.025,
    "gossip": 0.2,
    "ad-psgd": 0.1,
    "local-sgd:period=8": 0.2,
    "diloco": 0.004,
    "fedavg": 0.1,
}
"""The learning rates for `FIRST` with each strategy's own optimizer, which is SGD except in DiLoCo."""

FEW = 3  # strategies that the title of a study names
ScoredOn = Literal["test", "validation", "validation as test"]
"""the data whose results a study shows; the last are validation data that a task has as its test set"""
Slow = tuple[str, ...]
"""stragglers in the form of ``Simulated.slow``; empty for none"""


@dataclass(frozen=True, kw_only=True)
class Grid:
    """Every combination of strategies, workers, partitions, stragglers, batch sizes and seeds, and the baselines.

    The baseline is ``single``, one for each clock, because times of different clocks are never compared.
    """

    base: Specification
    strategies: tuple[Strategy, ...]
    clusters: tuple[Cluster, ...] = (Simulated(),)
    workers: tuple[int, ...] = ()
    partitions: tuple[Partition, ...] = ()
    """default: that of ``base``"""
    stragglers: tuple[Slow, ...] = ()
    """for simulated runs except the baselines; default: those of ``base``"""
    one_at_a_time: bool = False
    """combine all partitions only with the first stragglers, and all stragglers only with the first partition"""
    batch_sizes: tuple[int, ...] = ()
    total_batches: tuple[int, ...] = ()
    """instead of the batch sizes"""
    meshes: tuple[Mesh, ...] = ()
    """default: that of ``base``"""
    loras: tuple[Lora | None, ...] = ()
    """default: that of ``base``, which the baselines have"""
    seeds: tuple[int, ...] = (0,)
    faults: tuple[Fault, ...] = ()
    """for all runs except the baselines; with crashes, each run is also done without them, to show what they cost"""

    def specifications(self) -> list[Specification]:
        """All runs without duplicates, baselines first; raises UserError if a straggler is not one of the workers."""
        runs: list[Specification] = []
        batches: list[dict[str, Any]] = [{"total_batch": total} for total in self.total_batches]
        batches = batches or [{"batch_size": size} for size in self.batch_sizes] or [{}]
        for seed, batch, cluster in product(self.seeds, batches, self.clusters):
            base = replace(self.base, seed=seed, cluster=cluster, **batch)
            if isinstance(base.cluster, Sites):
                raise UserError("sites join one run at a time: compare in simulation, then use train --cluster sites")
            whole = replace(base, mesh=None, micro_batch=None, sequence_parallel=False)
            alone = replace(whole, strategy=Single(), workers=1, cluster=base.cluster.for_baseline())
            others = [run for strategy in self.strategies for run in self._of(strategy, base)]
            # Unless the batch size is stated, a recipe divides its total among the workers of each run.
            runs += [replace(run, **batch) for run in (alone, *others)]
        runs.sort(key=lambda run: (run.seed, not isinstance(run.strategy, Single)))
        return list(distinct(runs))

    def _of(self, strategy: Strategy, base: Specification) -> list[Specification]:
        if isinstance(strategy, Single):
            return []  # the baseline is always added
        partitions = self.partitions or (base.partition,)
        if traits_of(strategy).pools_data:  # all workers use the same samples
            partitions = (Iid(),)
        clusters: list[Cluster] = [base.cluster]
        if self.stragglers and base.cluster.clock == "simulated":
            clusters = [replace(base.cluster.require(Simulated, "--slow"), slow=slow) for slow in self.stragglers]
        conditions = list(product(partitions, clusters))
        if self.one_at_a_time:
            conditions = [pair for pair in conditions if pair[0] == partitions[0] or pair[1] == clusters[0]]
        runs = []
        shapes = list(product(self.workers or (None,), self.meshes or (base.mesh,), self.loras or (base.lora,)))
        safe = tuple(fault for fault in self.faults if not isinstance(fault, Crash))
        wrong = dict.fromkeys([safe, self.faults])
        for (count, mesh, lora), (partition, slowed), faults in product(shapes, conditions, wrong):
            run = replace(base, strategy=strategy, workers=count, mesh=mesh, lora=lora, partition=partition)
            run = replace(run, faults=faults)
            if self.stragglers and slowed.clock == "simulated":
                _check_stragglers(slowed.require(Simulated), run.size)
            runs.append(replace(run, cluster=slowed))
        return runs


def cluster_named(text: str) -> Cluster:
    """The cluster of ``--cluster`` in a study."""
    return Processes(threads=1) if text == "processes" else CLUSTERS.find(text)


def with_searched_adamw(runs: Sequence[Specification]) -> list[Specification] | None:
    """Give the runs AdamW with the `ADAMW_RATES`. None if a strategy has no such rate, because all need one optimizer.

    A strategy has the same rate with any options, unless they make its gradients stale.
    """
    searched = {_kind(parse_strategy(text)): rate for text, rate in ADAMW_RATES.items()}
    if any(_kind(run.strategy) not in searched for run in runs):
        return None
    rates = [_between(ADAMW_RATES["single"], searched[_kind(_rated_as(run))], run) for run in runs]
    return [replace(run, optimizer=AdamW(), lr=rate) for run, rate in zip(runs, rates, strict=True)]


def _rated_as(run: Specification) -> Strategy:
    """The strategy whose rate a run gets. With a total batch, one worker takes the steps of all-reduce."""
    return AllReduce() if run.total_batch and isinstance(run.strategy, Single) else run.strategy


def _kind(strategy: Strategy) -> tuple[type[Strategy], bool]:
    return type(strategy), strategy.order_matters


def with_known_rates(runs: Sequence[Specification]) -> list[Specification]:
    """Give the runs the `RATES` of their strategies' own optimizers.

    With skewed data, a strategy without such a rate may diverge: SCAFFOLD does. Then all keep their defaults.
    """
    if any(str(run.strategy) not in RATES for run in runs) and any(run.partition != Iid() for run in runs):
        return list(runs)
    return [replace(run, lr=known_rate(run)) for run in runs]


def known_rate(run: Specification) -> float | None:
    """The rate for a run of the task of `FIRST`; None if there is none.

    Synchronous strategies that are not in `RATES` have the rate of all-reduce. Rates are half as large if workers drift
    apart on skewed data, because they can otherwise diverge.
    """
    alike = RATES["parameter-server:consistency=async" if run.strategy.order_matters else "all-reduce"]
    if run.chosen_optimizer.name != "sgd":
        return RATES.get(str(run.strategy))
    factor = 0.5 if _drifts_apart(run) else 1.0
    return _between(factor * RATES["single"], factor * RATES.get(str(run.strategy), alike), run)


def _between(of_one: float, of_eight: float, run: Specification) -> float:
    """The learning rate of a run. From one worker to eight, it is in proportion to a power of their number.

    A total batch counts as the workers of `FIRST` that it would fill.
    """
    workers = max(1, run.total_batch / FIRST.batch_size) if run.total_batch else run.size
    part = min(1.0, log(workers) / log(FIRST.size))
    return float(f"{of_one * (of_eight / of_one) ** part:.2g}")


def _drifts_apart(run: Specification) -> bool:
    """Whether the data are skewed, and the workers do not average their gradients in every step."""
    steps_together = run.strategy.averages_gradients and not run.strategy.order_matters
    return run.partition != FIRST.partition and not steps_together


def about_known_rates(runs: Sequence[Specification]) -> str:
    """What readers must know about the learning rates of `with_searched_adamw` or `with_known_rates`."""
    if any(run.lr is None for run in runs):
        return ""
    if all(run.optimizer == AdamW() for run in runs):
        origin = "from a search" if all(map(_was_searched, runs)) else f"derived from a search with {FIRST_SETTING},"
        return (
            f"All use AdamW, with learning rates {origin} on other seeds (benchmarks/learning_rates.py). "
            "To try others, add --optimizer adamw --lr RATE."
        )
    with_adamw = ", ".join(dict.fromkeys(run.strategy.name for run in runs if run.chosen_optimizer.name == "adamw"))
    optimizers = f"SGD, but AdamW for {with_adamw}" if with_adamw else "SGD"
    about = f"Optimizer: {optimizers}. Learning rates: presets for {FIRST_SETTING}."
    skewed = [run for run in runs if _drifts_apart(run) and run.chosen_optimizer.name == "sgd"]
    named = ["workers"] if len({run.workers for run in skewed}) > 1 else []
    if halved := dict.fromkeys(f"{run.lr:g} for {label(run, named)}" for run in skewed):
        about += f" For skewed data, they are halved: {', '.join(halved)}."
    return f"{about} Set yours with --lr, or search them with --tune."


def _was_searched(run: Specification) -> bool:
    """Whether the search for the `ADAMW_RATES` had this strategy, with the same workers, batches and data."""
    has_first_data = (run.batch_size, run.partition) == (FIRST.batch_size, FIRST.partition)
    has_first_workers = run.size == FIRST.size or isinstance(run.strategy, Single)
    return str(run.strategy) in ADAMW_RATES and has_first_data and has_first_workers


def until_first_target(run: Specification, *, evenly: bool) -> Specification:
    """The run with the stop of `FIRST`, which looks at validation data, and if ``evenly`` with its evaluations.

    One worker needs a fraction of the epochs of eight, and every speedup rests on its time: it is evaluated more often.
    So are runs with AdamW, which need half the epochs of SGD.
    """
    run = replace(run, until=FIRST.until, validation=run.validation or FIRST.validation)
    if not evenly:
        return run
    if isinstance(run.strategy, Single):
        return replace(run, evaluate_every=0.05)
    return replace(run, evaluate_every=0.125 if isinstance(run.optimizer, AdamW) else FIRST.evaluate_every)


def _check_stragglers(cluster: Simulated, workers: int) -> None:
    for rank in cluster.slow_factors():
        if rank >= workers:
            raise UserError(f"--slow names worker {rank}, but the workers are 0 … {workers - 1}")


def _given(specification: Specification) -> Json:
    """The options as JSON, without a batch size that only follows from a total batch."""
    return specification.to_json() | ({"batch_size": None} if specification.total_batch else {})


def factors(specifications: Sequence[Specification]) -> list[str]:
    """The names of the fields in which the runs differ; slow nodes count as ``stragglers``, not as ``cluster``."""
    rows = list(map(_given, specifications))
    for row in rows:
        row["stragglers"] = row["cluster"].pop("slow", [])
    return [key for key in rows[0] if any(row[key] != rows[0][key] for row in rows)]


def label(specification: Specification, differ: Sequence[str]) -> str:
    """The strategy and the options that ``differ``, e.g. ``fedavg ×8 dirichlet:0.3 slow 0:4 lr 0.1 seed 1``."""
    workers, partition, cluster = specification.workers, specification.partition, specification.cluster
    slow = cluster.slow if isinstance(cluster, Simulated) else ()
    parts = {
        "task": specification.task,
        "workers": f"×{workers}" if workers != 1 else "",
        "mesh": str(specification.mesh or ""),
        "lora": f"lora {specification.lora}" if specification.lora else "",
        "cluster": "real" if cluster.clock == "real" else "",
        "partition": str(partition) if not isinstance(partition, Iid) else "",
        "stragglers": f"slow {'+'.join(slow)}" if slow else "",
        "faults": "+".join(map(str, specification.faults)),
        "batch_size": "" if specification.total_batch else f"batch {specification.batch_size}",
        "total_batch": f"total batch {specification.total_batch}" if specification.total_batch else "",
        "lr": f"lr {specification.lr:g}" if specification.lr else "",
        "seed": f"seed {specification.seed}",
    }
    return " ".join([str(specification.strategy), *(parts[key] for key in parts if key in differ and parts[key])])


def labels(specifications: Sequence[Specification]) -> list[str]:
    """The `label` of each run. Runs that it does not tell apart also get the options in which they differ."""
    differ = factors(specifications)
    short = [label(one, differ) for one in specifications]
    found = list(short)
    for text, places in group_by(range(len(short)), short.__getitem__).items():
        for place, options in zip(places, differences([specifications[place] for place in places]), strict=True):
            found[place] = f"{text} {options}".rstrip()
    return found


def differences(runs: Sequence[Specification]) -> list[str]:
    """The options of each run in which they differ: ``outer_lr 0.7, lr 0.01``. Other optimizers are only named."""
    options = [flatten(_given(one.resolved())) for one in runs]
    differ = {key for own in options for key in own if any(other.get(key) != own[key] for other in options)}
    differ = {key for key in differ if key.rpartition(".")[0] not in differ}
    return [", ".join(f"{key.rpartition('.')[2]} {write(own[key])}" for key in own if key in differ) for own in options]


def title(specifications: Sequence[Specification], task_name: str = "") -> str:
    """What a study compares, e.g. ``gossip, local-sgd on mnist/lenet5, by workers and lr``.

    ``task_name``: of a task that replaces those of the specifications.
    """
    shared = [one for one in specifications if not isinstance(one.strategy, Single)] or list(specifications)
    strategies = group_by(shared, lambda one: str(one.strategy))
    tasks = list(dict.fromkeys(task_name or one.task for one in shared))
    compared = ", ".join(strategies) if len(strategies) <= FEW else f"{len(strategies)} strategies"
    # An option that only follows from the strategy does not count.
    changed = {name for runs in strategies.values() for name in factors(runs)}
    others = [name for name in factors(shared) if name in changed - {"task", "cluster", "seed"}]
    varied = " and ".join(filter(None, [", ".join(others[:-1]), *others[-1:]])).replace("_", " ")
    return f"{compared} on {', '.join(tasks)}{f', by {varied}' if varied else ''}"


def default_strategies() -> tuple[Strategy, ...]:
    """One strategy for each idea, in the order of a lesson; see `TEACHING_SET`."""
    return tuple(map(parse_strategy, TEACHING_SET))


def all_strategies() -> tuple[Strategy, ...]:
    """Every registered strategy except the baseline, and the parameter server with each consistency."""
    names = [name for name in STRATEGIES if name != "single"]
    consistencies = [f"parameter-server:consistency={name}" for name in ("ssp:4", "async")]
    return tuple(parse_strategy(name) for name in sorted([*names, *consistencies]))


def strategies_for(task: str) -> tuple[Strategy, ...]:
    """All strategies that work with the model of this task. For example, MOON needs a model with hidden layers."""
    from manyhands.nodes.layout import Layout
    from manyhands.tasks.registry import outline_task
    from manyhands.tasks.shapes import without_weights
    from manyhands.trainer.checks.checks import check_parallel_plan, check_task
    from manyhands.trainer.experiment import Experiment

    outline = outline_task(task)
    layout = Layout.of(without_weights(outline.model))
    suitable = []
    for strategy in all_strategies():
        with suppress(UserError):
            experiment = Experiment(Specification(strategy=strategy), outline)
            check_task(experiment)
            strategy.check_model(layout)
            check_parallel_plan(experiment)
            suitable.append(strategy)
    return tuple(suitable)


def resolve_strategies(texts: Sequence[str], task: str) -> tuple[Strategy, ...]:
    """Read strategies from several texts or from one with commas: ``gossip,fedavg:fraction=0.5,local_epochs=2``.

    ``all`` stands for all `strategies_for` the task, and no text for the `default_strategies`.
    Raises UserError if one does not exist.
    """
    if not texts:
        return default_strategies()
    names = STRATEGIES.split(",".join(filter(None, (text.strip(",") for text in texts))), "all")
    named = [strategies_for(task) if name == "all" else (parse_strategy(name),) for name in names]
    return tuple(dict.fromkeys(strategy for group in named for strategy in group))


def resolve_stragglers(text: str) -> Slow:
    """Read stragglers: ``none``, or RANK:FACTOR such as ``0:4``, several joined by +; raises UserError otherwise."""
    if text == "none":
        return ()
    try:
        factors = Simulated(slow=tuple(text.split("+"))).slow_factors()
    except UserError:
        factors = {}
    if len(factors) != text.count("+") + 1:
        raise UserError(f"--slow takes none or RANK:FACTOR, e.g. 0:4 or 0:4+3:2, not '{text}'")
    return tuple(f"{rank}:{factor:g}" for rank, factor in sorted(factors.items()))


@dataclass(frozen=True, kw_only=True)
class Tuning:
    """How a study chooses the settings of its methods, such as learning rates, before it compares them."""

    stages: Sequence[Callable[[Specification], Sequence[Specification]]]
    """a list of functions. Each function takes the specification of a method's best trial so far, and returns the runs
    to try next. It must return the same number of runs for every method"""
    task: str = ""
    """the task that the trials use. Its test set must consist of validation data. By default, the trials use each run's
    own task, and are scored on its validation data"""
    validation: float | None = None
    """the share of the training samples to hold out if a run has no validation data. Without this share, such a run is
    refused"""

    has_equal_budgets: ClassVar[bool] = True
    """whether a study refuses stages that give its methods different numbers of trials"""

    def after(self, earlier: Sequence[Json]) -> "Tuning":
        """Return the tuning for a folder that has trials already, with these specifications."""
        return self

    def __post_init__(self) -> None:
        if not isinstance(self.stages, list | tuple) or not self.stages or not all(map(callable, self.stages)):
            raise UserError(f"stages must be a list of at least one function, not {self.stages!r:.60}")


@dataclass(frozen=True, kw_only=True)
class StudyPlan:
    """The runs of a study, and what its report says about them."""

    name: str
    specifications: tuple[Specification, ...]
    """without duplicates"""
    target: float | None = None
    """value of the task's first metric, such as an accuracy from 0 to 1"""
    networks: tuple[str, ...] = ()
    """on which the report also gives the times, as for `--network`"""
    about: str = ""
    """what readers of the report must know, such as how the learning rates were chosen"""
    tuning: Tuning | None = None
    trials: tuple[TrialRecord, ...] = ()
    """what the tuning has tried"""
    scored_on: ScoredOn = "test"
    """for the trials of a tuning: where their validation results are"""
    solutions: tuple[SolutionRecord, ...] = ()
    """the code and the checks of the strategies that solve an exercise"""


def load_study(path: Path) -> StudyPlan:
    """Run the file and return its study; raises UserError that names the file, and the line if there is an error."""
    module = run_file(path, "--from takes a Python file that defines a study")
    name, make = getattr(module, "NAME", None), getattr(module, "specifications", None)
    target, networks = getattr(module, "TARGET", None), getattr(module, "NETWORKS", ())
    with errors_name_the_line(path):
        planned: Any = make() if callable(make) else None
    if not isinstance(name, str) or not name or not callable(make):
        raise UserError(f"{path} is not a study: it must define NAME, a string, and specifications(), a function")
    listed = isinstance(planned, list | tuple) and len(planned) > 0
    if not listed or not all(isinstance(one, Specification) for one in planned):
        raise UserError(
            f"{path}: specifications() must return a list of at least one Specification, not {planned!r:.60}"
        )
    if target is not None and (not isinstance(target, int | float) or not isfinite(target)):
        raise UserError(f"{path}: TARGET must be a number, such as 0.97 for 97 %, not {target!r:.60}")
    if not isinstance(networks, list | tuple) or not all(isinstance(one, str) for one in networks):
        raise UserError(
            f"{path}: NETWORKS must be a list of networks, such as ['home-dsl', '1G'], not {networks!r:.60}"
        )
    if not isinstance(tuning := getattr(module, "TUNING", None), Tuning | None):
        raise UserError(f"{path}: TUNING must be a manyhands.studies.grid.Tuning, not {tuning!r:.60}")
    return StudyPlan(
        name=name,
        specifications=distinct(planned),
        target=None if target is None else float(target),
        networks=tuple(networks),
        about=str(getattr(module, "ABOUT", "")),
        tuning=tuning and replace(tuning, stages=[errors_name_the_line(path)(stage) for stage in tuning.stages]),
    )


def distinct(specifications: Sequence[Specification]) -> tuple[Specification, ...]:
    """The specifications in their order, without duplicates."""
    return tuple({str(one.to_json()): one for one in specifications}.values())


def with_seeds(specifications: Sequence[Specification], seeds: Sequence[int]) -> tuple[Specification, ...]:
    """Each specification with each of these seeds, sorted by seed."""
    return distinct([replace(one, seed=seed) for seed in seeds for one in specifications])


def with_rounds(specifications: Sequence[Specification], rounds: int) -> tuple[Specification, ...]:
    """Set the number of rounds of all runs that have rounds; raises UserError if there are none."""
    counted = [traits_of(one.strategy).takes_rounds for one in specifications]
    if not any(counted):
        raise UserError("--rounds is for federated strategies, but there are none here: use --epochs")
    pairs = zip(specifications, counted, strict=True)
    return distinct([replace(one, epochs=None, rounds=rounds) if counts else one for one, counts in pairs])
