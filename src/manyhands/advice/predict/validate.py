"""Compares predictions with real runs on emulated hosts.

The profiles were measured on one and two nodes with one link. The real runs vary factors that the profiles have not
seen: more workers, other bandwidths, other strategies, and a straggler. All predictions are made before the first real
run. Each repeat goes through all configurations, in a different order every time.
"""

import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from math import ceil
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from manyhands import lab
from manyhands.advice.predict import probes
from manyhands.advice.predict.calibrate import as_simulated, check_share
from manyhands.clusters.emulated_hosts.cgroups import MIN_CPUS
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.simulated.dry_run import ModelInfo, dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.runs.folder import RunFolder
from manyhands.strategies import AllReduce
from manyhands.strategies.base import parse_strategy
from manyhands.studies.bench.results import Progress
from manyhands.tasks.task import Task
from manyhands.trainer.choices.hardware import choose_hardware
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.config.lists import check_combinations
from manyhands.utils.errors import UserError
from manyhands.utils.machine.cores import available_cores, seconds_of_others
from manyhands.utils.terminal import terminal

EPOCHS = 2
"""of a run; the first one is a warm-up, unless the strategy is asynchronous"""
SEEDS = 12
"""dry runs of the same run: jitter and the phases of CPU quotas should average out"""
SLOWER = 0.15
"""how much slower the device of the second prediction is"""
SECONDS = 2.0
"""predicted length of a real run, if ``STEPS`` allow it"""
STEPS = (2, 16)
"""smallest and largest number of steps per epoch"""


@dataclass(frozen=True, kw_only=True)
class Case:
    """A configuration to predict and to run."""

    task: str
    strategy: str
    workers: int
    network: str
    slow: str = ""
    batch_size: int
    steps: int
    """per epoch"""

    def __str__(self) -> str:
        slow = f", slow {self.slow}" if self.slow else ""
        return f"{self.task} {self.strategy}, {self.workers} workers, {self.network}{slow}"

    @property
    def stragglers(self) -> tuple[str, ...]:
        return (self.slow,) if self.slow else ()

    @property
    def nodes(self) -> int:
        return self.workers + parse_strategy(self.strategy).servers

    def specification(self, cluster: Processes | Simulated) -> Specification:
        """The run of this case on a cluster.

        The real run and its prediction both use it, so that they have the same exchanges in the same steps.
        """
        strategy = parse_strategy(self.strategy)
        return Specification(
            task=self.task,
            strategy=strategy,
            cluster=cluster,
            workers=self.workers,
            batch_size=self.batch_size,
            epochs=EPOCHS,
            samples=self.workers * self.batch_size * self.steps,
            lr=0.01,
            evaluate_every=EPOCHS if strategy.evaluates_while_training else 1,  # or that would be on the clock
            evaluate_early=False,
        )


@dataclass(frozen=True, kw_only=True)
class StepPrediction:
    """The prediction for a step, made before any real run."""

    seconds: float
    slope: float
    """additional seconds if computing takes twice as long"""
    bytes: float
    """algorithmic bytes that all nodes send"""


@dataclass(frozen=True, kw_only=True)
class MeasuredRun:
    """A real run: seconds and bytes per step."""

    seconds: float
    drift: float
    """time of computing right before the run / time during calibration"""
    bytes: float
    wire_bytes: float
    """predicted from ``bytes``: with headers and acknowledgements"""
    kernel_bytes: float | None
    """from the kernel's counters; None if they cannot be read"""
    disturbance: float = 0.0
    """cores that other programs or virtual machines took during the run"""


@dataclass(frozen=True, kw_only=True)
class ProfiledTask:
    """A task with its device profile."""

    task: Task
    profile: Path
    batch_size: int
    """per worker; the profile must include a measurement with it"""

    @property
    def step_seconds(self) -> float:
        """Time of a step during calibration, with a whole core."""
        steps = DeviceProfile.load(str(self.profile)).measured.get("steps", ())
        for point in steps:
            if point["batch"] == self.batch_size:
                return float(point["seconds"])
        raise UserError(
            f"{self.profile} has no measurement with --batch-size {self.batch_size}: calibrate again with it"
        )


@dataclass(frozen=True, kw_only=True)
class Design:
    """All combinations of these factors. Stragglers occur only with the middle network."""

    tasks: Sequence[ProfiledTask]
    strategies: Sequence[str]
    workers: Sequence[int]
    networks: Sequence[str]
    stragglers: Sequence[str]
    options: Processes
    """of the hosts, e.g. their share of a core"""

    def cases(self) -> list[tuple[Case, ProfiledTask]]:
        """The cases with their tasks. If a step takes long, its case has fewer steps.

        Each task also has a case with one worker alone. It shows how the machine has changed since the calibration.
        """
        cases = []
        for case, task in self._combinations():
            seconds = predict_step(case, task, self.options, seeds=1).seconds
            steps = min(max(2 * ceil(SECONDS / EPOCHS / seconds / 2), STEPS[0]), STEPS[1])
            if not task.task.acting:
                steps = min(steps, len(task.task.train) // (2 * case.workers * case.batch_size) * 2)
            cases.append((replace(case, steps=steps), task))
        return cases

    def check(self) -> None:
        """Raise UserError if a case is impossible, or if a profile, where there is one already, does not fit.

        A calibration takes minutes, so this needs none. It predicts each strategy once, on the nominal device.
        """
        check_combinations(self.tasks, self.strategies, self.workers, self.networks, ("", *self.stragglers))
        check_share(self.options.cpus)
        predicted = set()
        for case, task in self._combinations():
            cluster = replace(self.options, hosts=case.nodes, network=case.network, slow=case.stragglers)
            lab.outline(case.specification(cluster), task.task)
            _check_cores(cluster)
            if task.profile != Path():
                assert task.step_seconds > 0
            if (case.task, case.strategy) not in predicted:
                predicted.add((case.task, case.strategy))
                dry_run(lab.outline(case.specification(Simulated()), task.task))

    def _combinations(self) -> Iterator[tuple[Case, ProfiledTask]]:
        middle = self.networks[len(self.networks) // 2]
        factors = product(self.tasks, self.strategies, self.workers, self.networks, ("", *self.stragglers))
        chosen = [values for values in factors if not values[-1] or values[-2] == middle]
        chosen += [(task, "single", 1, self.networks[-1], "") for task in self.tasks]
        for task, strategy, workers, network, slow in chosen:
            yield (
                Case(
                    task=task.task.name,
                    strategy=strategy,
                    workers=workers,
                    network=network,
                    slow=slow,
                    batch_size=task.batch_size,
                    steps=STEPS[0],
                ),
                task,
            )


def _check_cores(cluster: Processes) -> None:
    """Raise UserError if a host would get less or more of the cores than an emulated one can have."""
    cores = available_cores()
    cpus = cluster.cpus or min(1.0, cores / cluster.hosts)
    if cpus < MIN_CPUS:
        raise UserError(
            f"each of {cluster.hosts} hosts would get {cpus:.3g} of a core, but needs {MIN_CPUS:g}: raise --cpus"
        )
    for rank, factor in cluster.slow_factors().items():
        if not MIN_CPUS <= cpus / factor <= cores:
            raise UserError(
                f"--slow {rank}:{factor:g} with --cpus {cpus:.3g} gives a host {cpus / factor:.3g} of a core, but it "
                f"can have {MIN_CPUS:g} to {cores}: change one of them"
            )


@dataclass(frozen=True, kw_only=True)
class CaseOutcome:
    """A case with its prediction and its real runs, one per repeat."""

    case: Case
    prediction: StepPrediction
    measurements: list[MeasuredRun]

    @property
    def seconds(self) -> list[float]:
        """Measured seconds per step."""
        return [run.seconds for run in self.measurements]

    @property
    def corrected(self) -> float:
        """Predicted seconds per step, corrected for the speed of the machine right before each run."""
        return fmean([self.prediction.seconds + self.prediction.slope * (run.drift - 1) for run in self.measurements])

    @property
    def error(self) -> float:
        """predicted / mean measured - 1"""
        return self.prediction.seconds / fmean(self.seconds) - 1

    @property
    def corrected_error(self) -> float:
        return self.corrected / fmean(self.seconds) - 1


def validate(
    design: Design,
    repeats: int,
    seed: int = 0,
    progress: Progress | None = None,
    note: Callable[[list[CaseOutcome]], None] = lambda outcomes: None,
) -> list[CaseOutcome]:
    """Predict all cases, then run all of them ``repeats`` times. Calls ``note`` with the outcomes after each repeat.

    Raises UserError for fewer than two repeats, and RunError if a real run fails.
    """
    if repeats < 2:
        raise UserError(f"--repeats must be at least 2, to separate errors from noise, not {repeats}")
    cases = design.cases()
    outcomes = [
        CaseOutcome(case=case, prediction=predict_step(case, task, design.options), measurements=[])
        for case, task in cases
    ]
    order = random.Random(seed)
    nodes = max(case.nodes for case, _ in cases)
    progress = progress or Progress()
    progress.expect(repeats * len(cases))
    with (
        ProcessPool(nodes, replace(design.options, hosts=nodes)) as pool,
        TemporaryDirectory(prefix="manyhands-") as folder,
    ):
        for task in design.tasks:  # a process is slow when it computes a model for the first time
            _time_step(task, pool, max(design.workers))
        for repeat in range(repeats):
            places = list(range(len(cases)))
            order.shuffle(places)
            for number, place in enumerate(places):
                case, task = cases[place]
                progress(f"repeat {repeat + 1} of {repeats}, {number + 1} of {len(cases)}: {case}")
                outcomes[place].measurements.append(measure(case, task, pool, Path(folder) / f"{repeat}-{place}"))
            note(outcomes)
    return outcomes


def predict_step(case: Case, task: ProfiledTask, options: Processes, seeds: int = SEEDS) -> StepPrediction:
    """Predict with dry runs, on the profile and on a slower device."""
    profile = DeviceProfile.load(str(task.profile))
    cluster = as_simulated(task.profile, profile, options, case.network, case.stragglers)
    specification = case.specification(cluster)
    experiments = [lab.outline(replace(specification, seed=seed), task.task) for seed in range(seeds)]
    model = ModelInfo.of(experiments[0])
    now, slower = (
        [dry_run(experiment, device, model) for experiment in experiments]
        for device in (profile, profile.scaled(compute=1 + SLOWER))
    )
    seconds, more = (
        fmean([step_seconds(specification, [row._asdict() for row in result.rows]) for result in results])
        for results in (now, slower)
    )
    return StepPrediction(
        seconds=seconds,
        slope=(more - seconds) / SLOWER,
        bytes=sum(ledger.bytes_sent for ledger in now[0].ledgers.values()) / (EPOCHS * case.steps),
    )


def measure(case: Case, task: ProfiledTask, pool: ProcessPool, folder: Path) -> MeasuredRun:
    """One real run, on the first hosts of the pool."""
    cluster = replace(pool.options, hosts=case.nodes, network=case.network, slow=case.stragglers)
    specification = case.specification(cluster)
    before = _time_step(task, pool, min(2, case.workers))
    start, others = time.perf_counter(), seconds_of_others()
    with terminal.silenced():  # so few steps learn nothing, which needs no warning
        run = RunFolder(lab.train(specification, task=task.task, out=folder, pool=pool, quiet=True))
    disturbance = max(0.0, seconds_of_others() - others) / (time.perf_counter() - start)
    sent = [node["bytes"] for node in run.read_json("ledger.json")["nodes"]]
    steps = EPOCHS * case.steps
    return MeasuredRun(
        seconds=step_seconds(specification, run.read_history()),
        drift=before / task.step_seconds,
        bytes=sum(node["algorithmic"]["sent"] for node in sent) / steps,
        wire_bytes=sum(node["wire"]["sent"] for node in sent) / steps,
        kernel_bytes=sum(node["measured"]["sent"] for node in sent) / steps
        if all(n["measured"] for n in sent)
        else None,
        disturbance=disturbance,
    )


def _time_step(task: ProfiledTask, pool: ProcessPool, hosts: int) -> float:
    """Seconds of a step on the first hosts of the pool, each with a whole core, measured as in the calibration."""
    cluster = replace(pool.options, slow=(), hosts=hosts, cpus=1.0)
    specification = Specification(task=task.task.name, strategy=AllReduce(), cluster=cluster, workers=hosts)
    experiment = lab.prepare(replace(specification, batch_size=task.batch_size, device="cpu"), task.task)
    runtime = Runtime(experiment, choose_hardware(experiment, threads=cluster.threads))
    return fmean(pool.call(probes.time_one_size, runtime, task.batch_size, probes.BLOCK, nodes=hosts, options=cluster))


def step_seconds(specification: Specification, rows: Sequence[Mapping[str, Any]]) -> float:
    """Mean seconds per step on the cluster's clock, without the first epoch if it has a row: it is a warm-up.

    ``rows`` come from a history or a dry run. In a step, each worker computes one gradient; if a strategy does not wait
    for all workers, a step is as many gradients as there are workers.
    """
    assert specification.samples is not None
    steps = specification.steps_per_epoch(specification.samples)
    by_epoch = {row["completed"]: row["seconds"] for row in rows}
    last = max(by_epoch)
    first = 1 if 1 in by_epoch and last > 1 else 0
    return float((by_epoch[last] - by_epoch.get(first, 0.0)) / ((last - first) * steps))
