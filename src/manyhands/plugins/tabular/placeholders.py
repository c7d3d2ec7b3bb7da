"""Finds numbers that probably stand for a missing value, such as -200 among concentrations or 9 among grades."""

from math import isfinite

import numpy as np
from numpy.typing import NDArray

from manyhands.plugins.tabular.reading.cells import Numbers

_MOST_CODES = 3
"""at one end of a column, such as 77, 88 and 99 for different reasons"""
_FREQUENT = 3
"""rows"""
_STRAY = 0.01
"""the share of the values at each end that do not count for the usual range"""


def placeholders(values: Numbers) -> list[float]:
    """The whole or frequent numbers at either end of some values that do not belong there. NaN does not count."""
    ends = float(np.fmin.reduce(values, initial=np.inf)), float(np.fmax.reduce(values, initial=-np.inf))
    if not any(end.is_integer() or (isfinite(end) and np.count_nonzero(values == end) >= _FREQUENT) for end in ends):
        return []  # this saves the time to sort most measurements
    different, counts = np.unique(values[np.isfinite(values)], return_counts=True)
    if len(different) < 3:
        return []
    codes = _at_the_top(different, counts)
    end = len(different) - len(codes)
    lowest = [-code for code in _at_the_top(-different[:end][::-1], counts[:end][::-1])]
    if codes := codes + lowest:  # a code at one end hides those at the other
        codes += _at_the_top(different[len(lowest) : end], counts[len(lowest) : end])
    is_only_negative = different[0] < 0 <= different[1] and different[0].is_integer()
    if is_only_negative and different[0] != -different[-1]:  # -1, 0 and 1 are a scale
        codes.append(float(different[0]))
    return sorted(set(codes))


def _at_the_top(different: Numbers, counts: NDArray[np.int64]) -> list[float]:
    """The largest of the different values, which are in ascending order, if they are far above the rest."""
    for size in range(min(_MOST_CODES, (len(different) - 1) // 2), 0, -1):
        codes, frequencies, rest = different[-size:].tolist(), counts[-size:].tolist(), different[:-size]
        is_mostly_zero = 0 in codes and 2 * sum(frequencies) > counts.sum()  # most houses have no pool
        rows = min(frequencies)
        are_like_codes = codes[-1] - codes[0] <= _MOST_CODES and not any(code % 1 for code in codes)
        if is_mostly_zero or (rows < _FREQUENT and not are_like_codes):  # others must be frequent, and outliers
            continue
        is_outlier = codes[0] - rest[-1] > 2 * (rest[-1] - rest[0])
        if is_outlier or (are_like_codes and _is_distant_peak(codes[0], rows, rest, counts[:-size])):
            return list(map(float, codes))
    return []


def _is_distant_peak(code: float, rows: int, rest: Numbers, counts: NDArray[np.int64]) -> bool:
    """Whether a frequent value is nearly as far above the usual range as that is wide, with few others near it."""
    if rows < _FREQUENT:
        return False
    totals = counts.cumsum()
    first, last = (totals / totals[-1]).searchsorted((_STRAY, 1 - _STRAY))
    low, high = rest[first], rest[last]
    if low == high:
        return False
    is_far = code - high >= max(0.75 * (high - low), 3 * (high - rest[last - 1]))  # 8 is just the next after 1, 2 and 4
    return bool(is_far and rows >= 10 * counts[rest > (high + code) / 2].sum())
