"""Shortens work whose numbers a test does not read. Each function takes the test's ``monkeypatch``."""

from collections.abc import Callable
from pathlib import Path

import pytest


def calibrate_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    """It measures everything, but briefly, and compresses short vectors instead of ten million numbers."""
    from manyhands.advice.predict import calibrate, probes

    def time_compressions(place: object, repeats: int) -> object:
        """Runs in the calibration's own processes."""
        from manyhands.advice.predict import compression_times

        compression_times.SIZES = tuple(min(size, 10_000) for size in compression_times.SIZES)
        return compression_times.time_compressions(place, repeats)

    monkeypatch.setattr(calibrate, "ROUNDS", 1)
    monkeypatch.setattr(calibrate, "REPEATS", 3)
    monkeypatch.setattr(calibrate, "TRAINED", calibrate.TRAINING_STEPS)
    monkeypatch.setattr(calibrate, "time_compressions", time_compressions)
    monkeypatch.setattr(probes, "BLOCK", 0.05)


def bench_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    """The repeats are short, and the peak of the processor is stated. The tests of the benchmark itself measure it."""
    from manyhands.studies.bench import batch_size, runner

    def briefly(name: str) -> Callable[..., object]:
        def measure(*arguments: object) -> object:
            """Runs in the benchmark's own processes."""
            from manyhands.studies.bench import step_time

            step_time.REPEAT_SECONDS = 0.02
            return getattr(step_time, name)(*arguments)

        return measure

    monkeypatch.setattr(batch_size, "measure_peak", lambda runtime: (512, 1e11))
    monkeypatch.setattr(batch_size, "REPEAT_SECONDS", 0.02)
    for name in ("time_alone", "time_overlap"):
        monkeypatch.setattr(runner, name, briefly(name))


def _no_page(contents: object, path: Path) -> Path:
    return path


def write_no_page(monkeypatch: pytest.MonkeyPatch) -> None:
    """The page takes most of the time of a tiny study."""
    monkeypatch.setattr("manyhands.studies.comparison.write_page", _no_page)


def _no_charts(*_: object) -> list[Path]:
    return []


def draw_no_charts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A benchmark writes its page and its tables, but no pictures."""
    monkeypatch.setattr("manyhands.report.paper.write_charts", _no_charts)


FEW_BANDWIDTHS = (1e6 / 8, 2e8 / 8, 1e11 / 8)


def advise_for_few_bandwidths(monkeypatch: pytest.MonkeyPatch) -> None:
    """The chart of an advice has both its ends and one point between them. Each point costs a search."""
    monkeypatch.setattr("manyhands.advice.comparison.BANDWIDTHS", FEW_BANDWIDTHS)


def let_cores_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    """No process spins while emulated hosts wait, so their times are less exact."""
    monkeypatch.setattr("manyhands.clusters.emulated_hosts.cgroups.keep_awake", lambda cores, group: [])
