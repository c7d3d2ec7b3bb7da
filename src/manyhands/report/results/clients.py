"""Numbers of the clients of federated learning, for tables, charts and sentences: fairness, and replies in time."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from manyhands.report import numbers
from manyhands.report.document import Table
from manyhands.report.results.series import Series, short
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView, final, kept_row
from manyhands.runs.statistics import Estimate, best_decile, spread, worst_decile, worst_decile_by_chance
from manyhands.utils.config.json_files import Json
from manyhands.utils.measures import ACCURACY, LOSS, Measure

TESTED = "Each client is tested on its own test samples."
MOST_COLUMNS = 8  # workers in a table that has a column for each
LEAST = 10
"""test samples per client; with fewer, a single one changes the accuracy of a client by more than 10 points"""
FAIRNESS = (
    f"{TESTED} Worst and best: means over the worst and the best tenth of the clients, or the one such client if "
    "there are fewer than ten. Worst if all were alike: what the worst would have if the model were equally "
    "accurate for all clients. It is below the mean, because each client has few test samples. "
    "Spread: √(Σ (aᵢ − ā)² / n), the standard deviation over the n clients. These figures are missing if clients have "
    f"fewer than {LEAST} test samples on average."
)
GAIN_WORDS = (
    "Personalisation gain: accuracy of the clients’ own weights after their local steps − accuracy of the run’s model, "
    "on the same test samples. It counts only the clients that have trained most recently."
)


@dataclass(frozen=True, kw_only=True)
class Fairness:
    """Accuracies (0 to 1) of a series at its last evaluation, as means over the seeds."""

    clients: int  # that have test samples
    mean: Estimate  # over the clients, without weights
    worst: Estimate | None  # like the next three, None if the clients have too few test samples
    by_chance: Estimate | None
    best: Estimate | None
    spread: Estimate | None
    personal: Estimate | None  # of the clients' own weights
    gain: Estimate | None


def fairness(series: Series) -> Fairness | None:
    """None if a run of the series has no results of its clients."""
    mean = series.estimate(lambda run: mean_of(accuracies(run)))
    if mean is None:
        return None
    return Fairness(
        clients=len(accuracies(series.runs[0])),
        mean=mean,
        worst=series.estimate(lambda run: worst_decile(telling(run))),
        by_chance=series.estimate(by_chance),
        best=series.estimate(lambda run: best_decile(telling(run))),
        spread=series.estimate(lambda run: spread(telling(run))),
        personal=series.estimate(lambda run: final(run, "personal_accuracy")),
        gain=series.estimate(lambda run: final(run, "personalisation_gain")),
    )


def mean_of(values: Sequence[float]) -> float | None:
    """Return the mean over some clients or workers, without weights; None if there are none."""
    return sum(values) / len(values) if values else None


def has_tenths(runs: Iterable[RunView]) -> bool:
    """Whether some run has ten clients. With fewer, the worst tenth is just the worst client."""
    return any(len(accuracies(run)) >= 10 for run in runs)


def accuracies(run: RunView) -> list[float]:
    """The final accuracy at each client that has test samples."""
    return [value for value in run.at_clients.get("accuracy", []) if value is not None]


def measure_of_clients(runs: Sequence[RunView]) -> Measure:
    """Return the task's first metric if the runs have it by client; otherwise the accuracy, or else the loss."""
    headline = runs[0].headline
    if mean_results(runs, headline):
        return headline
    return ACCURACY if accuracies(runs[0]) else LOSS


def mean_results(runs: Sequence[RunView], measure: Measure) -> dict[int, float]:
    """Return the mean of the runs' final results by rank, for each client that all of them have tested."""
    by_run = [_final_results(run, measure) for run in runs]
    return {rank: fmean(values) for rank, values in enumerate(zip(*by_run, strict=False)) if None not in values}


def named_results(series: Series) -> tuple[Measure, dict[str, float]] | None:
    """Return a measure, and its final value at each client by name; None unless clients with names were tested."""
    measure = measure_of_clients(series.runs)
    means = mean_results(series.runs, measure)
    by_name = {name: means[rank] for rank, name in enumerate(own_names(series.runs[0])) if rank in means}
    return (measure, by_name) if by_name else None


def _final_results(run: RunView, measure: Measure) -> list[float | None]:
    """Return the saved model's result at each client, or None where it has none; empty if the run has not kept them."""
    if measure.name in run.client_metrics:
        return list(run.client_metrics[measure.name])
    if measure not in (ACCURACY, LOSS):
        sites = sorted(run.sites["sites"], key=lambda site: site["rank"]) if run.sites else []
        return [site["test"]["metrics"].get(measure.name) if "test" in site else None for site in sites]
    if not (run.history and run.clients):
        return []
    completed = kept_row(run.record, run.history).get("completed")
    row = next((row for row in run.clients if row["completed"] == completed), run.at_clients)
    return list(row[measure.name])


def own_names(run: RunView) -> list[str]:
    """Return the names of a run's sites, or of the datasets of which each client has one; otherwise nothing."""
    partition = run.partition or {}
    names = partition.get("clients")
    has_one_each = isinstance(names, list) and len(names) == len(partition["counts"])
    if not (has_one_each and (run.sites or run.partition_text.partition("+")[0] == "groups")):
        return []
    return [short(str(name)) for name in partition["clients"]]


def client_names(run: RunView) -> list[str]:
    """Return the `own_names` of the clients, or else names such as ``client 3``."""
    clients = len(run.partition["counts"]) if run.partition else run.workers
    return own_names(run) or [f"client {rank}" for rank in range(clients)]


def telling(run: RunView) -> list[float]:
    """The accuracies, if they say more about the clients than about chance; otherwise nothing."""
    samples = tested(run)
    return [] if samples and sum(samples) < LEAST * len(samples) else accuracies(run)


def tested(run: RunView) -> list[int]:
    """The number of test samples of each client that has some; empty if they are unknown."""
    return [samples for samples in (run.partition or {}).get("test_samples") or [] if samples]


def by_chance(run: RunView) -> float | None:
    """What the worst tenth would have if the model were equally accurate for all clients."""
    values, samples = telling(run), tested(run)
    if not values or len(values) != len(samples):
        return None
    right = sum(value * count for value, count in zip(values, samples, strict=True))
    return worst_decile_by_chance(min(1.0, right / sum(samples)), samples)


def own_accuracies(run: RunView) -> list[float]:
    """The final accuracy of clients' own weights, for clients that trained last and have test samples."""
    return [value for value in run.at_clients.get("own_accuracy", []) if value is not None]


def training_set_table(series: Sequence[Series]) -> Table | None:
    """The final accuracy and loss on the training samples of each worker; None if no run has them."""
    rows = []
    for one in series:
        evaluations = one.runs[0].clients or one.runs[0].worker_losses
        if evaluations and one.has_results and 1 < one.workers <= MOST_COLUMNS:
            for name, write in (("accuracy", numbers.percent), ("loss", numbers.plain)):
                if values := evaluations[-1].get(f"train_set_{name}"):
                    rows.append([f"{one.label}: {name}", *map(write, values)])
    if not rows:
        return None
    width = max(map(len, rows))
    return Table(
        key="training_set",
        title="Accuracy and loss of each worker or client",
        words="Each is measured on its own training samples, at the last evaluation of the first seed.",
        header=["Strategy", *(f"Worker {rank}" for rank in range(width - 1))],
        rows=[row + [numbers.NONE] * (width - len(row)) for row in rows],
    )


# ---- replies

REPLIES = {"replies": "in time", "late": "late", "dropped": "dropped out"}
"""what the server counts since the beginning, under ``figures`` in the history, and how the report calls it"""
SKIPPED = "skipped"
"""rounds in which too few clients replied"""


def counted(row: Mapping[str, Any]) -> dict[str, int]:
    """The counts in a row of the history; empty if it has none."""
    figures = row.get("figures")
    names = (*REPLIES, SKIPPED)
    if not isinstance(figures, dict) or figures.keys().isdisjoint(names):
        return {}
    return {name: int(finite(figures.get(name, 0)) or 0) for name in names}


def in_words(rows: Sequence[Json]) -> str:
    """The counts in the last rows of some histories: ``18 replies in time, 8 late; 1 of 6 rounds was skipped``.

    Empty if all replies came in time, or if nobody counted them.
    """
    total = {name: sum(counted(row).get(name, 0) for row in rows) for name in (*REPLIES, SKIPPED)}
    came, skipped, rounds = total["replies"], total[SKIPPED], sum(int(row.get("round") or 0) for row in rows)
    lost = [f"{total[name]:,} {REPLIES[name]}" for name in ("late", "dropped") if total[name]]
    if not (lost or skipped):
        return ""
    said = ", ".join([f"{came:,} {'reply' if came == 1 else 'replies'} in time", *lost])
    if not skipped:
        return said
    unchanged = ", so the model did not change" if skipped == rounds else ""
    were = "was" if skipped == 1 else "were"
    return f"{said}; {skipped:,} of {numbers.count(rounds, 'round')} {were} skipped{unchanged}"
