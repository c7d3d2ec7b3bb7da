"""The decisions between two attempts of ``manyhands launch --ssh``. tests/cli/test_launch_night.py has whole jobs."""

from types import SimpleNamespace

import pytest

from manyhands.clusters.launch.checkpoint_log import WARM_UP, CheckpointLog, FileUse
from manyhands.clusters.launch.checkpoint_watch import CheckpointWatch
from manyhands.clusters.launch.earlier_files import EARLIER
from manyhands.clusters.launch.place import ScriptStopped
from manyhands.clusters.launch.progress import SavedProgress
from manyhands.clusters.launch.ssh.host_list import SshHost
from manyhands.clusters.launch.ssh.restarts import MOST_FAILURES, STABLE, AttemptEnding, Decision, RestartRule
from manyhands.clusters.launch.ssh.seats import Seats
from manyhands.clusters.launch.supervision import Cause
from manyhands.utils.system.launcher import MANAGED_FILE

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
    assert not progress.has_saved
    progress = progress_after(*START, ("written", "metrics.json", 5), ("written", "trainer_state.json", 5))
    assert [use.path for use in progress.checkpoints] == ["trainer_state.json"]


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


@pytest.mark.parametrize(
    ("uses", "resumes"),
    [
        ([FileUse("loaded", "out/last.tmp")], True),
        ([FileUse("loaded", "out/last.pt", "digest")], True),  # the script has renamed it
        ([FileUse("loaded", "out/step-5/model.bin")], True),
        ([FileUse("stepped", step=3), FileUse("loaded", "out/last.tmp", step=3)], True),  # after a warm-up
        ([FileUse("written", "cache"), FileUse("written", "cache"), FileUse("loaded", "out/last.tmp")], True),
        ([FileUse("managed")], True),
        ([FileUse("loaded", "pretrained.pt", "other")], False),
        ([FileUse("saved", "out/last.tmp"), FileUse("loaded", "out/last.tmp")], False),  # its initial weights
    ],
)
def test_a_script_resumes_if_it_begins_by_loading_an_earlier_checkpoint(uses, resumes):
    progress = SavedProgress([FileUse("saved", "out/last.tmp", "digest"), FileUse("written", "out/step-5")], 1.0)
    for use in uses:
        progress.note(use)
        assert not progress.has_forgotten
    progress.note(FileUse("stepped", step=WARM_UP + 1))
    assert (progress.resumes, progress.has_forgotten) == (resumes, not resumes)


@pytest.mark.slow
def test_a_trial_needs_room_for_a_copy_unless_the_script_is_known_to_resume(tmp_path, monkeypatch):
    (tmp_path / "last.pt").write_text("300")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(MANAGED_FILE, "")
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=5))
    settings, log = SimpleNamespace(supervision=None, restarts=True, script="train.py"), CheckpointLog(tmp_path)
    watch = CheckpointWatch(settings, tmp_path, print)
    watch.begin_start(is_first_host=True)
    for use in (FileUse("loaded", "last.pt"), FileUse("stepped", moment=1.0), FileUse("saved", "last.pt", step=5)):
        log.add(use)
    watch.begin_start(is_first_host=True)
    with pytest.raises(ScriptStopped, match=r"might overwrite .*last\.pt, and no copy can be kept.*--skip-checks"):
        watch.begin_start(is_first_host=True)


def test_a_failed_trial_destroys_neither_the_earlier_checkpoint_nor_its_own(tmp_path, monkeypatch):
    """The script may have resumed in a way that the launcher cannot see. Its own save is then the newer one."""
    (agent := tmp_path / "agent").mkdir()
    (work := tmp_path / "work").mkdir()
    monkeypatch.chdir(work)
    monkeypatch.setenv(MANAGED_FILE, "")
    watch = CheckpointWatch(SimpleNamespace(supervision=None, restarts=True, script="train.py"), agent, print)
    for content in ("step 900", "step 1000"):
        watch.begin_start(is_first_host=True)
        (work / "last.pt").write_text(content)
        for use in (
            FileUse("stepped", "", "", 1, 1.0),
            FileUse("saved", "last.pt", step=5),
            FileUse("stepped", step=6),
        ):
            CheckpointLog(agent).add(use)
    watch.end_start()
    assert (work / "last.pt").read_text() == "step 900"
    assert [file.read_text() for file in (work / EARLIER).glob("*/*")] == ["step 1000"]
