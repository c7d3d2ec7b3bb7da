"""The environment variable that turns all tuned paths off. Reading it needs no torch."""

import os

PLAIN = "MANYHANDS_PLAIN"
IS_PLAIN = f"{PLAIN} is set"


def wants_plain() -> bool:
    """Whether the user has turned the tuned paths off."""
    return os.environ.get(PLAIN, "").lower() not in ("", "0", "false", "no")
