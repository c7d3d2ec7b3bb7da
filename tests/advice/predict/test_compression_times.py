from typing import get_args

import pytest

from manyhands.advice.predict import compression_times
from manyhands.updates.compression import COMPRESSIONS, UseKind

pytestmark = pytest.mark.slow


def test_every_use_of_every_compression_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compression_times, "SIZES", (100, 1_000_000))
    times = compression_times.time_compressions(None, repeats=3)
    assert times.keys() == COMPRESSIONS.keys() - {"none"}
    for uses in times.values():
        assert uses.keys() == set(get_args(UseKind))
        assert all(len(seconds) == 2 and min(seconds) > 0 for seconds in uses.values())
    assert times["qsgd"]["mean"][1] > times["qsgd"]["mean"][0]
