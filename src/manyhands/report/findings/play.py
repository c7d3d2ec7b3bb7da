"""The part of the page in which a reader changes the network and the nodes, and sees what follows.

The script `templates/cluster.js` plays what the nodes did (``operations.json``), by the model of the simulated cluster.
This file chooses what it gets, and says which runs it cannot play.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain

from manyhands.report import numbers
from manyhands.report.charts.axes import Axis, axis, reach
from manyhands.report.charts.deciding import deciding_region
from manyhands.report.charts.figure import ACTIVITIES, DASHES, as_is, layer, legend
from manyhands.report.charts.learning import TIME, judged, scaled
from manyhands.report.charts.timeline import KINDS
from manyhands.report.colours import INK
from manyhands.report.document import Play
from manyhands.report.numbers import mean
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series
from manyhands.report.results.status import UNFINISHED
from manyhands.report.results.target import Needed
from manyhands.runs import reading
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import estimate
from manyhands.runs.targets import crossing
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import link_rate
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import nanoseconds
from manyhands.utils.errors import UserError

MOST = 16  # series that can be played
ON_PROCESSES = "the run was on real processes; “manyhands retime” moves it to another network"
OF_A_SCRIPT = "the run is that of a script with its own loop"
NOT_RECORDED = "what the nodes did is not in the run’s folder; earlier versions did not record it"


def playable(rows: Sequence[Row]) -> Play:
    """Return the series that a reader can play, and the reason for each that cannot be played."""
    runs: list[Json] = []
    others: defaultdict[str, list[str]] = defaultdict(list)
    drawn = [row.series for row in rows]
    metric = scaled(judged(drawn), drawn)
    finished = [row for row in rows if row.series.finished]
    others[UNFINISHED] = [row.series.label for row in rows if not row.series.finished]
    for row in finished:
        series = row.series
        one = series.runs[0]
        operations = one.operations
        if one.clock == "real":
            others[OF_A_SCRIPT if one.is_script else ON_PROCESSES].append(series.label)
        elif operations is None:
            others[NOT_RECORDED].append(series.label)
        elif "unplayable" in operations:
            others[str(operations["unplayable"])].append(series.label)
        elif str(series.workers) not in operations["workers"]:
            others[NOT_RECORDED].append(series.label)
        elif len(runs) == MOST:
            others[f"there are more than {MOST}"].append(series.label)
        else:
            runs.append(_content(series, operations, _network(one), metric) | _race(row, finished))
    reasons = {reason: labels for reason, labels in others.items() if labels}
    if not runs:
        return Play({}, metric.title, {}, reasons)
    curves = [[score for _, score, _ in run["scores"]] for run in runs]
    target = rows[0].target if len({row.target for row in rows}) == 1 else None
    ends = deciding_region(curves, target, drawn[0].headline) or reach(chain(*curves), metric)
    charts = {
        "timeline": _timeline(acts=any(series.runs[0].acts for series in drawn)),
        "learning": _learning(runs, metric, ends, target),
    }
    names = {place: run["name"] for place, run in enumerate(runs) if run["workers"] > 1}  # one worker only compares
    names = names or {place: run["name"] for place, run in enumerate(runs)}
    return Play({"runs": runs, "charts": charts}, metric.title, names, reasons)


def _content(series: Series, operations: Json, network: Json, metric: Axis) -> Json:
    """A series: how it was trained, what its nodes do, and its mean score at each evaluation."""
    scores = []
    for rows in zip(*(run.evaluations for run in series.runs), strict=False):
        values = [row.get(metric.key) for row in rows]
        places = {finite(row.get("completed")) for row in rows}
        if None not in values and len(places) == 1 and None not in places:
            score = mean(estimate(values)) or 0.0
            scores.append([rows[0]["completed"], float(f"{score:.5g}"), numbers.measured(series.headline, score)])
    return {
        "name": series.label,
        "family": series.family,
        "colour": series.colour,
        "dash": DASHES[series.dash % len(DASHES)],
        "unit": "epoch" if reading.final(series.runs[0], "round") is None else "round",
        "workers": series.workers,
        "scores": scores,
        **network,
        **{key: operations[key] for key in ("backend", "same_steps")},
        "recorded": operations["workers"],
    }


def _race(row: Row, rows: Sequence[Row]) -> Json:
    """What decides who wins: when a series reached the target, and the names of those that it can be compared with."""
    series, target = row.series, row.target
    if target is None:
        return {"aim": None}
    others = [other.series for other in rows if other.series.task == series.task and other.time]
    race = {
        "aim": row.aim,
        "rivals": [other.label for other in others if other.is_baseline or other.condition == series.condition],
    }
    progress = Needed.of(series, lambda run: crossing(run, target, "completed"))
    if not (progress and progress.at_most and row.time):
        return race
    reached = {"score": target, "completed": progress.at_most, "seconds": row.time.at_most}
    if row.time.value is None:  # the table has only an interval, of which the numbers above are the end
        reached |= {"completed": progress.between.high, "earliest": progress.between.low}
    return race | {"reached": reached, "sign": 1 if series.headline.higher_is_better else -1}


def _network(run: RunView) -> Json:
    """Bandwidth in bytes per ns, latency in ns, and the factors of slow nodes."""
    cluster = run.specification["cluster"]
    bandwidth, latency = str(cluster.get("bandwidth")), str(cluster.get("latency"))
    try:
        there = Simulated(bandwidth=bandwidth, latency=latency, slow=tuple(cluster.get("slow", ())))
    except UserError:
        there = Simulated()
    return {
        "bandwidth": link_rate(there.bandwidth) / 1e9,
        "latency": nanoseconds(there.latency),
        "slow": there.slow_factors(),
    }


# ---- the charts; the script fills in their data


def _timeline(*, acts: bool) -> Json:
    """A rectangle for each thing that a node does. The vertical axis counts nodes."""
    absent = ("evaluation",) if acts else ("evaluation", "acting")
    kinds = {name: ACTIVITIES[name] for name in KINDS.values() if name not in absent}
    across = axis("start", Axis(title="time", unit="s"), (0, 1), grid=False)
    across["scale"] = {"domainMin": 0, "domainMax": {"expr": "until"}, "nice": False}
    named = "datum.value < workers ? 'worker ' + datum.value : 'server ' + datum.value"
    labels = {"values": {"expr": "sequence(nodes)"}, "labelExpr": named, "grid": False, "ticks": False, "domain": False}
    down = {"field": "top", "type": "quantitative", "title": None, "axis": labels}
    down["scale"] = {"domainMin": -0.45, "domainMax": {"expr": "nodes - 0.45"}, "nice": False, "reverse": True}
    pointed = [{"field": "name"}, {"field": "part", "title": "kind"}, {"field": "took", "title": "time"}]
    drawn = {"x2": {"field": "end"}, "y2": {"field": "bottom"}, "tooltip": pointed, "color": legend("part", kinds)}
    return {
        "width": "container",
        "data": {"name": "spans"},
        "encoding": {"x": across, "y": down},
        "layer": [layer("rect", drawn, clip=True)],
    }


def _learning(runs: Sequence[Json], metric: Axis, ends: tuple[float, float], target: float | None) -> Json:
    across = axis("seconds", TIME, (0, 1))
    across["scale"] = {"domainMin": 0, "domainMax": {"expr": "until"}, "nice": False}
    across["axis"]["labelExpr"] = across["axis"]["labelExpr"].replace("~g", ".3~r")  # any time can be the last one
    pointed = [{"field": "name"}, {"field": "text", "title": metric.title}]
    up = axis("score", metric, ends) | {"title": None}
    names = {"orient": "bottom", "columns": 2, "symbolType": "stroke", "symbolOpacity": 1, "symbolSize": 300}
    colour = legend("name", {run["name"]: run["colour"] for run in runs}) | {"legend": names}
    dash = legend("name", {run["name"]: run["dash"] for run in runs}) | {"legend": names}
    level = {"y": {"datum": target}, "x": {"value": 0}, "x2": {"value": "width"}, "color": {"value": INK}}
    goal = layer("rule", level, strokeDash=DASHES[2], opacity=0.6, clip=True) | {
        "data": {"values": [{"seconds": 0, "score": target}]}
    }
    return {
        "width": "container",
        "height": 240,
        "data": {"name": "lines"},
        "encoding": {"x": across, "y": up, "color": colour, "detail": {"field": "name"}},
        "layer": [
            layer("line", {"strokeDash": dash, "strokeWidth": as_is("width")}, clip=True),
            layer("circle", {"tooltip": pointed, "opacity": as_is("dot")}, size=90, clip=True),
            *([] if target is None else [goal]),
        ],
    }
