"""Progress on standard error: bars or lines in a log, a line for each finished run, and one if it will take hours."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from math import isfinite

from manyhands.report.numbers import count, measured, timed
from manyhands.report.results.clients import counted
from manyhands.runs.run_summary import RunSummary
from manyhands.studies.bench.results import Progress
from manyhands.studies.grid import ScoredOn
from manyhands.trainer.callback import Callback, Row
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.results.display import RunBar
from manyhands.utils.errors import BusyError, RunError
from manyhands.utils.processes.threads import alongside
from manyhands.utils.terminal import terminal
from manyhands.utils.terminal.pace import Pace
from manyhands.utils.terminal.terminal import Bar

LONG = 3600.0
"""seconds from which the user is told how long the work will take"""
WATCHED = 20.0
"""seconds for which a run is watched before its speed counts"""
PAUSE = 2.0
"""seconds between two looks at a run"""
LOGGED = 300.0
"""seconds between two lines about a run, where no bar is drawn"""


class Forecast:
    """Estimates how long runs will still take, from the speed of those under way and the times of finished ones."""

    def __init__(self, runs: int) -> None:
        self._runs, self._told, self._lock = runs, False, threading.Lock()
        self._took: list[float] = []
        self._paces: dict[object, Pace] = {}
        """of each run under way, from when it was first seen to train"""
        self._shares: dict[object, float] = {}
        self._side_by_side = 1

    def see(self, run: object, share: float, now: float, *, is_evaluating: bool = False) -> None:
        """Note that a run has done this share of its training; NaN before it has started."""
        with self._lock:
            if isfinite(share):
                self._paces.setdefault(run, Pace()).see(share, now, is_held_up=is_evaluating)
                self._shares[run] = share
                self._side_by_side = max(self._side_by_side, len(self._paces))

    def end(self, run: object, seconds: float) -> None:
        """Note that a run has ended after so many seconds."""
        with self._lock:
            self._paces.pop(run, None)
            self._shares.pop(run, None)
            self._took.append(seconds)

    def news(self, *, may_stop_early: bool) -> str:
        """A line, only once, as soon as it is known that the rest takes `LONG`; otherwise nothing."""
        with self._lock:
            if self._told or (seconds := self._seconds_left()) < LONG:
                return ""
            self._told = True
        hours, runs = seconds / 3600, self._runs - len(self._took)
        if hours < 10:
            time_left = f"{hours:.1f} hours"
        elif hours < 72:
            time_left = f"{hours:.0f} hours"
        else:
            time_left = f"{hours / 24:,.0f} days"
        subject = "this run" if runs == 1 else f"these {runs} runs"
        return (
            f"at this speed, {subject} will take "
            f"{'up to' if may_stop_early else 'about'} {time_left} more on this machine. "
            "Ctrl-C stops; for a quick try, use fewer --epochs or --samples"
        )

    def _seconds_left(self) -> float:
        warm = self._took[self._side_by_side :]  # the first runs also import libraries and load the data
        whole, left = warm if sum(warm) >= WATCHED else [], []
        for run, pace in self._paces.items():
            if pace.watched >= WATCHED and (rate := pace.steady_rate(total=1.0)):
                whole.append(1 / rate)
                left.append((1 - self._shares[run]) / rate)
        if not whole:
            return 0.0
        others = self._runs - len(self._took) - len(left)
        return max([*left, (sum(left) + others * sum(whole) / len(whole)) / self._side_by_side])


class Watcher:
    """Shows a bar for each run under way. Several runs also share a bar, and each prints a line when it ends.

    With a ``summary``, the runs also say what they have understood.
    """

    def __init__(self, runs: int, whole: Bar, scored_on: ScoredOn = "test", summary: RunSummary | None = None) -> None:
        self._runs, self._done, self._scored_on, self._forecast = runs, 0, scored_on, Forecast(runs)
        self._summary = summary
        self._lines: list[Bar] = []
        self._warned: list[Specification] = []
        """settings whose warnings were shown; runs that differ only in the seed have the same ones"""

        def gauge() -> float:
            lines = list(self._lines)
            whole.is_held_up = any(line.is_held_up for line in lines)
            return (self._done + sum(line.share for line in lines)) / runs

        whole.follow(gauge)

    @contextmanager
    def run(self, label: str, specification: Specification) -> Iterator[Callback]:
        """Show one run; yields the callback that receives its rows."""
        outcome, start = "stopped", time.monotonic()
        with terminal.bar(label, specification.total, f"{specification.strategy.unit}s") as line:
            self._lines.append(line)
            setting = replace(specification, seed=0)
            warns = setting not in self._warned
            observer = _OfRun(
                line,
                label,
                specification,
                warns=warns,
                scored_on=self._scored_on,
                summary=self._summary,
            )
            try:
                with self._forecasting(observer, specification):
                    yield observer
                outcome = f"final {observer.outcome}" if observer.outcome else "another command has finished it"
            except BusyError:
                outcome = "another command is working on it"
                raise
            except RunError as error:
                outcome = f"failed: {error}"
                raise
            finally:
                self._done += 1
                self._lines.remove(line)
                if observer.warned:
                    self._warned.append(setting)
                if self._runs > 1:
                    took = f"measured wall time {time.monotonic() - start:.0f} s"
                    terminal.tell(f"{self._done}/{self._runs} {label}: {outcome} ({took})")

    @contextmanager
    def _forecasting(self, run: "_OfRun", specification: Specification) -> Iterator[None]:
        """Look at a run now and then: say if the work will take hours, and tell a log how far the run is."""
        start = time.monotonic()

        def tell() -> None:
            if news := self._forecast.news(may_stop_early=specification.may_stop_early):
                terminal.tell(news)

        def look(over: threading.Event) -> None:
            logged = start
            while not over.wait(PAUSE):
                progress, now = run.progress(), time.monotonic()
                share = progress.training
                self._forecast.see(run, share, now, is_evaluating=progress.is_evaluating)
                tell()
                if now - logged >= LOGGED and isfinite(share) and not terminal.is_watched():
                    terminal.tell(run.in_words(share, now - start))
                    logged = now

        try:
            with alongside(look):
                yield
        finally:
            self._forecast.end(run, time.monotonic() - start)
        tell()


class _OfRun(RunBar):
    """A bar that also shows the time of its run, and keeps its outcome for the line at its end."""

    def __init__(
        self,
        line: Bar,
        label: str,
        specification: Specification,
        warns: bool,
        scored_on: ScoredOn,
        summary: RunSummary | None,
    ) -> None:
        super().__init__(line, label, warns=warns, summary=summary)
        self._scored_on, self._clock, self.outcome = scored_on, specification.cluster.clock, ""
        self._stops = specification.until is not None

    def on_evaluation(self, row: Row) -> None:
        skipped, headline = _skipped(row), self._primary_metric
        data = "test" if self._scored_on == "test" else "validation"
        score = row.get(headline.validation_key if self._scored_on == "validation" else headline.key)
        if self._stops and headline.validation_key in row:  # a test result below the target would seem to contradict it
            data, score = "validation", row[headline.validation_key]
        self.outcome = f"{data} {headline.name} {measured(headline, score)}{skipped}"
        state = f"{measured(headline, score, 1)} at {timed(row['seconds'], self._clock)}{skipped}"
        self._line.move(row["completed"], state=state)

    def on_poor_result(self, warning: str) -> None:
        if self._scored_on == "test":  # a search is meant to try poor settings
            super().on_poor_result(warning)

    def in_words(self, share: float, seconds: float) -> str:
        """The line for a log, once this share of the training is done."""
        last = f"; at the last evaluation, {self.outcome}" if self.outcome else ""
        return f"{self._label}: {int(100 * share)} % trained after {seconds / 60:.0f} min{last}"


def _skipped(row: Row) -> str:
    """The number of rounds that a federated run skipped, if any."""
    skipped = counted(row).get("skipped")
    return f", {count(skipped, 'round')} skipped" if skipped else ""


@contextmanager
def watching(runs: int, scored_on: ScoredOn = "test", summary: RunSummary | None = None) -> Iterator[Watcher]:
    """Show the progress of this number of runs."""
    with terminal.bar("all", runs, "runs") if runs > 1 else nullcontext(Bar("", runs, "runs")) as whole:
        yield Watcher(runs, whole, scored_on, summary)


@contextmanager
def counting(things: int, what: str, unit: str = "") -> Iterator[Callable[[object], None]]:
    """Show one bar for several things; yields a function to call before each of them."""
    with terminal.bar(what, things, unit) as line:
        begun = -1

        def begin(thing: object) -> None:
            nonlocal begun
            begun += 1
            line.move(begun, state=str(thing))

        yield begin


class Saying(Progress):
    """Shows the progress of a benchmark on a bar. Without a terminal, it prints a line for each measurement."""

    def __init__(self, line: Bar) -> None:
        self._line, self._begun, self._expected = line, 0, 0
        self._label, self._start = "", 0.0

    def expect(self, things: int) -> None:
        self._expected += things
        self._line.move(total=self._expected)

    def __call__(self, words: str) -> None:
        self.finish()
        self._line.move(self._begun, state=words)
        self._begun += 1
        self._label, self._start = words, time.monotonic()

    def finish(self) -> None:
        """The measurement that has begun last is complete."""
        if self._label and not terminal.is_watched():
            took = f"measured wall time {time.monotonic() - self._start:.0f} s"
            terminal.tell(f"{self._begun}/{max(self._begun, self._expected)} {self._label}: done ({took})")
        self._label = ""
