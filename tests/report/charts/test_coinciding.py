"""A caption names the lines that hide each other."""

import pytest

from manyhands.report.charts.axes import Axis
from manyhands.report.charts.coinciding import coinciding
from manyhands.report.charts.figure import Line, Point, lines


@pytest.mark.parametrize(
    ("scale", "values", "said"),
    [
        ("linear", [1, 100], ["The lines of ours and theirs coincide."]),
        ("linear", [2, 100], ["The lines of ours and theirs nearly coincide."]),
        ("log", [2, 100], []),
        ("linear", [1, 90], []),
        ("linear", [1], []),
        ("linear", [None, 100], []),
    ],
)
def test_the_distance_on_the_axis_decides(scale, values, said):
    drawn = [
        Line(name=name, points=[Point(x, y) for x, y in enumerate(heights)])
        for name, heights in {"ours": [1, 100], "theirs": values}.items()
    ]
    assert coinciding(lines(drawn, Axis(title="x"), Axis(title="y", scale=scale))) == said
