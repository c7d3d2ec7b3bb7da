"""Whole jobs of ``manyhands launch --ssh --copy``. A stand-in for ssh gives each machine its own home on this one."""

import random
import re
import signal
import time
from contextlib import suppress

import psutil
import pytest
import torch

from launches import terminals_in
from waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.linux]

SSH = """#!/bin/sh
[ "$1" = -G ] && exit 0
while [ "$1" != -- ]; do shift; done
[ -e "$TOP/$2.off" ] && echo "ssh: connect to host $2 port 22: No route to host" >&2 && exit 255
export HOME="$TOP/$2" SSH_CONNECTION="127.0.0.1 1 127.0.0.1 22"
mkdir -p "$HOME" && cd && exec sh -c "$3"
"""
STEPPING = """
import os, sys, time, torch

optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
is_first = os.environ["RANK"] == "0"
def load():
    return torch.load("out/last.pt")
def save(step):
    torch.save(step, "out/last.pt")
def first_step():
    return load() if "--resume" in sys.argv else 0
HABITS
step = first_step()
print(f"begins at {step}.")
os.makedirs("out", exist_ok=True)
while not os.path.exists(os.environ["TOP"] + "/done"):
    optimizer.step()
    step += 1
    if is_first and step % 20 == 0:
        save(step)
        print(f"saved {step}.")
    time.sleep(0.02)
"""


class Lab:
    """The user's folder ``job``, and the machines lab1 and lab2."""

    def __init__(self, top, start):
        self.top, self.job, self._start = top, top / "me" / "job", start
        self.job.mkdir(parents=True)
        (top / "ssh").write_text(SSH)
        (top / "ssh").chmod(0o755)

    def write_script(self, habits=""):
        (self.job / "train.py").write_text(STEPPING.replace("HABITS", habits))

    def launch(self, words, **options):
        variables = f"TOP={self.top} HOME={self.top}/me OMP_NUM_THREADS=1"
        with_ssh = "sh -c 'PATH=$TOP:$PATH exec \"$@\"' - manyhands launch --address 127.0.0.1 --copy --wait 9999"
        return self._start(f"env --chdir={self.job} {variables} {with_ssh} {words}", "", **options)

    def processes(self, machine=""):
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get("HOME", "").startswith(f"{self.top}/{machine}"):
                    found.append(process)
        return found

    def reboot(self, machine):
        for process in self.processes(machine):
            with suppress(psutil.Error):
                process.kill()

    def wait_until_idle(self):
        """A search among all processes is costly, so there is a pause after each that finds some."""
        assert until(lambda: not self.processes() or time.sleep(0.3))

    def crash(self, job):
        job.process.kill()
        self.wait_until_idle()

    def finish(self, job):
        (self.top / "done").touch()
        job.ends(0)
        (self.top / "done").unlink()

    def earlier(self, name):
        return list(self.job.glob(f".manyhands-earlier/*/{name}"))


@pytest.fixture
def lab(tmp_path):
    with terminals_in(tmp_path) as start:
        yield Lab(tmp_path, start)


def test_a_repeated_command_goes_on_until_the_job_has_finished_or_its_checkpoint_is_gone(lab):
    lab.write_script()
    command = "--ssh lab1 --not-here --restart-with=--resume train.py"
    job = lab.launch(command)
    job.shows("saved 80")
    lab.launch(command).ends(2, "this job already runs in this folder")
    lab.crash(job)
    job = lab.launch(command.replace("lab1", "lab2,lab1 --hosts 1"))
    assert int(job.shows(r"\[lab1\] begins at (\d+)")) >= 80
    job.process.send_signal(signal.SIGINT)
    job.ends(130)
    (lab.job / "out").rename(lab.job / "old")
    job = lab.launch(command)
    assert job.shows(r"begins at (\d+)") == "0"
    lab.finish(job)
    assert torch.load(lab.job / "old" / "last.pt") >= 80
    assert not list(lab.top.glob("me/manyhands-jobs/.manyhands-*/"))


def test_a_script_that_begins_anew_runs_only_on_the_users_word_and_its_old_checkpoint_is_kept(lab):
    """Python does not see what PyTorch's code in C++ writes."""
    habits = """
def save(step):
    if os.environ["RANK"] == "0":
        writer = torch._C.PyTorchFileWriter("out/last.pt")
        writer.write_record("step", str(step), len(str(step)))
        writer.write_end_of_file()
    else:
        os.system(f"echo {step} > out/shard")
is_first = True
"""
    lab.write_script(habits)
    job = lab.launch("--ssh lab1 train.py")
    job.shows("saved 80", times=2)
    lab.reboot("lab1")
    job.ends(2, "is not restarted, because launch has seen no checkpoint")
    night = (lab.job / "out" / "last.pt").read_bytes()
    (shard,) = lab.top.glob("lab1/*/*/out/shard")
    shard_of_night = shard.read_text()
    job = lab.launch("--ssh lab1 --restart-with= train.py")
    job.shows("saved 20", times=2)
    lab.finish(job)
    assert [file.read_bytes() for file in lab.earlier("out/last.pt")] == [night]
    assert [file.read_text() for file in lab.top.glob("lab1/*/*/.manyhands-earlier/*/out/shard")] == [shard_of_night]


def test_a_repeated_script_that_does_not_resume_is_stopped_and_its_files_are_as_they_were(lab):
    lab.write_script("os.system('rm -rf out')")
    job = lab.launch("--ssh lab1 train.py")
    job.shows("saved 80")
    lab.crash(job)
    lab.launch("--ssh lab1 train.py").ends(2, "has not loaded what its unfinished job has left (out/last.pt)")
    assert torch.load(lab.job / "out" / "last.pt") >= 80
    assert not (lab.job / ".manyhands-earlier").exists()


def test_a_restarted_script_resumes_by_itself_from_a_private_folder_that_it_has_renamed(lab):
    habits = """
import glob, tempfile
from safetensors.torch import load_file, save_file
def save(step):
    folder = tempfile.mkdtemp(dir="out")
    save_file({"step": torch.tensor(step)}, folder + "/model.safetensors")
    os.rename(folder, f"out/step-{step:06}")
def first_step():
    folders = sorted(glob.glob("out/step-*"))
    return int(load_file(folders[-1] + "/model.safetensors")["step"]) if folders else 0
"""
    lab.write_script(habits)
    job = lab.launch("--ssh lab1 train.py")
    job.shows("saved 80")
    job.shows(r"\[lab1\] begins at 0")
    lab.reboot("lab1")
    step = int(job.shows(r"\[lab1\] begins at (\d+)", times=2))
    assert step >= 80
    job.shows(f"saved {step + 100}")
    lab.finish(job)
    assert not (lab.job / ".manyhands-earlier").exists()


def test_a_healthy_rank_finishes_its_save_when_another_one_fails(lab):
    habits = """
import pickle
def save(step):
    with open("out/last.pkl", "wb") as file:
        open("saving", "a").close()
        time.sleep(3)
        pickle.dump(step, file)
    time.sleep(9999)
history = open("history", "w")
while not (is_first or os.path.exists("saving")):
    time.sleep(0.02)
if not is_first:
    sys.exit("an accident")
"""
    lab.write_script(habits)
    lab.launch("--ssh lab1 --not-here --per-host 2 --grace 9999 train.py", is_fresh=True).ends(2, "an accident")
    assert (lab.job / "out" / "last.pkl").stat().st_size


def test_shards_travel_and_no_spare_takes_the_place_of_a_machine_that_alone_has_one(lab):
    habits = """
import torch.distributed as dist, torch.distributed.checkpoint as dcp
dist.init_process_group("gloo")
def state(step):
    return {name: torch.tensor(step) for name in "abcd"}
def save(step):
    dcp.save(state(step), checkpoint_id="out")
    if step == 40:
        print("resting")
        time.sleep(9999)
def first_step():
    loaded = state(0)
    if os.path.exists("out/.metadata"):
        dcp.load(loaded, checkpoint_id="out")
    (step,) = set(map(int, loaded.values()))
    return step
is_first = True
"""
    lab.write_script(habits)
    job = lab.launch("--ssh lab1,lab2 --hosts 2 --restart-with= train.py")
    job.shows("resting", times=2)
    assert until(lambda: any("sharded" in file.read_text() for file in lab.top.glob("me/*/*/checkpoints.jsonl")))
    (lab.top / "lab1.off").touch()
    lab.reboot("lab1")
    job.shows("waits for lab1, where the checkpoints are")
    (lab.top / "lab1.off").unlink()
    job.shows("begins at 40", times=2)
    job.shows("saved 60", times=2)
    job.process.send_signal(signal.SIGINT)
    job.ends(130)
    (shard,) = lab.top.glob("lab1/*/*/out/__1_0.distcp")
    assert (lab.job / "out" / shard.name).read_bytes() == shard.read_bytes()


def test_a_spare_with_more_processes_does_not_change_the_batch(lab):
    (lab.job / "train.py").write_text("import time; print('running'); time.sleep(9999)")
    job = lab.launch("--ssh lab1,lab2:2 --hosts 2 train.py")
    job.shows("running", times=2)
    (lab.top / "lab1.off").touch()
    lab.reboot("lab1")
    job.ends(2, "now has 3 processes instead of 2")


LEDGERED = """
import os, pathlib, secrets, sys, time

top, rank = pathlib.Path(os.environ["TOP"]), int(os.environ["RANK"])
first, own = (pathlib.Path("out", f"{sys.argv[1]}-{number}") for number in (0, rank))
own.parent.mkdir(exist_ok=True)

def note(ledger, content):
    with (top / ledger).open("a") as file:
        file.write(content + "\\n")

def step_in(file):
    return int(file.read_text().split()[0])

step = start = step_in(first) if first.exists() and "--resume" in sys.argv else 0
while not (top / "done").exists():
    step += 1
    if own.exists() and (rank or step_in(own) < step):
        note("replaced", own.read_text())
    pathlib.Path("part").write_text(content := f"{step} {secrets.token_hex()}")
    os.replace("part", own)
    note("saved", content)
    if step == start + 15:
        print(f"rank {rank} is under way")
    time.sleep(0.1)
"""


def test_no_mix_of_jobs_kills_renamed_folders_and_absent_machines_loses_a_checkpoint(lab):
    generator, commands = random.Random(1), []
    (lab.job / "train.py").write_text(LEDGERED)

    def check():
        saved, replaced = (set((lab.top / name).read_text().splitlines()) for name in ("saved", "replaced"))
        present = {file.read_text() for file in lab.top.rglob("job[0-9]-[0-9]*") if file.is_file()}
        assert saved - replaced <= present

    for number, ending in enumerate(generator.sample(["crash", "crash", "ctrl-c", "reboot", "finish"], 5)):
        if not commands or generator.random() < 0.4:
            place = generator.choice(["--hosts 2", "--hosts 1:2 --not-here"])
            restart = generator.choice(["--restart-with=--resume", ""])
            commands.append(f"--ssh lab1,lab2 {place} {restart} train.py job{number}")
        command, absent = generator.choice(commands), lab.top / f"{generator.choice(['lab1', 'lab2', 'none'])}.off"
        absent.touch()
        job = lab.launch(command)
        if job.shows("rank 0 is under way|the job waits|has not loaded") == "the job waits":
            absent.unlink()
        if job.shows("rank 0 is under way|has not loaded") == "has not loaded":
            job.ends(2)
        elif ending == "crash":
            lab.crash(job)
        elif ending == "finish":
            lab.finish(job)
            commands.remove(command)
        else:
            if ending == "reboot":
                lab.reboot(re.findall(r"\[(lab\d)\]", job.shows(r"\[lab\d\] rank \d is under"))[0])
                job.shows(r"(?s)rank 0 is under way.*(rank 0 is under way|error)")
            job.process.send_signal(signal.SIGINT)
            lab.wait_until_idle()
        absent.unlink(missing_ok=True)
        check()
        if generator.random() < 0.5 and (lab.job / "out").exists():
            (lab.job / "out").rename(lab.job / f"old{number}")
