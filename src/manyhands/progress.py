"""Progress on standard error: bars in a terminal, and a line for each finished run of a study."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace

from manyhands.bench.results import Progress
from manyhands.config.json_files import Json
from manyhands.errors import BusyError, RunError
from manyhands.experiment.recorder import Observer, Row, RunProgress
from manyhands.experiment.specification import Specification
from manyhands.measures import ACCURACY, headline_of
from manyhands.report.clients import counted
from manyhands.report.numbers import count, duration, measured
from manyhands.system import terminal
from manyhands.system.terminal import Bar


class Watcher:
    """Shows a bar for each run under way. Several runs also share a bar, and each prints a line when it ends."""

    def __init__(self, runs: int, whole: Bar) -> None:
        self._runs, self._done = runs, 0
        self._lines: list[Bar] = []
        self._warned: list[Specification] = []
        """settings whose warnings were shown; runs that differ only in the seed have the same ones"""
        whole.follow(lambda: (self._done + sum(line.share for line in list(self._lines))) / runs)

    @contextmanager
    def run(self, label: str, specification: Specification) -> Iterator[Observer]:
        """Show one run; yields the observer that receives its rows."""
        outcome, start = "stopped", time.monotonic()
        with terminal.bar(label, specification.total, f"{specification.strategy.unit}s") as line:
            self._lines.append(line)
            setting = replace(specification, seed=0)
            observer = _OfRun(line, label, warns=setting not in self._warned)
            try:
                yield observer
                outcome = observer.outcome or "another command has finished it"
            except BusyError:
                outcome = "another command is working on it"
                raise
            except RunError as error:
                outcome = f"failed: {error}"
                raise
            finally:
                self._done += 1
                self._lines.remove(line)
                self._warned += [setting] * observer.warned
                if self._runs > 1:
                    terminal.tell(f"{self._done}/{self._runs} {label}: {outcome} ({time.monotonic() - start:.0f} s)")


class _OfRun:
    """Moves the bar of a run at each evaluation, and between evaluations as the training reports."""

    def __init__(self, line: Bar, label: str, warns: bool) -> None:
        self._line, self._label, self._warns, self.outcome, self.warned = line, label, warns, "", False
        self._headline = ACCURACY

    def start(self, record: Json, *, resumed: bool) -> None:
        self._headline = headline_of(record)
        warnings = [] if resumed else record["warnings"]
        self.warned = bool(warnings)
        if self._warns:
            terminal.warn(f"{self._label}: {warning}" for warning in warnings)

    def __call__(self, row: Row) -> None:
        skipped, headline = _skipped(row), self._headline
        score = row.get(headline.key)
        self.outcome = f"test {headline.name} {measured(headline, score)}{skipped}"
        state = f"{measured(headline, score, 1)} at {duration(row['seconds'])}{skipped}"
        self._line.move(row["completed"], state=state)

    def follow(self, progress: Callable[[], RunProgress]) -> None:
        def gauge() -> float:
            now = progress()
            if now.tested < now.to_test:
                self._line.move(state=f"evaluating {now.tested:,} of {now.to_test:,}")
            return now.training

        self._line.follow(gauge)


def _skipped(row: Row) -> str:
    """The number of rounds that a federated run skipped, if any."""
    skipped = counted(row).get("skipped")
    return f", {count(skipped, 'round')} skipped" if skipped else ""


@contextmanager
def watching(runs: int) -> Iterator[Watcher]:
    """Show the progress of this number of runs."""
    with terminal.bar("all", runs, "runs") if runs > 1 else nullcontext(Bar("", runs, "runs")) as whole:
        yield Watcher(runs, whole)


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
    """Shows the progress of a benchmark on a bar."""

    def __init__(self, line: Bar) -> None:
        self._line, self._begun = line, -1

    def expect(self, things: int) -> None:
        self._line.move(total=(self._line.total or 0) + things)

    def __call__(self, words: str) -> None:
        self._begun += 1
        self._line.move(self._begun, state=words)
