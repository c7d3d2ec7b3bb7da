"""The builders of the sheets of predictions and of quick estimates, from their JSON files."""

from collections.abc import Callable, Sequence
from pathlib import Path

from manyhands.report import numbers
from manyhands.report.builders.sheets import read_checked, sheet
from manyhands.report.charts.bench import prediction_figures
from manyhands.report.document import Block, Figures, Priority, RowMarks, Section, Table, TableColumn, each_as
from manyhands.report.numbers import number
from manyhands.report.results.series import prefixes
from manyhands.report.results.target import aim
from manyhands.utils.config.json_files import Json
from manyhands.utils.grouping import group_by
from manyhands.utils.measures import ACCURACY, Measure

PREDICTION = "prediction.json"
WITH_BUDGET = "For a recommendation, add --budget 10min: advise then measures your model and trains the candidates."

Writer = Callable[[Json], str]
PREDICTED: dict[str, tuple[str, Writer]] = {
    "Workers": ("work-\ners", lambda row: f"{row['workers']:,}"),
    "Step time": ("step\ntime", lambda row: numbers.duration(number(row["step_seconds"]))),
    "Epoch time": ("epoch\ntime", lambda row: numbers.duration(number(row["epoch_seconds"]))),
    "Speedup per epoch": ("speedup\nper\nepoch", lambda row: numbers.times(number(row["speedup"]))),
    "Efficiency": ("effi-\nciency", lambda row: numbers.percent(number(row["efficiency"]), 0)),
    "Time communicating or waiting": ("comm.\ntime", lambda row: numbers.percent(number(row["communication"]), 0)),
    "Sent per step": ("sent/\nstep", lambda row: numbers.size(row["bytes_per_step"])),
}
"""by its heading on the page: the heading in the terminal, and the text of a row"""
ADVISED: dict[str, Writer] = {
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
    "sent/step: the bytes of each worker, without headers.",
)


def panels(content: Json) -> dict[str, list[Json]]:
    """The predictions for each network and batch size."""
    return group_by(content["predictions"], lambda row: f"{row['network']}, {_batch(row)}")


def _batch(row: Json, of_worker: str = "", style: str = "") -> str:
    """The batch as it was given. ``of_worker`` follows that of a worker, and ``style`` formats the number."""
    if total := row.get("total_batch"):
        return f"total batch {total:{style}}"
    return f"batch {row['batch_size']:{style}}{of_worker}"


def refusal(row: Json) -> str:
    """What could not be predicted, and why."""
    return f"not predicted: {row['strategy']} ×{row['workers']}: {row['why']}"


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


def read_prediction(folder: Path) -> Json:
    """Raises UserError if ``prediction.json`` is damaged or of a newer format."""
    return read_checked(folder / PREDICTION, "prediction", prediction_sheet, command="predict")


def prediction_sheet(content: Json) -> Section:
    """What a report shows of predictions: a table and two charts for each network and batch size."""
    profile, groups = "{name} ({digest})".format_map(content["profile"]), list(panels(content).values())
    blocks: list[Block] = [*each_as("point", map(_sentence, groups), Priority.SCREEN)]
    blocks += each_as("problem", map(str, content.get("warnings") or ()))  # the command has printed them
    blocks += each_as("problem", map(refusal, content["not_predicted"]), Priority.SCREEN)
    for place, (rows, prefix) in enumerate(zip(groups, prefixes(list(panels(content))), strict=True)):
        blocks += [_table(f"panel_{place}", rows), Figures(prediction_figures(rows, prefix))]
    spread = "The profile has no spread, so there are no ± intervals."
    if any(content["spreads"].values()):
        spread = "± is half of a 95 % interval, from the spread in the profile."
    notes = [f"Predicted, not measured: {content['task']}, profile {profile}.", spread, *NOTES]
    return sheet(
        title=f"Predictions for {content['task']}",
        kind="Predicted, not measured",
        blocks=blocks,
        facts=[],
        notes=each_as("note", notes, Priority.SCREEN),
    )


def estimate_blocks(content: Json) -> list[Block]:
    """The ranking of a quick estimate, and what it assumes."""
    rows = [
        [row["strategy"] + (" *" if row["optimistic"] else ""), *(text(row) for text in ADVISED.values())]
        for row in content["options"]
    ]
    table = Table(key="estimate", title="Ranking", words=_reference(content), header=["Strategy", *ADVISED], rows=rows)
    refusals = each_as("problem", map(refusal, content["not_predicted"]))
    return [table, *each_as("note", _estimate_notes(content)), *refusals]


def estimate_sheet(content: Json) -> Section:
    """What a report shows of a quick estimate."""
    return sheet(
        title=f"A quick estimate for {content['task']}",
        kind="Predicted, not measured",
        blocks=[*each_as("point", [estimate_sentence(content), WITH_BUDGET]), *estimate_blocks(content)],
        facts=[("task", str(content["task"])), ("profile", str(content["profile"]["name"]))],
    )


def _sentence(rows: Sequence[Json]) -> str:
    best = min(rows, key=lambda row: float(row["epoch_seconds"]["value"]))
    return (
        f"At {numbers.network(best['bandwidth'], best['latency'])} and {_batch(best, style=',')}, "
        f"{best['strategy']} ×{best['workers']:,} has the shortest epoch, "
        f"{numbers.duration(number(best['epoch_seconds']))}, and is {numbers.times(number(best['speedup']))} as fast "
        "per epoch as one worker."
    )


def _table(key: str, rows: Sequence[Json]) -> Table:
    link, network = (rows[0]["bandwidth"], rows[0]["latency"]), rows[0]["network"]
    if network not in (link[0], ",".join(link)):
        network += f" ({', '.join(link)})"
    rough = RowMarks(footnote="~ steps do not repeat exactly: extrapolated.")
    return Table(
        key=key,
        title=f"{network}, {_batch(rows[0], ' per worker')}",
        words="Per epoch and worker, compared with one worker of the same batch size and profile. The batch of a "
        "pipeline or a split layer is that of all its workers.",
        priority=Priority.SCREEN,
        columns=[TableColumn(), *(TableColumn(short=short, keeps_interval=True) for short, _ in PREDICTED.values())],
        marks=[RowMarks() if row["exact"] else rough for row in rows],
        header=["Strategy", *PREDICTED],
        rows=[
            [f"{row['strategy']}{'' if row['exact'] else ' ~'}", *(text(row) for _, text in PREDICTED.values())]
            for row in rows
        ],
    )
