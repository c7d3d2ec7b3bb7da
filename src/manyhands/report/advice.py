"""An advice in the terminal and on a page, from its ``advice.json``."""

import json
import re
from dataclasses import replace
from itertools import groupby, pairwise
from math import sqrt
from pathlib import Path

from manyhands.report import numbers
from manyhands.report.charts.figure import Figure, Line, Point, layer, lines
from manyhands.report.charts.learning import TIME
from manyhands.report.charts.networks import BANDWIDTH
from manyhands.report.prediction import estimate_sheet
from manyhands.report.series import INK, styles
from manyhands.report.sheets import Sheet, from_table
from manyhands.report.tables import Table, for_terminal
from manyhands.report.target import goal
from manyhands.runs.commands import quoted
from manyhands.runs.migrations import migrated
from manyhands.utils.config.json_files import Json, check_type, read_json
from manyhands.utils.config.units import bytes_per_second, format_rate
from manyhands.utils.errors import UserError
from manyhands.utils.measures import Measure
from manyhands.utils.system import terminal

ADVICE = "advice.json"
_HARMLESS_CALL = re.compile(
    r'run = manyhands\.distribute\(model, optimizer, strategy="(?!.*\.py)[\w:=,.-]+", epochs=\d+, '
    r"steps_per_epoch=len\(loader\)\)"
)


def is_advice(folder: Path) -> bool:
    """Whether a folder holds a recommendation or a quick estimate."""
    return (folder / ADVICE).is_file()


def read_advice(folder: Path) -> Json:
    """Raises UserError if ``advice.json`` is damaged or of a newer format."""
    file = folder / ADVICE
    content = migrated("advice", read_json(file), file)
    try:
        json.dumps([figure.chart.spec for figure in advice_sheet(content).figures], allow_nan=False)
        if "budget" in content:
            check_type(int, content["epochs"])
            check_type(bool, content["budget"]["hurried"])
            check_type(list[str], [content["status"], content["sentence"], *content["details"], *content["notes"]])
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, AssertionError):
        raise UserError(f"{file} is damaged: run manyhands advise again") from None
    return content


def advice_text(content: Json) -> str:
    """For the terminal: the finalists and the notes, and last the recommendation with the lines that apply it."""
    parts = []
    if content["recommendation"]:
        table, console = _trained(content, [row for row in content["options"] if row["seeds"]]), terminal.console()
        header = [heading.lower().replace(" ", "\n", 1) for heading in table.header]
        drawn = console.render_lines(for_terminal(header, table.rows, gap=0), console.options.update_width(80))
        parts.append(["".join(piece.text for piece in line).rstrip() for line in drawn])
    parts.append([terminal.wrapped(note) for note in content["notes"]])
    parts.append([terminal.wrapped(sentence) for sentence in (content["sentence"], *content["details"])])
    parts.append([f"{terminal.wrapped(words)}\n  {terminal.printable(line)}" for words, line in _lines(content, True)])
    return "\n\n".join("\n".join(part) for part in parts if part)


def advice_sheet(content: Json, name: str = "", *, trusted: bool = False) -> Sheet:
    """``trusted``: whether this program has made the content. Otherwise, no line is shown that runs code from files."""
    if "budget" not in content:
        return estimate_sheet(content, name)
    network, budget, profile = content["network"], content["budget"], content["profile"]
    title, _, reason = content["sentence"].partition(": ")
    tables = [_choices(content["by_bandwidth"])] if content["by_bandwidth"] else []
    tables += [_trained(content, content["options"])] if content["options"] else []
    shown = _lines(content, trusted)
    notes = list(content["notes"])
    if len(shown) < len(_lines(content, True)):
        notes.append(f"The commands run code from a file, so only {ADVICE} has them.")
    return Sheet(
        name=name,
        title=title.rstrip("."),
        kind=f"Advice for {content['task']}",
        sentences=list(filter(None, [reason[:1].upper() + reason[1:], *content["details"]])),
        problems=[],
        tables=list(map(from_table, [*tables, _predicted(content)])),
        sections={"by_bandwidth": [_figure(content)]} if content["by_bandwidth"] else {},
        lines=shown,
        facts=[
            ("task", str(content["task"])),
            ("network", f"{network['bandwidth']}, {network['latency']}"),
            ("profile", f"{profile['name']} ({profile['digest']})"),
            ("budget", f"{numbers.duration(budget['spent'])} of {numbers.duration(float(budget['seconds']))}"),
        ],
        notes=notes,
    )


def _lines(content: Json, trusted: bool) -> list[tuple[str, str]]:
    """The commands and the call, each after what it is for."""
    if not (chosen := content["recommendation"]):
        return []
    simulated, real, call = chosen["command"], chosen["real_command"], chosen["distribute"] or ""
    if not trusted:
        simulated, real = (quoted({"command": command}) for command in (simulated, real))
        call = call if _HARMLESS_CALL.fullmatch(call) else ""
    found = [
        ("Simulate it:", simulated),
        ("Train it for real:" if chosen["workers"] == 1 else "Train it for real, here or under torchrun:", real),
        (_for_own_loop(chosen), call),
    ]
    return [(words, line) for words, line in found if line]


def _for_own_loop(chosen: Json) -> str:
    """A scheduler may ignore the optimizer's rate, so its users get a factor."""
    length = f" for {numbers.count(chosen['epochs'], 'epoch')}" if "epochs" in chosen else ""
    rates = f"the learning rate {chosen['lr']:g}"
    if factor := chosen.get("lr_factor"):
        rates = "your learning rates" if factor == 1 else f"all your learning rates times {factor:g}"
    return f"Or in your own loop{length}, with batches of {chosen['batch_size']:,} and {rates}:"


def _goal(content: Json) -> str:
    return goal(content["target"], Measure.from_json(content["metric"]))


def _setting(row: Json) -> list[str]:
    return [str(row["label"]), f"{row['workers']:,}", f"{row['batch_size']:,}"]


def _name(row: Json) -> str:
    return f"{row['label']}{'' if row['workers'] == 1 else ' ×' + str(row['workers'])}{'' if row['finalist'] else ' *'}"


def _trained(content: Json, options: list[Json]) -> Table:
    def cells(row: Json) -> list[str]:
        seeds, reached = len(row["seeds"]), sum(seconds is not None for seconds in row["seeds"])
        return [
            *_setting(row),
            f"{row['lr']:g}",
            numbers.duration(row["seconds"]) if row["seconds"] else row["error"] or "dropped",
            numbers.times(row["speedup"] and row["speedup"]["value"]),
            str(seeds) if reached == seeds else f"{reached} of {seeds}",
        ]

    target = _goal(content)
    return Table(
        key="trained",
        title="What was trained",
        words="Times are simulated means over the fresh seeds. Rows without such seeds have the time of their tuning, "
        "which flatters them. A speedup compares the same seeds. The number after a strategy is its period.",
        header=[
            "Strategy",
            "Workers",
            "Batch",
            "Learning rate",
            f"Time to {target}",
            f"Speedup to {target}",
            "Fresh seeds",
        ],
        rows=list(map(cells, options)),
    )


def _predicted(content: Json) -> Table:
    return Table(
        key="predicted",
        title="What was predicted",
        words="These times do not include that more workers and longer periods often need more epochs.",
        header=["Strategy", "Workers", "Batch", "Epoch time", "Speedup per epoch"],
        rows=[
            [*_setting(row), numbers.duration(row["epoch_seconds"]), numbers.times(row["speedup"])]
            for row in content["predictions"]
        ],
    )


def _spans(found: Json) -> list[tuple[int, float, float]]:
    """Each choice, with the least and the greatest bandwidth at which it is made."""
    groups = groupby(zip(found["choices"], found["bandwidths"], strict=True), key=lambda pair: pair[0])
    return [(choice, own[0][1], own[-1][1]) for choice, own in ((choice, list(own)) for choice, own in groups)]


def _choices(by_bandwidth: Json) -> Table:
    words = ""
    if not all(row["finalist"] for row in by_bandwidth["settings"]):
        words = "* marks an estimate for a setting that was no finalist. Ask again for that network."
    return Table(
        key="by_bandwidth",
        title="The winner by bandwidth",
        words=words,
        header=["Winner", "From", "To"],
        rows=[
            [_name(by_bandwidth["settings"][choice]), format_rate(low / 8), format_rate(high / 8)]
            for choice, low, high in _spans(by_bandwidth)
        ],
    )


def _figure(content: Json) -> Figure:
    """The times by bandwidth, on the colour of the winner. Times far above the slowest winner's are cut off."""
    found, network = content["by_bandwidth"], content["network"]
    rows, bandwidths = found["settings"], found["bandwidths"]
    top = 5 * max(rows[choice]["seconds"][place] for place, choice in enumerate(found["choices"]))
    drawn = [
        Line(
            name=_name(row),
            points=[Point(at, time) for at, time in zip(bandwidths, row["seconds"], strict=True) if time <= top],
            colour=colour,
            dash=dash,
        )
        for row, (colour, dash) in zip(rows, styles([row["name"] for row in rows]), strict=True)
    ]
    chart = lines(drawn, replace(BANDWIDTH, scale="log"), replace(TIME, scale="log"))
    spans = _spans(found)
    ends = [spans[0][1], *(sqrt(left[2] * right[1]) for left, right in pairwise(spans)), spans[-1][2]]
    bands = [
        {"x": start, "end": end, "y": 1, "colour": drawn[choice].colour}
        for (choice, _, _), (start, end) in zip(spans, pairwise(ends), strict=True)
    ]
    yours = [{"x": 8 * bytes_per_second(network["bandwidth"]), "y": 1, "colour": INK}]
    upright = {"y": {"value": 0}, "y2": {"value": "height"}}
    behind = [
        layer("rect", upright | {"x2": {"field": "end"}}, data="bands", opacity=0.18),
        layer("rule", upright, data="yours", strokeDash=[2, 3]),
    ]
    datasets = chart.spec["datasets"] | {"bands": bands, "yours": yours}
    return Figure(
        key="winner_by_bandwidth",
        title=f"Simulated time to {_goal(content)}",
        caption="The background has the colour of the winner. A lead of 10 to 20\u00a0% counts as a tie, and does not "
        "change it. The dotted line is your network; the latency is the same everywhere.",
        chart=replace(chart, spec=chart.spec | {"layer": [*behind, *chart.spec["layer"]], "datasets": datasets}),
        broad=True,
    )
