"""Predictions and advice: the tables in the terminal, the page and the pictures, all from the JSON file of a folder."""

import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from manyhands.config.json_files import Json, read_json
from manyhands.errors import UserError
from manyhands.measures import Measure
from manyhands.report import numbers
from manyhands.report.charts.bench import prediction_figures
from manyhands.report.numbers import number
from manyhands.report.series import prefixes
from manyhands.report.sheets import Sheet
from manyhands.report.tables import for_terminal
from manyhands.report.target import aim
from manyhands.runs.migrations import migrated
from manyhands.system import terminal

PREDICTION = "prediction.json"
NAME = 24  # characters of a strategy in a row of the terminal
SHOWN = 15  # options of an advice in the terminal

Cell = Callable[[Json], str]
PREDICTED: dict[str, tuple[str, Cell]] = {
    "Workers": ("work-\ners", lambda row: f"{row['workers']:,}"),
    "Step time": ("step\ntime", lambda row: numbers.duration(number(row["step_seconds"]))),
    "Epoch time": ("epoch\ntime", lambda row: numbers.duration(number(row["epoch_seconds"]))),
    "Speedup": ("speedup", lambda row: numbers.times(number(row["speedup"]))),
    "Efficiency": ("effi-\nciency", lambda row: numbers.percent(number(row["efficiency"]), 0)),
    "Time communicating or waiting": ("comm.\ntime", lambda row: numbers.percent(number(row["communication"]), 0)),
    "Bytes per step": ("bytes/\nstep", lambda row: numbers.size(row["bytes_per_step"])),
}
"""by its heading on the page: the heading in the terminal, and the text of a row"""
ADVISED: dict[str, Cell] = {
    "work-\ners": lambda row: f"{row['workers']:,}",
    "batch": lambda row: f"{row['batch_size']:,}",
    "samples/\nsecond": lambda row: f"{row['throughput']['value']:,.0f}",
    "statistical\nefficiency": lambda row: numbers.percent(number(row["statistical_efficiency"]), 0),
    "goodput/\nsecond": lambda row: f"{row['goodput']['value']:,.0f}",
    "time to\ntarget": lambda row: numbers.duration(number(row["seconds"])),
}
NOTES = (
    "Speedup T₁/Tₙ and efficiency T₁/(n·Tₙ): per epoch, over one worker with the same batch size and profile.",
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


def terminal_advice(content: Json) -> None:
    """Print the ranking with the best option first, what it is based on, and how reliable it is."""
    options = content["options"]
    lines = [
        [_name(row["strategy"], " *" if row["optimistic"] else ""), *(text(row) for text in ADVISED.values())]
        for row in options[:SHOWN]
    ]
    terminal.console().print(for_terminal(["strategy", *ADVISED], lines, gap=0))
    sure = next((row for row in options if not row["optimistic"]), None)
    _print([_reference(content)])
    if sure is not None and options[0]["optimistic"]:
        _print([f"Best option without *: {sure['strategy']} ×{sure['workers']}, batch {sure['batch_size']}."])
    _print_notes(
        "Times are simulated, not measured.",
        f"{len(options) - SHOWN} more in advice.json." if len(options) > SHOWN else "",
        "goodput = throughput · statistical efficiency, N(m₀)/N(m), N(m) = Σ Δ (φ + m)/(φ + m₀), m = workers · batch.",
        "This assumes a learning rate that suits the batch: see lr in advice.json.",
        "* at best: the theory assumes exact mean gradients, and the cost of this strategy’s other steps is unknown.",
        "± is half of a 95 % interval from profile, noise scale and evaluations, not from seeds or the model of time.",
        "" if any(content["spreads"].values()) else "The profile has no spread: times are less certain than they look.",
    )
    _print(map(refusal, content["not_predicted"]))


def _reference(content: Json) -> str:
    """The results of one worker."""
    reference = content["reference"]
    low, high = reference["noise_scale_low"], reference["noise_scale_high"]
    scale = "too large to measure" if reference["noise_scale"] is None else f"{reference['noise_scale']:,.0f} samples"
    interval = f" ({low:,.0f} to {high:,.0f})" if low is not None and high is not None else ""
    headline, epochs = Measure.from_json(reference["metric"]), f"{reference['epochs']:.2f} epochs"
    target = aim(content["target"], headline)
    reached = f"reached {target} after {epochs}"
    if not reference["reached"]:
        score = numbers.measured(headline, reference["score"], 1)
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
        raise UserError(f"{file} is damaged: run manyhands predict again") from None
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
        sentences=[_sentence(title, rows) for title, rows in groups.values()],
        problems=[*map(str, content.get("warnings") or ()), *map(refusal, content["not_predicted"])],
        notes=[*NOTES, "± is half of a 95 % interval, from the spread in the profile."],
        tables=[_table(key, title, rows) for key, (title, rows) in groups.items()],
        sections={key: prediction_figures(rows, prefix) for (key, (_, rows)), prefix in named},
    )


def _sentence(title: str, rows: Sequence[Json]) -> str:
    best = min(rows, key=lambda row: float(row["epoch_seconds"]["value"]))
    return (
        f"{title}: {best['strategy']} ×{best['workers']:,} has the shortest epoch, "
        f"{numbers.duration(number(best['epoch_seconds']))}, and is {numbers.times(number(best['speedup']))} as fast "
        "as one worker."
    )


def _table(key: str, title: str, rows: Sequence[Json]) -> Json:
    """In the form of a benchmark's table, with text in the cells."""
    rough = "" if all(row["exact"] for row in rows) else " ~ steps do not repeat exactly: extrapolated."
    return {
        "key": key,
        "title": title,
        "words": f"Per epoch and worker, compared with one worker of the same batch size and profile.{rough}",
        "columns": [{"key": name, "heading": name, "unit": "", "meaning": ""} for name in ("Strategy", *PREDICTED)],
        "rows": [
            {"Strategy": f"{row['strategy']}{'' if row['exact'] else ' ~'}"}
            | {name: text(row) for name, (_, text) in PREDICTED.items()}
            for row in rows
        ],
    }
