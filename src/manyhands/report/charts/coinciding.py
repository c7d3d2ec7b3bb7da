"""Names the lines of a chart that hide each other."""

from math import inf, log

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.document import Chart
from manyhands.utils.config.json_files import Json

SAME, NEAR = 0.001, 0.025
"""the largest distances of lines that coincide, and that nearly do, as shares of an axis"""


def coinciding(chart: Chart) -> list[str]:
    """Return a sentence for each group of such lines; nothing for a chart without lines."""
    groups: list[list[Json]] = []
    for line in chart.spec.get("datasets", {}).get("lines", ()):
        for group in groups:
            if _distance(chart, group[0], line) <= NEAR:
                group.append(line)
                break
        else:
            groups.append([line])
    sentences = []
    for first, *others in groups:
        if others:
            names = numbers.listed([Label.of(line["series"]).in_text for line in (first, *others)])
            are_same = all(_distance(chart, first, line) <= SAME for line in others)
            sentences.append(f"The lines of {names} {'coincide' if are_same else 'nearly coincide'}.")
    return sentences


def _distance(chart: Chart, line: Json, other: Json) -> float:
    """Return the largest distance between the corresponding points of two lines, as a share of its axis."""
    if len(line["x"]) != len(other["x"]):
        return inf
    largest = 0.0
    for axis in ("x", "y"):
        scale = chart.spec["encoding"][axis]["scale"]
        is_log = scale.get("type") == "log"
        low, high = scale["domain"]
        for first, second in zip(line[axis], other[axis], strict=True):
            if first == second:
                continue
            if None in (first, second) or low == high or (is_log and min(first, second) <= 0):
                return inf
            share = (log(first) - log(second)) / log(high / low) if is_log else (first - second) / (high - low)
            largest = max(largest, abs(share))
    return largest
