"""Who sends to whom: nodes on a circle or in their mesh, with lines as thick as the bytes between them.

Many nodes are a heat map.

The ledger counts the algorithmic bytes that each node sends to each other node (``to``).
"""

import math
from collections.abc import Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import as_is, layer
from manyhands.report.charts.heat_map import HeatMapAxis, heat_map
from manyhands.report.document import Chart, Figure
from manyhands.report.results.series import Series, prefixes
from manyhands.runs.reading import RunView, node_accounts
from manyhands.utils.config.json_files import Json

MOST_NODES = 32  # on a circle
MOST_CELLS = 50  # in a row of the heat map
MOST_ROWS = 200  # of the table
SIZE = 300  # pixels
THINNEST, THICKEST = 0.75, 8.0  # pixels of a line
NEARLY = 0.05  # difference between two directions up to which one line shows both

Edges = dict[tuple[int, int], float]
"""bytes by sender and receiver"""
Places = dict[int, tuple[float, float]]
"""where to draw each node, from -1 to 1 in both directions"""


@or_note("Who sends to whom")
def topology_figures(series: Sequence[Series]) -> list[Figure]:
    """One for each strategy and number of workers, as its first run has it. All lines are on one scale."""
    shown: dict[str, Series] = {}
    for one in series:
        if edges(one.runs[0]):
            shown.setdefault(f"{one.subject} {one.workers}", one)
    subjects = [one.subject for one in shown.values()]
    names = [one.subject if subjects.count(one.subject) == 1 else one.label for one in shown.values()]
    heaviest_link = max((_heaviest_link(edges(one.runs[0])) for one in shown.values()), default=0.0)
    return [
        _figure(one, f"{prefix}topology", name, heaviest_link)
        for one, name, prefix in zip(shown.values(), names, prefixes(names), strict=True)
    ]


def edges(run: RunView) -> Edges:
    """Who sent how much to whom; empty if the ledger does not say, or if nothing was sent."""
    nodes = node_accounts(run)
    known = {int(node["rank"]) for node in nodes}
    sent = {
        (int(node["rank"]), int(to)): float(count) for node in nodes for to, count in (node.get("to") or {}).items()
    }
    return {(rank, to): count for (rank, to), count in sent.items() if count > 0 and to in known and to != rank}


def _heaviest_link(sent: Edges) -> float:
    """The most bytes between two nodes, in both directions together."""
    return max(count + sent.get((to, rank), 0.0) for (rank, to), count in sent.items())


def _figure(series: Series, key: str, name: str, heaviest_link: float) -> Figure:
    run = series.runs[0]
    sent = edges(run)
    nodes = [(int(node["rank"]), str(node["role"])) for node in node_accounts(run)]
    heaviest = sorted(sent.items(), key=lambda pair: (-pair[1], pair[0]))
    (rank, to), most = heaviest[0]
    servers = sum(role == "server" for _, role in nodes)
    if len(nodes) > MOST_NODES:
        chart = _map(nodes, sent)
        caption = "Rows send, columns receive. A stronger shade means more bytes than others in this figure."
    else:
        in_mesh = _grid(run.mesh)
        graph = _graph(in_mesh or places(nodes), nodes, sent, heaviest_link, series.colour)
        chart = Chart(spec=graph, alt="", header=(), rows=())
        caption = "Thicker lines mean more bytes, in both directions together."
        if in_mesh:
            words = ("from top to bottom copies of the model", "from left to right stages", "diagonally their shares")
            shown = [text for size, text in zip(run.mesh, words, strict=True) if size > 1]
            caption += f" The workers hold {numbers.listed(shown)}."
        if not all(_both_ways(sent, pair) for pair in sent):
            caption += " Arrows: bytes go only in this direction, or more than in the other."
        caption += " Squares: servers." if servers else ""
    chart = replace(
        chart,
        alt=f"Who sent to whom among {numbers.count(len(nodes), 'node')}"
        f"{f', {servers:,} of them servers' if servers else ''}: {len(sent):,} of {len(nodes) * (len(nodes) - 1):,} "
        f"directed pairs; most from {rank} to {to}, {numbers.size(most)}.",
        header=("From", "To", "Bytes"),
        rows=[[f"{rank:,}", f"{to:,}", numbers.size(count)] for (rank, to), count in heaviest[:MOST_ROWS]],
    )
    return Figure(key=key, title=name, caption=f"{caption} Total: {numbers.size(sum(sent.values()))}.", chart=chart)


def _both_ways(sent: Edges, pair: tuple[int, int]) -> bool:
    there, back = sent[pair], sent.get((pair[1], pair[0]), 0.0)
    return abs(there - back) <= NEARLY * max(there, back)


def _graph(at: Places, nodes: Sequence[tuple[int, str]], sent: Edges, heaviest_link: float, colour: str) -> Json:
    lines: list[Json] = []
    arrows: list[Json] = []
    for (rank, to), count in sent.items():
        back, both = sent.get((to, rank), 0.0), _both_ways(sent, (rank, to))
        (left, bottom), (right, top) = at[rank], at[to]
        if rank < to or not back:  # one line for each pair
            text = f"{rank} {'and' if both else 'to'} {to}: {numbers.size(count + back)}"
            width = THINNEST + (THICKEST - THINNEST) * (count + back) / heaviest_link
            lines.append({"x": left, "y": bottom, "x2": right, "y2": top, "width": round(width, 2), "text": text})
        if not both and count > back:
            angle = math.degrees(math.atan2(right - left, top - bottom)) % 360
            x, y = left + 0.6 * (right - left), bottom + 0.6 * (top - bottom)
            arrows.append({"x": x, "y": y, "angle": round(angle, 1)})
    small = len(nodes) > 16
    dots = [
        {"x": at[rank][0], "y": at[rank][1], "node": str(rank), "shape": "square" if role == "server" else "circle"}
        for rank, role in nodes
    ]
    place = {"type": "quantitative", "axis": None, "scale": {"domain": [-1.15, 1.15], "nice": False}}
    ends = {"x2": {"field": "x2"}, "y2": {"field": "y2"}, "strokeWidth": as_is("width"), "tooltip": {"field": "text"}}
    opacity = 0.3 if len(lines) > 60 else 0.55
    return {
        "width": SIZE,
        "height": SIZE,
        "encoding": {"x": {"field": "x"} | place, "y": {"field": "y"} | place},
        "layer": [
            layer("rule", ends, data="lines", color=colour, strokeCap="round", opacity=opacity),
            layer(
                "point",
                {"angle": as_is("angle")},
                data="arrows",
                shape="triangle-up",
                filled=True,
                size=90,
                color=colour,
                opacity=0.9,
            ),
            layer(
                "point",
                {"shape": as_is("shape")},
                data="dots",
                filled=True,
                opacity=1,
                size=230 if small else 480,
                color=colour,
            ),
            layer("text", {"text": {"field": "node"}}, data="dots", color="white", fontSize=9 if small else 12),
        ],
        "datasets": {"lines": lines, "dots": dots, "arrows": arrows},
    }


def _grid(mesh: tuple[int, int, int]) -> Places:
    """Where to draw the workers of a mesh: copies of the model below each other, with their stages from left to right.

    Workers that share a stage stand diagonally. Empty if the workers differ in one direction only, or if it has no
    room for them.
    """
    copies, stages, shares = mesh
    if sorted(mesh)[1] == 1 or shares > 3:
        return {}
    room = 0.4 * (shares > 1)  # for the diagonals
    return {
        (copy * stages + stage) * shares + share: (
            _spread(stage, stages, 1 - room) + _spread(share, shares, room),
            -_spread(copy, copies, 1 - room) + _spread(share, shares, room),
        )
        for copy in range(copies)
        for stage in range(stages)
        for share in range(shares)
    }


def _spread(place: int, count: int, reach: float) -> float:
    """The position at ``place`` among ``count`` evenly spaced ones from -reach to reach."""
    return round(reach * (2 * place / (count - 1) - 1), 4) if count > 1 else 0.0


def places(nodes: Sequence[tuple[int, str]]) -> Places:
    """Where to draw each node, from -1 to 1: workers on a circle, clockwise from the top, around the servers."""
    servers = [rank for rank, role in nodes if role == "server"]
    others = [rank for rank, role in nodes if role != "server"]
    inner = 0.0 if len(servers) == 1 else 0.3
    return _ring(others, 1.0 if len(others) > 1 else 0.8) | _ring(servers, inner if others else 1.0)


def _ring(ranks: Sequence[int], radius: float) -> Places:
    turns = [2 * math.pi * place / len(ranks) for place in range(len(ranks))]
    return {
        rank: (round(radius * math.sin(turn), 4), round(radius * math.cos(turn), 4))
        for rank, turn in zip(ranks, turns, strict=True)
    }


def _map(nodes: Sequence[tuple[int, str]], sent: Edges) -> Chart:
    """Neighbours share a cell where there are more nodes than `MOST_CELLS`."""
    wide = math.ceil(len(nodes) / MOST_CELLS)
    order = {rank: place // wide for place, (rank, _) in enumerate(sorted(nodes))}
    names = [str(rank) for rank, _ in sorted(nodes)][::wide]
    cells = [[0.0] * len(names) for _ in names]
    for (rank, to), count in sent.items():
        cells[order[rank]][order[to]] += count
    most = max(map(max, cells))
    heat = [[count / most or None for count in row] for row in cells]
    return heat_map(
        heat,
        [[numbers.size(count) for count in row] for row in cells],
        HeatMapAxis("from", names),
        HeatMapAxis("to", names),
    )
