"""The callbacks that show a run in a terminal or a notebook."""

from collections.abc import Callable
from math import nan

from manyhands.runs.run_summary import RunSummary
from manyhands.trainer.callback import Callback, Row, RunProgress
from manyhands.utils.config.json_files import Json
from manyhands.utils.measures import ACCURACY, primary_metric_of
from manyhands.utils.terminal import terminal
from manyhands.utils.terminal.terminal import Bar


class SummaryCallback(Callback):
    """Prints the summary of a run: its model, data, optimizer and hardware."""

    def on_train_begin(self, record: Json, progress: Callable[[], RunProgress]) -> None:
        RunSummary().tell(record)


class RunBar(Callback):
    """Moves the bar of a run at each evaluation, and between evaluations as the training reports.

    ``warns``: whether to print the run's warnings. With a ``summary``, it also prints the summary of the run.
    """

    def __init__(self, line: Bar, label: str, *, warns: bool, summary: RunSummary | None) -> None:
        self._line, self._label, self._warns, self._summary = line, label, warns, summary
        self._primary_metric, self.warned = ACCURACY, False
        self.progress: Callable[[], RunProgress] = lambda: RunProgress(nan)

    def on_start(self, record: Json, *, resumed: bool) -> None:
        self._primary_metric = primary_metric_of(record)
        if self._line.unit == "epochs" and (epochs := record.get("specification", {}).get("epochs")):
            self._line.move(total=epochs)  # the default for a table depends on its rows
        if not resumed:
            for warning in record["warnings"]:
                self._warn(warning)
        self._line.follow(lambda: nan)  # the bar idles while the nodes start

    def on_train_begin(self, record: Json, progress: Callable[[], RunProgress]) -> None:
        def gauge() -> float:
            now = progress()
            self._line.is_held_up = now.is_evaluating
            if now.is_evaluating:
                self._line.move(state=f"evaluating {now.tested:,} of {now.to_test:,}")
            return now.training

        if self._summary:
            self._summary.tell(record, self._label)
        self._line.follow(gauge)
        self.progress = progress

    def on_evaluation(self, row: Row) -> None:
        metric, state = self._primary_metric, ""
        if (score := row.get(metric.key)) is not None:
            form = ".1%" if metric.share else ".4g"
            state = f"test {metric.name} {score:{form}}"
        self._line.move(row["completed"], state=state)

    def on_restart(self, record: Json, warning: str) -> None:
        self._warn(warning)

    def on_poor_result(self, warning: str) -> None:
        terminal.warn([f"{self._label}: {warning}"])

    def _warn(self, warning: str) -> None:
        self.warned = True
        if self._warns:
            terminal.warn([f"{self._label}: {warning}"])
