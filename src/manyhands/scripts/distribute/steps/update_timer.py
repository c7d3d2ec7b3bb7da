"""Times the part of a step that does not grow with the batch."""

from manyhands.clusters.processes.account import Timer, Timestamp


class UpdateTimer:
    """Adds up the time from the end of a backward pass to the end of the optimizer's step, without exchanges."""

    def __init__(self, timer: Timer) -> None:
        self._timer = timer
        self.seconds = 0.0
        """of all updates so far. On a GPU, it has those that the ``timer`` has booked"""
        self.is_running = False
        self._began = 0.0

    def start(self) -> None:
        """Start, or start again because the last backward pass has had no update."""
        self.is_running = True
        self._mark(is_end=False)

    def stop(self) -> None:
        if self.is_running:
            self.is_running = False
            self._mark(is_end=True)

    def _mark(self, *, is_end: bool) -> None:
        moment = self._timer.timestamp()

        def book(now: Timestamp) -> None:
            ledger = self._timer.node.account.ledger
            computed = (moment.before(now) - ledger.wall + ledger.compute) / 1e9
            if is_end:
                self.seconds += max(0.0, computed - self._began)
            self._began = computed

        self._timer.later(book)
