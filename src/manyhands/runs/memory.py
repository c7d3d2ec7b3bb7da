"""Reads a node's memory from its entry in ``ledger.json``."""

from collections.abc import Mapping
from typing import Any


def memory_at_peak(account: Mapping[str, Any]) -> dict[str, int]:
    """Return the bytes of each kind that a node held at its fullest moment. Their sum is its peak.

    If its steps were not followed, as in a script or an earlier release, each kind has its own peak.
    """
    moments = [point["bytes"] for point in account.get("memory_in_step", ())] or [account.get("memory") or {}]
    fullest: Mapping[str, int] = max(moments, key=lambda sizes: sum(sizes.values()))
    return dict(fullest)


def peak_bytes(account: Mapping[str, Any]) -> int:
    """Return the most bytes that a node held at one moment; 0 if that is not known."""
    return sum(memory_at_peak(account).values())
