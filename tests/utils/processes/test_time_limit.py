"""A limit on the time of code that may never end."""

import threading
from itertools import count
from types import SimpleNamespace

import pytest

from manyhands.utils.processes import time_limit


@pytest.mark.slow
def test_a_thread_in_the_background_does_not_keep_a_waiting_process_alive(monkeypatch):
    looks = count()
    monkeypatch.setattr(time_limit, "time", SimpleNamespace(process_time=lambda: 0.003 * next(looks)))
    with pytest.raises(time_limit.TimeLimitError), time_limit.limited_to(0.09):  # noqa: PT012
        for _ in range(600):
            threading.Event().wait(0.1)
    assert next(looks) == 4
