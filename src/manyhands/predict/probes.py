"""Measurements on real processes (steps, messages, all-reduce, overlap), and the numbers of a profile that follow.

The functions that begin with ``time`` run on all processes of a pool at once, inside their process group. Each returns
what its own node measured. There are pauses between messages, so that each message finds a node's CPU quota unused.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from math import log, sqrt
from statistics import fmean, median, stdev
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.wire import Kind, Wire
from manyhands.clusters.processes.worker_process import ProcessRank
from manyhands.clusters.simulated.profile import BackendCosts
from manyhands.config.json_files import Json
from manyhands.config.units import format_rate
from manyhands.experiment.cluster import PERIOD_NS
from manyhands.experiment.runtime import Runtime
from manyhands.nodes.node import Node
from manyhands.system.cores import processor_seconds
from manyhands.tasks.sampler import Batch
from manyhands.training.learner import Learner
from manyhands.training.specimen import cost_of

Nodes = list[list[Json]]
"""for each node, its measurements by size"""

PARTS = ("step", "forward", "backward", "optimizer", "jitter")
BLOCK = 0.25
"""seconds of steps that are measured together: many periods of a CPU quota"""
PAUSE = 0.015
"""seconds between two messages: more than the period of a CPU quota"""


# ---- in the processes


def time_steps(place: ProcessRank, runtime: Runtime, sizes: Sequence[int], blocks: int, block: float) -> list[Json]:
    """Time training steps of a node on its own. For each batch size, the result has one value per block:

    - ``step``: wall-clock seconds of the mean step in a block of ``block`` seconds
    - ``forward``, ``backward``, ``optimizer``: processor seconds of each
    - ``jitter``: standard deviation of the logarithm of a step's processor seconds

    The sizes take turns, so that changes over time do not look like effects of the size.
    """
    learner, node = _node_of(place, runtime)
    results: list[Json] = [{"batch": size} | {part: [] for part in PARTS} for size in sizes]
    for repeat in range(-1, blocks):  # the first is a warm-up
        for size, result in zip(sizes, results, strict=True):
            dist.barrier()
            measured = _block(learner, node, _batches(node, size), block)
            if repeat >= 0:
                for name, seconds in measured.items():
                    result[name].append(seconds)
    return results


def time_one_size(place: ProcessRank, runtime: Runtime, size: int, block: float) -> float:
    """Wall-clock seconds of the mean training step of a node on its own, in a block after one warm-up step."""
    learner, node = _node_of(place, runtime)
    draw = _batches(node, size)
    learner.gradient(node.weights, draw(), node.rank)
    dist.barrier()
    return _steps(learner, node, draw, block)[0]


def _node_of(place: ProcessRank, runtime: Runtime) -> tuple[Learner, Node]:
    learner = runtime.make_learner()
    return learner, runtime.make_nodes(learner)(place.rank)


def _batches(node: Node, size: int) -> Callable[[], Batch]:
    assert node.sampler is not None
    node.sampler.batch_size = min(size, len(node.sampler.samples))
    node.plan = replace(node.plan, last_batch=None)  # all batches have this size
    return node.next_batch


def _steps(learner: Learner, node: Node, draw: Callable[[], Batch], block: float) -> tuple[float, list[float]]:
    """A block of steps: wall-clock seconds of the mean step, and processor seconds of each step."""
    start, marks = time.perf_counter(), [processor_seconds()]
    while time.perf_counter() < start + block or len(marks) < 4:
        gradient, _ = learner.gradient(node.weights, draw(), node.rank)
        node.step(gradient)
        marks.append(processor_seconds())
    return (time.perf_counter() - start) / (len(marks) - 1), [after - before for before, after in pairwise(marks)]


def _block(learner: Learner, node: Node, draw: Callable[[], Batch], block: float) -> dict[str, float]:
    step, each = _steps(learner, node, draw, block)
    marks = [processor_seconds()]
    for _ in range(max(2, len(each) // 4)):
        gradient = torch.zeros_like(node.parameters)
        learner.collect(gradient)
        loss = learner.batch_loss(draw(), node.rank)
        marks.append(processor_seconds())
        loss.backward()  # type: ignore[no-untyped-call]
        marks.append(processor_seconds())
        node.step(gradient)
        marks.append(processor_seconds())
    spans = [after - before for before, after in pairwise(marks)]
    parts = {name: median(spans[place::3]) for place, name in enumerate(("forward", "backward", "optimizer"))}
    return {"step": step, **parts, "jitter": stdev(map(log, each))}


def time_messages(place: ProcessRank, sizes: Sequence[int], repeats: int) -> list[Json]:
    """Send messages between nodes 0 and 1 and back. For each size in bytes, the result has one value per repeat:

    - ``one_way``: half of the seconds there and back
    - ``send``: seconds until the sender can continue
    - ``cpu``: processor seconds of this node, for one message in each direction
    """
    wire = Wire(place.rank, torch.device("cpu"))
    results: list[Json] = [{"bytes": size, "one_way": [], "send": [], "cpu": []} for size in sizes]
    for repeat in range(-2, repeats):
        for size, result in zip(sizes, results, strict=True):
            tensor = torch.zeros(max(1, size // 4))
            if place.rank == 0:
                time.sleep(PAUSE)
            used, start = processor_seconds(), time.perf_counter()
            if place.rank == 0:
                wire.send(1, Kind.DATA, tensor)
                sent = time.perf_counter()
                wire.receive_tensors(wire.receive_header(1))
            else:
                wire.receive_tensors(wire.receive_header(0))
                wire.send(0, Kind.DATA, tensor)
                sent = start
            wire.flush()
            if repeat >= 0:
                result["one_way"].append((time.perf_counter() - start) / 2)
                result["send"].append(sent - start)
                result["cpu"].append(processor_seconds() - used)
    return results


def time_all_reduce(place: ProcessRank, sizes: Sequence[int], repeats: int) -> list[Json]:
    """Time the backend's all-reduce. For each size in bytes, the result has one value per repeat:

    - ``spans``: when this node started and finished, in seconds on the clock that all processes of a machine share
    - ``cpu``: processor seconds of this node
    """
    results: list[Json] = [{"bytes": size, "spans": [], "cpu": []} for size in sizes]
    for repeat in range(-2, repeats):
        for size, result in zip(sizes, results, strict=True):
            tensor = torch.zeros(max(1, size // 4))
            dist.barrier()
            time.sleep(PAUSE)
            used, start = processor_seconds(), time.perf_counter()
            dist.all_reduce(tensor)
            if repeat >= 0:
                result["spans"].append((start, time.perf_counter()))
                result["cpu"].append(processor_seconds() - used)
    return results


def time_overlap(
    place: ProcessRank, runtime: Runtime, batch: int, size: int, blocks: int, block: float
) -> dict[str, list[float]]:
    """Time gradients and all-reduces of ``size`` bytes, alone and at the same time. The result has one value per block:

    - ``alone``, ``behind``: seconds of a gradient, without and with all-reduces at the same time
    - ``reduce_alone``, ``reduce_behind``: seconds of an all-reduce, without and with gradients at the same time
    """
    learner, node = _node_of(place, runtime)
    draw = _batches(node, batch)
    result: dict[str, list[float]] = {"alone": [], "behind": [], "reduce_alone": [], "reduce_behind": []}

    def compute(work: dist.Work | None = None) -> float:
        """Mean seconds of a gradient, until the work is complete; without any, for a block."""
        start, steps = time.perf_counter(), 0
        while steps < 2 or not (work.is_completed() if work else time.perf_counter() > start + block):
            learner.gradient(node.weights, draw(), node.rank)
            steps += 1
        return (time.perf_counter() - start) / steps

    tensor = torch.zeros(size // 4)
    dist.barrier()
    start = time.perf_counter()
    dist.all_reduce(tensor)
    once = torch.tensor([time.perf_counter() - start])
    dist.all_reduce(once)
    count = max(2, int(2 * block / (float(once) / place.world)))  # the same on all nodes
    for repeat in range(-1, blocks):
        dist.barrier()
        alone = compute()
        dist.barrier()
        tensors = [tensor.clone() for _ in range(count)]
        start = time.perf_counter()
        works = [_started(each) for each in tensors]
        behind = compute(works[-1])
        reduce_behind = (time.perf_counter() - start) / count
        for work in works:
            work.wait()
        dist.barrier()
        start = time.perf_counter()
        for work in [_started(each) for each in tensors]:
            work.wait()
        reduce_alone = (time.perf_counter() - start) / count
        if repeat >= 0:
            for values, seconds in zip(result.values(), (alone, behind, reduce_alone, reduce_behind), strict=True):
                values.append(seconds)
    return result


def _started(tensor: Tensor) -> dist.Work:
    work: dist.Work | None = dist.all_reduce(tensor, async_op=True)
    assert work is not None
    return work


# ---- from measurements to the numbers of a profile


class LinkSpeed(NamedTuple):
    """The speed of the link between two emulated hosts."""

    nominal: float
    """bytes per second"""
    payload: float
    """bytes per second of TCP payload"""
    latency: float
    """seconds one way"""


def fit_device(learner: Learner, nodes: Nodes) -> tuple[Json, list[Json], float]:
    """Fit the time of a step, a + b · batch, to the results of `time_steps` from all nodes.

    Returns the device's numbers for the profile, a point for each batch size, and the uncertainty as a share.
    """
    points = []
    for results in zip(*nodes, strict=True):
        pooled = {name: [value for result in results for value in result[name]] for name in PARTS}
        seconds = pooled.pop("step")
        points.append(
            {
                "batch": results[0]["batch"],
                "seconds": fmean(seconds),
                "half_width": half_width(seconds) * fmean(seconds),
                "n": len(seconds),
                **{name: median(values) for name, values in pooled.items()},
            }
        )
    a, b = fit_line([point["batch"] for point in points], [point["seconds"] for point in points])
    for point in points:
        point["residual"] = (a + b * point["batch"]) / point["seconds"] - 1
    optimizer = median([point["optimizer"] for point in points])
    ratio = median([point["backward"] / point["forward"] for point in points])
    flops = cost_of(learner.task, learner.module).forward_flops
    device = {
        "flops_per_second": (1 + ratio) * flops / b,
        "overhead_seconds": max(0.0, a - optimizer),
        "memory_bytes_per_second": 12 * learner.parameters / optimizer,
        "backward_to_forward": ratio,
        "jitter_spread": median([point["jitter"] for point in points]),
    }
    return device, points, max(max(abs(point["residual"]), point["half_width"] / point["seconds"]) for point in points)


def fit_backend(link: LinkSpeed | None, messages: Nodes, reduces: Nodes) -> tuple[Json, BackendCosts, dict[str, str]]:
    """Fit the cost of messages and of all-reduce to the results of `time_messages` and `time_all_reduce`.

    Returns the measurements for the profile, the backend's numbers, and the network. Without emulated hosts (no
    ``link``), the network is as fast as the messages were.
    """
    sizes = [result["bytes"] for result in messages[0]]
    one_way = [median(result["one_way"]) for result in messages[0]]
    alpha, beta = fit_line(sizes, one_way)
    send = median(messages[0][0]["send"])
    # Each node sends one message and receives one, so its processor works for both.
    processor, sharing = fit_line([2 * seconds for seconds in one_way], _processor(messages))
    receive = max(0.0, processor - send)
    reduced = [_common(results) for results in zip(*reduces, strict=True)]
    bandwidth, payload, latency = link or (1 / beta, 1 / beta, 0.0)
    step, per_byte = fit_line(sizes, [median(times) / 2 for times in reduced])
    collective_processor, collective_sharing = fit_line(list(map(median, reduced)), _processor(reduces))
    talking = {
        "messages": _points(sizes, [result["one_way"] for result in messages[0]]),
        "all_reduce": _points(sizes, reduced),
        "n": len(messages[0][0]["one_way"]),
        "alpha": alpha,
        "beta": beta,
        "collective_alpha": step,
        "collective_beta": 2 * per_byte,
    }
    backend = BackendCosts(
        send_seconds=send,
        receive_seconds=receive,
        transfer_share=sharing,
        latency_seconds=max(0.0, alpha - send - receive - latency),
        collective_seconds=max(0.0, (median(reduced[0]) - collective_processor) / 2 - latency),
        collective_processor_seconds=collective_processor / 2,
        collective_share=collective_sharing,
        efficiency=payload / bandwidth,
        rendezvous=True,
    )
    network = {"bandwidth": format_rate(bandwidth).replace(" ", ""), "latency": f"{max(1, round(latency * 1e9))}ns"}
    return talking, backend, network


def _points(sizes: Sequence[int], times: Sequence[Sequence[float]]) -> list[Json]:
    return [
        {"bytes": size, "seconds": median(own), "half_width": half_width(own) * median(own)}
        for size, own in zip(sizes, times, strict=True)
    ]


def _processor(nodes: Nodes) -> list[float]:
    """Median processor seconds by size, over all nodes."""
    return [median([value for result in results for value in result["cpu"]]) for results in zip(*nodes, strict=True)]


def _common(results: Sequence[Json]) -> list[float]:
    """Seconds of each operation, from the moment when the last node started."""
    return [
        max(end for _, end in spans) - max(start for start, _ in spans)
        for spans in zip(*(result["spans"] for result in results), strict=True)
    ]


def fit_limits(whole: float, limited: float, halved: float, share: float) -> tuple[float, float]:
    """The additional cost of computing with a share of a core: a factor s, and seconds w that are lost per period.

    The arguments are the seconds of a step with a whole core, with the share, and with half of it. With a quota Q per
    period, a step needs r = s · Q / (Q - w) times the processor time that it needs with a whole core. From measurements
    with Q and Q / 2, and ρ = r(Q / 2) / r(Q), it follows that w = Q (ρ - 1) / (2 ρ - 1), and then s.
    """
    full, half = share * limited / whole, share / 2 * halved / whole
    quota, ratio = share * PERIOD_NS * 1e-9, max(1.0, half / full)
    warm_up = min(quota * (ratio - 1) / (2 * ratio - 1), quota / 4)
    return max(1.0, full * (quota - warm_up) / quota), warm_up


def fit_speeds(rounds: Sequence[Nodes]) -> float:
    """Standard deviation of the logarithm of a node's speed, from blocks that two nodes computed at the same time."""
    ratios = [
        log(one / other)
        for first, second in rounds
        for a, b in zip(first, second, strict=True)
        for one, other in zip(a["step"], b["step"], strict=True)
    ]
    return sqrt(fmean([ratio**2 for ratio in ratios]) / 2)


def fit_line(x: Sequence[float], y: Sequence[float]) -> tuple[float, float]:
    """Fit y = a + b · x by least squares of the relative errors. Neither a nor b is negative."""
    rows = np.array([[1.0, each] for each in x]) / np.array(y)[:, None]
    (a, b), *_ = np.linalg.lstsq(rows, np.ones(len(y)), rcond=None)
    if a < 0:
        return 0.0, float(1 / np.mean(np.array(x) / np.array(y)))
    return float(a), float(max(b, 1e-15))


def half_width(values: Sequence[float]) -> float:
    """Half of the 95 % interval of the mean, divided by the mean (normal approximation)."""
    return 1.96 * stdev(values) / sqrt(len(values)) / fmean(values)
