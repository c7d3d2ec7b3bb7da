"""A chart that cannot be made becomes a note, so that it does not cost the report."""

import json
from collections.abc import Callable
from functools import wraps
from typing import ParamSpec
from zlib import crc32

from manyhands.report.document import Chart, Figure
from manyhands.utils.errors import brief

P = ParamSpec("P")
FAULTS: tuple[type[Exception], ...] = (Exception,)
"""what becomes a note. Tests narrow it, so that a note hides no defect from them"""
NOTE = "The chart could not be drawn"


def why_not_drawn(error: Exception) -> str:
    return f"{NOTE} ({type(error).__name__}: {brief(error):.200})."


def or_note(subject: str) -> Callable[[Callable[P, list[Figure]]], Callable[P, list[Figure]]]:
    """Make a function return a note about its ``subject`` if it cannot make its figures."""

    def decorate(make: Callable[P, list[Figure]]) -> Callable[P, list[Figure]]:
        @wraps(make)
        def guarded(*args: P.args, **kwargs: P.kwargs) -> list[Figure]:
            try:
                figures = make(*args, **kwargs)
                json.dumps([figure.chart.spec for figure in figures], allow_nan=False)
            except FAULTS as error:
                return [_note(subject, why_not_drawn(error))]
            return figures

        return guarded

    return decorate


def _note(title: str, text: str) -> Figure:
    """Make a figure with an empty chart, of which readers see only the title and the caption."""
    spec = {"description": f"{title}: {text}", "width": 1, "height": 1, "datasets": {}, "layer": []}
    key = f"not_drawn_{crc32(f'{title} {text}'.encode(errors='replace')):08x}"
    chart = Chart(spec=spec, alt=text, header=("Note",), rows=[[text]])
    return Figure(key=key, title=title, caption=text, chart=chart, has_failed=True)
