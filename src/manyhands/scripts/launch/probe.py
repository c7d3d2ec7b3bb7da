"""Finds out which packets arrive over a connection, and how fast."""

from collections.abc import Callable

from manyhands.clusters.link_speed import LinkProbe, LinkSpeed

SMALLEST_MTU, MTUS = 576, (1000, 1280, 1500, 9000)
LARGEST_BURST, BURST_SECONDS = 2**23, 0.05
"""the bytes and the seconds of a message that is enough to measure a rate"""


def needed_mtu(echo: Callable[[int], object], address: str) -> int | None:
    """An MTU whose packets arrive, if larger ones do not; None if all arrive.

    ``echo`` sends so many bytes to this address and back, or raises TimeoutError.
    """
    headers, working = 72 if ":" in address else 52, SMALLEST_MTU
    for mtu in MTUS:
        try:
            echo(mtu - headers)
        except TimeoutError:
            return working
        working = mtu
    return None


def slower_direction(probe: LinkProbe) -> LinkSpeed:
    """Measure a link briefly in both directions."""
    return min(probe.measure(BURST_SECONDS, pings=3, largest=LARGEST_BURST, is_upload=up) for up in (True, False))
