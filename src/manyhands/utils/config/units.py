"""Rates and times as text: read ``1Gbit/s`` and ``50us``, write ``1 Gbit/s`` and ``12.3 ms``.

Units are case-sensitive, and decimal (SI) except ``GiB`` and its like. ``M`` is mega, ``m`` milli, and ``B`` a byte.
"""

import math
import re
from collections.abc import Mapping
from datetime import datetime

from manyhands.utils.errors import UserError

_PREFIXES = {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12}
_BITS_PER_SECOND = {f"{prefix}bit/s": scale for prefix, scale in _PREFIXES.items()}
_BYTES_PER_SECOND = {f"{prefix}B/s": scale for prefix, scale in _PREFIXES.items()}
_BPS = {f"{prefix}bps": scale for prefix, scale in _PREFIXES.items() if prefix}
_RATES = {unit: scale / 8 for unit, scale in (_BITS_PER_SECOND | _BPS).items()} | _BYTES_PER_SECOND
_SIZES = {f"{prefix}B": scale for prefix, scale in _PREFIXES.items()}
_BINARY_SIZES = {f"{prefix}iB": 1024.0**power for power, prefix in enumerate("KMGT", 1)}
_SECONDS = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "s": 1.0}
_NANOSECONDS = {"ns": 1.0, "us": 1e3, "ms": 1e6, "s": 1e9}

_QUANTITY = re.compile(r"\s*(-?[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?)\s*([A-Za-z/]+)\s*", re.ASCII)


def bytes_per_second(text: str) -> float:
    """Read a rate such as ``1Gbit/s``, ``1Gbps`` or ``100 MB/s``; raises UserError unless it is a positive rate."""
    return _read(text, "rate", _RATES, "1Gbit/s or 100MB/s")


def bytes_of(text: str) -> float:
    """Read a size such as ``80GB`` or ``8GiB``; raises UserError unless it is positive."""
    return _read(text, "size", _SIZES | _BINARY_SIZES, "80GB or 512MB")


def nanoseconds(text: str) -> int:
    """Read a time such as ``50us`` and round it to whole nanoseconds; raises UserError if that gives 0."""
    whole = round(_read(text, "time", _NANOSECONDS, "50us or 1.5ms"))
    if whole < 1:
        raise UserError(f"the time '{text}' is too short: it must be at least 1ns, e.g. 50us or 1.5ms")
    return whole


def format_count(number: int, noun: str, ending: str = "s") -> str:
    """Write ``1 sample`` or ``1,200 samples``. ``ending`` is that of the plural."""
    return f"1 {noun}" if number == 1 else f"{number:,} {noun}{ending}"


def format_rate(bytes_per_second: float) -> str:
    """Write ``125e6`` bytes per second as ``1 Gbit/s``, to three digits."""
    return _write(bytes_per_second * 8, _BITS_PER_SECOND)


def format_size(size: float) -> str:
    """Write ``1.5e9`` bytes as ``1.5 GB``, to three digits."""
    return _write(size, _SIZES)


def format_seconds(seconds: float) -> str:
    """Write ``0.01234`` as ``12.3 ms``, ``90`` as ``1 min 30 s`` and ``3725`` as ``1 h 2 min``."""
    if seconds == 0:
        return "0 s"
    if seconds < 59.95:  # more would round to 60.0 s
        return _write(seconds, _SECONDS)
    if seconds < 3599.5:
        minutes, rest = divmod(round(seconds), 60)
        return f"{minutes} min {rest} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes} min"


def _read(text: str, what: str, units: Mapping[str, float], examples: str) -> float:
    match = _QUANTITY.fullmatch(text)
    if match is None or match[2] not in units:
        raise UserError(f"'{text}' is not a {what}: write a number and one of {', '.join(units)}, e.g. {examples}")
    value = float(match[1]) * units[match[2]]
    if not 0 < value < math.inf:
        raise UserError(f"the {what} '{text}' must be positive and finite, e.g. {examples}")
    return value


def _write(value: float, units: Mapping[str, float]) -> str:
    """Write three digits, in the first of these ascending units that keeps the number below 1000, else the last."""
    assert 0 <= value < math.inf, value
    for unit, scale in units.items():
        number = f"{value / scale:.3g}"
        if float(number) < 1000:
            return f"{number} {unit}"
    return f"{value / scale:.0f} {unit}"


def timestamp(created: object, otherwise: float) -> float:
    """When a run was created, in seconds since 1970; ``otherwise`` if that is unknown."""
    try:
        return datetime.fromisoformat(str(created)).timestamp()
    except ValueError:
        return otherwise
