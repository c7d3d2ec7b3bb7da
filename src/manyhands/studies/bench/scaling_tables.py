"""The tables of ``bench scaling``: their columns with formulas, and their rows from the measured runs."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import median
from typing import Any

from manyhands.runs.reading import BANDWIDTH_WORDS
from manyhands.runs.statistics import LEVEL, equivalence
from manyhands.studies.bench.results import ResultColumn, ResultTable, Row, Spread, number, percent
from manyhands.studies.bench.runner import RunCost
from manyhands.studies.bench.step_time import Overlap
from manyhands.trainer.options.specification import Specification

Found = tuple[ResultTable, list[str]]
"""a table, and its findings in sentences"""

STRATEGY = ResultColumn("strategy", "Strategy", short="strategy")
WORKERS = ResultColumn("workers", "Workers", short="n").means("n, without servers.")
MEDIAN = "Median over repeats, with quartiles."
MEAN = "Mean seconds of a worker per epoch, from the ledger. "

SCALING = (
    STRATEGY,
    WORKERS,
    ResultColumn("base_batch", "Batch size"),
    ResultColumn("batch", "Batch per worker").means("Samples that a worker computes on in a step."),
    ResultColumn("samples", "Samples per epoch").means("Of all workers together."),
    ResultColumn("time", "Time per epoch", unit="s").means("Tₙ, without evaluations. " + MEDIAN),
    ResultColumn("speedup", "Speedup", unit="×"),
    ResultColumn("efficiency", "Scaling efficiency", unit="share"),
    ResultColumn("rate", "Samples per second", unit="1/s").means("Samples of all workers in an epoch / Tₙ."),
    ResultColumn("compute", "Compute", unit="s").means(
        MEAN + "Compute + exposed communication + waiting + compression = time per epoch."
    ),
    ResultColumn("acting", "Acting", unit="s").means(
        MEAN + "The worker takes steps in its environments, which is part of the time per epoch too."
    ),
    ResultColumn("communication", "Communication", unit="s").means(
        "Exposed communication + waiting for others: the time per epoch in which a worker stands still."
    ),
    ResultColumn("exposed", "Exposed communication", unit="s").means(
        MEAN + "The worker stands still while it communicates."
    ),
    ResultColumn("hidden", "Hidden communication", unit="s").means(
        MEAN + "It happens during computation and costs no time."
    ),
    ResultColumn("waiting", "Waiting", unit="s").means(MEAN + "The worker waits for others."),
    ResultColumn("compression", "Compression", unit="s").means(MEAN + "Compressing and decompressing."),
    ResultColumn("step", "Step time", unit="s").means("t = Tₙ / steps per epoch."),
    ResultColumn("alone", "Step without communication", unit="s").means(
        "t₀: n workers compute at the same time, but do not communicate."
    ),
    ResultColumn("exposed_step", "Exposed in a step", unit="s").means("t − t₀."),
    ResultColumn("bytes", "Sent per worker", unit="B").means(
        "Mean bytes that a worker sends per epoch: algorithmic bytes."
    ),
    ResultColumn("bandwidth", "Effective bandwidth", unit="B/s").means(f"Of an average worker: {BANDWIDTH_WORDS}."),
)
RATIO = "From the medians of the times, with the quartiles of the ratio in each repeat."
SCALING_CHANGES: Mapping[str, Mapping[str, Mapping[str, Any]]] = {
    "strong": {
        "base_batch": {"heading": "Total batch", "meaning": "Samples of all workers together in a step."},
        "speedup": {"meaning": "T₁ / Tₙ. " + RATIO},
        "efficiency": {"meaning": "T₁ / (n · Tₙ); the ideal is 100 %."},
    },
    "weak": {
        "base_batch": {"meaning": "Samples of each worker in a step."},
        "speedup": {
            "heading": "Scaled speedup",
            "meaning": "n · T₁ / Tₙ, because n workers train on n times as many samples. " + RATIO,
        },
        "efficiency": {"meaning": "T₁ / Tₙ; the ideal is 100 %."},
    },
}
"""by kind of scaling and by key: the fields of a column that differ from `SCALING`"""
SCALING_WORDS = {
    "strong": "n workers share the same work: an epoch with the same total batch.",
    "weak": "Each of n workers has the same work: the same batch size and number of samples. So an epoch of n workers "
    "has n times as many samples.",
}

OVERLAP = (
    STRATEGY,
    WORKERS,
    ResultColumn("step", "Step", short="step", unit="s").means("t, with communication. " + MEDIAN),
    ResultColumn("nothing", "Step without communication", short="without\ncomm.", unit="s").means(
        "t₀: the same step, but the gradients are not exchanged."
    ),
    ResultColumn("alone", "Communication alone", short="comm.\nalone", unit="s").means(
        "t_c: all-reduce of the same gradient buckets, without computation."
    ),
    ResultColumn("exposed", "Exposed communication", short="exposed", unit="s").means("t − t₀."),
    ResultColumn("hidden", "Hidden communication", short="hidden", unit="s").means("t_c − exposed, at least 0."),
    ResultColumn("overlap", "Overlap", short="overlap", spread=True, unit="share").means(
        "1 − exposed / t_c. Negative if communication costs a step more time than it takes alone."
    ),
)

LOAD = (
    ResultColumn("workers", "Workers", short="N"),
    ResultColumn("server_predicted", "Server, predicted", short="server\npredicted", unit="B").means(
        "2 N M: a parameter server receives a gradient from each of N workers and sends the weights to each, M "
        "bytes every time. O(M N)."
    ),
    ResultColumn("server_ledger", "Server, counted", short="server\ncounted", unit="B").means(
        "Algorithmic bytes that the server sends and receives in a step, from its ledger."
    ),
    ResultColumn("server_wire", "Server, on the wire", unit="B").means(
        "Predicted: the counted bytes with TCP and Ethernet headers and acknowledgements."
    ),
    ResultColumn("server_measured", "Server, measured", short="server\nmeasured", unit="B").means(
        "From the kernel's counters, with headers. Only on emulated hosts, where each node has its own network "
        "interface."
    ),
    ResultColumn("ring_predicted", "Ring, predicted", short="ring\npredicted", unit="B").means(
        "4 M (N − 1) / N: in a ring all-reduce, each of N workers sends 2 M (N − 1) / N and receives as much. O(M)."
    ),
    ResultColumn("ring_ledger", "Ring, counted", short="ring\ncounted", unit="B").means(
        "The busiest worker, from its ledger."
    ),
    ResultColumn("ring_wire", "Ring, on the wire", unit="B").means("Predicted, as for the server."),
    ResultColumn("ring_measured", "Ring, measured", short="ring\nmeasured", unit="B").means(
        "The busiest worker, from the kernel's counters."
    ),
    ResultColumn("server_step", "Step with the server", unit="s").means("Mean over the run."),
    ResultColumn("ring_step", "Step with the ring", unit="s").means("Mean over the run."),
)

ACCURACY = (
    STRATEGY,
    WORKERS,
    ResultColumn("seeds", "Seeds", short="seeds"),
    ResultColumn("accuracy", "Test accuracy", short="accuracy", spread=True, unit="share").means(
        "At the last evaluation. Mean over seeds with its 95 % interval, t(0.975; n − 1) · s / √n."
    ),
    ResultColumn("difference", "Difference to single", short="difference", spread=True, unit="share").means(
        "Difference of the means, with its 90 % interval (Welch 1947)."
    ),
    ResultColumn("margin", "Margin", unit="share").means("δ: the smallest difference that matters."),
    ResultColumn("p", "p", short="p").means(
        "The larger p-value of two one-sided t-tests, t = (d ± δ) / √(s₁² / n₁ + s₂² / n₂). They test the "
        "hypothesis that the means differ by δ or more (Schuirmann 1987)."
    ),
    ResultColumn("equivalent", "Equivalent", short="equivalent").means(f"p < {LEVEL:g}."),
)


def scaling(
    kind: str,
    runs: Sequence[Specification],
    costs: Sequence[Sequence[RunCost]],
    alone: Sequence[Sequence[float]],
    samples: Callable[[Specification], int],
) -> Found:
    """One row per run; the first is ``single``. ``costs`` has the repeats of each run, ``alone`` the t₀ of each.

    ``samples``: the number of training samples of a run.
    """
    rows: list[Row] = []
    kinds = ["compute", "exposed_communication", "hidden_communication", "waiting", "compression"]
    kinds += ["acting"] if any(cost.of_workers("acting") for own in costs for cost in own) else []
    for run, own, without in zip(runs, costs, alone, strict=True):
        n, steps = run.size, run.steps_per_epoch(samples(run))
        ratios = _time_ratio(costs[0], own)
        time = Spread.of([cost.seconds for cost in own])
        parts = {kind: [cost.of_workers(kind) for cost in own] for kind in kinds}
        standing = zip(parts["exposed_communication"], parts["waiting"], strict=True)
        rates = [rate for cost in own if (rate := cost.bandwidth)]
        rows.append(
            {
                "strategy": str(run.strategy),
                "workers": n,
                "base_batch": runs[0].samples_per_step,
                "batch": run.samples_per_step,
                "samples": samples(run),
                "time": time,
                "speedup": ratios if kind == "strong" else ratios * n,
                "efficiency": ratios / n if kind == "strong" else ratios,
                "rate": samples(run) / time,
                **{part.removesuffix("_communication"): Spread.of(seconds) for part, seconds in parts.items()},
                "communication": Spread.of([exposed + waiting for exposed, waiting in standing]),
                "step": time / steps,
                "alone": Spread.of(without),
                "exposed_step": Spread.of([cost.seconds / steps - t for cost, t in zip(own, without, strict=True)]),
                "bytes": median(cost.bytes_sent for cost in own),
                "bandwidth": median(rates) if rates else None,
            }
        )
    changes = SCALING_CHANGES[kind]
    columns = [replace(column, **changes.get(column.key, {})) for column in SCALING]
    columns = [column for column in columns if column.key != "acting" or "acting" in kinds]
    if len(costs[0]) == 1:
        columns = list(map(_without_repeats, columns))
    table = ResultTable(
        key=kind,
        title=f"{kind.capitalize()} scaling",
        words=f"{SCALING_WORDS[kind]} T₁ is the time of single, on the same cluster with the same number of threads.",
        columns=columns,
        rows=rows,
    )
    largest = {row["strategy"]: row for row in rows[1:]}  # for each strategy, the run with most workers
    return table, [_finding(kind, row) for row in largest.values()]


def _without_repeats(column: ResultColumn) -> ResultColumn:
    """The column for runs that were timed only once, as in a simulation."""
    return column.means(column.meaning.removesuffix(MEDIAN).removesuffix(RATIO).rstrip())


def _time_ratio(alone: Sequence[RunCost], together: Sequence[RunCost]) -> Spread:
    """T₁ / Tₙ of the times that the table shows. Its spread compares the runs of each repeat with each other."""
    value = median(cost.seconds for cost in alone) / median(cost.seconds for cost in together)
    paired = Spread.of([one.seconds / many.seconds for one, many in zip(alone, together, strict=True)])
    return Spread(value, min(value, paired.low), max(value, paired.high), paired.n)


def _finding(kind: str, row: Row) -> str:
    """A row of `scaling` in words."""
    who, workers = f"{row['strategy']} on {row['workers']} workers", row["workers"]
    efficiency = percent(number(row["efficiency"]))
    share = percent(number(row["communication"]) / number(row["time"]))
    if kind == "strong":
        result = f"with a total batch of {row['base_batch']:,}: {who} has a speedup of {number(row['speedup']):.2f}×"
    else:
        longer = 1 / number(row["efficiency"])
        result = (
            f"with a batch of {row['base_batch']:,} per worker: {who} trains on {workers} times the samples of one "
            f"worker in {longer:.2f} times the time"
        )
    return f"{kind.capitalize()} scaling {result} (efficiency {efficiency}). Communication takes {share} of the time."


def joined(found: Sequence[Found]) -> Found:
    """One table from those of `scaling` for each batch size."""
    first, _ = found[0]
    if len(found) == 1:
        return found[0]
    rows = [row for table, _ in found for row in table.rows]
    sentences = [sentence for _, own in found for sentence in own]
    return replace(first, rows=rows, words=f"{first.words} Each batch size has its own T₁."), sentences


def overlap(runs: Sequence[Specification], measured: Sequence[Overlap], simulated: bool) -> Found:
    """One row for each number of workers."""
    rows: list[Row] = []
    for run, times in zip(runs, measured, strict=True):
        alone, exposed = Spread.of(times.communication), times.exposed
        hidden = alone.value - max(0.0, exposed.value)
        rows.append(
            {
                "strategy": str(run.strategy),
                "workers": run.size,
                "step": Spread.of(times.step),
                "nothing": Spread.of(times.computing),
                "alone": alone,
                "exposed": exposed,
                "hidden": hidden if hidden > 0.001 * alone.value else 0.0,
                "overlap": times.overlap,
            }
        )
    how = " Simulated, with communication or computation that takes no time." if simulated else ""
    words = (
        "Steps of all-reduce, as in strong scaling, but always with PyTorch's kernels and DistributedDataParallel over "
        f"a network or sockets. The native kernels and shared memory hide nothing.{how}"
    )
    table = ResultTable(
        key="overlap", title="Communication during the backward pass", words=words, columns=OVERLAP, rows=rows
    )
    shares = [f"{percent(number(row['overlap']))} on {row['workers']} workers" for row in rows]
    return table, [f"Share of all-reduce's communication that the backward pass hides: {', '.join(shares)}."]


def load(pairs: Sequence[tuple[int, RunCost, RunCost]], model: tuple[int, int], steps: int) -> Found:
    """For each number of workers, the costs with a ring and with a server.

    ``model``: bytes of the parameters and of the buffers. ``steps``: steps in a run.
    """
    parameters, buffers = model
    rows: list[Row] = [
        {
            "workers": workers,
            "server_predicted": 2 * workers * (parameters + buffers),
            "server_ledger": server.load("server", steps),
            "server_wire": server.load("server", steps, "wire"),
            "server_measured": server.load("server", steps, "measured"),
            "ring_predicted": 4 * parameters * (workers - 1) / workers,
            "ring_ledger": ring.load("worker", steps),
            "ring_wire": ring.load("worker", steps, "wire"),
            "ring_measured": ring.load("worker", steps, "measured"),
            "server_step": server.seconds / steps,
            "ring_step": ring.seconds / steps,
        }
        for workers, ring, server in pairs
    ]
    words = f"Bytes through the busiest node in a step. M = {parameters:,} bytes of parameters (float32)"
    words += f" and {buffers:,} bytes of buffers, which only the server handles." if buffers else "."
    table = ResultTable(
        key="load", title="Bytes per node: parameter server and ring", words=words, columns=LOAD, rows=rows
    )
    ratio = number(rows[-1]["server_ledger"]) / number(rows[-1]["ring_ledger"])
    return table, [
        f"With {rows[-1]['workers']} workers, the parameter server handles {ratio:.1f} times as many bytes as a node "
        "in the ring."
    ]


def accuracy(accuracies: Mapping[str, Sequence[float]], workers: int, margin: float, epochs: int) -> Found:
    """Test each strategy for equivalence with the first one, ``single``. ``accuracies`` has one value per seed."""
    (baseline, reference), *others = accuracies.items()
    rows: list[Row] = [_arm(baseline, 1, reference)]
    sentences = []
    for name, values in others:
        test = equivalence(reference, values, margin)
        tested: Row = {
            "difference": Spread(test.difference, test.low, test.high, min(len(reference), len(values))),
            "margin": margin,
            "p": test.p,
            "equivalent": "yes" if test.equivalent else "not shown",
        }
        rows.append({**_arm(name, workers, values), **tested})
        verdict = "is equivalent to" if test.equivalent else "is not shown to be equivalent to"
        difference, low, high = (percent(share, 2, "+") for share in (test.difference, test.low, test.high))
        sentences.append(
            f"{name} on {workers} workers {verdict} single within {percent(margin, 1)} of accuracy: difference "
            f"{difference}, 90 % interval {low} to {high}, p = {test.p:.2g}."
        )
    words = f"After {epochs} epochs with the same total batch. All strategies have the same seeds, but the test treats "
    words += "them as independent. Equivalent: the 90 % interval of the difference lies within the margin."
    table = ResultTable(
        key="accuracy", title="Accuracy of one worker and of many", words=words, columns=ACCURACY, rows=rows
    )
    return table, sentences


def _arm(name: str, workers: int, values: Sequence[float]) -> Row:
    return {"strategy": name, "workers": workers, "seeds": len(values), "accuracy": Spread.of_mean(values)}
