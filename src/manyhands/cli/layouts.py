"""``manyhands layouts``: how to divide a large model among workers."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import Annotated, Literal

from manyhands.bounds import Bounds, Count
from manyhands.cli.flags import AsJson, parse
from manyhands.errors import UserError
from manyhands.optim.optimizers import AdamW, Optimizer

DESCRIPTION = """Rank the ways to divide a large model among workers: which fit into memory, and which is fastest.

Workers can hold copies of the model (data), consecutive blocks of it (pipeline), or shares of each block (tensor).
Copies can also divide the optimizer's state (ZeRO 1), the gradients (2) and the weights (3) among them. This simulates
one step of each layout. It does not train, and needs no memory for the model."""


@dataclass(frozen=True, kw_only=True)
class Layouts:
    """The options of ``manyhands layouts``."""

    first = "--task --workers --memory --network --per-host --inside --batch-size --precision --profile"

    task: str = "shakespeare/gpt:layers=32,width=4096,heads=32,context=2048"
    """dataset and model, or your own: FILE.py:NAME; nothing is downloaded"""
    workers: Annotated[int, Bounds(least=1, most=100_000)] = 64
    """number of workers"""
    memory: str = "80GB"
    """memory of each worker"""
    network: str = "100Gbit/s,5us"
    """network between hosts, for each worker: name (1G, 100G-roce …) or rate, maybe with a latency: 300Mbit/s,1ms"""
    per_host: Count = 8
    """workers in each host"""
    inside: str = "2400Gbit/s"
    """rate of the links within a host, for each worker; default: NVLink of an A100"""
    batch_size: Count = 8
    """batch size per worker; all layouts have the same number of samples in a step"""
    precision: Literal["mixed", "fp32"] = "mixed"
    """mixed: bfloat16, with float32 weights in the optimizer, as usual on GPUs; fp32: as in manyhands train"""
    optimizer: Optimizer | None = None
    """optimizer of each worker; default: adamw, as usual for language models"""
    profile: str = "a100"
    """device profile: an included one by name (a100, nominal), or a JSON file from manyhands calibrate"""
    json: AsJson = False
    quiet: bool = False
    """print only the options of the fastest layout"""


def run(argv: Sequence[str]) -> int:
    options = parse(Layouts, argv, "manyhands layouts", DESCRIPTION)

    from manyhands.config.units import bytes_of, bytes_per_second
    from manyhands.experiment.cluster import Simulated
    from manyhands.experiment.specification import Specification
    from manyhands.predict.configurations import parse_network
    from manyhands.predict.layouts import LayoutPredictor, rank_layouts
    from manyhands.report.layouts import in_terminal
    from manyhands.system import terminal
    from manyhands.system.machine_memory import check_memory
    from manyhands.tasks.registry import outline_task

    samples = options.workers * options.batch_size
    check_memory(16 * samples, f"the positions of the {samples:,} samples in a step need", "--batch-size")
    network, task = parse_network(options.network), outline_task(options.task)
    if task.acting:
        raise UserError(
            f"the workers of {options.task} need the whole model to choose their actions, so it cannot be divided"
        )
    hosts = ceil(options.workers / options.per_host)
    bandwidth = network.bandwidth if options.per_host == 1 else options.inside
    uplink = f"{8 * options.per_host * bytes_per_second(network.bandwidth):.0f}bit/s" if hosts > 1 else ""
    specification = Specification(
        task=options.task,
        workers=options.workers,
        batch_size=options.batch_size,
        optimizer=options.optimizer or AdamW(),
        cluster=Simulated(
            profile=options.profile, bandwidth=bandwidth, latency=network.latency, racks=hosts, uplink=uplink
        ),
    )
    predictor = LayoutPredictor(task, specification, bytes_of(options.memory), options.precision)
    with terminal.bar("simulating layouts", 1, "") as line:
        content = rank_layouts(predictor, line.move)
    if options.json:
        print(json.dumps(content))
    elif options.quiet:
        if not content["layouts"][0]["fits"]:
            raise UserError(f"no layout fits into {options.memory}")
        print(content["layouts"][0]["options"])
    else:
        terminal.console().print(in_terminal(content))
    return 0
