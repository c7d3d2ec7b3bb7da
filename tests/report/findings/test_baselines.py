"""A report with simulated and measured times gives a command for the baseline that it lacks."""

import shlex
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.cli.main import main
from manyhands.report.contents import Contents
from this_system import words_of

TASK = "mnist-mini/logistic"


def commands(folder: Path) -> list[list[str]]:
    return [words_of(one.text) for one in Contents.read([folder]).answers[0].missing_baselines]


@pytest.mark.slow
def test_it_has_the_users_batch_size_and_the_threads_of_one_worker(
    fake: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = fake.write_run(tmp_path / "two processes", workers=2, clock="real")
    assert commands(tmp_path) == []
    fake.write_run(tmp_path / "base", "single", batch_size=64)
    (tmp_path / "single-measured").mkdir()
    ((*start, out),) = commands(tmp_path)
    assert start[:4] == ["manyhands", "train", "--from", str(run)]
    assert " ".join(start[4:]) == "--strategy single --workers 1 --cluster.threads 1 --batch-size 64 --out"
    assert out == str(tmp_path / "single-measured-2")
    assert main(["report", str(tmp_path)]) == 0
    for text in (capsys.readouterr().err, (tmp_path / "report.html").read_text("utf-8")):
        assert "For a measured baseline" in text
        assert "--cluster.threads 1" in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "other_clock"),
    [
        ("--strategy fedavg --rounds 2 --partition dirichlet:1 --slow 1:2 --faults sign-flip:0.5", "real"),
        ("--task mnist-mini/mlp --mesh pipeline=2 --micro-batch 8 --epochs 2", "real"),
        pytest.param("--cluster processes --epochs 2", "simulated", marks=pytest.mark.slow),
    ],
)
def test_the_command_gives_the_run_a_speedup(options: str, other_clock: str, fake: ModuleType, tmp_path: Path) -> None:
    words = shlex.split(f"train --task {TASK} --workers 2 --samples 128 --test-samples 20 --quiet {options}")
    assert main([*words, "--out", str(tmp_path / "many")]) == 0
    task = Contents.read([tmp_path]).runs[0].specification["task"]
    fake.write_run(tmp_path / "base", "single", task=task, clock=other_clock)
    ((_, *words),) = commands(tmp_path)
    assert main(words) == 0
    assert commands(tmp_path) == []
    many = Contents.read([tmp_path]).rows[-1]
    assert many.epoch_speedup is not None
    assert [run.history[-1]["samples"] for run in many.series.baselines] == [256]
