"""Holds back each packet of a tap device for a fixed time, because many kernels lack netem.

`Medium` starts ``python -I -S delay_line.py FILE SECONDS``. The script imports nothing from the package, and ends when
its standard input closes.
"""

import contextlib
import os
import select
import sys
import time
from collections import deque

LARGEST_PACKET = 2**17
"""bytes. The kernel passes many TCP segments as one packet, which saves most of the work on a fast link"""


def relay(tap: int, delay: float) -> None:
    """Write each packet back to the device, ``delay`` seconds after it was read."""
    under_way: deque[tuple[float, bytes]] = deque()
    buffer = memoryview(bytearray(LARGEST_PACKET))
    while True:
        timeout = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        ready = select.select([sys.stdin, tap], [], [], timeout)[0]
        if sys.stdin in ready:
            return
        if ready:
            size = os.readv(tap, [buffer])
            under_way.append((time.monotonic() + delay, bytes(buffer[:size])))
        while under_way and under_way[0][0] <= time.monotonic():
            os.write(tap, under_way.popleft()[1])


def main(file: str, seconds: str) -> None:
    tap = os.dup(int(file))  # select() takes only small numbers
    with contextlib.suppress(OSError):  # some containers forbid it; the weight of its control group must then do
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    print("ready", flush=True)
    relay(tap, float(seconds))


if __name__ == "__main__":
    main(*sys.argv[1:])
