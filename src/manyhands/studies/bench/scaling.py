"""Strong and weak scaling, overlap, bytes per node, and the accuracy of many workers and large batches.

Strong scaling: n workers share the same work, an epoch with the same total batch; efficiency = T₁ / (n Tₙ).
Weak scaling: each of n workers has the same work; efficiency = T₁ / Tₙ.
T₁ is the time of ``single`` on the same cluster with the same threads, kernels and precision.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import product
from typing import Annotated, Any, Literal, TypeAlias, get_args

from manyhands.optim.schedule import LrScaling
from manyhands.strategies import AllReduce, ParameterServer, Single, Strategy
from manyhands.strategies.base import DividedModel
from manyhands.studies.bench import scaling_tables as tables
from manyhands.studies.bench.large_batch import LargeBatchRun, measure_large_batches, plan_runs
from manyhands.studies.bench.results import BenchFolder, Progress
from manyhands.studies.bench.runner import RunCost, Runner
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Cluster, Processes, Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.utils.bounds import Bounds, Count, check_bounds
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

Part = Literal["strong", "weak", "overlap", "load", "accuracy", "large-batch"]
PARTS: tuple[Part, ...] = get_args(Part)
Margin: TypeAlias = Annotated[float, Bounds(above=0, below=1)]
LOAD_STEPS = 4
"""steps of the runs whose bytes are counted"""


@dataclass(frozen=True, kw_only=True)
class ScalingPlan:
    """What to measure. ``base`` has the task, the cluster and everything else that all runs have in common.

    Its batch size is that of all workers together in strong scaling, and of each worker in weak scaling.
    """

    base: Specification
    strategies: tuple[Strategy, ...]
    workers: tuple[Count, ...]
    parts: tuple[Part, ...]
    repeats: Count
    seeds: tuple[int, ...]
    accuracy_epochs: Count
    margin: Margin
    samples: int
    """in the training set: strong scaling uses all, weak scaling divides them by the largest number of workers"""
    more_batch_sizes: tuple[Count, ...] = ()
    """with which strong and weak scaling are measured too"""
    rules: tuple[LrScaling, ...] = ("none",)
    """for the learning rate of large batches"""
    warm_up: float = 0.0
    """epochs, for the rules that raise the learning rate"""
    is_total: bool = False
    """whether the batch sizes are given as ``--total-batch``, so that workers divide the batches of one worker"""

    def __post_init__(self) -> None:
        check_bounds(self, "--")
        if max(self.workers, default=1) < 2:
            raise UserError("--workers needs a number of 2 or more; one worker (single) is always measured")
        for batch in self.batch_sizes:
            self._check_batch(batch)
        if self.more_batch_sizes and {"strong", "weak", "large-batch"}.isdisjoint(self.parts):
            raise UserError("only strong, weak and large-batch take several batch sizes: use one, or change --parts")
        if "large-batch" in self.parts:
            self._check_large_batches()
        if "accuracy" in self.parts and len(set(self.seeds)) < 2:
            raise UserError("a test of equivalence needs at least two seeds: use --seed 0 1 2, or omit accuracy")

    def _check_batch(self, batch: int) -> None:
        for count in self.counts:
            if batch % count and not self.is_total:
                raise UserError(f"--batch-size {batch} cannot be shared by {count} workers equally: use a multiple")
        if batch > self.samples:
            raise UserError(f"{self._option} {batch} is more than the {self.samples} training samples")
        if self.samples // max(self.counts) < batch and "weak" in self.parts:
            raise UserError(
                f"weak scaling gives each of {max(self.counts)} workers an equal part of {self.samples} samples, which "
                f"is less than {self._option} {batch}: use fewer workers or a smaller batch"
            )

    def _check_large_batches(self) -> None:
        smallest = min(self.batch_sizes)
        if not self.more_batch_sizes:
            raise UserError(
                f"large-batch compares batch sizes: give several, as in {self._option} {smallest} {8 * smallest}"
            )
        for batch in self.batch_sizes:
            if batch % smallest:
                raise UserError(
                    f"for large-batch, {self._option} {batch} must be a multiple of the smallest, {smallest}"
                )

    @property
    def _option(self) -> str:
        return "--total-batch" if self.is_total else "--batch-size"

    @property
    def batch_sizes(self) -> tuple[int, ...]:
        return (self.base.batch_size, *self.more_batch_sizes)

    @property
    def counts(self) -> list[int]:
        """The numbers of workers, without one."""
        return sorted({count for count in self.workers if count > 1})

    @property
    def most_nodes(self) -> int:
        """The largest number of nodes in a run, including servers."""
        return max(self.counts) + max([*(one.servers for one in self.strategies), 1 if "load" in self.parts else 0])

    def strong(self, strategy: Strategy, count: int) -> Specification:
        """The workers share the whole training set and the batch."""
        if self.is_total:
            return with_strategy(self.base, strategy, workers=count, total_batch=self.base.batch_size)
        return with_strategy(self.base, strategy, workers=count, batch_size=self.base.batch_size // count)

    def weak(self, strategy: Strategy, count: int) -> Specification:
        """Each worker has the same part of the training set and the whole batch size."""
        return with_strategy(self.base, strategy, workers=count, samples=self.samples // max(self.counts) * count)

    def scaling(self, kind: Part, batch: int) -> list[Specification]:
        """The runs of strong or weak scaling with one of the batch sizes; the first is ``single``."""
        plan = replace(self, base=replace(self.base, batch_size=batch))
        make = plan.strong if kind == "strong" else plan.weak
        return [make(Single(), 1), *(make(*pair) for pair in product(self.strategies, self.counts))]

    def load(self, strategy: Strategy, count: int) -> Specification:
        """A few steps, to count bytes."""
        batch = max(1, min(self.base.batch_size // count, self.samples // (count * LOAD_STEPS)))
        samples = count * batch * LOAD_STEPS
        return with_strategy(
            self.base, strategy, workers=count, batch_size=batch, samples=samples, epochs=1, evaluate_every=1
        )

    def accuracy(self, strategy: Strategy, count: int, seed: int) -> Specification:
        """Like strong scaling, for more epochs."""
        epochs = self.accuracy_epochs
        return replace(self.strong(strategy, count), seed=seed, epochs=epochs, evaluate_every=epochs)

    def large_batches(self) -> list[LargeBatchRun]:
        """Each worker takes the smallest batch. The workers are simulated, because they may outnumber the cores."""
        base = replace(self.base, cluster=Simulated(), batch_size=min(self.batch_sizes), epochs=self.accuracy_epochs)
        return plan_runs(base, sorted(self.batch_sizes), self.rules, self.warm_up, self.seeds)

    def turns(self, *, simulated: bool) -> range:
        """The repeats, after a warm-up with number -1. A simulation needs neither."""
        return range(1) if simulated else range(-1, self.repeats)

    def measurements(self, *, simulated: bool) -> int:
        """How many measurements all parts need."""
        counts, turns = len(self.counts), self.turns(simulated=simulated)
        speeds = (1 + len(self.strategies) * counts) * len(turns) + (1 + counts) * turns.stop
        parts = {"overlap": counts, "load": 2 * counts, "accuracy": (1 + len(self.strategies)) * len(self.seeds)}
        if "large-batch" in self.parts:
            parts["large-batch"] = len(self.large_batches())
        return sum(parts.get(part, speeds * len(self.batch_sizes)) for part in self.parts)

    def specifications(self) -> list[Specification]:
        """All different runs, to check them before the first one starts."""
        single, most = Single(), max(self.counts)
        runs: list[Specification] = []
        for part, batch in product(PARTS[:2], self.batch_sizes):
            if part in self.parts or (part == "strong" and "overlap" in self.parts):
                runs += self.scaling(part, batch)
        if "load" in self.parts:
            runs += [self.load(s, n) for s, n in product((AllReduce(), ParameterServer()), self.counts)]
        if "accuracy" in self.parts:
            runs += [self.accuracy(single, 1, seed) for seed in self.seeds]
            runs += [self.accuracy(s, most, seed) for s, seed in product(self.strategies, self.seeds)]
        if "large-batch" in self.parts:
            runs += [run.specification for run in self.large_batches()]
        return runs


def measure_scaling(bench: BenchFolder, plan: ScalingPlan, task: Task, progress: Progress) -> None:
    """Measure one part after another. Each adds a table to the result of ``bench``. Raises UserError and RunError."""
    with Runner(bench, plan.base.cluster, plan.most_nodes, task, progress) as runner:
        repeats = plan.turns(simulated=runner.simulated).stop
        bench.result.conditions = {**bench.result.conditions, **runner.conditions, "repeats": str(repeats)}
        if runner.simulated:
            bench.result.clock, bench.result.profile = "simulated", runner.profile.name
        progress.expect(plan.measurements(simulated=runner.simulated))
        measure = {"overlap": _overlap, "load": _load, "accuracy": _accuracy}
        for part in plan.parts:
            if part == "large-batch":
                _large_batches(plan, runner)
                continue
            table, sentences = measure[part](plan, runner) if part in measure else _scaling(plan, runner, part)
            if part in measure and plan.more_batch_sizes:
                table = replace(table, title=f"{table.title}, batch {plan.base.batch_size}")
            bench.result.tables.append(table)
            bench.result.sentences += sentences
            bench.result.conditions = {**bench.result.conditions, **runner.conditions}
        bench.result.sentences += runner.remarks()


def _scaling(plan: ScalingPlan, runner: Runner, kind: Part) -> tables.Found:
    found = [_with_batch(plan, runner, kind, batch) for batch in plan.batch_sizes]
    table, sentences = tables.joined(found)
    return table, list(dict.fromkeys(sentences))


def _with_batch(plan: ScalingPlan, runner: Runner, kind: Part, batch: int) -> tables.Found:
    """Measure the runs of one table. If some cannot use the kernels or the precision of the others, none does."""
    runs = plan.scaling(kind, batch)
    needs_autograd = not runner.simulated and any(isinstance(one, DividedModel) for one in plan.strategies)
    if not needs_autograd and (found := _in_turns(plan, runner, kind, runs, batch)):
        return found
    precision = "fp32" if plan.base.precision == "auto" else plan.base.precision
    found = _in_turns(plan, runner, kind, [replace(run, kernels="torch", precision=precision) for run in runs], batch)
    assert found
    table, sentences = found
    return table, [*sentences, f"For a fair speedup, all runs compute with PyTorch's kernels in {precision}."]


def _in_turns(
    plan: ScalingPlan, runner: Runner, kind: Part, runs: list[Specification], batch: int
) -> tables.Found | None:
    """All runs take turns, after a warm-up of each. Ratios compare runs of the same turn.

    Return None as soon as a run has computed in another way than the first.
    """
    # Without communication, all strategies with the same batch size and number of workers compute the same.
    computing = [with_strategy(run, AllReduce(), workers=run.size, epochs=1, evaluate_every=1) for run in runs]
    costs: list[list[RunCost]] = [[] for _ in runs]
    alone: dict[Specification, list[float]] = {run: [] for run in computing}
    turns = plan.turns(simulated=runner.simulated)
    is_plain = runs[0].kernels == "torch" and runs[0].precision != "auto"
    ending = (f"-batch-{batch}" if plan.more_batch_sizes else "") + ("-torch" if is_plain else "")
    for repeat in turns:
        for run, own in zip(runs, costs, strict=True):
            name = f"{kind}-{run.strategy}-{run.workers}{ending}"
            if repeat < 0:
                runner.warm_up(run, name)
            else:
                own.append(runner.run(run, f"{name}-{repeat}", f"{name}, repeat {repeat + 1} of {turns.stop}"))
        if repeat >= 0:
            if not is_plain and any(own[-1].computing != costs[0][0].computing for own in costs):
                runner.progress.expect((repeat + 2) * len(runs) + repeat * len(alone))
                return None
            for run, seconds in alone.items():
                seconds.append(runner.alone(run))
    return tables.scaling(kind, runs, costs, [alone[run] for run in computing], runner.samples)


def _overlap(plan: ScalingPlan, runner: Runner) -> tables.Found:
    runs = [plan.strong(AllReduce(), count) for count in plan.counts]
    return tables.overlap(runs, [runner.overlap(run, plan.repeats) for run in runs], runner.simulated)


def _load(plan: ScalingPlan, runner: Runner) -> tables.Found:
    pairs = []
    for count in plan.counts:
        ring, server = (
            runner.run(plan.load(strategy, count), f"load-{strategy}-{count}", f"bytes of {strategy}, {count} workers")
            for strategy in (AllReduce(), ParameterServer())
        )
        pairs.append((count, ring, server))
    return tables.load(pairs, runner.model_bytes(plan.strong(Single(), 1)), LOAD_STEPS)


def _accuracy(plan: ScalingPlan, runner: Runner) -> tables.Found:
    most = max(plan.counts)
    accuracies = {
        str(strategy): [
            runner.accuracy(plan.accuracy(strategy, count, seed), f"accuracy-{strategy}-{count}-seed-{seed}")
            for seed in plan.seeds
        ]
        for strategy, count in ((Single(), 1), *((strategy, most) for strategy in plan.strategies))
    }
    return tables.accuracy(accuracies, most, plan.margin, plan.accuracy_epochs)


def _large_batches(plan: ScalingPlan, runner: Runner) -> None:
    @contextmanager
    def show(label: str, specification: Specification) -> Iterator[None]:
        runner.progress(label)
        with terminal.silenced():  # the table shows which learning rates are too high
            yield

    measure_large_batches(runner.bench, plan.large_batches(), runner.task, show)


def with_equal_shares(cluster: Cluster, nodes: int, cores: int) -> Cluster:
    """Give one worker the same threads and the same share of a core as each of many: T₁ and Tₙ must be comparable."""
    if cluster.clock == "simulated":
        return cluster
    cluster = cluster.require(Processes, "a benchmark")
    threads = cluster.threads or max(1, cores // nodes)
    cpus = cluster.cpus or (min(1.0, cores / cluster.hosts) if cluster.hosts else 0.0)
    return replace(cluster, threads=threads, cpus=cpus)


def with_strategy(base: Specification, strategy: Strategy, **changes: Any) -> Specification:
    """Change the strategy and the workers of a specification. There are never more emulated hosts than nodes."""
    cluster, nodes = base.cluster, changes["workers"] + strategy.servers
    if isinstance(cluster, Processes) and cluster.hosts > nodes:
        cluster = replace(cluster, hosts=nodes)
    return replace(base, strategy=strategy, cluster=cluster, **changes)


def usual_workers(cluster: Cluster) -> tuple[int, ...]:
    """The default numbers of workers."""
    if cluster.clock == "simulated":
        return (2, 4, 8, 16)
    hosts = cluster.require(Processes, "a benchmark").hosts
    return tuple(range(2, hosts + 1)) or (2,)
