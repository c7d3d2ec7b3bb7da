"""Clients of federated learning: how accurate the model is at each of them, and what became of their replies."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from manyhands.report import numbers
from manyhands.report.charts.axes import Axis, thinned
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import BLUE, GREY, RED, BarSegment, Bin, Line, Point, bars, histogram, lines
from manyhands.report.charts.learning import ACCURACY, GAIN, LOSS, ROUND, curves, worst
from manyhands.report.charts.per_worker import MOST_LINES, per_worker
from manyhands.report.document import Figure
from manyhands.report.results.clients import (
    FAIRNESS,
    GAIN_WORDS,
    REPLIES,
    SKIPPED,
    accuracies,
    by_chance,
    counted,
    fairness,
    has_tenths,
    in_words,
    mean_of,
    own_accuracies,
    own_names,
    telling,
)
from manyhands.report.results.series import Series
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import best_decile, spread, worst_decile
from manyhands.utils.config.json_files import Json

MOST_DOTS = 500
BINS = 20  # of accuracies
MOST_BARS = 60  # of rounds
COLOURS = dict(zip(REPLIES, (BLUE, RED, GREY), strict=True))


@or_note("Accuracy of the clients")
def client_figures(series: Sequence[Series]) -> list[Figure]:
    """How even the series are at their clients, and what local training gains; nothing without clients."""
    known = {one: found for one in series if (found := fairness(one)) is not None}
    if not known:
        return []
    tenths = has_tenths(run for one in known for run in one.runs)
    low, high = _ends(tenths)
    segments = [
        BarSegment(
            name=one.label,
            start=found.worst.mean,
            value=found.best.mean,
            colour=one.colour,
            text=f"{numbers.percent(found.worst.mean, 1)} to {numbers.percent(found.best.mean, 1)}",
            marks={"mean over the clients": found.mean.mean}
            | ({"worst if all were alike": found.by_chance.mean} if found.by_chance else {}),
        )
        for one, found in known.items()
        if found.worst and found.best
    ]
    if not segments:  # the clients have too few test samples
        return curves(series, GAIN, ROUND)
    quantities = ("mean", "worst", "by_chance", "best", "spread", "personal", "gain")
    chart = replace(
        bars(segments, ACCURACY),
        header=("Series", "Clients", "Mean", low, "Worst if all were alike", high, "Spread", "Own weights", "Gain"),
        rows=[
            [one.label, f"{found.clients:,}", *(numbers.percent(getattr(found, name)) for name in quantities)]
            for one, found in known.items()
        ],
    )
    return [
        Figure(
            key="fairness",
            title=f"Accuracy of the clients, from the {'worst tenth' if tenths else 'worst'} to the best",
            caption=f"{FAIRNESS} {GAIN_WORDS}",
            chart=chart,
        ),
        *curves([one for one, found in known.items() if found.worst], worst(list(known)), ROUND),
        *curves(series, GAIN, ROUND),
    ]


def _ends(tenths: bool) -> tuple[str, str]:
    return ("Worst 10 %", "Best 10 %") if tenths else ("Worst client", "Best client")


@or_note("Results of each client")
def client_run_figures(run: RunView, key: str) -> list[Figure]:
    """Accuracy and loss at the clients by round, their distribution, and accuracy by size; nothing without clients."""
    if not accuracies(run):
        return []
    return [
        _by_round(run, f"{key}_clients_accuracy", ACCURACY, "accuracy"),
        _by_round(run, f"{key}_clients_loss", LOSS, "loss"),
        _distribution(run, f"{key}_fairness"),
        *_by_size(run, f"{key}_sizes"),
    ]


def _by_round(run: RunView, key: str, y: Axis, field: str) -> Figure:
    chart, caption = per_worker(run.clients, field, y, ROUND, each="client", names=own_names(run))
    end, names = run.at_clients, dict(enumerate(own_names(run)))
    if len(end[field]) <= MOST_LINES:
        trained, tested = _sizes(run)
        chart = replace(
            chart,
            header=("Client", "Training samples", "Test samples", "Accuracy at the end", "Loss at the end"),
            rows=[
                [
                    names.get(rank, str(rank)),
                    numbers.exact(trained.get(rank)),
                    numbers.exact(tested.get(rank)),
                    numbers.percent(accuracy, 1),
                    numbers.plain(loss),
                ]
                for rank, (accuracy, loss) in enumerate(zip(end["accuracy"], end["loss"], strict=True))
            ],
        )
    caption += " Each client tests the run’s model on its own test samples."
    return Figure(key=key, title=f"{y.title} of each client", caption=caption, chart=chart)


def _distribution(run: RunView, key: str) -> Figure:
    values, own = accuracies(run), own_accuracies(run)
    counts = Counter(min(BINS - 1, int(value * BINS)) for value in values)
    bins = [
        Bin(place / BINS, (place + 1) / BINS, count, f"{100 * place // BINS} to {100 * (place + 1) // BINS} %")
        for place, count in sorted(counts.items())
    ]
    low, high = _ends(has_tenths([run]))
    measures = {"Mean over the clients": mean_of, low: worst_decile, high: best_decile, "Spread": spread}
    table: list[list[str]] = [
        [name, numbers.percent(of(values)), numbers.percent(of(own))] for name, of in measures.items()
    ]
    table.insert(2, ["Worst if all were alike", numbers.percent(by_chance(run)), numbers.NONE])
    if not telling(run):
        del table[1:]
    least, most = (numbers.percent(of(telling(run)), 1) for of in (worst_decile, best_decile))
    chart = replace(
        histogram(bins, Axis(title="accuracy", unit="share"), Axis(title="clients")),
        alt=f"Histogram of the final accuracy of {len(values):,} clients. {low}: {least}, {high.lower()}: {most}.",
        header=("", "The run’s model", "Own weights of the clients that trained last"),
        rows=[*table, ["Clients", f"{len(values):,}", f"{len(own):,}"]],
    )
    caption = (
        f"{numbers.count(len(values), 'client')} at the end; mean {numbers.percent(mean_of(values), 1)}. {FAIRNESS}"
    )
    return Figure(key=key, title="Clients by accuracy", caption=caption, chart=chart)


def _by_size(run: RunView, key: str) -> list[Figure]:
    """Nothing if all clients have the same number of training samples, or if these numbers are unknown."""
    trained, tested = _sizes(run)
    known = [
        (trained[rank], rank, y)
        for rank, y in enumerate(run.at_clients["accuracy"])
        if y is not None and rank in trained
    ]
    sizes = [size for size, _, _ in known]
    if not known or max(sizes) - min(sizes) < 2:
        return []
    drawn = thinned(sorted(known), MOST_DOTS)
    caption = "Final accuracy of the run’s model for each client, by the number of its training samples."
    if len(drawn) < len(known):
        caption += f" The chart shows {len(drawn):,} of {len(known):,} clients."
    samples = Axis(
        title="training samples", scale="log" if min(sizes) > 0 and max(sizes) > 20 * min(sizes) else "linear"
    )
    dots = [Line(name=str(rank), points=[Point(size, y)], joined=False) for size, rank, y in drawn]
    chart = replace(
        lines(dots, samples, ACCURACY, each="client"),
        alt=f"Accuracy of {len(drawn):,} clients by their training samples, {min(sizes):,} to {max(sizes):,}.",
        header=("Client", "Training samples", "Test samples", "Accuracy"),
        rows=[
            [str(rank), numbers.exact(size), numbers.exact(tested.get(rank)), numbers.percent(y, 1)]
            for size, rank, y in drawn
        ],
    )
    return [Figure(key=key, title="Size and accuracy", caption=caption, chart=chart)]


def _sizes(run: RunView) -> tuple[dict[int, int], dict[int, int]]:
    """Training and test samples by client, as far as they are known."""
    trained = {node["rank"]: node["samples"] for node in run.nodes if isinstance(node.get("samples"), int)}
    return trained, dict(enumerate((run.partition or {}).get("test_samples") or []))


# ---- replies


@or_note("Replies")
def reply_figures(run: RunView, key: str) -> list[Figure]:
    """Replies by round; nothing if all of them counted, or if there is no server that counts them."""
    rows = _by_rounds(run.history)
    said = in_words(run.history[-1:]) if rows else ""
    if not said:
        return []
    drawn = []
    for row in rows:
        rounds = row["to"] - row["from"]
        row["name"] = f"{row['from'] + 1:,}" + (f"–{row['to']:,}" if rounds > 1 else "")
        for name, word in REPLIES.items():
            solid = 1 - 0.65 * row[SKIPPED] / rounds
            drawn.append(
                Bin(row["from"] + 0.5, row["to"] + 0.5, row[name] / rounds, row["name"], word, COLOURS[name], solid)
            )
    caption = (
        f"Total: {said}. Late clients had not replied at the deadline, or when enough others had. Pale: the round was "
        "skipped because too few clients replied."
    )
    chart = replace(
        histogram([one for one in drawn if one.size], ROUND, Axis(title="replies per round")),
        alt=f"Stacked bars of the replies by round: {said}.",
        header=("Rounds", "In time", "Late", "Dropped out", "Rounds skipped"),
        rows=[[row["name"], *(f"{row[name]:,}" for name in (*REPLIES, SKIPPED))] for row in rows],
    )
    return [Figure(key=f"{key}_replies", title="Replies of the clients", caption=caption, chart=chart)]


def _by_rounds(history: Sequence[Json]) -> list[Json]:
    """What was counted between some rows of the history: rounds ``from`` to ``to`` - 1."""
    known = [row for row in history if row["round"] is not None and (row["round"] == 0 or counted(row))]
    spans = []
    for before, after in pairwise([*known[:1], *thinned(known[1:], MOST_BARS)]):
        earlier, later = counted(before), counted(after)
        if before["round"] < after["round"]:  # else the file is damaged
            change = {name: value - earlier.get(name, 0) for name, value in later.items()}
            spans.append({"from": int(before["round"]), "to": int(after["round"]), **change})
    return spans
