"""The memory of this machine."""

import os

from manyhands.errors import UserError


def memory_gib() -> float | None:
    """The memory of this machine; None if the system does not say."""
    try:
        return round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30, 1)
    except (ValueError, OSError, AttributeError):
        return None


def check_memory(needed: float, purpose: str, advice: str) -> None:
    """Raise UserError if this machine has fewer bytes of memory than needed; ``purpose``: what needs them."""
    gib, there = needed / 2**30, memory_gib()
    if there and gib > there:
        raise UserError(
            f"{purpose} {gib:,.0f} GiB of memory, but this machine has {there:,.0f} GiB: use a smaller {advice}"
        )
