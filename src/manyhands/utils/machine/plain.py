"""The environment variables that turn tuned paths off. Reading them needs no torch."""

import os
from typing import Literal, get_args

from manyhands.utils.errors import UserError

PLAIN = "MANYHANDS_PLAIN"
IS_PLAIN = f"{PLAIN} is set"
TRANSPORT = "MANYHANDS_TRANSPORT"
Transport = Literal["auto", "gloo"]


def wants_plain() -> bool:
    """Whether the user has turned the tuned paths off."""
    return os.environ.get(PLAIN, "").lower() not in ("", "0", "false", "no")


def wants_gloo() -> bool:
    """Whether the user has turned shared memory off. Raises UserError for a transport that does not exist."""
    transport = os.environ.get(TRANSPORT, "").lower() or "auto"
    if transport not in get_args(Transport):
        raise UserError(f"{TRANSPORT} must be auto or gloo, not '{os.environ[TRANSPORT]}'")
    return transport == "gloo" or wants_plain()
