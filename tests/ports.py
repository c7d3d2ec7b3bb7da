"""Ports for the servers that tests start."""

import os
import random
import socket
from contextlib import suppress

PORTS = range(20_000, 29_000)
"""above those of Ray's workers, and below torchrun's defaults and the ephemeral ports, which begin at 32,768"""


def free_port() -> int:
    """A port that stays free until the test's server has started.

    An ephemeral port would not: the system can give it to any other socket. Each process of pytest has its own ports.
    """
    process = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    processes = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    for port in random.SystemRandom().sample(PORTS[process::processes], 20):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise OSError(f"found no free port in {PORTS}")
