"""Measures one or two nodes, and makes the device profile from which the simulated cluster predicts all others."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from math import ceil
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from manyhands import lab
from manyhands.advice.predict import probes
from manyhands.advice.predict.compression_times import time_compressions
from manyhands.advice.predict.probes import Nodes
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.report.files import write_file
from manyhands.runs.environment import hardware
from manyhands.runs.folder import RunFolder
from manyhands.runs.migrations import stamped
from manyhands.strategies import AllReduce, LocalSGD, Strategy
from manyhands.tasks.names import plain_name
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Task
from manyhands.trainer.choices.hardware import choose_hardware
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.trainer.options.networks import link_rate
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import bytes_per_second
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

ROUNDS, BLOCKS, REPEATS = 4, 2, 20
TRAINED, TRAINING_STEPS = 24, 8
"""steps of a real run, in total and per epoch"""
PLAIN, WRAPPED = LocalSGD(), AllReduce()
"""a strategy that only computes in most steps, and one that wraps the model to average gradients meanwhile"""
MESSAGES = (256, 65_536, 1_048_576, 4_194_304)
"""bytes"""
OTHER_RATE, OTHER_MESSAGES = 10, (65_536, 262_144)
"""emulated hosts also send these bytes over a link that is this many times slower, or faster if it is slow already"""
SLOW_LINK = bytes_per_second("500Mbit/s")
MIN_CPUS = 0.2
"""of a core: half of it is measured, too"""


def calibrate(
    task: str,
    cluster: Processes,
    *,
    batch_sizes: Sequence[int] = (16, 32, 64, 128),
    data_dir: Path | None = None,
    progress: Callable[[object], None] = lambda stage: None,
) -> DeviceProfile:
    """Measure this machine, or hosts emulated on it, and their link. This needs only two processes.

    Steps are measured with a whole core and, if the hosts have only a share of a core, also with that share. Raises
    UserError before it measures anything, see `prepare_calibration`.
    """
    experiment = prepare_calibration(quick_task(task, data_dir), cluster, batch_sizes)
    runtime = Runtime(experiment, choose_hardware(experiment, threads=cluster.threads))
    with ProcessPool(2, cluster) as pool:
        rounds = []
        for stage in stages()[:ROUNDS]:
            progress(stage)
            rounds.append(_round(runtime, batch_sizes, pool))
        progress("overlap")
        overlaps = pool.call(probes.time_overlap, runtime, max(batch_sizes), 2**20, ROUNDS, probes.BLOCK)
        whole_core = replace(pool.options, cpus=1.0) if pool.hosts else None
        slices = pool.call(probes.time_slices, runtime, middle(batch_sizes), REPEATS, options=whole_core)[1]
        progress("compression")
        first, second = pool.call(time_compressions, REPEATS, options=whole_core)
        link = probes.EmulatedLink(pool.hosts.rate, *pool.hosts.measure()) if pool.hosts else None
        share = pool.cpus(cluster) if pool.hosts else 1.0
    steps = [_joined(node) for node in zip(*(each.steps for each in rounds), strict=True)]
    talks = {
        rate: [_joined_talks(node) for node in zip(*(each.talks[rate] for each in rounds), strict=True)]
        for rate in rounds[0].talks
    }
    profile = _profile(runtime, share, link, steps, talks, slices, overlaps)
    profile = replace(profile, compression=first | second, compression_overlaps=True)
    return _add_trainings(profile, experiment, rounds, middle(batch_sizes), share, cluster)


def prepare_calibration(task: Task, cluster: Processes, batch_sizes: Sequence[int]) -> Experiment:
    """Raises UserError for fewer than two batch sizes, too large ones, or an impossible share of a core."""
    if len(set(batch_sizes)) < 2 or min(batch_sizes) < 1:
        given = " ".join(map(str, batch_sizes))
        raise UserError(f"--batch-size needs two sizes or more, each at least 1, to fit a + b · batch; not {given}")
    if cluster.hosts and cluster.cpus < MIN_CPUS:
        raise UserError(
            f"--cpus must be at least {MIN_CPUS:g}, because half of it is measured, too; not {cluster.cpus:g}"
        )
    check_share(cluster.cpus)
    cluster = replace(cluster, transport="gloo")  # the profile is for links between hosts
    specification = Specification(
        task=task.name, strategy=AllReduce(), cluster=cluster, workers=2, batch_size=max(batch_sizes), device="cpu"
    )
    experiment = lab.prepare(specification, task)
    batch, samples = middle(batch_sizes), len(experiment.task.train)
    if not task.acting and 2 * batch * TRAINING_STEPS > samples:
        raise UserError(
            f"a calibration trains with --batch-size {batch}, but it has only {samples:,} samples of {task.name}: "
            f"use at most {samples // (2 * TRAINING_STEPS)}"
        )
    return experiment


def check_share(cpus: float) -> None:
    """Raise UserError if predictions cannot have hosts with so many cores."""
    if cpus > 1:
        raise UserError(f"--cpus is a share of one core, so it must be at most 1, not {cpus:g}")


def stages() -> list[str]:
    """What `calibrate` measures, one after another."""
    rounds = [f"steps and messages, round {number + 1} of {ROUNDS}" for number in range(ROUNDS)]
    return [*rounds, "overlap", "compression"]


def _profile(
    runtime: Runtime,
    share: float,
    link: probes.EmulatedLink | None,
    steps: Nodes,
    talks: Mapping[float, Sequence[Json]],
    slices: Sequence[float],
    overlaps: list[Json],
) -> DeviceProfile:
    """Everything that follows from the measurements on both nodes."""
    experiment, learner = runtime.experiment, runtime.make_learner()
    cluster = experiment.specification.cluster.require(Processes)
    device, points, compute_spread = probes.fit_device(learner, steps)
    talking, backend, network = probes.fit_backend(link, talks, slices)
    slowdown, collective = (
        [behind / alone for node in overlaps for alone, behind in zip(node[a], node[b], strict=True)]
        for a, b in (("alone", "behind"), ("reduce_alone", "reduce_behind"))
    )
    overlap = {"slowdown": median(slowdown), "collective": median(collective), "n": len(slowdown)}
    where = f"two emulated hosts, {cluster.network}, {share:.2g} of a core each" if cluster.hosts else "two processes"
    return DeviceProfile(
        name=plain_name(experiment.task.name),
        **device,
        overlap_slowdown=max(1.0, median(slowdown)),
        overlaps=learner.overlaps,
        backend=replace(backend, collective_slowdown=max(1.0, median(collective))),
        compute_spread=compute_spread,
        link_spread=max(point["half_width"] / point["seconds"] for point in talking["messages"]),
        task=experiment.task.name,
        hardware=hardware(),
        network=network,
        measured={"steps": points, **talking, "overlap": overlap},
        description=f"{experiment.task.name} on {where}",
        source=f"manyhands calibrate, {datetime.now(UTC).date().isoformat()}",
    )


class _Round(NamedTuple):
    """Steps, messages and real trainings, one after another, so that changes of the machine affect all of them."""

    steps: Nodes
    """per node, with a whole core"""
    limited: Nodes
    """with the node's share of a core, for one batch size; no measurements if it has a whole core"""
    halved: Nodes
    """with half of that share"""
    talks: dict[float, list[Json]]
    """messages and all-reduces per node, by the rate of the link; see `probes.fit_backend`"""
    plain: float
    """seconds of computing per step of a node in a training with `PLAIN`"""
    wrapped: float
    """the same with `WRAPPED`"""


def _round(runtime: Runtime, batch_sizes: Sequence[int], pool: ProcessPool) -> _Round:
    def steps(sizes: tuple[int, ...], cpus: float) -> Nodes:
        options = replace(pool.options, cpus=cpus) if pool.hosts else None
        return pool.call(probes.time_steps, runtime, sizes, BLOCKS, probes.BLOCK, options=options)

    batch = middle(batch_sizes)
    share = pool.cpus(pool.options) if pool.hosts else 1.0
    unmeasured: Nodes = [[], []]
    return _Round(
        steps(tuple(batch_sizes), 1.0),
        steps((batch,), share) if share < 1 else unmeasured,
        steps((batch,), share / 2) if share < 1 else unmeasured,
        _talks(runtime, pool),
        *(_trained(strategy, runtime.experiment, batch, pool) for strategy in (PLAIN, WRAPPED)),
    )


def _talks(runtime: Runtime, pool: ProcessPool) -> dict[float, list[Json]]:
    repeats = ceil(REPEATS / ROUNDS)
    if not pool.hosts:
        return {0.0: pool.call(probes.time_communication, runtime, MESSAGES, repeats)}
    own = link_rate(pool.options.network)
    other = own / OTHER_RATE if own >= SLOW_LINK else own * OTHER_RATE
    talks = {}
    for rate, sizes in ((other, OTHER_MESSAGES), (own, MESSAGES)):
        options = replace(pool.options, network=f"{8 * rate}bit/s")
        talks[rate] = pool.call(probes.time_communication, runtime, sizes, repeats, options=options)
    return talks


def _joined(rounds: Sequence[list[Json]]) -> list[Json]:
    """The measurements of one node from all rounds, by batch size or by bytes."""
    return [
        {
            name: [value for one in results for value in one[name]] if isinstance(first, list) else first
            for name, first in results[0].items()
        }
        for results in zip(*rounds, strict=True)
    ]


def _joined_talks(rounds: Sequence[Json]) -> Json:
    """The results of `probes.time_communication` for one node, joined from all rounds."""
    kinds = ("messages", "all_reduce", "asked")
    return rounds[0] | {kind: _joined([results[kind] for results in rounds]) for kind in kinds}


def _add_trainings(
    profile: DeviceProfile,
    experiment: Experiment,
    rounds: Sequence[_Round],
    batch: int,
    share: float,
    options: Processes,
) -> DeviceProfile:
    """Add the effects of a CPU quota, of differences between cores, and of the wrapper that averages gradients.

    The profile also records the measured and the predicted time of computing in the real training.
    """
    if share < 1:
        whole, limited, halved = (_mean_step(nodes, batch) for nodes in zip(*(one[:3] for one in rounds), strict=True))
        point = next(point for point in profile.measured["steps"] if point["batch"] == batch)
        fitted = whole * (1 + point["residual"])  # what the simulation takes for a whole core
        slowdown, warm_up = probes.fit_limits(fitted, limited, halved, share)
        profile = replace(profile, quota_slowdown=slowdown, warm_up_seconds=warm_up)
    seen = [nodes for one in rounds for nodes in (one.steps, one.limited, one.halved)]
    profile = replace(profile, speed_spread=probes.fit_speeds(seen))
    plain, wrapped = fmean([one.plain for one in rounds]), fmean([one.wrapped for one in rounds])
    predicted, unwrapped = (_predicted(strategy, profile, experiment, batch, options) for strategy in (PLAIN, WRAPPED))
    training = {
        "batch": batch,
        "n": len(rounds) * TRAINED,
        "compute": plain,
        "predicted": predicted,
        "wrapped": wrapped,
        "predicted_without_wrapper": unwrapped,
    }
    wrapper = max(0.0, (wrapped - unwrapped - (plain - predicted)) * share) if profile.overlaps else 0.0
    backend = replace(profile.backend, wrapper_seconds=wrapper)
    return replace(profile, backend=backend, measured=dict(profile.measured) | {"training": training})


def _mean_step(rounds: Sequence[Nodes], batch: int) -> float:
    """Mean seconds per step with one batch size, over all rounds and nodes."""
    points = [point for nodes in rounds for node in nodes for point in node if point["batch"] == batch]
    return fmean([seconds for point in points for seconds in point["step"]])


def _training(strategy: Strategy, experiment: Experiment, batch: int) -> Specification:
    epochs = TRAINED // TRAINING_STEPS
    return replace(
        experiment.specification,
        strategy=strategy,
        batch_size=batch,
        epochs=epochs,
        samples=2 * batch * TRAINING_STEPS,
        evaluate_every=epochs,
        evaluate_early=False,
    )


def _trained(strategy: Strategy, experiment: Experiment, batch: int, pool: ProcessPool) -> float:
    """Seconds of computing per step and node, in a real training of two nodes."""
    with TemporaryDirectory(prefix="manyhands-") as folder, terminal.silenced():  # it learns nothing in so few steps
        specification = _training(strategy, experiment, batch)
        run = RunFolder(lab.train(specification, task=experiment.task, out=Path(folder) / "run", pool=pool, quiet=True))
        return fmean([node["seconds"]["compute"] for node in run.read_json("ledger.json")["nodes"]]) / TRAINED


def _predicted(
    strategy: Strategy, profile: DeviceProfile, experiment: Experiment, batch: int, options: Processes
) -> float:
    """Seconds of computing per step and node, as dry runs predict them for a training of two nodes."""
    specification = replace(
        _training(strategy, experiment, batch), cluster=as_simulated(Path("nominal"), profile, options)
    )
    results = [dry_run(lab.outline(replace(specification, seed=seed), experiment.task), profile) for seed in range(4)]
    return fmean([ledger.compute for result in results for ledger in result.ledgers.values()]) / TRAINED / 1e9


def middle(batch_sizes: Sequence[int]) -> int:
    """The batch size of the real runs."""
    return sorted(batch_sizes)[len(batch_sizes) // 2]


def write_profile(profile: DeviceProfile, path: Path) -> None:
    """Raises UserError if the file cannot be written."""
    write_file(path, json.dumps(stamped(profile.to_json()), indent=1) + "\n")


def quick_task(name: str, data_dir: Path | None = None, samples: int = 8192) -> Task:
    """Load a task with as few samples as measurements of time need."""
    task = load_task(name, data_dir)
    return task.first(samples).first_tests(64)


def as_simulated(
    file: Path, profile: DeviceProfile, options: Processes, network: str = "", slow: Sequence[str] = ()
) -> Simulated:
    """The simulated cluster that corresponds to the hosts of a profile. You can change the network and the stragglers.

    ``file`` contains the profile.
    """
    return Simulated(
        profile=str(file),
        bandwidth=network or profile.network["bandwidth"],
        latency=profile.network["latency"],
        jitter=profile.jitter_spread,
        cpus=options.cpus if options.hosts else 0.0,
        slow=tuple(slow),
    )
