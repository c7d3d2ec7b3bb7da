"""The clock of a script's run."""

from contextlib import ExitStack

from manyhands.clusters.processes.connected_node import ConnectedNode


class RunClock:
    """It runs from the first step to the last, except in evaluations and checkpoints. Each `stop` needs a `start`."""

    def __init__(self, node: ConnectedNode) -> None:
        self._node, self._stops, self._pause = node, 0, ExitStack()
        self.set()

    def set(self) -> None:
        """Set it to the time in the node's account, and stop it."""
        ledger = self._node.account.ledger
        self._node.watch.start(ledger.wall - ledger.evaluation, ledger.wall)
        self._node.timer.start()
        self.stop()

    def stop(self) -> None:
        self._stops += 1
        if self._stops == 1:
            self._node.timer.lap("compute", "between steps")
            self._pause.enter_context(self._node.timer.paused())

    def start(self) -> None:
        self._stops -= 1
        if not self._stops:
            self._pause.close()

    def close(self) -> None:
        self._pause.close()

    @property
    def is_running(self) -> bool:
        return not self._stops
