"""Charts of benchmarks and of predictions: of the tables in ``result.json``, and of ``prediction.json``."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from manyhands.report import numbers
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.figure import ACTIVITIES, BarSegment, Line, Point, bars, lines
from manyhands.report.charts.time import WORKERS
from manyhands.report.colours import INK
from manyhands.report.document import Chart, Figure
from manyhands.report.results.series import strategy_colours, styles
from manyhands.utils.config.json_files import Json

QUARTILES = "Bars: quartiles of the repeats."
SEEDS = "Bars: 95 % interval of the mean over the seeds."
CLOSE = 0.1  # error of a prediction that the charts mark as small
BATCH = Axis(key="batch", title="batch size", scale="steps", write=numbers.exact)
TOTAL = Axis(key="total", title="total batch", scale="steps", write=numbers.exact)
SIZE = Axis(key="bytes", title="size in bytes", unit="KiB", scale="steps", write=numbers.exact)


def bench_figures(tables: Sequence[Json]) -> dict[str, list[Figure]]:
    """The figures of a benchmark by the key of the table that they show; tables without figures are missing."""
    makers = {
        "batch_size": _batch_size,
        "large_batch": _large_batch,
        "communication": _communication,
        "strong": _strong,
        "weak": _weak,
        "overlap": _overlap,
        "load": _load,
        "accuracy": _accuracy,
        "configurations": _agreement,
    }
    made = {table["key"]: makers[table["key"]](table) for table in tables if table["key"] in makers}
    drawn = {
        key: [_with_bars_explained(figure) for figure in figures if figure.chart.rows] for key, figures in made.items()
    }
    return {key: figures for key, figures in drawn.items() if figures}


def _with_bars_explained(figure: Figure) -> Figure:
    """With its remark on error bars, if it has some. A simulation is not repeated, and one seed has no interval."""
    drawn = figure.chart.spec["datasets"].get("lines", [])
    if any(low is not None for line in drawn if line["width"] != 1 for low in line["low"]):
        return replace(figure, caption=" ".join([figure.caption, *figure.remarks]))
    return figure


# ---- from tables to charts


def _metric(table: Json, key: str, log: bool = False) -> Axis:
    """The metric of a column."""
    column = next((one for one in table["columns"] if one["key"] == key), {"heading": key, "unit": ""})
    write = partial(numbers.in_unit, unit=column["unit"])
    return Axis(key=key, title=column["heading"], unit=column["unit"], write=write, scale="log" if log else "linear")


def _lines(
    table: Json,
    x: Axis,
    y: Axis,
    by: str = "",
    ideal: Callable[[float], float] | None = None,
    rows: Sequence[Json] | None = None,
) -> Chart:
    """A line for each value of the column ``by``, and a thin one for the ideal."""
    groups: dict[str, list[Point]] = {}
    for row in table["rows"] if rows is None else rows:
        if numbers.number(row.get(y.key)) is not None:
            groups.setdefault(str(row[by]) if by else "", []).append(_point(float(row[x.key]), row[y.key]))
    looks = zip(groups.items(), styles(list(groups)), strict=True)
    drawn = [Line(name=name, points=points, colour=colour, dash=dash) for (name, points), (colour, dash) in looks]
    places = sorted({point.x for points in groups.values() for point in points})
    if ideal and places:
        drawn.append(Line(name="ideal", points=[Point(place, ideal(place)) for place in places], colour=INK, thin=True))
    return lines(drawn, x, y, each=by.capitalize() or "Series")


def _value(row: Json, key: str) -> float | None:
    """The number in a cell, without its interval."""
    return numbers.mean(numbers.number(row.get(key)))


def _first_value(table: Json, key: str) -> float:
    """The first number in a column that is not zero; zero if there is none."""
    return next((value for row in table["rows"] if (value := _value(row, key))), 0.0)


def _point(x: float, cell: Json | float) -> Point:
    low, high = (cell["low"], cell["high"]) if isinstance(cell, dict) and cell.get("n", 2) > 1 else (None, None)
    return Point(x, numbers.number(cell), low, high)


def _stacked(table: Json, parts: dict[str, str], *, totals: bool = False) -> Chart:
    """A bar for each row, made of the columns in ``parts``. With ``totals``, its sum stands beside it."""
    unit = _metric(table, next(iter(parts))).unit
    drawn = [
        BarSegment(
            name=_label(row) + _batch(table, row),
            value=max(0.0, _value(row, key) or 0.0),
            part=name,
            colour=ACTIVITIES.get(name, ACTIVITIES["compute"]),
            text=numbers.cell_text(row[key], unit),
        )
        for row in table["rows"]
        if all(numbers.number(row.get(key)) is not None for key in parts)
        for key, name in parts.items()
    ]
    time = Axis(title="time", unit=unit, write=partial(numbers.in_unit, unit=unit))
    return bars(drawn, time, each="Configuration", totals=totals)


def _batch(table: Json, row: Json) -> str:
    """The end of a row's name, if the table has several batch sizes."""
    return f" · batch {row.get('base_batch')}" if len({one.get("base_batch") for one in table["rows"]}) > 1 else ""


def _label(row: Json) -> str:
    return str(row["strategy"]) if row["strategy"] == "single" else f"{row['strategy']} ×{row['workers']}"


# ---- one function for each kind of table


def _batch_size(table: Json) -> list[Figure]:
    words = {
        "rate": (
            "images_per_second",
            "Images per second",
            "The batch size b divided by the time t of a step, on one worker.",
        ),
        "epoch": (
            "seconds_per_epoch",
            "Time per epoch",
            "⌈N / b⌉ steps for N samples, times the time of a step, on one worker.",
        ),
        "share": (
            "share_of_peak",
            "Share of peak",
            "Floating-point operations per second, divided by those of a matrix product with the same precision and "
            "number of threads.",
        ),
    }
    return [
        Figure(
            key=key,
            title=title,
            caption=caption,
            remarks=[QUARTILES],
            chart=_lines(table, BATCH, _metric(table, column)),
        )
        for column, (key, title, caption) in words.items()
    ]


def _large_batch(table: Json) -> list[Figure]:
    caption = "After the same number of epochs, by total batch size and rule for the learning rate."
    return [
        Figure(
            key=f"{y}_by_batch",
            title=f"Test {y} by total batch size",
            caption=caption,
            remarks=[SEEDS],
            chart=_lines(table, TOTAL, _metric(table, y), "rule"),
        )
        for y in ("accuracy", "loss")
    ]


def _communication(table: Json) -> list[Figure]:
    limit = _first_value(table, "limit")
    caption = "algbw · factor: 2 (n − 1) / n for all-reduce, (n − 1) / n for all-gather and reduce-scatter, else 1."
    ideal = (lambda size: limit) if limit else None
    return [
        Figure(
            key="bus_bandwidth",
            title="Bus bandwidth",
            caption=caption + (" The thin line is the limit of the link." if limit else ""),
            remarks=[QUARTILES],
            chart=_lines(table, SIZE, _metric(table, "busbw"), "operation", ideal),
        ),
        Figure(
            key="time_by_size",
            title="Time of an operation",
            caption="Where the line is flat, latency dominates. Where it rises, bandwidth does.",
            remarks=[QUARTILES],
            chart=_lines(table, SIZE, _metric(table, "time", log=True), "operation"),
        ),
    ]


def _strong(table: Json) -> list[Figure]:
    speedup = "T₁ / Tₙ for the same work, shared by n workers. The thin line is the ideal, n."
    bandwidth = next((column.get("meaning") or "" for column in table["columns"] if column["key"] == "bandwidth"), "")
    return [
        _scaling(table, "speedup", "speedup", speedup, float, log=True),
        _scaling(table, "efficiency", "efficiency", "T₁ / (n · Tₙ). The thin line is the ideal.", lambda n: 1.0),
        _time_parts(table),
        _scaling(table, "bandwidth", "effective bandwidth", bandwidth),
    ]


def _weak(table: Json) -> list[Figure]:
    efficiency = "T₁ / Tₙ, where each of n workers has the same work. The thin line is the ideal."
    return [
        _scaling(table, "efficiency", "efficiency", efficiency, lambda n: 1.0),
        _scaling(table, "rate", "samples per second", "n · s / Tₙ for s samples per worker.", log=True),
        _time_parts(table),
    ]


def _scaling(
    table: Json, y: str, title: str, caption: str, ideal: Callable[[float], float] | None = None, log: bool = False
) -> Figure:
    """A line for each strategy and batch size. It starts at the one worker that is measured once, as ``single``."""
    kind, names = table["key"], dict.fromkeys(row["strategy"] for row in table["rows"] if row["strategy"] != "single")
    first = [row for row in table["rows"] if row["strategy"] == "single"]
    rows = [{**row, "strategy": name} for name in names for row in first] if names else first
    rows += [row for row in table["rows"] if row["strategy"] != "single"]
    rows = [{**row, "strategy": f"{row['strategy']}{_batch(table, row)}"} for row in rows]
    return Figure(
        key=f"{kind}_{y}",
        title=f"{kind.capitalize()} scaling: {title}",
        caption=caption,
        remarks=[QUARTILES],
        chart=_lines(table, WORKERS, _metric(table, y, log), "strategy", ideal, rows),
    )


def _time_parts(table: Json) -> Figure:
    parts = {"compute": "compute", "exposed": "exposed communication", "waiting": "waiting"}
    for rare in ("compression", "acting"):
        if _first_value(table, rare):
            parts[rare] = rare
    caption = "Time of an average worker in an epoch. Hidden communication costs no time."
    if table["key"] == "weak":
        caption += " An epoch of n workers has n times as many samples."
    return Figure(
        key=f"{table['key']}_time",
        title=f"{table['key'].capitalize()} scaling: where the time goes",
        caption=caption,
        chart=_stacked(table, parts, totals=True),
    )


def _overlap(table: Json) -> list[Figure]:
    parts = {"nothing": "step without communication", "exposed": "exposed communication"}
    caption = (
        "The time of a step without communication, the time that communication adds to it, and the time that "
        "communication would take alone beyond that. The last part costs no time."
    )
    chart = _stacked(table, parts | {"hidden": "hidden communication"})
    return [Figure(key="overlap", title="Communication hidden by the backward pass", caption=caption, chart=chart)]


def _load(table: Json) -> list[Figure]:
    """Lines for the parameter server and for the ring, each with columns of its own."""
    unit = Axis(title="Bytes", unit="B", scale="log", write=numbers.size)
    drawn = []
    for key, name in (("server", "parameter-server"), ("ring", "all-reduce")):
        for column, what in (("predicted", ""), ("ledger", ""), ("measured", ", measured")):
            points = [
                Point(float(row["workers"]), value)
                for row in table["rows"]
                if (value := numbers.number(row.get(f"{key}_{column}"))) is not None
            ]
            thin, colour = column == "predicted", strategy_colours([name])[name]
            if points:
                drawn.append(Line(name=name + what, points=points, colour=colour, dash=bool(what), thin=thin))
    caption = (
        "Thin lines: predicted for N workers and a model of M bytes, 2 N M for the server and 4 M (N − 1) / N for the "
        "ring. Dots: sent and received bytes in the ledger, or measured by the kernel with headers."
    )
    chart = lines(drawn, WORKERS, unit, each="Busiest node of")
    return [Figure(key="load_per_node", title="Bytes through the busiest node, per step", caption=caption, chart=chart)]


def _accuracy(table: Json) -> list[Figure]:
    margin = _first_value(table, "margin")
    rows = [row for row in table["rows"] if isinstance(row.get("difference"), dict)]
    metric = _metric(table, "difference")
    drawn = [
        BarSegment(
            name=_label(row),
            value=numbers.number(row["difference"]) or 0.0,
            colour=strategy_colours([row["strategy"]])[row["strategy"]],
        )
        for row in rows
    ]
    texts = [[numbers.cell_text(row["difference"][end], "share") for end in ("low", "value", "high")] for row in rows]
    chart = replace(
        bars(drawn, metric, shade=margin, each="Configuration"),
        header=("Configuration", "Low", metric.title, "High"),
        rows=[[_label(row), *own] for row, own in zip(rows, texts, strict=True)],
    )
    caption = (
        "Difference of the means over the seeds, with its 90 % interval (Welch). The accuracies are equivalent if the "
        f"interval is within the grey margin of ± {margin:.1%}: two one-sided tests at 5 %."
    )
    title = "Accuracy: distributed minus single"
    return [Figure(key="accuracy_difference", title=title, caption=caption, chart=chart)]


def _agreement(table: Json) -> list[Figure]:
    """How predictions compare with measurements."""
    x = replace(_metric(table, "predicted", log=True), title="predicted")
    y = replace(_metric(table, "measured", log=True), title="Measured")
    known = {}
    for row in table["rows"]:
        if (place := _value(row, "predicted")) and _value(row, "measured"):
            known[str(row["configuration"])] = _point(place, row["measured"])
    drawn = [Line(name=name, points=[point], joined=False) for name, point in known.items()]
    if known:
        places = [point.x for point in known.values()]
        ends = [Point(end, end, end * (1 - CLOSE), end * (1 + CLOSE)) for end in (min(places) / 1.1, max(places) * 1.1)]
        drawn.insert(0, Line(name="equal", points=ends, colour=INK, thin=True))
    errors = [(_value(row, "error"), str(row["configuration"])) for row in table["rows"]]
    known_errors = sorted((error, name) for error, name in errors if error is not None)
    wrong = [BarSegment(name=name, value=error, text=f"{error:+.1%}") for error, name in known_errors]
    both = f"Time of a step for each configuration. Both are equal on the line; the band is ±{CLOSE:.0%}."
    return [
        Figure(
            key="predicted_against_measured",
            title="Predicted against measured",
            caption=both,
            remarks=[QUARTILES],
            chart=lines(drawn, x, y, each="Configuration"),
        ),
        Figure(
            key="prediction_error",
            title="Error of each prediction",
            caption=f"Predicted / mean measured − 1. The band is ±{CLOSE:.0%}.",
            chart=bars(wrong, _metric(table, "error"), shade=CLOSE, each="Configuration"),
        ),
    ]


# ---- predictions


def prediction_figures(rows: Sequence[Json], prefix: str = "") -> list[Figure]:
    """Speedup and time of an epoch, as predicted for one network and batch size."""
    kinds = {row["strategy"]: row["name"] for row in rows}
    looks = dict(zip(kinds, styles(list(kinds.values())), strict=True))
    counts = sorted({row["workers"] for row in rows})
    ideal = Line(name="ideal", points=[Point(n, n) for n in counts], colour=INK, thin=True)
    speedup = Axis(key="speedup", title="Speedup per epoch", unit="×", scale="log", write=numbers.times)
    epoch = Axis(key="epoch_seconds", title="Time of an epoch", unit="s", scale="log", write=numbers.duration)
    figures = []
    for y, key, caption in (
        (speedup, "predicted_speedup", "T₁ / Tₙ over one worker; the ideal is n."),
        (epoch, "predicted_epoch_time", "In simulated time."),
    ):
        if len({row["workers"] for row in rows if row["name"] != "single"}) > 1:
            drawn = [ideal] if y is speedup else []
            for name, (colour, dash) in looks.items():
                points = [_point(row["workers"], row[y.key]) for row in rows if row["strategy"] == name]
                drawn.append(Line(name=name, points=points, colour=colour, dash=dash))
            chart = lines(drawn, WORKERS, y, each="Strategy")
        else:
            bar = [
                BarSegment(
                    name=row["strategy"], value=numbers.number(row[y.key]) or 0.0, colour=looks[row["strategy"]][0]
                )
                for row in rows
            ]
            chart = bars(bar, replace(y, scale="linear"), each="Strategy")
        figures.append(Figure(key=prefix + key, title=f"Predicted {y.title.lower()}", caption=caption, chart=chart))
    return figures
