"""Work that blocks, in a thread of its own, so that NVFlare can abort a job at any time."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait

TICK = 0.1
"""seconds between two looks at whether to stop"""


def run_unless(stopped: Callable[[], bool], work: Callable[[], object]) -> bool:
    """Do the work, and raise what it raises. Returns False if it was stopped; it then ends with the process."""
    outcome: Future[object] = Future()

    def do() -> None:
        try:
            outcome.set_result(work())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=do, daemon=True).start()
    while not wait([outcome], TICK).done:
        if stopped():
            return False
    outcome.result()
    return True
