"""How much memory a worker needs, by kind: at its peak, and over one step."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.charts.adjusting import on_one_scale
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import BarSegment, Bin, bars, histogram
from manyhands.report.charts.time import PURPOSES
from manyhands.report.document import Figure
from manyhands.report.results.series import Series, as_key, has_own_strategy
from manyhands.report.results.sharding import fullest_worker, is_sharded, measured_memory
from manyhands.runs.memory import memory_at_peak
from manyhands.runs.reading import RunView
from manyhands.utils.grouping import group_by

MEMORY = Axis(title="memory", unit="B", write=numbers.size)
USUAL = ("weights", "gradients", "optimizer", "activations")
"""the purposes that are shown even if they need nothing"""
KEPT_WORDS = " Kept: all else that the strategy holds."
MOST_STEPS = 6
"""series whose step is drawn"""


def memory_by_purpose(run: RunView, booked: Mapping[str, int]) -> dict[str, int]:
    """A task needs nothing for a purpose that its ledger lacks. For a script, that purpose is unknown and left out."""
    return {part: booked.get(part, 0) for part in PURPOSES if part in booked or (part in USUAL and not run.is_script)}


def _distinct(series: Sequence[Series]) -> list[Series]:
    """One for each strategy and number of workers, because the data and the network change no memory."""
    return [one for one, *_ in group_by(series, lambda one: (one.subject, one.workers)).values()]


@or_note("Memory of a worker")
def memory_figures(series: Sequence[Series]) -> list[Figure]:
    """The peak of the worker that needs most; nothing if it is not known."""
    peaks = {one: peak for one in _distinct(series) if (peak := memory_at_peak(fullest_worker(one.runs[0])))}
    rare = {part: 0 for peak in peaks.values() for part in peak if part not in USUAL}
    drawn = [
        BarSegment(name=one.label, value=size, part=part, colour=PURPOSES[part])
        for one, peak in peaks.items()
        for part, size in memory_by_purpose(one.runs[0], rare | peak).items()
    ]
    if not drawn:
        return []
    caption = (
        "What the fullest worker holds at its peak, counted from its tensors and not measured. Activations are what "
        f"the forward pass keeps for the backward pass.{KEPT_WORDS if 'kept' in rare else ''}"
    )
    if any(one.runs[0].is_script for one in series):
        caption += " A script needs more than is shown, because not all of its memory is counted."
    if measured := list(filter(None, [measured_memory(one.runs[0]) for one in series])):
        ends = " to ".join(dict.fromkeys(numbers.size(pick(measured)) for pick in (min, max)))
        caption += f" The measured peaks of the real processes, with their own needs, were {ends}."
    return [Figure(key="memory", title="Memory of a worker", caption=caption, chart=bars(drawn, MEMORY, totals=True))]


@or_note("Memory over one step")
def step_figures(series: Sequence[Series]) -> list[Figure]:
    """A figure on the same scale for each series that shards or is your own, and for all-reduce beside them."""
    followed = [one for one in _distinct(series) if fullest_worker(one.runs[0]).get("memory_in_step")]
    shown = [one for one in followed if is_sharded(one.runs[0]) or has_own_strategy(one.runs[0])]
    shown.sort(key=lambda one: not has_own_strategy(one.runs[0]))
    if shown:
        shown += [one for one in followed if one.is_plain_all_reduce]
    return on_one_scale([_over_step(one) for one in shown[:MOST_STEPS]])


def steps_side_by_side(series: Sequence[Series]) -> list[Figure]:
    """The `step_figures` as one figure, in which each chart stands below the name of its series."""
    figures = step_figures(series)
    if len(figures) < 2:
        return figures
    first, *more = [
        replace(one, chart=replace(one.chart, spec=one.chart.spec | {"title": one.title.partition(": ")[2]}))
        for one in figures
    ]
    caption = "What the fullest worker holds at each call of a step, as counted from its tensors."
    return [replace(first, key="memory_in_step", title="Memory over one step", caption=caption, more=more)]


def _over_step(series: Series) -> Figure:
    worker = fullest_worker(series.runs[0])
    points = worker["memory_in_step"]
    parts = [part for part in PURPOSES if any(part in point["bytes"] for point in points)]
    drawn = [
        Bin(number - 0.5, number + 0.5, point["bytes"].get(part, 0), point["call"], part, PURPOSES[part])
        for number, point in enumerate(points, 1)
        for part in parts
    ]
    fullest = max(range(len(points)), key=lambda place: sum(points[place]["bytes"].values()))
    peak = f"{numbers.size(sum(points[fullest]['bytes'].values()))}, in call {fullest + 1} ({points[fullest]['call']})"
    chart = replace(
        histogram(drawn, Axis(title="calls of the strategy"), MEMORY),
        alt=f"Stacked bars of the memory at each call of a step. The peak is {peak}.",
        header=("Call", *(part.capitalize() for part in parts)),
        rows=[[point["call"], *(numbers.size(point["bytes"].get(part, 0)) for part in parts)] for point in points],
    )
    return Figure(
        key=f"{as_key(series.label.bare)}_memory_in_step",
        name="memory_in_step",
        title=f"Memory over one step: {series.label}",
        caption=f"What worker {worker['rank']} holds at each call of its fullest step. The peak is {peak}.",
        chart=chart,
    )
