"""Measurements on real processes (steps, messages, all-reduce, overlap), and the numbers of a profile that follow.

The functions that begin with ``time`` run on all processes of a pool at once, inside their process group. Each returns
what its own node measured. They make the calls that a strategy would make, on the node that a run would have.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from math import log, sqrt
from statistics import fmean, median, stdev
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from scipy.optimize import nnls
from torch import Tensor

from manyhands.clusters.processes.driver import Driver
from manyhands.clusters.processes.node import ProcessNode
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.clusters.simulated.hardware.profile import BackendCosts, TransferCosts, packets
from manyhands.learner.inspection.profiling import profile_of
from manyhands.learner.learner import Learner
from manyhands.nodes.accounts.ledger import HEADERS, SEGMENT
from manyhands.studies.bench.timed_steps import SMALL, TimedSteps, at_once
from manyhands.trainer.options.cluster import PERIOD_NS
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import NodeReport
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import format_rate
from manyhands.utils.machine.cores import processor_seconds
from manyhands.utils.machine.machine_memory import keep_freed_memory

Nodes = list[list[Json]]
"""for each node, its measurements by size"""

PARTS = ("step", "forward", "backward", "optimizer", "jitter")
BLOCK = 0.25
"""seconds of steps that are measured together: many periods of a CPU quota"""
LEAST_STEPS = 3
"""of a block"""
PAUSE = 0.015
"""seconds between two messages: more than the period of a CPU quota, so that each finds the quota unused"""
CACHE = 2**22
"""bytes: more than the cache of one core"""
ASKED = 2**19
"""bytes of the messages that nodes ask for: too many to travel with their header"""


# ---- in the processes


def time_steps(place: ProcessRank, runtime: Runtime, sizes: Sequence[int], blocks: int, block: float) -> list[Json]:
    """Time training steps of a node on its own. For each batch size, the result has one value per block:

    - ``step``: wall-clock seconds of the mean step in a block of ``block`` seconds
    - ``forward``, ``backward``, ``optimizer``: processor seconds of each
    - ``jitter``: standard deviation of the logarithm of a step's processor seconds

    It also has the ``state_bytes`` of the optimizer.

    The sizes take turns, so that changes over time do not look like effects of the size.
    """
    steps = _steps_of(_node_of(place, runtime))
    results: list[Json] = [{"batch": size} | {part: [] for part in PARTS} for size in sizes]
    for repeat in range(-1, blocks):  # the first is a warm-up
        for size, result in zip(sizes, results, strict=True):
            dist.barrier()
            steps.use_batch(size)
            measured = _block(steps, block)
            if repeat >= 0:
                for name, seconds in measured.items():
                    result[name].append(seconds)
    state = sum(tensor.nbytes for tensor in steps.node.storage.optimizer_state.values())
    return [result | {"state_bytes": state} for result in results]


def time_one_size(place: ProcessRank, runtime: Runtime, size: int, block: float) -> float:
    """Wall-clock seconds of the mean training step of a node on its own, in a block after one warm-up step."""
    steps = _steps_of(_node_of(place, runtime))
    steps.use_batch(size)
    steps.take()
    dist.barrier()
    return fmean(map(sum, steps.time(time.perf_counter, block, LEAST_STEPS)))


def _steps_of(node: ProcessNode) -> TimedSteps:
    return TimedSteps(node, node.learner)


def _node_of(place: ProcessRank, runtime: Runtime) -> ProcessNode:
    """The experiment must have as many nodes as there are processes."""
    keep_freed_memory()
    store = dist.distributed_c10d._get_default_store()
    return Driver(runtime, place.rank, store, None, one_host=place.one_host).node


def _block(steps: TimedSteps, block: float) -> dict[str, float]:
    start = time.perf_counter()
    each = list(map(sum, steps.time(processor_seconds, block, LEAST_STEPS)))
    step = (time.perf_counter() - start) / len(each)
    node, learner, marks = steps.node, steps.learner, [processor_seconds()]
    for _ in range(max(2, len(each) // 4)):
        gradient = torch.zeros_like(node.parameters)
        learner.collect(gradient)
        loss = learner.batch_loss(node.next_batch(), node.rank)
        marks.append(processor_seconds())
        loss.backward()  # type: ignore[no-untyped-call]
        marks.append(processor_seconds())
        node.step(gradient, SMALL)
        marks.append(processor_seconds())
    spans = [after - before for before, after in pairwise(marks)]
    parts = {name: median(spans[place::3]) for place, name in enumerate(("forward", "backward", "optimizer"))}
    return {"step": step, **parts, "jitter": stdev(map(log, each))}


def time_communication(place: ProcessRank, runtime: Runtime, sizes: Sequence[int], repeats: int) -> Json:
    """Time messages and all-reduces of some sizes in bytes, between two nodes.

    - ``messages``, ``all_reduce``: for each size, its ``bytes`` and the values of `_message` or `_all_reduce` by repeat
    - ``asked``: the same for messages of `ASKED` bytes that are received at once, and those that are asked for first
    - ``small``: the most bytes that travel with a header

    The sizes take turns. Before each message, a node fills its cache with other data, as a gradient would.
    """
    node, other_data = _node_of(place, runtime), torch.zeros(CACHE // 4, dtype=torch.float32, device="cpu")

    def repeated(*trials: tuple[int, Callable[[ProcessNode, Tensor], Json]]) -> list[Json]:
        results: list[Json] = [{"bytes": size} for size, _ in trials]
        for repeat in range(-1, repeats):  # the first is a warm-up
            for (size, trial), result in zip(trials, results, strict=True):
                tensor = torch.zeros(max(1, size // 4), dtype=torch.float32, device="cpu")
                other_data.add_(1)
                dist.barrier()
                for name, value in trial(node, tensor).items():
                    values = result.setdefault(name, [])
                    if repeat >= 0:
                        values.append(value)
        return results

    return {
        "messages": repeated(*[(size, _message) for size in sizes]),
        "all_reduce": repeated(*[(size, _all_reduce) for size in sizes]),
        "asked": repeated((ASKED, _message), (ASKED, partial(_message, asks=True))) if max(sizes) >= ASKED else [],
        "small": node.links.wire.small,
    }


def _message(node: ProcessNode, tensor: Tensor, asks: bool = False) -> Json:
    """Send a tensor from node 0 to node 1 and back. ``asks``: whether they ask for it before they wait for it.

    - ``one_way``: half of the seconds there and back
    - ``send``: seconds until the sender can continue
    - ``cpu``: processor seconds of this node, for one message in each direction
    """
    other = 1 - node.rank

    def receive() -> None:
        if asks:
            at_once(node.ask([other]))
        at_once(node.receive(other))

    time.sleep(PAUSE if node.rank == 0 else PAUSE - 0.001)
    used, start = processor_seconds(), time.perf_counter()
    if node.rank == 1:
        receive()
    before = time.perf_counter()
    at_once(node.send(other, tensor))
    send = time.perf_counter() - before
    if node.rank == 0:
        receive()
    node.links.wire.flush()
    return {"one_way": (time.perf_counter() - start) / 2, "send": send, "cpu": processor_seconds() - used}


def _all_reduce(node: ProcessNode, tensor: Tensor) -> Json:
    """Average a tensor with the backend's all-reduce.

    - ``spans``: when this node started and finished, in seconds on the clock that all processes of a machine share
    - ``cpu``: processor seconds of this node
    - ``ring``: the same for the two steps of one more, without content; a larger ring has more such steps
    - ``notice``: the same for a notice as in `Driver.leave_notice`, which follows a message, too
    """
    nothing = torch.zeros(1, dtype=torch.float32, device="cpu")
    time.sleep(PAUSE)
    marks, start = [processor_seconds()], time.perf_counter()
    at_once(node.all_reduce(tensor))
    span = start, time.perf_counter()
    marks.append(processor_seconds())
    dist.all_reduce(nothing, group=node.links.groups[node.workers])
    marks.append(processor_seconds())
    node.links.channel.write(NodeReport(node.account, node.saved_numbers()).to_json(traced=False))
    marks.append(processor_seconds())
    cpu, ring, notice = (after - before for before, after in pairwise(marks))
    return {"spans": span, "cpu": cpu, "ring": ring, "notice": notice}


def time_slices(place: ProcessRank, runtime: Runtime, batch: int, repeats: int) -> list[float]:
    """Seconds until another thread has read the header of a message, if a node asks for it and then computes."""
    node, waits = _node_of(place, runtime), []
    wire, steps = node.links.wire, _steps_of(node)
    steps.use_batch(batch)
    if node.rank == 0:
        for _ in range(1 + repeats):
            at_once(node.send(1, torch.zeros(ASKED // 4, dtype=torch.float32, device="cpu")))
            wire.flush()
        return []
    at_once(node.receive(0))  # now it expects large messages
    for _ in range(repeats):
        time.sleep(PAUSE)
        wire.ask(0, time.perf_counter_ns)
        start, arriving = time.perf_counter_ns(), wire.arriving(0)
        assert arriving
        while not arriving.done():
            steps.gradient()
        waits.append(max(0, arriving.result()[2].start - start) / 1e9)
    return waits


def time_overlap(
    place: ProcessRank, runtime: Runtime, batch: int, size: int, blocks: int, block: float
) -> dict[str, list[float]]:
    """Time gradients and all-reduces of ``size`` bytes, alone and at the same time. The result has one value per block:

    - ``alone``, ``behind``: seconds of a gradient, without and with all-reduces at the same time
    - ``reduce_alone``, ``reduce_behind``: seconds of an all-reduce, without and with gradients at the same time
    """
    steps = _steps_of(_node_of(place, runtime))
    steps.use_batch(batch)
    result: dict[str, list[float]] = {"alone": [], "behind": [], "reduce_alone": [], "reduce_behind": []}

    def compute(work: dist.Work | None = None) -> float:
        """Mean seconds of a gradient, until the work is complete; without any, for a block."""
        start, gradients = time.perf_counter(), 0
        while gradients < 2 or not (work.is_completed() if work else time.perf_counter() > start + block):
            steps.gradient()
            gradients += 1
        return (time.perf_counter() - start) / gradients

    tensor = torch.zeros(size // 4, dtype=torch.float32, device="cpu")
    dist.barrier()
    start = time.perf_counter()
    dist.all_reduce(tensor)
    once = torch.tensor([time.perf_counter() - start], dtype=torch.float32, device="cpu")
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


class EmulatedLink(NamedTuple):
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
    optimizer = min(median([point["optimizer"] for point in points]), min(point["seconds"] for point in points) / 2)
    a, b = fit_line([point["batch"] for point in points], [point["seconds"] - optimizer for point in points])
    for point in points:
        point["residual"] = (optimizer + a + b * point["batch"]) / point["seconds"] - 1
    ratio = median([point["backward"] / point["forward"] for point in points])
    flops = profile_of(learner.task).passes.typical.cost.forward_flops
    state = nodes[0][0]["state_bytes"]
    device = {
        "flops_per_second": (1 + ratio) * flops / b,
        "overhead_seconds": a,
        "memory_bytes_per_second": (12 * learner.parameters + 2 * state) / optimizer,  # as `Node.step` counts
        "backward_to_forward": ratio,
        "jitter_spread": median([point["jitter"] for point in points]),
    }
    return device, points, max(max(abs(point["residual"]), point["half_width"] / point["seconds"]) for point in points)


def fit_backend(
    link: EmulatedLink | None, talks: Mapping[float, Sequence[Json]], slices: Sequence[float]
) -> tuple[Json, BackendCosts, dict[str, str]]:
    """Fit the cost of messages and of all-reduce to the results of `time_communication` and `time_slices`.

    ``talks``: of both nodes, by the rate of the link (bytes/s). Without emulated hosts (no ``link``), that rate is 0,
    and the network is as fast as the messages were. Returns the measurements for the profile, the backend's numbers,
    and the network.
    """
    nodes = talks[link.nominal if link else 0.0]
    messages = nodes[0]["messages"]
    sizes = [result["bytes"] for result in messages]
    alpha, beta = fit_line(sizes, [median(result["one_way"]) for result in messages])
    message, collective_processor, transfer = _fit_processor(talks)
    direct, asked = _processor(nodes, "asked")
    ring = min(_processor(nodes, "all_reduce", "ring")[0], collective_processor)
    transfer = replace(
        transfer,
        thread_seconds=max(0.0, asked - direct),
        collective_seconds=collective_processor - ring,
        notice_seconds=fmean(_processor(nodes, "all_reduce", "notice")),
        slice_seconds=fmean(slices),
    )
    send = median(messages[0]["send"])
    receive = max(0.0, message - send)
    reduced = [_common(results) for results in zip(*(node["all_reduce"] for node in nodes), strict=True)]
    bandwidth, payload, latency = link or (1 / beta, 1 / beta, 0.0)
    efficiency = max(payload / bandwidth, _efficiency(talks)) if link else 1.0
    step, per_byte = fit_line(sizes, [median(times) / 2 for times in reduced])
    talking = {
        "messages": _points(sizes, [result["one_way"] for result in messages]),
        "all_reduce": _points(sizes, reduced),
        "n": len(messages[0]["one_way"]),
        "alpha": alpha,
        "beta": beta,
        "collective_alpha": step,
        "collective_beta": 2 * per_byte,
    }
    backend = BackendCosts(
        send_seconds=send,
        receive_seconds=receive,
        transfer=transfer,
        latency_seconds=max(0.0, alpha - send - receive - latency),
        collective_seconds=max(0.0, (median(reduced[0]) - collective_processor) / 2 - latency),
        collective_processor_seconds=ring / 2,
        efficiency=efficiency,
        rendezvous=True,
    )
    network = {"bandwidth": format_rate(bandwidth).replace(" ", ""), "latency": f"{max(1, round(latency * 1e9))}ns"}
    return talking, backend, network


def _efficiency(talks: Mapping[float, Sequence[Json]]) -> float:
    """The share of payload on the slowest link, where the wire is the limit and the processors are not.

    A stream over a fast link loses time whenever the machine stalls, which says nothing about slower links.
    """
    rate = min(talks)
    smaller, larger = talks[rate][0]["messages"][-2:]
    size: int = larger["bytes"] - smaller["bytes"]
    seconds: float = median(larger["one_way"]) - median(smaller["one_way"])
    return min(SEGMENT / (SEGMENT + HEADERS), size / max(seconds, 1e-9) / rate)


def _fit_processor(talks: Mapping[float, Sequence[Json]]) -> tuple[float, float, TransferCosts]:
    """The processor seconds of a message (both ends) and of an all-reduce without content, and what content adds.

    In both trials, each node sends the bytes once and receives them once. Only links of different rates can tell the
    cost of packets from that of bytes.
    """
    rows, seconds = [], []
    for rate, nodes in talks.items():
        small = nodes[0]["small"]
        for kind in ("messages", "all_reduce"):
            is_message = kind == "messages"
            for result, used in zip(nodes[0][kind], _processor(nodes, kind), strict=True):
                size = result["bytes"]
                parcels = packets(size, rate) if len(talks) > 1 else 0.0
                rows.append([is_message, not is_message, 2 * (is_message and size > small), 2 * size, 2 * parcels])
                seconds.append(used)
    relative = np.array(rows, dtype=float) / np.array(seconds)[:, None]
    message, reduce, request, byte, packet = nnls(relative, np.ones(len(rows)))[0].tolist()
    costs = TransferCosts(byte_seconds=byte, packet_seconds=packet, small_bytes=small, request_seconds=request)
    return message, reduce, costs


def _points(sizes: Sequence[int], times: Sequence[Sequence[float]]) -> list[Json]:
    return [
        {"bytes": size, "seconds": median(own), "half_width": half_width(own) * median(own)}
        for size, own in zip(sizes, times, strict=True)
    ]


def _processor(nodes: Sequence[Json], kind: str, part: str = "cpu") -> list[float]:
    """Mean processor seconds of each trial of a kind, over all nodes."""
    trials = zip(*(node[kind] for node in nodes), strict=True)
    return [fmean([value for result in results for value in result[part]]) for results in trials]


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
