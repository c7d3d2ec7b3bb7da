"""``manyhands predict``: predict how long training takes, without training."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from manyhands.cli.parser.flags import (
    FLAT,
    BatchSizes,
    FirstSamples,
    Output,
    PerHost,
    StrategyTexts,
    Strict,
    TotalBatches,
    check_one_batch,
    parse,
)
from manyhands.learner.lora import Lora
from manyhands.learner.mesh import Mesh
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.partition import Iid, Partition
from manyhands.trainer.options.cluster import slow_nodes
from manyhands.trainer.options.heterogeneity import Even, Heterogeneity
from manyhands.utils.bounds import Bounds, Count, NotNegative
from manyhands.utils.config.unstated import plain, unstated
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.advice.predict.configurations import Configuration
    from manyhands.advice.predict.predictor import RunPredictions
    from manyhands.clusters.simulated.hardware.profile import DeviceProfile
    from manyhands.strategies import Strategy
    from manyhands.tasks.task import Task

DESCRIPTION = """Predict step time, epoch time, speedup per epoch and bytes of strategies, without training.

The code of each strategy runs in simulation, on tensors without values and with the devices of a profile (see manyhands
calibrate). All combinations of strategies, workers, networks and batch sizes are predicted.

Networks by name: loopback, 1G, 10G, 25G, 100G-roce, 400G-infiniband, nvlink, wan, home-dsl, 4g. Or by bandwidth,
with or without a latency: 1Gbit/s or 300Mbit/s,1ms. Or a file from manyhands calibrate. For home-dsl and 4g, the slower
direction counts."""


@dataclass(frozen=True, kw_only=True)
class Predict:
    """The options of ``manyhands predict``."""

    first = "--task --strategy --workers --network --per-host --profile --batch-size --accumulate --slow --out --json"
    examples = (
        "manyhands predict --task mnist/lenet5 --workers 2 8 64 --network 1G 25G",
        "manyhands predict --task cifar10/resnet18 --profile a100 --strategy all",
    )

    task: str = "mnist-mini/lenet5"
    """dataset and model, e.g. cifar10/resnet18:norm=group, or your own: FILE.py:NAME; nothing is downloaded"""
    strategy: StrategyTexts = ()
    workers: tuple[Count, ...] = (2, 8, 32)
    """numbers of workers"""
    mesh: Mesh | None = None
    """how the workers are arranged if several hold a copy of the model together, as in manyhands train"""
    network: tuple[str, ...] = ("1G",)
    """networks by name, or bandwidths with or without a latency, as in 300Mbit/s,1ms"""
    per_host: PerHost = 1
    inside: str = ""
    """bandwidth of each worker's link within its host; default: NVLink or PCIe, as a GPU has it, or loopback"""
    batch_size: BatchSizes = (unstated(32),)
    total_batch: TotalBatches = ()
    accumulate: Count = 1
    """number of batches whose gradients a worker accumulates for one step"""
    micro_batch: Count | None = None
    """with --mesh, the number of samples in each micro-batch, as in manyhands train"""
    recompute: Literal["none", "full"] = "none"
    """full: compute each block again in the backward pass, as in manyhands train"""
    sequence_parallel: bool = False
    """with tensor parallelism, also divide the positions of a text, as in manyhands train"""
    precision: Literal["mixed", "fp32"] | None = None
    """mixed: 16 bits, also in the messages of all-reduce and of model parallelism; default: mixed on GPUs"""
    profile: str = "nominal"
    """device profile: nominal, a GPU such as a100 or h100, or a JSON file from manyhands calibrate"""
    strict: Strict = False
    partition: Partition = field(default_factory=Iid)
    """how the samples are divided among the workers"""
    slow: tuple[str, ...] = ()
    """slow nodes as RANK:FACTOR; with 3:4, node 3 takes four times as long"""
    speeds: Heterogeneity = field(default_factory=Even)
    """how many times longer each worker computes, drawn from the seed"""
    links: Heterogeneity = field(default_factory=Even)
    """how many times slower the link of each worker is than the network, in both directions"""
    racks: Count = 1
    """number of racks of the cluster; see manyhands train --help-all"""
    uplink: str = ""
    """bandwidth between each rack and the others, in each direction; default: as within a rack"""
    jitter: NotNegative = 0.0
    """random variation of computation times: the standard deviation of their logarithm"""
    cpus: NotNegative = 0.0
    """share of a core that each node may use, as on emulated hosts; 0 means a whole core"""
    epochs: Annotated[int, Bounds(least=1, most=1000)] | None = None
    """epochs of the training, all of which are simulated; the times are means per epoch; default: a long training"""
    samples: FirstSamples = None
    optimizer: Optimizer | None = None
    """optimizer of each node; default: that of each strategy, usually sgd"""
    lora: Lora | None = None
    """train and send only a small adapter for each dense layer, as in manyhands train"""
    output: Output = field(default_factory=Output, metadata=FLAT)


def run(argv: Sequence[str]) -> int:
    options = parse(Predict, argv, "manyhands predict", DESCRIPTION)

    from manyhands.report.builders.prediction import prediction_sheet
    from manyhands.report.builders.sheets import alone
    from manyhands.report.paper import write_charts
    from manyhands.report.renderers.terminal import print_document
    from manyhands.report.views import write_sheet
    from manyhands.runs.folder import RunFolder, new_run_path
    from manyhands.runs.migrations import stamped
    from manyhands.studies.grid import resolve_strategies
    from manyhands.studies.study import task_to_time

    output = options.output
    configurations = configurations_of(options, resolve_strategies(options.strategy, options.task))
    task = task_to_time(options.task, options.partition, output.data_dir)
    predictions = predictions_of(options, configurations, task)
    content = predictions.to_json()
    folder = RunFolder.create(output.out or new_run_path(Path("runs"), "predict"), {"prediction.json": content})
    with terminal.bar("making pictures", None, ""):
        page = folder.path / "report.html"
        pictures = write_charts(write_sheet(prediction_sheet(content), page), folder.path)
    if output.json:
        files = {"folder": str(folder.path), "report": str(page), "pictures": list(map(str, pictures))}
        print(json.dumps(files | stamped(content)))
        return 0
    if not output.quiet:
        print_document(alone(prediction_sheet(content)))
    print(folder.path)
    return 0


def predictions_of(options: Predict, configurations: "Sequence[Configuration]", task: "Task") -> "RunPredictions":
    """With a progress bar and warnings. These are also the times of ``manyhands advise``."""
    from manyhands.advice.predict.predictor import Predictor, check_profile, predict
    from manyhands.studies.progress import counting

    profile, _ = _device(options)
    warnings = check_profile(profile, options.task, options.strict)
    with counting(len(configurations), "predicting") as count:
        predictions = predict(configurations, Predictor(task, profile), warnings=warnings, show=count)
    terminal.warn(predictions.warnings)
    return predictions


def _device(options: Predict) -> "tuple[DeviceProfile, bool]":
    """The profile in the chosen precision, and whether that is mixed."""
    from manyhands.clusters.simulated.hardware.profile import DeviceProfile

    profile = DeviceProfile.load(options.profile)
    mixed = options.precision == "mixed" if options.precision else bool(profile.gpu)
    return profile if mixed else profile.in_float32(), mixed


def configurations_of(options: Predict, strategies: "Sequence[Strategy]", seed: int = 0) -> "list[Configuration]":
    """The combinations of these strategies with all that the options ask for.

    Raises UserError for an unknown network or profile.
    """
    from manyhands.advice.predict.configurations import grid
    from manyhands.studies.networks import link_inside
    from manyhands.trainer.options.cluster import Simulated
    from manyhands.trainer.options.networks import parse_network
    from manyhands.trainer.options.specification import Specification

    check_one_batch(options.batch_size, options.total_batch)
    if options.per_host > 1 and options.racks > 1:
        raise UserError("--per-host makes each host a rack: remove --racks, or use manyhands plan --sites")
    profile, mixed = _device(options)
    base = Specification(
        task=options.task,
        seed=seed,
        accumulate=options.accumulate,
        mesh=options.mesh,
        micro_batch=options.micro_batch,
        recompute=options.recompute,
        sequence_parallel=options.sequence_parallel,
        partition=options.partition,
        epochs=options.epochs or 1,
        samples=options.samples,
        optimizer=options.optimizer,
        lora=options.lora,
    )
    return grid(
        base,
        Simulated(
            profile=options.profile,
            slow=slow_nodes(options.slow),
            speeds=options.speeds,
            links=options.links,
            racks=options.racks,
            uplink=options.uplink,
            jitter=options.jitter,
            cpus=options.cpus,
        ),
        strategies=strategies,
        workers=options.workers,
        networks=map(parse_network, options.network),
        batch_sizes=options.total_batch or map(plain, options.batch_size),
        is_total=bool(options.total_batch),
        per_host=options.per_host,
        inside=link_inside(profile, options.inside),
        mixed=mixed,
        is_endless=options.epochs is None,
    )
