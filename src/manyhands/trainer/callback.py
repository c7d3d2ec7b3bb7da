"""`Callback`: what a run tells those who watch it."""

from collections.abc import Callable
from typing import Any, NamedTuple

from manyhands.utils.config.json_files import Json

Row = dict[str, Any]
"""one evaluation, as a line of ``history.jsonl`` or ``early.jsonl`` has it"""
Observer = Callable[[Row], None]
"""a `Callback`, or a function that is called with each new row of the history"""


class RunProgress(NamedTuple):
    """How far a run is."""

    training: float
    """the fraction of the training that is done, from 0 to 1; NaN before it has started"""
    tested: int = 0
    """the test samples that the current or last evaluation has seen"""
    to_test: int = 0
    """the test samples of that evaluation in all"""


class Callback:
    """Watches a run. Override the methods that you need; a run calls them in their order here.

    An exception in one of them stops the run, which can then be resumed from its last checkpoint.
    """

    def on_start(self, record: Json, *, resumed: bool) -> None:
        """The run has its folder. ``record`` is the content of ``run.json``."""

    def on_train_begin(self, record: Json, progress: Callable[[], RunProgress]) -> None:
        """The nodes begin to train, and ``record`` has the device and the kernels that they use.

        You can call ``progress`` at any time and from any thread.
        """

    def on_early_evaluation(self, row: Row) -> None:
        """The model was evaluated within an epoch. ``row`` is the new row of ``early.jsonl``."""

    def on_evaluation(self, row: Row) -> None:
        """The model was evaluated after an epoch or round. ``row`` is the new row of the history."""

    def on_warning(self, warning: str) -> None:
        """The run goes on after a mishap, such as a killed process."""

    def __call__(self, row: Row) -> None:
        self.on_evaluation(row)


def as_callback(observer: Observer | None) -> Callback:
    """The callback for the argument ``observer`` of `manyhands.train`."""
    if observer is None:
        return Callback()
    if isinstance(observer, Callback):
        return observer
    return _FunctionCallback(observer)


class _FunctionCallback(Callback):
    """Calls a function with each row. A callable object also gets the other events for which it has a method."""

    def __init__(self, function: Observer) -> None:
        self._function = function

    def on_start(self, record: Json, *, resumed: bool) -> None:
        if start := getattr(self._function, "start", None):
            start(record, resumed=resumed)

    def on_train_begin(self, record: Json, progress: Callable[[], RunProgress]) -> None:
        if brief := getattr(self._function, "brief", None):
            brief(record)
        if follow := getattr(self._function, "follow", None):
            follow(progress)

    def on_early_evaluation(self, row: Row) -> None:
        if within_epoch := getattr(self._function, "within_epoch", None):
            within_epoch(row)

    def on_evaluation(self, row: Row) -> None:
        self._function(row)
