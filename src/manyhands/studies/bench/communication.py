"""Latency and bandwidth of communication between processes by message size, compared with the speed of the link.

The names and formulas are those of nccl-tests (https://github.com/NVIDIA/nccl-tests/blob/master/doc/PERFORMANCE.md):
algbw = S / t. busbw = algbw times a factor that depends on the operation and the number of processes, so that you can
compare busbw with the rate of the link.
"""

import re
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist

from manyhands.clusters.link_speed import LinkProbe, LinkSpeed
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.report.findings.shared_cores import CoreShare, in_words
from manyhands.studies.bench.results import (
    BenchFolder,
    Progress,
    ResultColumn,
    ResultTable,
    Spread,
    Value,
    number,
    percent,
)
from manyhands.studies.bench.step_time import time_in_turns
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.networks import link_rate
from manyhands.utils.config.units import format_seconds
from manyhands.utils.errors import UserError
from manyhands.utils.grouping import group_by
from manyhands.utils.machine.cores import physical_cores
from manyhands.utils.pytorch.device import CPU

KIB = 1024
UNITS = {"B": 1, "KiB": KIB, "MiB": KIB**2, "GiB": KIB**3}
NUMBER = 4
"""bytes of a number (float32)"""
REPEAT_SECONDS = 0.02
"""length of a repeat: quick operations run several times in it"""
LIMIT_SECONDS = 0.25
PINGS = 200
BURST = (
    "Emulated hosts send a short burst at full speed before their rate is limited. So single messages of tens of KiB "
    "can be faster than the link."
)

FACTORS: Mapping[str, Callable[[int], float]] = {
    "all-reduce": lambda n: 2 * (n - 1) / n,
    "all-gather": lambda n: (n - 1) / n,
    "reduce-scatter": lambda n: (n - 1) / n,
    "broadcast": lambda n: 1.0,
    "send/receive": lambda n: 1.0,
}
"""busbw / algbw for n processes"""

OPERATION = ResultColumn("operation", "Operation", short="operation")
SHARE = ResultColumn("share", "Share of the limit", short="of limit", unit="share").means("busbw / link's limit.")
SUMMARY = (
    OPERATION,
    ResultColumn("latency", "Latency", short="latency", spread=True, unit="s").means("t at the smallest size."),
    ResultColumn("busbw", "Best busbw", short="best busbw", spread=True, unit="B/s").means(
        "The highest busbw of all sizes."
    ),
    ResultColumn("size", "At size", short="at size"),
    SHARE,
)
COLUMNS = (
    OPERATION,
    ResultColumn("size", "Size", short="size").means(
        "S: size of the whole vector. For all-gather, of all parts together; for reduce-scatter, before the "
        "vector is scattered."
    ),
    ResultColumn("bytes", "Size in bytes"),
    ResultColumn("time", "Time", short="time", spread=True, unit="s").means(
        "t, until the last process finishes: median over repeats, with quartiles. For send/receive, half of a "
        "round trip. At the smallest sizes, t is the latency."
    ),
    ResultColumn("algbw", "algbw", short="algbw", unit="B/s").means("S / t."),
    ResultColumn("busbw", "busbw", short="busbw", unit="B/s").means(
        "algbw · 2 (n − 1) / n for all-reduce, algbw · (n − 1) / n for all-gather and reduce-scatter, algbw "
        "for broadcast and send/receive, with n processes."
    ),
    ResultColumn("limit", "Link's limit", unit="B/s").means("Speed of one TCP connection between two processes."),
    SHARE,
)


def read_size(text: str) -> int:
    """Read ``64MiB`` as bytes. Raises UserError unless the text is a whole number of B, KiB, MiB or GiB."""
    match = re.fullmatch(r"\s*([0-9]+)\s*([KMG]iB|B)\s*", text, re.ASCII)
    if match is None or not int(match[1]):
        raise UserError(f"'{text}' is not a size: write a number and one of {', '.join(UNITS)}, e.g. 64MiB")
    return int(match[1]) * UNITS[match[2]]


def size_text(size: int) -> str:
    """``65536`` as ``64 KiB``."""
    unit = next(unit for unit, scale in reversed(UNITS.items()) if size >= scale)
    return f"{size / UNITS[unit]:g} {unit}"


def sizes(smallest: int, largest: int, factor: int, processes: int) -> list[int]:
    """Sizes from the smallest to the largest, each ``factor`` times the one before.

    Sizes are rounded up, so that the processes can share them equally. Raises UserError for impossible values.
    """
    if not NUMBER <= smallest <= largest:
        raise UserError(f"--smallest must be at least {NUMBER}B and at most --largest {size_text(largest)}")
    if factor < 2:
        raise UserError(f"--factor must be at least 2, not {factor}")
    unit = NUMBER * processes
    chosen, size = [], smallest
    while size <= largest:
        chosen.append(-(-size // unit) * unit)
        size *= factor
    return list(dict.fromkeys(chosen))


@dataclass(frozen=True)
class TcpLimit:
    """The speed of one TCP connection over a link."""

    rate: float
    """bytes of payload per second"""
    latency: float
    """seconds one way: half of the median round trip of one byte"""
    nominal: float | None
    """bytes per second that emulated hosts are limited to"""


def measure_communication(
    bench: BenchFolder,
    options: Processes,
    operations: Sequence[str],
    sizes: Sequence[int],
    processes: int,
    repeats: int,
    progress: Progress,
) -> None:
    """Start the processes, measure, and add the tables to the result of ``bench``. Raises UserError and RunError."""
    progress.expect(2 + len(operations) * len(sizes))
    progress(f"starting {processes} processes")
    with ProcessPool(processes, options) as pool:
        progress("the link's limit")
        speed = pool.call(link_limit, pool.hosts.address(0) if pool.hosts else "127.0.0.1", nodes=2)[0]
        limit = TcpLimit(speed.rate, speed.latency, link_rate(options.network) if pool.hosts else None)
        bench.result.conditions = {**bench.result.conditions, **_conditions(limit, options, processes, repeats)}
        seconds: dict[tuple[str, int], Spread] = {}
        for operation in operations:
            for size in sizes:
                progress(f"{operation}, {size_text(size)}")
                answers = pool.call(time_operation, operation, size, repeats)
                seconds[operation, size] = Spread.of([max(times) for times in zip(*answers, strict=True)])
                bench.result.tables = tables(seconds, processes, limit)
    bench.result.sentences = [
        f"{str(row['operation']).capitalize()}: latency {format_seconds(number(row['latency']))}, bus bandwidth up to "
        f"{number(row['busbw']) / 1e9:.3g} GB/s (at {row['size']}), {percent(number(row['share']))} of the link's "
        "limit."
        for row in bench.result.tables[0].rows
    ]
    bench.result.notes = [
        "All processes share the processor of one machine. It limits the speed, too.",
        "Gloo implements reduce-scatter as a whole all-reduce, and each process keeps its part. This needs twice the "
        "necessary traffic.",
    ]
    if processes > (cores := physical_cores()):  # Gloo's threads do the work, so a process's own clocks say little
        bench.result.sentences += in_words([CoreShare(cores / processes, True, processes, cores)])
    if limit.nominal and limit.rate < 0.8 * limit.nominal:
        bench.result.sentences.append(
            f"The link reached only {percent(limit.rate / limit.nominal)} of its nominal speed, so the processor was "
            "busy or is too slow for it. The shares of its limit can then exceed 100 %."
        )
    if options.hosts:
        bench.result.notes.insert(0, BURST)


def tables(seconds: Mapping[tuple[str, int], Spread], processes: int, limit: TcpLimit) -> list[ResultTable]:
    """The summary and the full table, from the times by operation and size in bytes."""
    rows: list[dict[str, Value]] = []
    for (operation, size), time_ in seconds.items():
        busbw = size * FACTORS[operation](processes) / time_
        rows.append(
            {
                "operation": operation,
                "size": size_text(size),
                "bytes": size,
                "time": time_,
                "algbw": size / time_,
                "busbw": busbw,
                "limit": limit.rate,
                "share": busbw / limit.rate,
            }
        )
    summary: list[dict[str, Value]] = []
    for own in group_by(rows, lambda row: row["operation"]).values():
        best = max(own, key=lambda row: number(row["busbw"]))
        summary.append(
            {"latency": own[0]["time"]} | {key: best[key] for key in ("operation", "busbw", "size", "share")}
        )
    words = f"{processes} processes; the link's limit is {limit.rate * 8 / 1e9:.3g} Gbit/s of payload."
    return [
        ResultTable(key="summary", title="Latency and best bandwidth", columns=SUMMARY, rows=summary, words=words),
        ResultTable(key="communication", title="By operation and size", columns=COLUMNS, rows=rows, words=words),
    ]


def _conditions(limit: TcpLimit, options: Processes, processes: int, repeats: int) -> dict[str, str]:
    nominal = {} if limit.nominal is None else {"link, nominal": f"{limit.nominal * 8 / 1e9:.3g} Gbit/s"}
    return {
        "processes": str(processes),
        "hosts": f"{options.hosts} emulated" if options.hosts else "this machine, over loopback",
        "device": "cpu",
        **nominal,
        "link, measured": f"{limit.rate * 8 / 1e9:.3g} Gbit/s of payload over one TCP connection",
        "link, latency": f"{format_seconds(limit.latency)} one way",
        "repeats": str(repeats),
    }


# ---- in the processes


def time_operation(place: ProcessRank, operation: str, size: int, repeats: int) -> list[float]:
    """Seconds of an operation on ``size`` bytes, one value per repeat."""
    act = _operation(operation, size, place)
    (times,) = time_in_turns({operation: act}, repeats, REPEAT_SECONDS, CPU).values()
    return [seconds / 2 for seconds in times] if operation == "send/receive" else times


def _operation(name: str, size: int, place: ProcessRank) -> Callable[[], object]:
    whole = torch.ones(size // NUMBER, dtype=torch.float32, device="cpu")
    part = torch.ones(size // NUMBER // place.world, dtype=torch.float32, device="cpu")
    parts = list(whole.chunk(place.world))
    operations: dict[str, Callable[[], object]] = {
        "all-reduce": lambda: dist.all_reduce(whole),
        "broadcast": lambda: dist.broadcast(whole, 0),
        "all-gather": lambda: dist.all_gather(parts, part),
        "reduce-scatter": lambda: dist.reduce_scatter(part, parts),
        "send/receive": lambda: _ping_pong(whole, place.rank),
    }
    return operations[name]


def _ping_pong(tensor: torch.Tensor, rank: int) -> None:
    """Send from the first process to the second and back. Other processes do nothing."""
    if rank == 0:
        dist.send(tensor, 1)
        dist.recv(tensor, 1)
    elif rank == 1:
        dist.recv(tensor, 0)
        dist.send(tensor, 0)


def link_limit(place: ProcessRank, address: str) -> LinkSpeed | None:
    """The speed of one TCP connection between the first two processes. The first listens at ``address``, and has it."""
    port = torch.zeros(1, dtype=torch.int64, device="cpu")
    if place.rank == 1:
        dist.recv(port, 0)
        with socket.create_connection((address, int(port))) as connection:
            LinkProbe(connection).answer()
        return None
    with socket.create_server((address, 0)) as listener:
        dist.send(port.fill_(listener.getsockname()[1]), 1)
        with listener.accept()[0] as connection:
            return LinkProbe(connection).measure(LIMIT_SECONDS, pings=PINGS)
