"""``manyhands calibrate``: measure this machine or emulated hosts once, for all later predictions."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.bounds import Count, NotNegative, Threads, Whole
from manyhands.cli.clusters import rate_of
from manyhands.cli.flags import DataDir, TaskName, parse
from manyhands.errors import UserError
from manyhands.system import terminal
from manyhands.tasks.registry import plain_name

if TYPE_CHECKING:
    from manyhands.clusters.simulated.profile import DeviceProfile

DESCRIPTION = """Measure what a task costs on this machine, and write a profile for predictions.

Two processes measure the time of training steps by batch size (a + b * batch; forward, backward and optimizer
separately), messages in both directions, the all-reduce of the backend, how much computing slows down while gradients
are sent, and how long each compression takes. This takes one or two minutes; run nothing else meanwhile. With --hosts
2, the processes run on emulated hosts (Linux, root).

Then: manyhands predict --profile FILE, or manyhands train --profile FILE."""


@dataclass(frozen=True, kw_only=True)
class Calibrate:
    """The options of ``manyhands calibrate``."""

    task: TaskName = "mnist-mini/lenet5"
    batch_size: tuple[Count, ...] = (16, 32, 64, 128)
    """batch sizes of a worker, at least two"""
    hosts: Whole = 0
    """2: two emulated hosts; 0: two processes on this machine"""
    network: str = "1Gbit/s"
    """network between the emulated hosts, by name (1G, 10G) or rate"""
    cpus: NotNegative = 0.0
    """share of a core that each emulated host may use; 0: a whole core"""
    threads: Threads = 1
    """threads that compute in each process"""
    out: Path | None = None
    """a new file for the profile; default: profile-TASK.json"""
    data_dir: DataDir = None
    json: bool = False
    """print the profile instead of a table"""
    quiet: bool = False
    """print only errors and the name of the file"""


def run(argv: Sequence[str]) -> int:
    options = parse(Calibrate, argv, "manyhands calibrate", DESCRIPTION)
    out = options.out or Path(f"profile-{plain_name(options.task)}.json")
    if out.exists():
        raise UserError(f"{out} exists already: choose another --out")
    if options.hosts not in (0, 2):
        raise UserError(f"--hosts must be 2 (emulated hosts) or 0 (this machine), not {options.hosts}")

    from manyhands.experiment.cluster import Processes
    from manyhands.predict.calibrate import calibrate, stages, write_profile
    from manyhands.progress import counting
    from manyhands.report.export import check_writable

    check_writable(out)
    if options.hosts:
        network = rate_of(options.network, "--network")
        cluster = Processes(hosts=2, network=network, cpus=options.cpus or 1.0, threads=options.threads)
    else:
        cluster = Processes(threads=options.threads)
    with counting(len(stages()), "calibrating") as progress:
        profile = calibrate(
            options.task, cluster, batch_sizes=options.batch_size, data_dir=options.data_dir, progress=progress
        )
    write_profile(profile, out)
    if options.json:
        print(json.dumps({"file": str(out), "digest": profile.digest} | profile.to_json()))
        return 0
    if not options.quiet:
        _show(profile)
    print(out)
    return 0


def _show(profile: "DeviceProfile") -> None:
    from rich.table import Table

    from manyhands.config.units import format_seconds

    console = terminal.console()
    headings = ("batch", "measured step", "± 95 %", "forward", "backward", "optimizer")
    table = Table(*headings, title=profile.description, min_width=60)
    for point in profile.measured["steps"]:
        parts = (format_seconds(point[name]) for name in ("forward", "backward", "optimizer"))
        spread = format_seconds(point["half_width"])
        table.add_row(str(point["batch"]), format_seconds(point["seconds"]), spread, *parts)
    console.print(table)
    backend = profile.backend
    flops = profile.flops_per_second / 1e9
    rows = {
        "step = a + b · batch": f"a {format_seconds(profile.overhead_seconds)}, b from {flops:.3g} GFLOP/s",
        "backward : forward": f"{profile.backward_to_forward:.2f}",
        "κ, slowdown of backward by messages": f"{profile.overlap_slowdown:.2f}",
        "λ, slowdown of all-reduce by computing": f"{backend.collective_slowdown:.2f}",
        "DDP, per gradient": format_seconds(backend.wrapper_seconds),
        "message: sender, receiver, delay": ", ".join(
            map(format_seconds, (backend.send_seconds, backend.receive_seconds, backend.latency_seconds))
        ),
        "processor time per MB, per packet": ", ".join(
            map(format_seconds, (1e6 * backend.transfer.byte_seconds, backend.transfer.packet_seconds))
        ),
        "delay of a step of all-reduce": format_seconds(backend.collective_seconds),
        "link: rate, payload, latency": (
            f"{profile.network['bandwidth']}, {backend.efficiency:.1%}, {profile.network['latency']}"
        ),
        "speed of a core, over time": f"± {profile.speed_spread:.1%}",
        "95 % interval: computing, link": f"± {profile.compute_spread:.1%}, ± {profile.link_spread:.1%}",
        "digest": profile.digest,
    }
    console.print("From the measured times:")
    for name, value in rows.items():
        console.print(f"{name:<36} {value}", highlight=False)
