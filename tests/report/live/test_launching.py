"""Commands started from the page: where their results go, what is said of them, and how they end."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.cli.ui import forms
from manyhands.report.live import launching
from manyhands.report.live.form import Reading
from manyhands.report.live.index import Index
from manyhands.report.live.launching import LaunchedJob, Launcher
from manyhands.report.live.stored import repeating, resuming
from manyhands.report.live.watch import Watch
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_files import run_file
from waiting import PATIENCE, until


@pytest.fixture
def launcher(tmp_path: Path) -> Launcher:
    return Launcher(tmp_path / "runs")


@pytest.fixture
def reading() -> Reading:
    return forms()["train"].read({"--strategy": "gossip", "--workers": "2"})


@pytest.fixture
def pretend(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Let this program run instead of manyhands; its folder is the last of its arguments."""
    real = subprocess.Popen

    def instead(program: str) -> None:
        def start(words: list[str], **options: object) -> object:
            return real([sys.executable, "-c", f"import sys, time, pathlib\n{program}", *words[3:]], **options)

        monkeypatch.setattr(subprocess, "Popen", start)

    return instead


def ended(job: LaunchedJob) -> LaunchedJob:
    job.process.finish(PATIENCE)
    return job


def test_the_command_is_that_of_the_form_with_a_new_folder(
    launcher: Launcher, reading: Reading, pretend: Callable[[str], None]
) -> None:
    pretend("print(*sys.argv[1:])")
    first, second = launcher.start(reading), launcher.start(reading)
    assert first.id != second.id
    assert first.words[:5] == ("train", "--strategy", "gossip", "--workers", "2")
    assert first.words[5:] == ("--out", str(launcher.root / first.id))
    assert str(first.words[-1]) in ended(first).said
    assert first.error is None
    ended(second)
    launcher.tidy()
    assert list(launcher.root.iterdir()) == []  # nothing was written


def test_why_it_failed_is_kept(launcher: Launcher, reading: Reading, pretend: Callable[[str], None]) -> None:
    pretend("print('some words'); print('manyhands: error: --epochs is odd', file=sys.stderr); sys.exit(2)")
    job = ended(launcher.start(reading))
    assert job.error == "--epochs is odd"
    assert job.state == "ended"


@pytest.mark.slow
def test_a_bug_is_reported_by_its_last_line(
    launcher: Launcher, reading: Reading, pretend: Callable[[str], None]
) -> None:
    pretend("raise ValueError('x')")
    assert ended(launcher.start(reading)).error == "ValueError: x"
    pretend("sys.exit(7)")
    assert ended(launcher.start(reading)).error == "the command ended with status 7"


@pytest.mark.unix
def test_a_killed_command_is_not_explained_by_its_last_line(
    launcher: Launcher, reading: Reading, pretend: Callable[[str], None]
) -> None:
    pretend("import os; print('device cpu', flush=True); os.kill(os.getpid(), 9)")
    assert ended(launcher.start(reading)).error == "the command was killed (signal 9)"


def test_it_has_begun_when_its_record_is_there(
    launcher: Launcher, reading: Reading, pretend: Callable[[str], None]
) -> None:
    pretend("time.sleep(1000)")
    job = launcher.start(reading)
    assert job.state == "starting"
    (job.folder / "run.json").write_text("{}")
    assert until(lambda: job.state == "running")
    assert launcher.under_way(job.id) is job
    launcher.stop(job.id)
    ended(job)
    assert (job.error, job.interrupted, launcher.under_way(job.id)) == (None, True, None)


def test_a_run_of_a_study_is_stopped_with_the_study(launcher: Launcher, pretend: Callable[[str], None]) -> None:
    pretend("time.sleep(1000)")
    job = launcher.start(forms()["compare"].read({"--strategy": "gossip"}))
    assert launcher.under_way(f"{job.id}/01-single") is job
    with pytest.raises(UserError, match="is already running"):
        launcher.resume(job.folder)
    launcher.stop(f"{job.id}/01-single")
    ended(job)
    with pytest.raises(UserError, match="was not started here"):
        launcher.stop(job.id)


@pytest.mark.slow
@pytest.mark.unix
def test_processes_that_ignore_signals_are_killed_at_the_end(
    launcher: Launcher, reading: Reading, pretend: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launching, "PATIENCE", 0.5)
    program = "import signal; signal.signal(signal.SIGINT, signal.SIG_IGN)\nprint('deaf', flush=True); time.sleep(1000)"
    pretend(program)
    job = launcher.start(reading)
    assert until(lambda: "deaf" in job.said)
    assert launcher.stop_all() == [job]
    assert job.process.status == -9


@pytest.mark.parametrize("look", [lambda watch: watch.launcher.tidy(), Watch._changed_jobs], ids=["tidy", "changes"])
def test_a_job_may_start_while_the_server_looks_at_the_others(
    look: Callable[[Watch], object], launcher: Launcher, reading: Reading, pretend: Callable[[str], None]
) -> None:
    """Jobs start in another thread. An error here would end the updates of all pages."""
    pretend("pass")
    ended(launcher.start(reading))

    def start_another(_: LaunchedJob) -> str:
        ended(launcher.start(reading))
        return "ended"

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LaunchedJob, "state", property(start_another))
        look(Watch(Index(launcher.root), launcher))
    assert len(launcher.jobs) == 2


def study_with(command: str, fake: ModuleType, folder: Path) -> Path:
    file = fake.write_study(folder, [fake.write_run(folder / "run")]) / "study.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"command": command}))
    return folder


def test_only_a_file_that_the_user_has_run_is_trusted(
    fake: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, file = fake.write_run(tmp_path / "run", task="known_or_not.py:task"), Path("known_or_not.py")
    for place in ("elsewhere", "here"):
        (tmp_path / place).mkdir()
        (tmp_path / place / file).write_text("task = None")
    monkeypatch.chdir(tmp_path / "here")

    def is_refused() -> None:
        for command in (repeating, resuming):
            with pytest.raises(UserError, match=r"uses the code in known_or_not.py, .* in a terminal: .* --trust"):
                command(run)

    is_refused()
    run_file(file, "")
    assert resuming(run) == ["train", "--resume", str(run), "--trust"]
    monkeypatch.chdir(tmp_path / "elsewhere")
    is_refused()
    monkeypatch.chdir(tmp_path / "here")
    file.write_text("task = 1")
    is_refused()


@pytest.mark.parametrize(
    "command",
    [
        "manyhands compare --task theirs.py:task",
        "manyhands compare --strategy=gossip,theirs.py:Theirs",
        "manyhands compare --from theirs",
        "manyhands launch theirs",
        "manyhands compare theirs",
        "manyhands compare '",
        "",
    ],
)
def test_a_study_does_not_run_whatever_it_names(command: str, fake: ModuleType, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"uses the code in|was not made by manyhands compare"):
        resuming(study_with(command, fake, tmp_path))


def test_a_study_goes_on_in_the_folder_in_which_it_is_now(fake: ModuleType, tmp_path: Path) -> None:
    folder = study_with("manyhands compare --out=elsewhere --batch_size 4 8 --tune", fake, tmp_path)
    assert resuming(folder) == ["compare", "--batch-size", "4", "8", "--tune", "--out", str(folder)]
