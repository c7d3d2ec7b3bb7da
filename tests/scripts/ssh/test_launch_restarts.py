"""The decisions between two attempts of ``manyhands launch --ssh``. test_launch_night.py has whole jobs."""

import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from manyhands.scripts.job.checkpoint_log import CheckpointLog, FileUse
from manyhands.scripts.job.place import ScriptStopped
from manyhands.scripts.job.supervision import Cause, Caution
from manyhands.scripts.launch.checkpoint_watch import CheckpointWatch
from manyhands.scripts.launch.earlier_files import EARLIER
from manyhands.scripts.launch.progress import SavedProgress
from manyhands.scripts.ssh.host_list import SshHost
from manyhands.scripts.ssh.record import JobRecord
from manyhands.scripts.ssh.restarts import MOST_FAILURES, STABLE, AttemptEnding, Decision, RestartRule
from manyhands.scripts.ssh.seats import Seats
from manyhands.utils.processes.launcher import MANAGED_FILE

HOSTS = {name: SshHost(name) for name in "abcde"}


def attempt(seats, *, off="", leaders="a"):
    """Return the names of the next attempt's hosts."""
    answering = [host for host in seats.candidates() if host.name not in off]
    for host in seats.members:
        if host.name in off:
            seats.note_loss(host)
    if chosen := seats.choose(answering, lambda host: host.name in leaders):
        seats.seat(chosen)
    return "".join(host.name for host in chosen)


def test_a_spare_takes_the_rank_of_a_lost_machine_which_returns_as_a_spare():
    seats = Seats(HOSTS.values(), range(3, 4))
    assert [attempt(seats, off=off) for off in ("", "b", "", "de", "bcd", "")] == [
        "abc",
        "adc",
        "adc",
        "abc",
        "",
        "aed",
    ]
    assert not seats.absent()


def test_a_range_shrinks_and_grows():
    seats = Seats(HOSTS.values(), range(2, 5))
    assert attempt(seats, off="bd") == "ace"
    assert seats.absent() == [HOSTS["b"], HOSTS["d"]]
    assert attempt(seats, off="bcd") == "ae"
    assert attempt(seats) == "aebd"


def test_rank_0_moves_only_to_a_machine_that_may_have_it():
    seats = Seats(HOSTS.values(), range(3, 4))
    assert attempt(seats, leaders="abcde") == "abc"
    assert attempt(seats, off="a") == ""
    assert attempt(seats, off="a", leaders="c") == "cbd"


def test_a_machine_on_which_the_script_fails_is_the_last_resort():
    seats = Seats(list(HOSTS.values())[:3], range(2, 4))
    attempt(seats)
    assert not seats.can_spare(HOSTS["a"])
    assert seats.can_spare(HOSTS["b"])
    seats.bench(HOSTS["b"])
    assert not seats.can_spare(HOSTS["c"])
    assert attempt(seats) == "ac"
    assert not seats.absent()
    assert attempt(seats, off="c") == "ab"


def tries(ending, *, retries_errors=True, can_spare_host=False):
    """Return how many attempts may end in this way, and what follows."""
    rule = RestartRule(retries_errors=retries_errors)
    for count in range(1, 100):
        if (decision := rule.decide(ending, can_spare_host=can_spare_host)) != Decision.RESTART:
            return count, decision
    return None


@pytest.mark.parametrize(
    ("ending", "count"),
    [
        (AttemptEnding(Cause.FAILED, seconds=9), 3),
        (AttemptEnding(Cause.FAILED, seconds=9, has_saved=True), 3),
        (AttemptEnding(Cause.FAILED, seconds=2 * STABLE), MOST_FAILURES),
        (AttemptEnding(Cause.KILLED, seconds=9), 5),
        (AttemptEnding(Cause.KILLED, seconds=9, has_saved=True), MOST_FAILURES),
        (AttemptEnding(Cause.LOST, seconds=9), MOST_FAILURES + 1),
        (AttemptEnding(Cause.REFUSED), 1),
        (AttemptEnding(Cause.STOPPED, seconds=9), 1),
    ],
)
def test_no_failure_is_repeated_for_ever(ending, count):
    assert tries(ending) == (count, Decision.END)


def test_a_job_that_advances_outlives_any_number_of_losses():
    assert tries(AttemptEnding(Cause.LOST, seconds=9, has_saved=True), retries_errors=False) is None


def test_an_error_ends_a_job_without_hosts_and_costs_a_spare_otherwise():
    ending = AttemptEnding(Cause.FAILED, host=HOSTS["b"], seconds=9)
    assert tries(ending, retries_errors=False) == (1, Decision.END)
    assert tries(ending, can_spare_host=True) == (3, Decision.RESTART_WITHOUT_HOST)


def progress_after(*uses):
    progress = SavedProgress()
    for action, path, step in uses:
        progress.note(FileUse(action, path, step=step, moment=1.0))
    return progress


START = [("saved", "features.pt", 0), ("written", "config.bin", 0), ("stepped", "", 1)]


def test_caches_settings_and_reports_are_no_checkpoints():
    progress = progress_after(*START)
    assert not progress.checkpoints
    progress = progress_after(*START, ("written", "metrics.json", 5), ("written", "trainer_state.json", 5))
    assert progress.checkpoints == ["trainer_state.json"]


@pytest.mark.parametrize("trains_before_failing", [False, True])
def test_a_script_whose_saves_are_unseen_resumes_unless_that_fails_at_its_start(trains_before_failing):
    assert not progress_after(*START[:-1]).has_begun
    progress = progress_after(*START)
    assert progress.may_have_saved
    progress.begin_attempt()
    if trains_before_failing:
        progress.note(FileUse("stepped", step=1))
    progress.note_failed_resumption()
    assert progress.may_have_saved == trains_before_failing
    progress.note(FileUse("stepped", step=1))
    assert progress.may_have_saved


def test_a_script_that_had_nothing_to_resume_from_begins_anew_once():
    ending = AttemptEnding(Cause.FAILED, seconds=9, found_no_checkpoint=True)
    assert tries(ending, retries_errors=False) == (2, Decision.END)


def test_a_checkpoint_is_finished_when_the_training_goes_on():
    progress = progress_after(*START, ("saved", "model.pt", 5), ("saved", "optimizer.pt", 5))
    assert not progress.has_advanced
    progress.note(FileUse("stepped", step=6))
    assert progress.finished_saves == 1


def test_only_a_script_with_the_checkpoints_of_manyhands_is_known_to_resume():
    assert not progress_after(*START[:-1]).is_at_risk
    assert progress_after(("loaded", "last.pt", 0), *START, ("saved", "last.pt", 5)).is_at_risk
    assert not progress_after(("managed", "", 0), *START).is_at_risk


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def texts_in(folder):
    return {file.name: file.read_text() for file in Path().glob(folder) if file.is_file()}


@pytest.fixture
def watch(tmp_path, monkeypatch):
    for folder in ("agent", "work"):
        (tmp_path / folder).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv(MANAGED_FILE, "")
    return CheckpointWatch(SimpleNamespace(supervision=None, script="train.py"), tmp_path / "agent", print)


def test_without_room_for_a_copy_only_a_script_starts_whose_user_has_said_how_it_resumes(watch, monkeypatch):
    write({"last.pt": "300"})
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=5))
    watch.begin_start(Caution.TRUSTS, ["last.pt"], 0)
    for caution in (Caution.KEEPS_COPIES, Caution.MUST_RESUME):
        with pytest.raises(ScriptStopped, match=r"no copy of last\.pt can be kept.*--skip-checks"):
            watch.begin_start(caution, ["last.pt"], 0)


@pytest.mark.parametrize("action", ["forgot", "loaded"])
def test_a_start_destroys_no_file_of_an_earlier_one_whatever_it_loads(action, watch, tmp_path):
    night = {"last.pt": "900", "meta.json": "900", "state.h5": "900", "gone.pt": "800"}
    write(night | {"train.log": "a", "best.pt": "700"})
    watch.begin_start(Caution.MUST_RESUME, ["last.pt"], 1.0)
    anew = {"last.pt": "0", "meta.json": "1000", "state.h5": "0"}
    write(anew | {"train.log": "ab"})
    os.remove("gone.pt")
    CheckpointLog(tmp_path / "agent").add(FileUse(action))
    watch.end_start()
    in_place, kept = anew, night
    if action == "forgot":
        in_place, kept = night, {f"{name}.of-restart": text for name, text in anew.items()}
    assert texts_in("*") == in_place | {"train.log": "ab", "best.pt": "700"}
    assert texts_in(f"{EARLIER}/*/*") == kept


@pytest.mark.parametrize(
    ("present", "is_newer", "goes_on"),
    [
        ("run1/step-40.pt", False, True),
        ("run1/step-60.pt", True, True),  # the script has replaced it while the supervisor was dying
        ("run1-old/step-40.pt", True, False),
        ("run0/step-40.pt", False, False),  # of an earlier job
    ],
)
def test_a_job_begins_anew_if_its_checkpoints_are_renamed(present, is_newer, goes_on, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write({present: ""})
    record = JobRecord(["train.py"], may_be_twin=False)
    record.note(FileUse("stepped", step=1, moment=time.time() + (-100 if is_newer else 100)))
    record.note(FileUse("saved", os.path.join("run1", "step-40.pt"), step=40))
    record.forget_deleted_checkpoints()
    assert record.progress.has_begun == goes_on
