"""A run of a second that several commands look at, and a calibration of a few seconds."""

from pathlib import Path

import pytest

from manyhands.cli.main import main


@pytest.fixture(scope="session")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A finished run; tests do not change it."""
    folder = tmp_path_factory.mktemp("runs") / "finished"
    argv = ["train", "--task", "mnist-mini/logistic", "--batch-size", "100", "--epochs", "1", "--workers", "2"]
    assert main([*argv, "--quiet", "--out", str(folder)]) == 0
    return folder


@pytest.fixture
def short_calibration(monkeypatch: pytest.MonkeyPatch) -> None:
    """It measures everything, but briefly, and compresses short vectors instead of ten million numbers."""
    from manyhands.advice.predict import calibrate, probes

    def time_compressions(place: object, repeats: int) -> object:
        """Runs in the calibration's own processes."""
        from manyhands.advice.predict import compression_times

        compression_times.SIZES = tuple(min(size, 10_000) for size in compression_times.SIZES)
        return compression_times.time_compressions(place, repeats)

    monkeypatch.setattr(calibrate, "ROUNDS", 1)
    monkeypatch.setattr(calibrate, "REPEATS", 3)
    monkeypatch.setattr(calibrate, "time_compressions", time_compressions)
    monkeypatch.setattr(probes, "BLOCK", 0.05)
