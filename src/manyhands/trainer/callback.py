"""`Callback`: what a run tells those who watch it."""

from collections.abc import Callable
from typing import Any, NamedTuple

from manyhands.utils.config.json_files import Json
from manyhands.utils.config.keywords import advice_on_keyword
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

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

    @property
    def is_evaluating(self) -> bool:
        """Whether an evaluation is under way."""
        return self.tested < self.to_test


class Callback:
    """Watches a run. Override the methods that you need, and pass your object to `manyhands.train` as ``observer``.

    An exception in one of the methods stops the run, which you can then resume from its last checkpoint.
    """

    def on_start(self, record: Json, *, resumed: bool) -> None:
        """Called when the run's folder has been created. ``record`` is the content of ``run.json``."""

    def on_train_begin(self, record: Json, progress: Callable[[], RunProgress]) -> None:
        """Called when the nodes begin to train. By then, ``record`` also names the device and the kernels.

        ``progress()`` says how far the run is. You can call it at any time and from any thread.
        """

    def on_early_evaluation(self, row: Row) -> None:
        """Called after an evaluation in the middle of a simulated epoch. ``row`` is the new row of ``early.jsonl``."""

    def on_evaluation(self, row: Row) -> None:
        """Called after the evaluation at the end of an epoch or round. ``row`` is the new row of the history."""

    def on_restart(self, record: Json, warning: str) -> None:
        """Called when the run goes back to its last checkpoint because a process has died."""

    def on_poor_result(self, warning: str) -> None:
        """Called if the final model is no better than guessing or an untrained model. By default, prints a warning."""
        terminal.warn([warning])

    def __call__(self, row: Row) -> None:
        self.on_evaluation(row)


def check_observer(observer: object) -> None:
    """Raise UserError unless it is an `Observer` or None. The callbacks of Keras and Lightning are not."""
    if isinstance(observer, type):
        raise UserError(f"observer= must be an object, not a class: write {observer.__name__}()")
    if observer is not None and not callable(observer):
        raise UserError(
            f"observer= must be one manyhands.Callback or a function, not this {type(observer).__name__}"
            f"{advice_on_keyword('callbacks')}"
        )


def as_callback(observer: Observer | None) -> Callback:
    """The callback for the argument ``observer`` of `manyhands.train`."""
    if observer is None:
        return Callback()
    if isinstance(observer, Callback):
        return observer
    return _FunctionCallback(observer)


class _FunctionCallback(Callback):
    """Calls a function with each row."""

    def __init__(self, function: Observer) -> None:
        self._function = function

    def on_evaluation(self, row: Row) -> None:
        self._function(row)
