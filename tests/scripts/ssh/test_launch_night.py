"""``manyhands launch --ssh`` when machines go and return, with a real sshd on each of several emulated hosts."""

import re
import shutil
import signal
import subprocess

import pytest
import torch

from hosts import emulated_hosts
from launches import terminals_in
from ssh_room import SSHD, Room
from waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.linux,
    pytest.mark.namespaces,
    pytest.mark.skipif(not (SSHD and shutil.which("ssh")), reason="needs openssh-server"),
]

PATIENT = "--wait 9999 --timeout 9999 --skip-checks"
COUNTING = """
import os, pathlib, sys, time

rank, file = os.environ["RANK"], pathlib.Path("progress")
resumes = "--resume" in sys.argv or ("--auto" in sys.argv and file.exists())
step = int(file.read_text()) if resumes else 0
print(f"rank {rank} of {os.environ['WORLD_SIZE']} begins at {step}")
while not os.path.exists(DONE):
    if rank == "0":
        step += 1
        pathlib.Path("part").write_text(str(step))
        os.replace("part", file)
        print("saved", step)
    time.sleep(0.2)
"""


@pytest.fixture
def room(emulation, tmp_path):
    with emulated_hosts(4, 1e9 / 8) as hosts:
        room = Room(hosts, tmp_path)
        yield room
        room.close()


@pytest.fixture
def start(room):
    script = f"DONE = {str(room.folder / 'done')!r}{COUNTING}"
    with terminals_in(room.work) as start:
        yield lambda words, script=script: start(room.command(words), script)


def finish(room, job):
    (room.folder / "done").touch()
    job.ends(0, "the job has finished")
    assert until(lambda: not room.processes())


def test_a_spare_takes_the_rank_and_the_checkpoint_of_a_lost_machine(room, start):
    job = start(f"--ssh lab1,lab3 --hosts 2 --copy {PATIENT} --restart-with=--resume train.py")
    job.shows("saved 3")
    listening = subprocess.check_output([*room.enter.split(), "ss", "-Hltn"], text=True)
    assert set(re.findall(r"(\S+):\d+", listening)) == {"127.0.0.1"}
    room.switch_off(1)
    step = job.shows(r"\[lab3\] rank 1 of 2 begins at (\d+)")
    assert int(step) >= 3
    job.shows(f"rank 0 of 2 begins at {step}")
    finish(room, job)
    (journal,) = (room.home(0) / "manyhands-jobs").glob("*.log")
    assert str(journal) in job.output
    assert re.search("attempt 1 runs.*lab1: the connection is lost.*attempt 2 runs", journal.read_text(), re.DOTALL)


def test_a_script_that_does_not_resume_is_stopped_and_keeps_its_checkpoint(room, start):
    job = start(f"--ssh lab1 --hosts 1:2 {PATIENT} train.py")
    job.shows("saved 3")
    room.switch_off(1)
    job.ends(2, "has not loaded what its unfinished job has left")
    assert int((job.folder / "progress").read_text()) >= 3
    job.shows("manyhands launch --restart-with=RESUME --ssh lab1 .* train.py")


def test_a_range_starts_without_a_machine_and_takes_it_in_later(room, start):
    room.switch_off(1)
    job = start(f"--ssh lab1 --hosts 1:2 {PATIENT} --restart-with= train.py --auto")
    job.shows("the job does without lab1")
    job.shows("runs on 1 of 2 machines. That changes the total batch")
    job.shows("saved 3")
    room.switch_on(1)
    assert int(job.shows(r"rank 0 of 2 begins at (\d+)")) >= 3
    finish(room, job)


def test_a_job_that_trains_elsewhere_waits_for_its_first_machine_and_fetches_the_results(room, start):
    job = start(f"--ssh lab3,lab1,lab2 --hosts 2 --not-here --copy {PATIENT} train.py --auto")
    job.shows(r"\[lab3\] saved 3")
    (log,) = room.folder.glob("home0/manyhands-jobs/.manyhands-*/checkpoints.jsonl")
    assert until(lambda: log.read_text().count('"progress"') >= 2)  # the news of a save comes later than its line
    room.switch_off(3)
    job.shows("waits for lab3, where the checkpoints are")
    room.switch_on(3)
    assert int(job.shows(r"\[lab1\] rank 1 of 2 begins at (\d+)", times=2)) >= 3
    job.shows(r"rank 0 of 2", times=2)
    finish(room, job)
    assert (job.folder / "progress").read_text() == job.shows(r"saved (\d+)")


def test_a_checkpoint_that_the_user_has_deleted_is_gone_on_all_machines(room):
    project = room.work / "job"
    project.mkdir()
    (project / "train.py").write_text("import os; print('finds', os.path.exists('last.pt')); open('last.pt', 'w')")
    words = room.command(f"--ssh lab3 --copy {PATIENT} train.py")
    with terminals_in(room.folder) as start_elsewhere:
        for _ in range(2):
            job = start_elsewhere(f"env --chdir={project} {words}", "")
            job.ends(0)
            assert job.output.count("finds False") == 2
            (project / "last.pt").unlink()


def test_a_machine_that_sleeps_is_lost_and_its_script_ends_when_it_wakes(room, start):
    job = start("--ssh lab1 --hosts 1:2 --wait 9999 --timeout 20 --skip-checks --restart-with= train.py --auto")
    job.shows("saved 3")
    job.shows(r"\[lab1\] rank 1")
    sleepers = room.processes_on(1)
    room.signal_all(1, signal.SIGSTOP)
    job.shows("lab1: the connection is lost")
    room.signal_all(1, signal.SIGCONT)
    assert until(lambda: not set(sleepers) & set(room.processes()))
    job.shows("rank 0", times=2)
    finish(room, job)


def test_a_script_that_fails_by_itself_gets_three_tries(start):
    job = start(f"--ssh here --hosts 1 {PATIENT} train.py", "raise SystemExit('no data')")
    job.ends(2, "no data")
    assert job.output.count("starting train.py") == 3


def test_other_settings_and_another_checkpoint_are_named(room):
    script = (
        "import os, signal, torch\n"
        "torch.distributed.init_process_group('gloo')\n"
        "rate = torch.load('last.pt')['lr'] if os.path.exists('last.pt') else 1\n"
        "(weights := torch.full([4], float(rate), requires_grad=True)).sum().backward()\n"
        "torch.optim.SGD([weights], rate).step()\n"
        "signal.pause()\n"
    )
    for folder, rate in ((room.work, 1), (room.as_seen_by(3, room.work), 2)):
        (folder / "job" / "settings").mkdir(parents=True)
        (folder / "job" / "settings" / "base.yaml").write_text(f"lr: {rate}")
        (folder / "job" / "train.py").write_text(script)
    torch.save({"epoch": 8, "lr": 0.5, "model": {"weight": torch.ones(1)}}, room.work / "job" / "last.pt")
    with terminals_in(room.folder) as start_elsewhere:
        words = room.command("--ssh lab3 --wait 9999 --timeout 9999 train.py")
        job = start_elsewhere(f"env --chdir={room.work}/job {words}", "")
        job.ends(2, "rank 0 has loaded last.pt with epoch 8, but rank 1 nothing")
        job.shows("lab3: these files differ from yours: settings/base.yaml")


def test_a_machine_with_a_stale_module_is_refused_also_if_yours_does_not_train(room):
    for folder, scale in ((room.work, 1), (room.as_seen_by(3, room.work), 2)):
        (folder / "stale").mkdir(parents=True)
        (folder / "stale" / "data.py").write_text(f"scale = {scale}")
        (folder / "stale" / "base.yaml").write_text(f"scale: {scale}")
        (folder / "stale" / "train.py").write_text("import data")
    with terminals_in(room.folder) as start_elsewhere:
        for options, names in {"": "data.py", "--not-here": "base.yaml, data.py"}.items():
            words = room.command(f"--ssh lab3 {options} --wait 9999 --timeout 9999 train.py")
            job = start_elsewhere(f"env --chdir={room.work}/stale {words}", "")
            job.ends(2, "--skip-checks")
            job.shows(f"error: .*differ.*: {names}")
