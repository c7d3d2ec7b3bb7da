"""``manyhands validate``: compare predictions with real runs on emulated hosts."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from manyhands.cli.bench import benchmark, show_benchmark
from manyhands.cli.parser.clusters import rate_of
from manyhands.cli.parser.flags import FLAT, Output, parse
from manyhands.tasks.names import plain_name
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.bounds import Bounds, Count, NotNegative
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from manyhands.advice.predict.validate import CaseOutcome

DESCRIPTION = """Compare predictions with real runs on emulated hosts (Linux, root).

First, profiles are measured on one and two nodes, unless you name some with --profile. All predictions use them. Then
each configuration runs for real, with interleaved repeats: all combinations of strategies, workers and networks, and
stragglers on the middle network.

Prints the signed error of each configuration, the mean absolute error (MAPE) with its interval, the 90th percentile and
the worst, Kendall's tau of the ranking, the noise of the real runs, and the bytes: predicted, counted, and measured by
the kernel. This takes a while; run nothing else meanwhile."""


@dataclass(frozen=True, kw_only=True)
class Validate:
    """The options of ``manyhands validate``."""

    first = "--task --profile --strategy --workers --network --slow --batch-size --repeats --out"
    examples = ("manyhands validate --workers 2 4 --network 70Mbit/s 700Mbit/s",)

    profile: tuple[Path, ...] = ()
    """device profiles that manyhands calibrate --hosts 2 wrote; default: measure those of --task"""
    task: tuple[str, ...] = ("mnist-mini/lenet5", "mnist-mini/cnn")
    """datasets and models, or your own: FILE.py:NAME"""
    batch_size: tuple[Count, ...] = (64, 16)
    """batch size of each worker, one for each profile or task"""
    strategy: tuple[str, ...] = (
        "all-reduce",
        "parameter-server",
        "parameter-server:consistency=async",
        "gossip:topology=ring",
        "local-sgd:period=4",
    )
    """training strategies, with options"""
    workers: tuple[Count, ...] = (2, 3, 4)
    """numbers of workers"""
    network: tuple[str, ...] = ("100Mbit/s", "300Mbit/s", "1Gbit/s")
    """networks between the hosts, by name (1G, 10G) or bandwidth"""
    slow: tuple[str, ...] = ("0:2",)
    """slow workers as RANK:FACTOR; each adds configurations on the middle network"""
    cpus: NotNegative = 0.3
    """share of a core that each host may use"""
    calibration_network: str = "1Gbit/s"
    """bandwidth of the link while calibrating"""
    repeats: Annotated[int, Bounds(least=2)] = 5
    """real runs of each configuration"""
    document: Path | None = None
    """also write the results into this Markdown page. Text that you have added to the page stays"""
    output: Output = field(default_factory=Output, metadata=FLAT)


def run(argv: Sequence[str]) -> int:
    options = parse(Validate, argv, "manyhands validate", DESCRIPTION)
    options = replace(
        options,
        network=tuple(rate_of(text, "--network") for text in options.network),
        calibration_network=rate_of(options.calibration_network, "--calibration-network"),
    )
    subjects = len(options.profile or options.task)
    if len(options.batch_size) != subjects:
        raise UserError(
            f"--batch-size needs {subjects} values, one for each profile or task, not {len(options.batch_size)}"
        )

    from manyhands.advice.predict.accuracy import report, write_document
    from manyhands.advice.predict.calibrate import calibrate, prepare_calibration, quick_task, stages, write_profile
    from manyhands.advice.predict.validate import Design, ProfiledTask, validate
    from manyhands.clusters.emulated_hosts.hosts import check_machine
    from manyhands.clusters.simulated.hardware.profile import DeviceProfile
    from manyhands.report.files import check_writable

    if options.document:
        check_writable(options.document)
    given = [DeviceProfile.load(str(path)) for path in options.profile]
    tasks = [profile.task for profile in given] or list(options.task)
    loaded = [quick_task(task, options.output.data_dir) for task in tasks]
    hosts = Processes(hosts=1, network=options.calibration_network, cpus=options.cpus, threads=1)
    design = Design(
        tasks=[
            ProfiledTask(task=task, profile=path, batch_size=size)
            for task, path, size in zip(loaded, options.profile or [Path()] * subjects, options.batch_size, strict=True)
        ],
        strategies=options.strategy,
        workers=options.workers,
        networks=options.network,
        stragglers=[text for text in options.slow if text != "none"],
        options=hosts,
    )
    design.check()
    pair = replace(hosts, hosts=2)
    for one in [] if given else design.tasks:
        prepare_calibration(one.task, pair, _sizes_around(one.batch_size))
    check_machine()
    conditions = {
        "hosts": f"emulated, each with {options.cpus:g} of a core and one thread",
        "repeats": f"{options.repeats}, interleaved",
        "networks": ", ".join(options.network),
    }
    title = "Predictions against real runs"
    with benchmark("validate", argv, title, conditions, options.output) as (bench, say):
        say.expect(0 if given else len(tasks) * len(stages()))
        profiles = []
        for number, (task, batch_size) in enumerate(zip(tasks, options.batch_size, strict=True)):
            path = bench.path / "profiles" / f"{plain_name(task)}.json"
            if given:
                profile = given[number]
            else:
                sizes = _sizes_around(batch_size)

                def tell(stage: object, task: str = task) -> None:
                    say(f"calibrating {task}: {stage}")

                profile = calibrate(task, pair, batch_sizes=sizes, data_dir=options.output.data_dir, progress=tell)
            write_profile(profile, path)
            profiles.append(path)
        measured = [replace(task, profile=path) for task, path in zip(design.tasks, profiles, strict=True)]

        def note(outcomes: "list[CaseOutcome]") -> None:
            if len(outcomes[0].measurements) > 1:
                report(bench.result, outcomes)
                bench.save()

        validate(replace(design, tasks=measured), options.repeats, progress=say, note=note)
        if options.document:
            write_document(options.document, bench.result, dict(zip(tasks, profiles, strict=True)))
    return show_benchmark(bench.path, options.output)


def _sizes_around(batch_size: int) -> tuple[int, ...]:
    """The batch sizes of a calibration."""
    return max(1, batch_size // 2), batch_size, 2 * batch_size
