"""The picture of what each client or site gains by joining a federation."""

from collections import Counter
from collections.abc import Sequence
from math import floor

from manyhands.report.charts.axes import Axis
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import BLUE, RED, BarSegment, Bin, bars, histogram
from manyhands.report.document import Chart, Figure
from manyhands.report.results.joining import ClientGain, Joining
from manyhands.report.results.series import prefixes

MOST_BARS = 20
"""more clients than this get a histogram"""
BINS_PER_SIDE = 10


@or_note("Gains by joining")
def joining_figures(joining: Joining, prefix: str = "", where: str = "") -> list[Figure]:
    """Draw the clients' gains, once for each method. Keys begin with ``prefix``, and titles end with ``where``."""
    noun, measure = joining.noun, joining.measure
    gain = Axis(title=f"gain in test {measure.name}", unit="share" if measure.share else "", write=joining.write_gain)
    caption = (
        f"How much better the test {measure.name} is than if the {noun} trains alone, on the {noun}’s own test "
        f"samples. Red: the {noun} loses."
    )
    figures = []
    keys = prefixes([method.variant for method in joining.gains])
    for (method, clients), key in zip(joining.gains.items(), keys, strict=True):
        draw = _bars if len(clients) <= MOST_BARS else _histogram
        title = ": ".join(filter(None, [f"What each {noun} gains with {method.variant.in_text}", where]))
        chart = draw(clients, gain, noun)
        figures.append(Figure(key=f"{prefix}{key}gain_by_joining", title=title, caption=caption, chart=chart))
    return figures


def _bars(clients: Sequence[ClientGain], gain: Axis, noun: str) -> Chart:
    segments = [
        BarSegment(name=client.name, value=client.gain, colour=RED if client.gain < 0 else BLUE)
        for client in sorted(clients, key=lambda client: client.gain)
    ]
    return bars(segments, gain, each=noun.capitalize())


def _histogram(clients: Sequence[ClientGain], gain: Axis, noun: str) -> Chart:
    """A border between two bins is at zero, so that no bin has both winners and losers."""
    width = max(abs(client.gain) for client in clients) / BINS_PER_SIDE or 0.01
    counts = Counter(min(floor(client.gain / width), BINS_PER_SIDE - 1) for client in clients)
    bins = []
    for place, count in sorted(counts.items()):
        start, end = place * width, (place + 1) * width
        name = f"{gain.write(start)} to {gain.write(end)}"
        bins.append(Bin(start, end, count, name, colour=RED if place < 0 else BLUE))
    return histogram(bins, gain, Axis(title=f"{noun}s"))
