"""The connection to a Ray cluster, for simulations and for studies. Ray is imported only when it is used."""

import logging
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

from manyhands.utils.errors import UserError


def why_no_ray() -> str:
    """Why there is no Ray cluster. Ray itself would wait for minutes if nobody answers at an address."""
    if not find_spec("ray"):
        return "it needs Ray: pip install ray"
    host, _, port = os.environ.get("RAY_ADDRESS", "").removeprefix("ray://").rpartition(":")
    if host and port.isdecimal():
        try:
            socket.create_connection((host, int(port)), timeout=5).close()
        except OSError as error:
            return f"nobody answers at RAY_ADDRESS {host}:{port} ({error.strerror or 'no answer'})"
    return ""


@contextmanager
def connected() -> Iterator[None]:
    """Use the cluster at ``RAY_ADDRESS``, or one that runs on this machine; without either, start one here."""
    import ray

    if ray.is_initialized():
        yield
        return
    try:
        ray.init(log_to_driver=False, logging_level=logging.ERROR, include_dashboard=False)
    except (ConnectionError, RuntimeError, ValueError) as error:
        raise UserError(f"Ray cannot be used: {error}") from None
    try:
        yield
    finally:
        ray.shutdown()
