"""``manyhands calibrate``: measure this machine, or the network between hosts, once, for all later predictions."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.cli.parser.clusters import rate_of
from manyhands.cli.parser.flags import DataDir, TaskName, parse
from manyhands.tasks.names import plain_name
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.bounds import Count, NotNegative, Positive, Threads, Whole
from manyhands.utils.errors import UserError
from manyhands.utils.processes import launcher, shell
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.clusters.simulated.hardware.profile import DeviceProfile

DESCRIPTION = """Measure what a task costs on this machine or, under torchrun, the network between your hosts.

Two processes measure the time of training steps by batch size (a + b * batch; forward, backward and optimizer
separately), messages in both directions, the all-reduce of the backend, how much computing slows down while gradients
are sent, and how long each compression takes. This takes one or two minutes; run nothing else meanwhile. With --hosts
2, the processes run on emulated hosts (Linux, root).

To use the result, run manyhands predict --profile FILE, or manyhands train --profile FILE.

If torchrun starts this command on several hosts, it measures only the bandwidth and the latency between them, in a few
seconds per host. The first host writes network.json. To use it, run manyhands advise --network network.json."""

OF_THE_MACHINE = ("task", "batch_size", "hosts", "network", "cpus", "threads")
"""options that do not matter for a real network"""


@dataclass(frozen=True, kw_only=True)
class Calibrate:
    """The options of ``manyhands calibrate``."""

    first = "--task --batch-size --hosts --network --out"
    examples = ("manyhands calibrate --task mnist-mini/cnn --out machine.json",)

    task: TaskName = "mnist-mini/lenet5"
    batch_size: tuple[Count, ...] = (16, 32, 64, 128)
    """batch sizes of a worker, at least two"""
    hosts: Whole = 0
    """2: two emulated hosts; 0: two processes on this machine"""
    network: str = "1Gbit/s"
    """network between the emulated hosts, by name (1G, 10G) or bandwidth"""
    cpus: NotNegative = 0.0
    """share of a core that each emulated host may use; 0: a whole core"""
    threads: Threads = 1
    """threads that compute in each process"""
    interface: str = ""
    """network interface of the processes, e.g. eth0; default: loopback; under torchrun, Gloo chooses"""
    timeout: Positive = Processes.timeout
    """seconds after which a process that does not answer counts as lost"""
    out: Path | None = None
    """a new file for the result; default: profile-TASK.json, or under torchrun network.json"""
    data_dir: DataDir = None
    json: bool = False
    """print the profile instead of a table"""
    quiet: bool = False
    """print only errors and the name of the file"""


def run(argv: Sequence[str]) -> int:
    options = parse(Calibrate, argv, "manyhands calibrate", DESCRIPTION)
    cluster = Processes(threads=options.threads, interface=options.interface, timeout=options.timeout)
    if launcher.is_launched():
        _measure_network(options, cluster)
    else:
        _measure_machine(options, cluster)
    return 0


def _measure_network(options: Calibrate, cluster: Processes) -> None:
    """Each host shows the progress in its own log. Only rank 0 writes the file and prints the result."""
    from manyhands.advice.predict import links
    from manyhands.clusters.processes.start.worker_process import ProcessRank
    from manyhands.report.files import write_file
    from manyhands.runs.migrations import stamped

    place, out = ProcessRank.of_torchrun(), options.out or Path("network.json")
    assert place
    with links.connected(place, cluster) as rendezvous:
        if problem := links.from_all("" if place.rank else _why_not(out))[0]:
            raise UserError(problem)
        hosts = links.first_of_hosts(rendezvous)
        with terminal.silenced(place.rank not in hosts):
            if unused := [name for name in OF_THE_MACHINE if getattr(options, name) != getattr(Calibrate, name)]:
                terminal.warn(
                    [f"--{unused[0].replace('_', '-')} is ignored: under torchrun, only the network is measured"]
                )
            if len(hosts) == 1:
                terminal.warn(["all processes are on one host, so this measures the link within it"])
            content = links.describe_network(
                links.measure_ring(rendezvous, hosts if len(hosts) > 1 else [0, 1], terminal.tell)
            )
    if place.rank:
        return
    write_file(out, json.dumps(stamped(content), indent=1) + "\n")
    if options.json:
        print(json.dumps({"file": str(out)} | content))
        return
    if not options.quiet:
        print("The slowest link has {bandwidth}, and the longest latency is {latency}.".format_map(content["network"]))
        command = [
            "manyhands",
            "advise",
            "--network",
            str(out),
            "--workers",
            "1",
            str(max(2, len(hosts))),
            "--budget",
            "10min",
        ]
        print(f"Next, add your --task to:\n  {shell.join(command)}")
    print(out)


def _why_not(out: Path) -> str:
    """Why the result cannot be written there; empty if it can."""
    from manyhands.report.files import check_writable

    if out.exists():
        return f"{out} exists already: choose another --out"
    try:
        check_writable(out)
    except UserError as error:
        return str(error)
    return ""


def _measure_machine(options: Calibrate, cluster: Processes) -> None:
    out = options.out or Path(f"profile-{plain_name(options.task)}.json")
    if problem := _why_not(out):
        raise UserError(problem)
    if options.hosts not in (0, 2):
        raise UserError(f"--hosts must be 2 (emulated hosts) or 0 (this machine), not {options.hosts}")

    from manyhands.advice.predict.calibrate import calibrate, stages, write_profile
    from manyhands.studies.progress import counting

    if options.hosts:
        network = rate_of(options.network, "--network")
        cluster = replace(cluster, hosts=2, network=network, cpus=options.cpus or 1.0)
    with counting(len(stages()), "calibrating") as count:

        def progress(stage: object) -> None:
            count(stage)
            if not terminal.is_watched():
                terminal.tell(f"calibrating, part {stages().index(str(stage)) + 1} of {len(stages())}: {stage}")

        profile = calibrate(
            options.task, cluster, batch_sizes=options.batch_size, data_dir=options.data_dir, progress=progress
        )
    write_profile(profile, out)
    if options.json:
        print(json.dumps({"file": str(out), "digest": profile.digest} | profile.to_json()))
        return
    if not options.quiet:
        _show(profile)
    print(out)


def _show(profile: "DeviceProfile") -> None:
    from rich.table import Table

    from manyhands.utils.config.units import format_seconds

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
        "link: bandwidth, payload, latency": (
            f"{profile.network['bandwidth']}, {backend.efficiency:.1%}, {profile.network['latency']}"
        ),
        "speed of a core, over time": f"± {profile.speed_spread:.1%}",
        "95 % interval: computing, link": f"± {profile.compute_spread:.1%}, ± {profile.link_spread:.1%}",
        "digest": profile.digest,
    }
    console.print("From the measured times:")
    for name, value in rows.items():
        console.print(f"{name:<36} {value}", highlight=False)
