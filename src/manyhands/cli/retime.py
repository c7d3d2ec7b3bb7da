"""``manyhands retime``: the times of a finished run on another network or device, without training again."""

import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from manyhands.cli.parser.flags import FLAT, Output, Strict, parse
from manyhands.runs.format import clock_of
from manyhands.utils.terminal import terminal

DESCRIPTION = """Compute the times of a finished run on another network or other devices, without training again.

The result of a synchronous strategy does not depend on time. The new folder has the same history, with the times of a
dry run on the other network. Train asynchronous strategies again instead: async, ssp, ad-psgd, elastic-averaging,
fedasync and fedbuff."""


@dataclass(frozen=True, kw_only=True)
class Retime:
    """The options of ``manyhands retime``."""

    examples = ("manyhands retime runs/mine --network 100Mbit/s",)

    run: Path
    """folder of a finished run"""
    network: str | None = None
    """network by name (1G, 10G, wan, 4g …) or bandwidth, maybe with a latency: 300Mbit/s,1ms; default: as in the run"""
    profile: str | None = None
    """device profile, by name or as a JSON file; default: as in the run, or nominal for a run on processes"""
    strict: Strict = False
    trust: bool = False
    """run the Python files that the folder names: your own strategy, optimizer or task"""
    output: Output = field(default_factory=Output, metadata=FLAT)


def run(argv: Sequence[str]) -> int:
    options = parse(Retime, argv, "manyhands retime", DESCRIPTION)

    from manyhands.advice.predict.predictor import check_profile
    from manyhands.clusters.simulated.hardware.profile import DeviceProfile
    from manyhands.report.numbers import measured, network_of, timed
    from manyhands.runs.folder import RunFolder
    from manyhands.studies.retime import retime
    from manyhands.trainer.options.networks import parse_network
    from manyhands.trainer.options.specification import read_specification
    from manyhands.utils.measures import primary_metric_of

    network, output = parse_network(options.network) if options.network else None, options.output
    original = RunFolder(options.run)
    record = original.read_run()
    warnings = []
    if options.profile:
        task = str(record.get("specification", {}).get("task"))
        warnings = check_profile(DeviceProfile.load(options.profile), task, options.strict)
    terminal.warn(warnings)
    words = [
        str(options.run),
        *(["--network", options.network] if options.network else []),
        *(["--profile", options.profile] if options.profile else []),
        *(["--trust"] if options.trust else []),
    ]
    specification = read_specification(original, trust=options.trust)
    with terminal.bar("dry run", specification.total, f"{specification.strategy.unit}s") as line:
        folder = retime(
            options.run,
            network,
            options.profile,
            out=output.out,
            data_dir=output.data_dir,
            trust=options.trust,
            command=shlex.join(["manyhands", "retime", *words]),
            follow=line.follow,
        )
    before, after = original.read_last_row(), RunFolder(folder).read_last_row()
    if output.json:
        about = {"folder": str(folder), "retimed_of": str(options.run), "seconds_before": before["seconds"]}
        print(json.dumps(about | after | {"warnings": warnings}))
        return 0
    if not output.quiet:
        clock = clock_of(record)
        headline = primary_metric_of(record)
        link = network_of(RunFolder(folder).read_run()["specification"]["cluster"])
        print(
            f"test {headline.name} {measured(headline, after[headline.key])} after "
            f"{timed(after['seconds'], 'simulated')} at {link}; the original run took {timed(before['seconds'], clock)}"
        )
    print(folder)
    return 0
