"""``manyhands schedule``: the schedules of a pipeline as timelines."""

import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from manyhands.cli.parser.flags import FLAT, POSITIONAL, AsJson, parse
from manyhands.strategies.helpers.pipeline_timeline import Durations, timeline
from manyhands.strategies.pipeline_schedules import PIPELINE_SCHEDULES, PipelineSchedule
from manyhands.utils.bounds import Count
from manyhands.utils.terminal import terminal

DESCRIPTION = """Draw the timeline of a pipeline: when each worker computes, and how long it is idle.

Each stage is a worker that holds a part of the model. Without a SCHEDULE, this shows all of them. To try
your own, write FILE.py:NAME. Times are in any unit."""


@dataclass(frozen=True, kw_only=True)
class Schedules:
    """The options of ``manyhands schedule``."""

    examples = ("manyhands schedule gpipe 1f1b --stages 4 --micro-batches 8",)

    schedules: tuple[PipelineSchedule, ...] = field(default=(), metadata=POSITIONAL)
    """your own as FILE.py:NAME, or any of"""
    stages: Count = 4
    """number of workers"""
    micro_batches: Count = 8
    """number of micro-batches in a batch"""
    durations: Durations = field(default_factory=Durations, metadata=FLAT)
    out: Path | None = None
    """also draw the timelines into this file: .html, .svg, .png or .pdf"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and the file of --out"""


def run(argv: Sequence[str]) -> int:
    options = parse(Schedules, argv, "manyhands schedule", DESCRIPTION)

    from manyhands.report.schedules import check_format, in_terminal, write_schedules

    if options.out:
        check_format(options.out)
    chosen = options.schedules or [kind() for kind in PIPELINE_SCHEDULES.values()]
    drawn = [timeline(one, options.stages, options.micro_batches, options.durations) for one in chosen]
    if options.out:
        write_schedules(drawn, options.out, shlex.join(["manyhands", "schedule", *argv]))
    if options.json:
        facts = [
            {"schedule": str(one.schedule), "bubble": one.bubble, "total": one.total, "held": one.held}
            | {"stages": [[[str(move), start, end] for move, start, end in moves] for moves in one.stages]}
            for one in drawn
        ]
        print(json.dumps({"schedules": facts}))
        return 0
    if not options.quiet:
        console = terminal.console()
        console.print(in_terminal(drawn, console.width))
    if options.out:
        print(options.out)
    return 0
