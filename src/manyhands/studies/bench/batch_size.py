"""Speed of one worker by batch size: images per second, seconds per epoch, and share of the machine's peak."""

import math
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median

import torch

from manyhands import lab
from manyhands.clusters.processes.core_clock import CoreClock
from manyhands.learner.inspection.profiling import profile_of
from manyhands.report.findings.shared_cores import in_words, lacking
from manyhands.strategies import Single
from manyhands.studies.bench.results import (
    BenchFolder,
    Progress,
    ResultColumn,
    ResultTable,
    Row,
    Spread,
    number,
    percent,
)
from manyhands.studies.bench.timed_steps import RepeatedAction, TimedSteps
from manyhands.tasks.task import Task
from manyhands.trainer.choices.hardware import choose_hardware
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.config.units import format_seconds
from manyhands.utils.errors import UserError
from manyhands.utils.machine.cores import physical_cores
from manyhands.utils.machine.machine_memory import keep_freed_memory
from manyhands.utils.pytorch.device import synchronize

BATCH_SIZES = (8, 32, 128, 512, 2048)
REPEAT_SECONDS = 0.2
"""length of a repeat: it takes several short steps"""
PEAK_SECONDS = 1.0
PASSES = 3
"""a training step costs as much as three forward passes: backward computes two matrix products per layer"""

COLUMNS = (
    ResultColumn("batch", "Batch size", short="batch").means("b, samples in a step."),
    ResultColumn("step", "Step time", short="step", spread=True, unit="s").means(
        "t, seconds of forward, backward and update together: median over repeats, with quartiles."
    ),
    ResultColumn("epoch", "Time per epoch", short="time per\nepoch", unit="s").means(
        "⌈N / b⌉ · t for N training samples."
    ),
    ResultColumn("rate", "Images per second", short="images/s", unit="1/s").means("b / t."),
    ResultColumn("flops", "Computing rate", short="computing\nrate", unit="FLOP/s").means(
        f"{PASSES} · F · b / t. F: floating-point operations in the forward pass of one sample (dense and "
        "convolutional layers; a multiply-add counts as two). Backward takes twice as many."
    ),
    ResultColumn("share", "Share of peak", short="share\nof peak", unit="share").means(
        "Computing rate / peak. Peak = 2 n³ / t of the fastest n × n matrix product, with the same precision "
        "and the same threads. Winograd kernels need fewer than F operations, so they can exceed 100 %."
    ),
)


def prepare(
    specification: Specification, batch_sizes: Sequence[int], task: Task | None, data_dir: Path | None
) -> tuple[Experiment, list[int]]:
    """Check everything before anything is written. Returns the experiment and the batch sizes.

    By default, these are the usual sizes that fit the training set. Raises UserError for a size that does not fit.
    """
    cluster = Processes() if specification.cluster.clock == "simulated" else specification.cluster
    specification = replace(specification, strategy=Single(), cluster=cluster, workers=1)
    experiment: Experiment = lab.prepare(specification, task, data_dir)
    samples = len(experiment.task.train)
    for size in batch_sizes:
        if not 0 < size <= samples:
            raise UserError(
                f"--batch-size {size}: must be between 1 and {samples}, the number of training samples of "
                f"{experiment.task.name}"
            )
    return experiment, sorted(set(batch_sizes)) or [size for size in BATCH_SIZES if size <= samples]


def measure_batch_sizes(
    bench: BenchFolder, experiment: Experiment, batch_sizes: Sequence[int], repeats: int, progress: Progress
) -> None:
    """Measure in this process, and put the table into the result of ``bench``.

    The batch sizes take turns, so that other load on the machine affects all of them.
    """
    cluster = experiment.specification.cluster.require(Processes, "this benchmark")
    threads, before = cluster.threads or physical_cores(), torch.get_num_threads()
    torch.set_num_threads(threads)
    keep_freed_memory()
    try:
        progress.expect(1 + len(batch_sizes) * (1 + repeats))
        progress("the precision and the peak")
        runtime = Runtime(experiment, choose_hardware(experiment))
        with runtime.hardware.in_use():
            size, peak = measure_peak(runtime)
            steps = {}
            for batch in batch_sizes:
                progress(f"warming up with batch {batch}")
                steps[batch] = _steps_with(runtime, batch)
            clock, seconds = CoreClock(), defaultdict[int, list[float]](list)
            for repeat in range(repeats):
                for batch, step in steps.items():
                    progress(f"batch {batch}, repeat {repeat + 1} of {repeats}")
                    with clock.running():
                        seconds[batch].append(step.repeat())
            shared = in_words(lacking([{"processor": clock.record()}]))
    finally:
        torch.set_num_threads(before)
    bench.result.conditions = {
        **bench.result.conditions,
        "device": str(runtime.device),
        "precision": runtime.hardware.precision.name,
        "threads": str(threads),
        "peak": f"{peak / 1e9:,.1f} GFLOP/s ({size} × {size} matrix product)",
        "repeats": str(repeats),
    }
    table = _table(runtime, seconds, peak)
    bench.result.tables, bench.result.sentences = [table], _sentences(table.rows) + shared


def _steps_with(runtime: Runtime, batch: int) -> RepeatedAction:
    specification = replace(runtime.experiment.specification, batch_size=batch)  # it also limits the micro-batches
    steps = TimedSteps.alone(Runtime(replace(runtime.experiment, specification=specification), runtime.hardware))
    return RepeatedAction(steps.take, REPEAT_SECONDS, runtime.device, is_collective=False)


def measure_peak(runtime: Runtime) -> tuple[int, float]:
    """The fastest n × n matrix product in the precision of the run: n, and its median rate 2 n³ / t in FLOP/s."""
    dtypes = {"bf16": torch.bfloat16}
    if runtime.device.type != "cpu":  # most CPUs would need minutes for these products
        dtypes["fp16"] = torch.float16
    dtype = dtypes.get(runtime.hardware.precision.name, torch.float32)
    found: dict[int, float] = {}
    sizes = (512, 1024, 2048, 8192) if runtime.device.type == "cuda" else (512, 1024, 2048)
    for n in sizes:
        a, b = (torch.randn(n, n, dtype=torch.float32, device=runtime.device).to(dtype) for _ in range(2))
        rates: list[float] = []
        begin = time.perf_counter()
        while len(rates) < 4 or time.perf_counter() - begin < PEAK_SECONDS / 3:
            start = time.perf_counter()
            a @ b
            synchronize(runtime.device)
            rates.append(2 * n**3 / (time.perf_counter() - start))
        found[n] = median(rates[1:])  # the first product prepares the kernel
    return max(found.items(), key=lambda item: item[1])


def _table(runtime: Runtime, seconds: Mapping[int, Sequence[float]], peak: float) -> ResultTable:
    samples, task = len(runtime.task.train), runtime.task
    forward = profile_of(task).passes.typical.cost.forward_flops
    rows: list[Row] = []
    for batch, repeats in seconds.items():
        step = Spread.of(repeats)
        flops = PASSES * forward * batch / step
        epoch = step * math.ceil(samples / batch)
        rows.append(
            {"batch": batch, "step": step, "epoch": epoch, "rate": batch / step, "flops": flops, "share": flops / peak}
        )
    return ResultTable(
        key="batch_size",
        title="One worker by batch size",
        words=f"{samples:,} training samples; {forward:,} floating-point operations in the forward pass of a sample.",
        columns=COLUMNS,
        rows=rows,
    )


def _sentences(rows: Sequence[Row]) -> list[str]:
    """The fastest batch size, and how slow the smallest is."""
    best, smallest = max(rows, key=lambda row: number(row["rate"])), rows[0]
    rate, epoch = number(best["rate"]), format_seconds(number(best["epoch"]))
    found = [
        f"Batch {best['batch']} is the fastest: {rate:,.0f} images/s, an epoch in {epoch}, "
        f"{percent(number(best['share']))} of the rate of a matrix product."
    ]
    if best is not smallest:
        slow = number(smallest["rate"])
        found.append(
            f"With batch {smallest['batch']}, a worker computes {slow:,.0f} images/s, {percent(slow / rate)} of that."
        )
    return found
