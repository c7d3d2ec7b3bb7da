"""The timeline of a run: what its nodes do in their first steps, as its trace has it."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from manyhands.nodes.accounts.trace import Kind, Span
from manyhands.report import numbers
from manyhands.report.charts.axes import Axis, axis
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import ACTING, ACTIVITIES, as_is, layer, legend
from manyhands.report.document import Chart, Figure
from manyhands.runs.reading import RunView
from manyhands.utils.config.json_files import Json

STEPS = 4  # that are drawn, or more if the nodes communicate later
MOST_STEPS = 12  # of a node that are drawn one by one
MOST_NODES = 10
MOST_SPANS = 240
NARROWEST = 1 / 1500  # share of the chart below which a span is too short to see
NAMED = 0.1  # share of the chart above which a span has room for its name
ROW = 27  # pixels of a node
LETTER = 5.5  # pixels
MOST_MOVES = 4_000  # the same for pipelines, which have many spans in each step
COMPUTING = ("gradient", "local steps")
KINDS: dict[Kind, str] = {
    "compute": "compute",
    "acting": "acting",
    "compression": "compression",
    "exposed": "exposed communication",
    "hidden": "hidden communication",
    "waiting": "waiting",
    "evaluation": "evaluation",
}
SINCE = Axis(title="time since the first step shown", unit="s", write=numbers.duration)
PALE = 0.55  # opacity of computing that is neither a gradient nor local steps
SECOND = 0.75  # opacity of moves in every second chunk of the model
PASSES = {"F": "forward", "B": "backward", "W": "weight gradient"}
MOVE = re.compile(r"([FBW])(\d+)(?:\.(\d+))?")  # the name of a span of a pipeline, such as F3, or F3.1 for chunk 1
FIRST = "F0"  # the move with which a step begins


@dataclass(frozen=True)
class Lane:
    """One row of the chart."""

    name: str
    spans: list[Span]

    @property
    def steps(self) -> list[Span]:
        """The spans with which a node's steps begin."""
        passes = [span for span in self.spans if MOVE.fullmatch(span.name)]
        first = [span for before, span in pairwise([None, *passes]) if span and _begins(span, before)]
        worked = [span for span in self.spans if span.kind == "acting" or span.name in COMPUTING]
        return first or [
            span
            for before, span in pairwise([None, *worked])
            if span and (span.kind == "acting" or not before or before.kind != "acting")
        ]


def _begins(span: Span, before: Span | None) -> bool:
    """Whether a pass is the first of a step; each layer of a model can have its own forward pass."""
    return span.name == FIRST and (before is None or before.name[0] != FIRST[0])


@or_note("Timeline")
def timeline_figures(run: RunView, key: str) -> list[Figure]:
    """The first steps in the run's trace; nothing without a trace."""
    nodes = _choose(run)
    if not any(node.steps for node in nodes):
        return []
    start, end = _window(nodes, skipped=_unusual_steps(run, nodes))
    shown = [_joined(Lane(node.name, _between(node.spans, start, end)), (end - start) * NARROWEST) for node in nodes]
    total, names = len(run.spans), {span.name for node in shown for span in node.spans}
    piped = any(map(MOVE.fullmatch, names))
    after = " after the start-up" if run.is_script else " after the very first one"
    caption = (
        f"{'A step' if piped else 'The first steps'}{after if run.clock == 'real' else ''} of "
        f"{'every node' if total == len(shown) else f'{len(shown)} of {total:,} nodes'}. "
    )
    if piped and _numbered(names):
        caption += "The numbers are micro-batches. "
    if any((move := MOVE.fullmatch(name)) and move[3] for name in names):
        caption += "Paler: every second chunk of a worker’s model. "
    if "vector arithmetic" in names:
        caption += "Paler computing: vector arithmetic, such as the optimizer’s step. "
    if any(span.kind == "acting" for node in shown for span in node.spans):
        caption += f"{ACTING} "
    if hidden := sum(_seconds(node, "hidden communication") for node in shown):
        exposed = sum(_seconds(node, "exposed communication") for node in shown)
        caption += (
            "The thin bar below a node is communication that its computation hides. Overlap = 1 − exposed / (exposed + "
            f"hidden) = {numbers.percent(hidden / (exposed + hidden), 0)}. "
        )
    caption += "To see the whole run, open its trace.json in ui.perfetto.dev."
    chart = draw_lanes(shown, start, end, replace(SINCE, title=f"{numbers.timing(run.clock)} {SINCE.title}"))
    return [Figure(key=f"{key}_timeline", title="What the nodes did", caption=caption, chart=chart, broad=True)]


def _choose(run: RunView) -> list[Lane]:
    """The first workers and the first servers."""
    workers = [Lane(f"worker {rank}", run.spans[rank]) for rank in sorted(run.spans) if rank < run.workers]
    servers = [Lane(f"server {rank}", run.spans[rank]) for rank in sorted(run.spans) if rank >= run.workers]
    servers = servers[: max(MOST_NODES // 3, MOST_NODES - len(workers))]
    return workers[: MOST_NODES - len(servers)] + servers


def _unusual_steps(run: RunView, nodes: Sequence[Lane]) -> int:
    """How many steps to skip. The first of a real run is slow, and a script pauses for checks in its first steps."""
    if not run.is_script:
        return 1 if run.clock == "real" else 0
    pauses = [span for node in nodes for span in node.spans if span.kind == "evaluation"]
    steps = list(zip(*(node.steps for node in nodes if node.steps), strict=False))
    for skipped, (first, last) in enumerate(zip(steps[1:], steps[STEPS:], strict=False), start=1):
        if not _between(pauses, min(span.start for span in first), max(span.end for span in last)):
            return skipped
    return 1


def _window(nodes: Sequence[Lane], skipped: int) -> tuple[int, int]:
    """Start and end: until each node has done some steps, and further until some communication is seen.

    Of a pipeline, it is one step: until the first node begins the next one.
    """
    steps = [node.steps for node in nodes if node.steps]
    skipped = min(skipped, min(map(len, steps)) - 1)
    start = min(own[skipped].start for own in steps)
    pauses = [span.start for node in nodes for span in node.spans if span.kind == "evaluation" and span.start > start]
    last = max(span.end for node in nodes for span in node.spans)
    stop = min([*pauses, last])
    piped = steps[0][0].name == FIRST
    following = skipped + (1 if piped else STEPS)
    ends = [own[following].start if following < len(own) else stop for own in steps]
    end = min(ends) if piped else max(ends)
    talks = [span for node in nodes for span in node.spans if span.kind in ("exposed", "hidden")]
    if not _between(talks, start, end):
        later = min((span.end for span in talks if end <= span.start < stop), default=end)
        longer = start + 2 * (later - start)  # twice the steps between two communications
        end = longer if _between(talks, start, longer) else end
    return start, max(start + 1, min(end, stop))


def _joined(node: Lane, gap: float) -> Lane:
    """If a node did many steps, join all steps between two pauses longer than ``gap`` into a single span."""
    if len(node.steps) <= MOST_STEPS:
        return node
    groups: list[list[Span]] = []
    for span in sorted((span for span in node.spans if span.kind == "compute"), key=lambda span: span.start):
        if groups and span.start <= groups[-1][-1].end + gap:
            groups[-1].append(span)
        else:
            groups.append([span])
    joined = [
        Span("compute", own[0].start, own[-1].end, numbers.count(sum(span.name in COMPUTING for span in own), "step"))
        for own in groups
    ]
    return Lane(node.name, [*joined, *(span for span in node.spans if span.kind != "compute")])


def _between(spans: Sequence[Span], start: int, end: int) -> list[Span]:
    """What can be seen of the spans in this time."""
    narrowest = (end - start) * NARROWEST
    cut = [span._replace(start=max(span.start, start), end=min(span.end, end)) for span in spans]
    return [span for span in cut if span.end - span.start >= max(1.0, narrowest)]


def _numbered(names: Iterable[str]) -> bool:
    """Whether there are several micro-batches, so that their numbers say something."""
    return any((move := MOVE.fullmatch(name)) and move[2] != "0" for name in names)


def part_of(span: Span) -> str:
    """What the node did: one of `ACTIVITIES`."""
    move = MOVE.fullmatch(span.name) if span.kind == "compute" else None
    return PASSES[move[1]] if move else KINDS[span.kind]


def _seconds(lane: Lane, part: str) -> float:
    return sum(span.end - span.start for span in lane.spans if part_of(span) == part) / 1e9


def draw_lanes(lanes: Sequence[Lane], start: int, end: int, time: Axis) -> Chart:
    """A row for each lane, with a rectangle for each span. Hidden communication is below the other spans."""
    parts = [part for part in ACTIVITIES if any(_seconds(lane, part) for lane in lanes)]
    rows = [[lane.name, *(time.write(_seconds(lane, part)) for part in parts)] for lane in lanes]
    said = "; ".join(f"{row[0]} " + ", ".join(map(" ".join, zip(parts, row[1:], strict=True))) for row in rows)
    return Chart(
        spec=_specification(lanes, start, end, parts, time),
        alt=f"Timeline of {time.write((end - start) / 1e9)}: {said}.",
        header=("Node", *(part.capitalize() for part in parts)),
        rows=rows,
    )


def _specification(lanes: Sequence[Lane], start: int, end: int, parts: Sequence[str], time: Axis) -> Json:
    """The vertical axis counts lanes."""
    top = -0.36 if "hidden communication" in parts else -0.28
    spans = [(span, place) for place, lane in enumerate(lanes) for span in lane.spans]
    spans.sort(key=lambda pair: pair[0].start - pair[0].end)
    most = MOST_MOVES if "forward" in parts else MOST_SPANS
    rows = [_rectangle(span, place, start, end, top) for span, place in spans[:most]]
    if not _numbered(span.name for span, _ in spans):
        rows = [row | {"text": "" if row["text"] == "0" else row["text"]} for row in rows]
    names = [lane.name for lane in lanes]
    labels = {"values": list(range(len(names))), "labelExpr": f"{names}[datum.value]", "grid": False, "ticks": False}
    headings = [place for place, lane in enumerate(lanes) if not lane.spans]
    if headings:
        test = f"indexof({headings}, datum.value) >= 0"
        labels["labelFontWeight"] = {"condition": {"test": test, "value": "bold"}, "value": "normal"}
    down = {"field": "top", "type": "quantitative", "title": None, "axis": labels | {"domain": False}}
    down["scale"] = {"domain": [len(names) - 0.5, top - 0.08], "nice": False, "zero": False}
    across = axis("start", time, (0, (end - start) / 1e9), grid=False)
    pointed = [{"field": "name"}, {"field": "part", "title": "kind"}, {"field": "took", "title": "time"}]
    colours = legend("part", {part: ACTIVITIES[part] for part in parts})
    if "forward" in parts:  # has the colour of other computation, which is rare in a pipeline
        colours["legend"]["values"] = [part for part in parts if part != "compute"]
    ends = {"x2": {"field": "end"}, "y2": {"field": "bottom"}, "opacity": as_is("solid"), "tooltip": pointed}
    middle = {"x": across | {"field": "centre"}, "y": down | {"field": "middle"}, "text": {"field": "text"}}
    fits = {"expr": f"scale('x', datum.end) - scale('x', datum.start) > {LETTER} * length(datum.text) + 2 ? 1 : 0"}
    return {
        "width": "container",
        "height": ROW * len(names),
        "data": {"name": "spans"},
        "encoding": {"x": across, "y": down},
        "layer": [
            layer("rect", ends | {"color": colours}),
            layer("text", middle, where="datum.text", color="white", fontSize=10, opacity=fits),
        ],
        "datasets": {"spans": rows},
    }


def _rectangle(span: Span, place: int, start: int, end: int, top: float) -> Json:
    """A row of the data; ``place`` is that of its lane."""
    hidden, arithmetic = span.kind == "hidden", span.name == "vector arithmetic"
    upper = place + (0.24 if hidden else top)
    lower = place + (0.4 if hidden else top + 0.56)
    roomy = span.end - span.start >= NAMED * (end - start)
    named = roomy and not arithmetic and span.kind in ("compute", "acting", "compression", "exposed")
    move = MOVE.fullmatch(span.name)
    return {
        "part": part_of(span),
        "name": span.name,
        "start": round((span.start - start) / 1e9, 10),
        "centre": round(((span.start + span.end) / 2 - start) / 1e9, 10),
        "end": round((span.end - start) / 1e9, 10),
        "top": upper,
        "middle": (upper + lower) / 2,
        "bottom": lower,
        "solid": PALE if arithmetic else SECOND if move and int(move[3] or 0) % 2 else 1,
        "text": move[2] if move else span.name if named else "",
        "took": numbers.duration((span.end - span.start) / 1e9),
    }
