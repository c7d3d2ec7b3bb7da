"""Predictions and quick estimates: the tables in the terminal, the page and the pictures, all from a JSON file."""

import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from manyhands.report import numbers
from manyhands.report.charts.bench import prediction_figures
from manyhands.report.numbers import number
from manyhands.report.series import prefixes
from manyhands.report.sheets import Sheet, from_table
from manyhands.report.tables import Table, for_terminal
from manyhands.report.target import aim
from manyhands.runs.migrations import migrated
from manyhands.utils.config.json_files import Json, read_json
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY, Measure
from manyhands.utils.system import terminal

PREDICTION = "prediction.json"
NAME = 24  # characters of a strategy in a row of the terminal
WITH_BUDGET = "For a recommendation, add --budget 10min: advise then measures your model and trains the candidates."

Cell = Callable[[Json], str]
PREDICTED: dict[str, tuple[str, Cell]] = {
    "Workers": ("work-\ners", lambda row: f"{row['workers']:,}"),
    "Step time": ("step\ntime", lambda row: numbers.duration(number(row["step_seconds"]))),
    "Epoch time": ("epoch\ntime", lambda row: numbers.duration(number(row["epoch_seconds"]))),
    "Speedup per epoch": ("speedup\nper\nepoch", lambda row: numbers.times(number(row["speedup"]))),
    "Efficiency": ("effi-\nciency", lambda row: numbers.percent(number(row["efficiency"]), 0)),
    "Time communicating or waiting": ("comm.\ntime", lambda row: numbers.percent(number(row["communication"]), 0)),
    "Bytes per step": ("bytes/\nstep", lambda row: numbers.size(row["bytes_per_step"])),
}
"""by its heading on the page: the heading in the terminal, and the text of a row"""
ADVISED: dict[str, Cell] = {
    "Workers": lambda row: f"{row['workers']:,}",
    "Batch": lambda row: f"{row['batch_size']:,}",
    "Samples/second": lambda row: f"{row['throughput']['value']:,.0f}",
    "Statistical efficiency": lambda row: numbers.percent(number(row["statistical_efficiency"]), 0),
    "Goodput/second": lambda row: f"{row['goodput']['value']:,.0f}",
    "Time to target": lambda row: numbers.duration(number(row["seconds"])),
}
NOTES = (
    "Speedup per epoch T₁/Tₙ and efficiency T₁/(n·Tₙ): over one worker with the same batch size and profile.",
    "More workers often need more epochs: manyhands advise includes that.",
    "comm. time: (exposed + waiting) / (compute + exposed + waiting + compression), over all workers.",
    "bytes/step: sent by each worker, without headers.",
)


def panels(content: Json) -> dict[str, list[Json]]:
    """The predictions for each network and batch size."""
    groups: dict[str, list[Json]] = {}
    for row in content["predictions"]:
        groups.setdefault(f"{row['network']}, batch {row['batch_size']}", []).append(row)
    return groups


def refusal(row: Json) -> str:
    """What could not be predicted, and why."""
    return f"not predicted: {row['strategy']} ×{row['workers']}: {row['why']}"


# ---- in the terminal


def terminal_prediction(content: Json) -> None:
    """Print a table for each network and batch size, with notes."""
    console, profile = terminal.console(), content["profile"]
    for title, rows in panels(content).items():
        link, network = (rows[0]["bandwidth"], rows[0]["latency"]), rows[0]["network"]
        named = "" if network in (link[0], ",".join(link)) else f" ({', '.join(link)})"
        header = ["strategy", *(short for short, _ in PREDICTED.values())]
        lines = [
            [
                _name(row["strategy"], "" if row["exact"] else " ~"),
                *(text(row).replace(" ±", "\n±") for _, text in PREDICTED.values()),
            ]
            for row in rows
        ]
        _print([_sentence(rows)])
        console.print(for_terminal(header, lines, f"{title.replace(', batch', f'{named}, batch')} per worker", gap=0))
    known = any(content["spreads"].values())
    _print_notes(
        f"Predicted, not measured: {content['task']}, profile {profile['name']} ({profile['digest']}).",
        "± is half of a 95 % interval, from the spread in the profile."
        if known
        else "The profile has no spread, so there are no ± intervals.",
        "" if all(row["exact"] for row in content["predictions"]) else "~ steps do not repeat exactly: extrapolated.",
        *NOTES,
    )
    _print(map(refusal, content["not_predicted"]))


def estimate_sentence(content: Json) -> str:
    """What a quick estimate has found."""

    def named(row: Json) -> str:
        how = "one worker" if row["workers"] == 1 else f"{row['strategy']} on {row['workers']:,} workers"
        return f"{how} with batch {row['batch_size']:,}"

    first = content["options"][0]
    sure = next((row for row in content["options"] if not row["optimistic"]), None)
    claims = [f"{named(sure)} looks fastest"] if sure else []
    if first["optimistic"]:
        claims.append(f"{named(first)} may be {'faster' if sure else 'fastest'}")
    return f"A quick estimate: at {numbers.network(first['bandwidth'], first['latency'])}, {', but '.join(claims)}."


def _estimate_notes(content: Json) -> list[str]:
    profile = content["profile"]["name"]
    notes = [
        f"Times are simulated, not measured, for {'a nominal CPU core' if profile == 'nominal' else profile}.",
        "goodput = throughput · statistical efficiency, N(m₀)/N(m), N(m) = Σ Δ (φ + m)/(φ + m₀), m = workers · batch.",
        "This assumes a learning rate that suits the batch: see lr in advice.json.",
        "* at best: the theory assumes exact mean gradients, and the cost of this strategy’s other steps is unknown.",
        "± is half of a 95 % interval from profile, noise scale and evaluations, not from seeds or the model of time.",
    ]
    if not any(content["spreads"].values()):
        notes.append("The profile has no spread: times are less certain than they look.")
    return notes


def _reference(content: Json) -> str:
    """The results of one worker."""
    reference = content["reference"]
    low, high = reference["noise_scale_low"], reference["noise_scale_high"]
    scale = "too large to measure" if reference["noise_scale"] is None else f"{reference['noise_scale']:,.0f} samples"
    interval = f" ({low:,.0f} to {high:,.0f})" if low is not None and high is not None else ""
    headline, epochs = (
        Measure.from_json(reference.get("metric") or ACCURACY.to_json()),
        f"{reference['epochs']:.2f} epochs",
    )
    target = aim(content["target"], headline)
    reached = f"reached {target} after {epochs}"
    if not reference["reached"]:
        score = numbers.measured(headline, reference.get("score"), 1)
        reached = f"did not reach {target} in {epochs} ({score}): ranked by goodput, times are unknown"
    return f"One worker, batch {reference['batch_size']}, {reached}. Gradient noise scale φ: {scale}{interval}."


def _name(strategy: str, mark: str) -> str:
    """A strategy in a narrow column: its options start a new line if it is long."""
    return (strategy if len(strategy) + len(mark) <= NAME else strategy.replace(":", ":\n ", 1)) + mark


def _print(texts: Iterable[str], style: str = "") -> None:
    for text in texts:
        terminal.console().print(text, style=style, markup=False, highlight=False)


def _print_notes(*notes: str) -> None:
    _print(filter(None, notes), style="dim")


# ---- the page and the pictures


def is_prediction(folder: Path) -> bool:
    """Whether a folder holds predictions."""
    return (folder / PREDICTION).is_file()


def read_prediction(folder: Path) -> Json:
    """Raises UserError if ``prediction.json`` is damaged or of a newer format."""
    file = folder / PREDICTION
    content = migrated("prediction", read_json(file), file)
    try:
        json.dumps([figure.chart.spec for figure in prediction_sheet(content).figures], allow_nan=False)
    except (ValueError, KeyError, TypeError, AttributeError):
        raise UserError(file, " is damaged", advice=": run manyhands predict again") from None
    return content


def prediction_sheet(content: Json, name: str = "") -> Sheet:
    """What a report shows of predictions: a table and two charts for each network and batch size."""
    profile, found = content["profile"], panels(content)
    groups = {f"panel_{place}": group for place, group in enumerate(found.items())}
    named = zip(groups.items(), prefixes(list(found)), strict=True)
    return Sheet(
        name=name,
        title=f"Predictions for {content['task']}",
        kind="Predicted, not measured",
        facts=[("task", str(content["task"])), ("profile", f"{profile['name']} ({profile['digest']})")],
        sentences=list(map(_sentence, found.values())),
        problems=[*map(str, content.get("warnings") or ()), *map(refusal, content["not_predicted"])],
        notes=[*NOTES, "± is half of a 95 % interval, from the spread in the profile."],
        tables=[from_table(_table(key, title, rows)) for key, (title, rows) in groups.items()],
        sections={key: prediction_figures(rows, prefix) for (key, (_, rows)), prefix in named},
    )


def estimate_sheet(content: Json, name: str = "") -> Sheet:
    """What a report shows of a quick estimate."""
    rows = [
        [row["strategy"] + (" *" if row["optimistic"] else ""), *(text(row) for text in ADVISED.values())]
        for row in content["options"]
    ]
    table = Table(key="estimate", title="Ranking", words=_reference(content), header=["Strategy", *ADVISED], rows=rows)
    return Sheet(
        name=name,
        title=f"A quick estimate for {content['task']}",
        kind="Predicted, not measured",
        facts=[("task", str(content["task"])), ("profile", str(content["profile"]["name"]))],
        sentences=[estimate_sentence(content), WITH_BUDGET],
        problems=list(map(refusal, content["not_predicted"])),
        notes=_estimate_notes(content),
        tables=[from_table(table)],
        sections={},
    )


def _sentence(rows: Sequence[Json]) -> str:
    best = min(rows, key=lambda row: float(row["epoch_seconds"]["value"]))
    return (
        f"At {numbers.network(best['bandwidth'], best['latency'])} and batch {best['batch_size']:,}, "
        f"{best['strategy']} ×{best['workers']:,} has the shortest epoch, "
        f"{numbers.duration(number(best['epoch_seconds']))}, and is {numbers.times(number(best['speedup']))} as fast "
        "per epoch as one worker."
    )


def _table(key: str, title: str, rows: Sequence[Json]) -> Table:
    rough = "" if all(row["exact"] for row in rows) else " ~ steps do not repeat exactly: extrapolated."
    return Table(
        key=key,
        title=title,
        words=f"Per epoch and worker, compared with one worker of the same batch size and profile.{rough}",
        header=["Strategy", *PREDICTED],
        rows=[
            [f"{row['strategy']}{'' if row['exact'] else ' ~'}", *(text(row) for _, text in PREDICTED.values())]
            for row in rows
        ],
    )
