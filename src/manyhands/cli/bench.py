"""``manyhands bench``: measure communication, batch sizes, scaling and large batches on this machine."""

import json
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple

from manyhands.cli.parser.flags import FLAT, Augment, FirstSamples, Output, TaskName, check_one_batch, parse
from manyhands.cli.parser.hand_in import HandIn
from manyhands.optim.optimizers import Optimizer
from manyhands.optim.schedule import LrScaling
from manyhands.trainer.options.cluster import Cluster, Processes
from manyhands.trainer.options.specification import Specification
from manyhands.utils.bounds import Bounds, Count, NotNegative, Positive, Threads, Whole
from manyhands.utils.config.unstated import plain, unstated
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.studies.bench.results import BenchFolder, Progress

Operation = Literal["all-reduce", "all-gather", "reduce-scatter", "broadcast", "send/receive"]
Part = Literal["strong", "weak", "overlap", "load", "accuracy", "large-batch"]
Precision = Annotated[
    Literal["fp32", "bf16", "auto"], "precision of the computation; auto measures which one is faster"
]
_EPOCHS, _AUGMENT = unstated(5), unstated(False)
_RULES: tuple[LrScaling, ...] = ("none", "linear", "sqrt")
_WARM_UP = 1.0

COMMUNICATION = """Measure latency and bandwidth of all-reduce, all-gather, reduce-scatter, broadcast and send/receive.

The table has two bandwidths, as in nccl-tests. If an operation on S bytes among n processes takes the time t, its
algorithm bandwidth is algbw = S / t. Its bus bandwidth, busbw, is algbw x 2(n-1)/n for all-reduce, algbw x (n-1)/n for
all-gather and reduce-scatter, and algbw for the others. The table also shows the limit of the link: the rate of one TCP
connection.

To measure between emulated hosts: --hosts 2 --network 1Gbit/s."""

BATCH_SIZE = """Measure seconds per epoch, images per second and the share of the machine's peak by batch size, on one
worker.

The share of peak compares the floating-point operations per second of training with those of a matrix product of the
same precision on the same threads. A training step counts as three forward passes."""

SCALING = """Measure strong and weak scaling, the overlap of communication, the load of each node, and the accuracy.

Choose the parts with --parts. In the part strong, n workers share the same work. If one worker takes the time T1, and n
workers take Tn, the efficiency is T1 / (n Tn). One table has the time, speedup, computing, communication and bandwidth
of each strategy, batch size and number of workers.

In the part weak, each worker has the same work, so n workers train on n times as many samples. Here, the efficiency is
T1 / Tn.

The part overlap measures how much of the all-reduce the backward pass hides. The exposed time is how much longer a step
takes than one without communication. The overlap is 1 - exposed time / time of the communication alone.

The part load counts the bytes through a parameter server, and through a node of a ring. With a model of size M and N
workers, they are O(M N) and O(M).

The part accuracy checks whether distributed training is as accurate as one worker, within --margin. It uses two
one-sided t-tests over the seeds.

The part large-batch measures the accuracy with each --batch-size as the total batch, and with each rule of
--lr-scaling. Simulated workers take the smallest batch each, as in manyhands bench large-batch. This part runs only if
--parts names it."""

LARGE_BATCH = """Measure the accuracy by total batch size, with rules that scale the learning rate.

Each worker has a batch of --batch-size: a total of 512 is 16 workers with 32 each. The rules are none (the learning
rate of one worker), linear (times the number of workers) and sqrt (times its square root). linear and sqrt start with a
warm-up."""


@dataclass(frozen=True, kw_only=True)
class Communication:
    """The options of ``manyhands bench communication``."""

    first = "--workers --operations --smallest --largest --repeats --hosts --network --pdf --out"
    examples = ("manyhands bench communication --hosts 2 --network 1Gbit/s",)

    workers: Annotated[int, Bounds(least=2)] | None = None
    """number of processes; default: 2, or one for each host"""
    operations: tuple[Operation, ...] = ("all-reduce", "all-gather", "reduce-scatter", "broadcast", "send/receive")
    """operations to measure"""
    smallest: str = "4KiB"
    """first message size"""
    largest: str = "64MiB"
    """last message size"""
    factor: Count = 4
    """factor from one message size to the next"""
    repeats: Count = 9
    """measurements of each operation and size, for the median and the quartiles"""
    cluster: Cluster = field(default_factory=Processes)
    """processes, on this machine or on emulated hosts"""
    hand_in: HandIn = field(default_factory=HandIn, metadata=FLAT)
    output: Output = field(default_factory=Output, metadata=FLAT)


@dataclass(frozen=True, kw_only=True)
class BatchSize:
    """The options of ``manyhands bench batch-size``."""

    first = "--task --batch-size --repeats --threads --precision --device --samples --pdf --out"
    examples = ("manyhands bench batch-size --task mnist-mini/cnn --batch-size 32 128 512",)

    task: TaskName = "mnist-mini/lenet5"
    batch_size: tuple[Count, ...] = ()
    """batch sizes; default: 8 32 128 512 2048, up to the size of the training set"""
    repeats: Count = 9
    """measurements of each batch size, for the median and the quartiles"""
    threads: Threads = 0
    """threads that compute, or 0 for one per core"""
    precision: Precision = "fp32"
    device: str = "auto"
    """cpu, cuda or mps"""
    augment: Augment = _AUGMENT
    samples: FirstSamples = None
    optimizer: Optimizer | None = None
    """optimizer; default: sgd"""
    hand_in: HandIn = field(default_factory=HandIn, metadata=FLAT)
    output: Output = field(default_factory=Output, metadata=FLAT)


@dataclass(frozen=True, kw_only=True)
class Scaling:
    """The options of ``manyhands bench scaling``."""

    first = (
        "--task --strategy --workers --cluster --parts --batch-size --samples --network --profile --slow --pdf --out"
    )
    examples = (
        "manyhands bench scaling --workers 2 4 --parts strong weak",
        "manyhands bench scaling --parts strong large-batch --batch-size 32 256 --pdf",
    )

    task: TaskName = "mnist-mini/lenet5"
    strategy: tuple[str, ...] = ("all-reduce",)
    """training strategies, such as all-reduce data-parallel, with options as in parameter-server:consistency=async"""
    workers: tuple[Count, ...] = ()
    """numbers of workers, besides one; default: 2 processes, up to one per host, or 2 4 8 16 simulated"""
    cluster: Cluster = field(default_factory=Processes)
    """simulated, or processes on this machine or on emulated hosts"""
    parts: tuple[Part, ...] = ("strong", "weak", "overlap", "load", "accuracy")
    """what to measure"""
    batch_size: tuple[Count, ...] = (unstated(64),)
    """batch sizes of one worker alone; strong scaling divides each among the workers, weak scaling does not;
    large-batch compares their accuracies; the other parts use the first"""
    total_batch: tuple[Count, ...] = ()
    """like --batch-size, but in strong scaling and for the accuracy, the workers divide the same batches that one
    worker draws. They need not divide them equally"""
    epochs: Count = 1
    """epochs of each timed run"""
    repeats: Count = 5
    """repeats of each timed run, interleaved, for the median and the quartiles"""
    samples: FirstSamples = None
    test_samples: Count | None = None
    """evaluate on N test samples, which is not timed but takes time after each run; default: all"""
    seed: tuple[Whole, ...] = (0, 1, 2, 3, 4)
    """random seeds, for the comparison of accuracies"""
    accuracy_epochs: Count = _EPOCHS
    """epochs of each run, for the comparison of accuracies"""
    margin: Annotated[float, Bounds(above=0, below=1)] = 0.02
    """largest difference at which two accuracies count as equivalent"""
    lr: Positive | None = None
    """learning rate; default: that of the optimizer"""
    lr_scaling: tuple[LrScaling, ...] = ()
    """for large-batch: rules that scale the learning rate; default: none linear sqrt"""
    warm_up: NotNegative | None = None
    """for large-batch: epochs in which the learning rate of linear and sqrt rises to its full value; default: 1"""
    precision: Precision = "fp32"
    device: str = "auto"
    """cpu or cuda"""
    hand_in: HandIn = field(default_factory=HandIn, metadata=FLAT)
    output: Output = field(default_factory=Output, metadata=FLAT)


@dataclass(frozen=True, kw_only=True)
class LargeBatch:
    """The options of ``manyhands bench large-batch``."""

    first = "--task --total-batch-size --lr-scaling --batch-size --epochs --lr --seed --samples --pdf --out"
    examples = ("manyhands bench large-batch --total-batch-size 128 1024 --lr-scaling sqrt",)

    task: TaskName = "mnist-mini/lenet5"
    total_batch_size: tuple[Count, ...] = (32, 64, 128, 256, 512, 1024)
    """batch sizes of all workers together"""
    lr_scaling: tuple[LrScaling, ...] = _RULES
    """rules that scale the learning rate"""
    batch_size: Count = 32
    """batch size of each worker"""
    epochs: Count = _EPOCHS
    """epochs after which the accuracy is measured"""
    warm_up: NotNegative = _WARM_UP
    """epochs in which the learning rate of linear and sqrt rises to its full value"""
    seed: tuple[Whole, ...] = (0, 1, 2)
    """random seeds; several give means with 95 % intervals"""
    lr: Positive | None = None
    """learning rate of one worker; default: that of the optimizer"""
    optimizer: Optimizer | None = None
    """optimizer; default: sgd"""
    augment: Augment = _AUGMENT
    samples: FirstSamples = None
    precision: Precision = "fp32"
    hand_in: HandIn = field(default_factory=HandIn, metadata=FLAT)
    output: Output = field(default_factory=Output, metadata=FLAT)


class BenchKind(NamedTuple):
    """One of the benchmarks."""

    about: str
    description: str
    options: type[Any]
    measure: Callable[[Any, Sequence[str]], Path]
    """takes the options and the words that they were read from, and returns the folder of the results"""


def run(argv: Sequence[str]) -> int:
    if not argv:
        raise UserError(f"no benchmark: choose from {', '.join(KINDS)} (see manyhands bench --help)")
    if argv[0] in ("-h", "--help", "--help-all"):
        print(_usage())
        return 0
    if argv[0] not in KINDS:
        raise UserError(f"unknown benchmark '{argv[0]}': choose from {', '.join(KINDS)}")
    name, *words = argv
    kind = KINDS[name]
    options = parse(kind.options, words, f"manyhands bench {name}", kind.description)
    options.hand_in.check(options.output.out)
    return show_benchmark(kind.measure(options, words), options.output, options.hand_in)


def _usage() -> str:
    kinds = "\n".join(f"  {name:<15}{kind.about}" for name, kind in KINDS.items())
    return f"""usage: manyhands bench KIND [OPTIONS]

Measure this machine. Writes a new folder in runs/ with result.json, tables as
CSV, charts as PDF and PNG, and report.html. --pdf adds report.pdf.

benchmarks:
{kinds}

'manyhands bench KIND --help' shows the options of each."""


# ---- the four kinds


def _communication(options: Communication, argv: Sequence[str]) -> Path:
    if options.cluster.clock == "simulated":
        raise UserError("communication is measured between processes: remove --cluster simulated")

    from manyhands.studies.bench import communication as measure
    from manyhands.utils.machine.capacity import check_processes
    from manyhands.utils.machine.machine_memory import check_memory

    cluster = options.cluster.require(Processes, "this benchmark")
    processes = options.workers or max(2, cluster.hosts)
    cluster.check(processes)
    check_processes(processes)
    sizes = measure.sizes(
        measure.read_size(options.smallest), measure.read_size(options.largest), options.factor, processes
    )
    check_memory(processes * max(sizes), f"the messages of {processes} processes need", "--largest")
    title = f"Communication among {processes} processes"
    with benchmark("communication", argv, title, {}, options.output) as (bench, say):
        measure.measure_communication(bench, cluster, options.operations, sizes, processes, options.repeats, say)
    return bench.path


def _batch_size(options: BatchSize, argv: Sequence[str]) -> Path:
    from manyhands.studies.bench import batch_size as measure

    specification = Specification(
        task=options.task,
        cluster=Processes(threads=options.threads),
        samples=options.samples,
        precision=options.precision,
        device=options.device,
        augment=options.augment,
        optimizer=options.optimizer,
    )
    experiment, sizes = measure.prepare(specification, options.batch_size, None, options.output.data_dir)
    name, samples = experiment.task.name, len(experiment.task.train)
    conditions = {"task": name, "training samples": f"{samples:,}"}
    title = f"{name}: one worker against its batch size"
    with benchmark("batch-size", argv, title, conditions, options.output) as (bench, say):
        measure.measure_batch_sizes(bench, experiment, sizes, options.repeats, say)
    return bench.path


def _scaling(options: Scaling, argv: Sequence[str]) -> Path:
    if "large-batch" not in options.parts and (options.lr_scaling or options.warm_up is not None):
        raise UserError("--lr-scaling and --warm-up are for the accuracy of large batches: add large-batch to --parts")
    check_one_batch(options.batch_size, options.total_batch)

    from manyhands import lab
    from manyhands.studies.bench import scaling as measure
    from manyhands.studies.grid import resolve_strategies
    from manyhands.tasks.registry import load_task
    from manyhands.utils.machine.cores import physical_cores

    cluster = options.cluster
    strategies = tuple(one for one in resolve_strategies(options.strategy, options.task) if one.name != "single")
    if not strategies:
        raise UserError("--strategy needs a strategy other than single, which is always measured")
    batch_sizes = tuple(dict.fromkeys(options.total_batch or map(plain, options.batch_size)))
    task = load_task(options.task, options.output.data_dir, Specification(task=options.task).augment)
    specification = Specification(
        task=task.name,
        cluster=cluster,
        workers=1,
        samples=options.samples,
        test_samples=options.test_samples,
        epochs=options.epochs,
        batch_size=batch_sizes[0],
        lr=options.lr,
        precision=options.precision,
        device=options.device,
        evaluate_every=options.epochs,
        evaluate_early=False,
    )
    plan = measure.ScalingPlan(
        base=specification,
        strategies=strategies,
        workers=options.workers or measure.usual_workers(cluster),
        parts=tuple(part for part in measure.PARTS if part in options.parts),
        repeats=options.repeats,
        seeds=tuple(dict.fromkeys(options.seed)),
        accuracy_epochs=replace(specification, epochs=options.accuracy_epochs).total,
        margin=options.margin,
        samples=options.samples or len(task.train),
        more_batch_sizes=batch_sizes[1:],
        is_total=bool(options.total_batch),
        rules=options.lr_scaling or _RULES,
        warm_up=_WARM_UP if options.warm_up is None else options.warm_up,
    )
    cluster = measure.with_equal_shares(cluster, plan.most_nodes, physical_cores())
    plan = replace(plan, base=replace(specification, cluster=cluster))
    if not task.classes and not {"accuracy", "large-batch"}.isdisjoint(plan.parts):
        raise UserError(f"{task.name} has no accuracy: use --parts strong weak overlap load")
    for each in plan.specifications():
        lab.prepare(each, task)
    conditions = {
        "task": task.name,
        "training samples": f"{plan.samples:,}",
        "total batch": ", ".join(map(str, batch_sizes)),
        "precision": options.precision,
    }
    with benchmark("scaling", argv, f"{task.name}: scaling", conditions, options.output) as (bench, say):
        measure.measure_scaling(bench, plan, task, say)
    return bench.path


def _large_batch(options: LargeBatch, argv: Sequence[str]) -> Path:
    from manyhands.studies.bench import large_batch as measure
    from manyhands.studies.progress import watching

    base = Specification(
        task=options.task,
        epochs=options.epochs,
        batch_size=options.batch_size,
        lr=options.lr,
        optimizer=options.optimizer,
        augment=options.augment,
        samples=options.samples,
        precision=options.precision,
    )
    runs = measure.plan_runs(base, options.total_batch_size, options.lr_scaling, options.warm_up, options.seed)
    task = measure.prepare(runs, None, options.output.data_dir)
    conditions = {
        "task": task.name,
        "training samples": f"{options.samples or len(task.train):,}",
        "epochs": str(base.total),
        "batch of one worker": str(options.batch_size),
        "warm-up of linear and sqrt": f"{options.warm_up:g} epochs",
        "learning rate of one worker": f"{base.chosen_lr:g} ({base.chosen_optimizer.name})",
        "seeds": ", ".join(map(str, dict.fromkeys(options.seed))),
        "cluster": "simulated: the accuracy does not depend on it",
    }
    with (
        benchmark("large-batch", argv, f"{task.name}: large batches", conditions, options.output) as (bench, _),
        watching(len(runs)) as watcher,
    ):
        bench.result.clock = "simulated"
        measure.measure_large_batches(bench, runs, task, watcher.run)
    return bench.path


KINDS = {
    "communication": BenchKind("latency and bandwidth by message size", COMMUNICATION, Communication, _communication),
    "batch-size": BenchKind("speed of one worker by batch size", BATCH_SIZE, BatchSize, _batch_size),
    "scaling": BenchKind("strong and weak scaling, overlap, bytes, accuracy", SCALING, Scaling, _scaling),
    "large-batch": BenchKind("accuracy by total batch size", LARGE_BATCH, LargeBatch, _large_batch),
}


# ---- what all benchmarks share


@contextmanager
def benchmark(
    kind: str, argv: Sequence[str], title: str, conditions: Mapping[str, str], output: Output
) -> Iterator["tuple[BenchFolder, Progress]"]:
    """A new folder for a benchmark and a function that reports its progress; at the end, writes its page and pictures.

    ``argv`` are the options that it was given. A benchmark that stops or fails shows what it has measured until then.
    """
    from manyhands.report.builders.bench import PAGE, bench_sheet
    from manyhands.report.paper import write_charts
    from manyhands.report.views import write_sheet
    from manyhands.runs.folder import new_run_path
    from manyhands.studies.bench.results import Result, bench_folder
    from manyhands.studies.progress import Saying

    words = ["bench", kind] if kind in KINDS else [kind]
    path = output.out or new_run_path(Path("runs"), "-".join(words))
    command = shlex.join(["manyhands", *words, *argv])
    result = Result(kind=kind, title=title, conditions=conditions)
    try:
        with terminal.bar(kind, None, "") as line, bench_folder(path, result, command) as bench:
            progress = Saying(line)
            yield bench, progress
            progress.finish()
    finally:
        if result.tables:  # of one that was stopped or failed too
            with terminal.bar("making the page", None, ""):
                write_charts(write_sheet(bench_sheet(path), path / PAGE), path / "figures")


def show_benchmark(folder: Path, output: Output, hand_in: HandIn | None = None) -> int:
    """Write the PDF if it is wanted. Print the tables, the findings, and where the reports are."""
    from manyhands.report.builders.bench import PAGE, BenchView, bench_sheet
    from manyhands.report.builders.sheets import alone
    from manyhands.report.contents import Contents
    from manyhands.report.renderers.terminal import print_document

    view, page = BenchView.read(folder), folder / PAGE
    typed = shlex.split(view.record["command"])  # this process has just written it
    pdf = hand_in.write(Contents.read([folder]), page, typed) if hand_in else None
    if output.json:
        files = {"folder": folder, "report": page, "pdf": pdf}
        print(json.dumps({name: str(path) for name, path in files.items() if path} | view.record))
        return 0
    if not output.quiet:
        print_document(alone(bench_sheet(folder)))
    if pdf:
        print(pdf)
    print(page)
    return 0
