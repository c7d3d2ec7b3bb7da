"""``manyhands launch --ssh``, with a real sshd on each of several emulated hosts."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys

import pytest

from hosts import emulated_hosts
from launches import terminals_in
from manyhands.scripts.ssh import keeper
from ssh_room import SSHD, Room
from waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.linux,
    pytest.mark.namespaces,
    pytest.mark.skipif(not (SSHD and shutil.which("ssh")), reason="needs openssh-server"),
]

PATIENT = "--wait 9999 --timeout 9999 --skip-checks"
"""The checks of the network have fixed deadlines. test_launch_checks.py tests them."""
DDP = """
import os, torch

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
model(torch.tensor([[rank + 1.0]])).sum().backward()
os.write(1, f"rank {rank} has {model.module.weight.grad.item()}\\n".encode())
"""
STUBBORN = """
import os, signal, subprocess, sys, time

def save(*_):
    print("saving")
    open(f"saved-{os.environ['RANK']}", "w").close()
    if "--stay" not in sys.argv:
        sys.exit()

subprocess.run("trap '' TERM; setsid sleep 1000 &", shell=True)
signal.signal(signal.SIGTERM, save)
print("running")
while not os.path.exists("done"):
    if os.path.exists(f"fail-{os.environ['RANK']}"):
        sys.exit("no data")
    time.sleep(0.05)
"""


@pytest.fixture
def room(emulation, tmp_path):
    with emulated_hosts(4, 1e9 / 8) as hosts:
        room = Room(hosts, tmp_path)
        yield room
        room.close()


@pytest.fixture
def start(room):
    with terminals_in(room.work) as start:
        yield lambda words, script=STUBBORN, variables="", **how: start(room.command(words, variables), script, **how)


def test_unequal_hosts_of_a_file_train_in_its_order(room, start):
    (room.folder / "hosts").write_text("# the room\nlab2 slots=2\nhere\nroot@lab1\n")
    words = f"--ssh {room.folder}/hosts {PATIENT} --strategy auto --out run train.py"
    job = start(words, DDP, variables="GLOO_SOCKET_IFNAME=lo")
    job.ends(0)
    ranks = sorted(re.findall(r"\[(\w+)\] rank (\d) has 2.5\n", job.output), key=lambda match: match[1])
    assert ranks == [("here", "0"), ("lab2", "1"), ("lab2", "2"), ("lab1", "3")], job.output
    assert job.output.count("host 1 is lab2: 2 processes without a GPU") == 1
    assert "ignoring your GLOO_SOCKET_IFNAME=lo" in job.output
    assert not re.search("c10d|Welcome|--join", job.output), job.output
    assert (job.folder / "run" / "run.json").exists()
    assert until(lambda: not room.processes())


def test_a_copy_has_the_files_and_all_words_stay_text(room, start):
    arguments = ["a b", "$(touch hit)", "`touch hit`", "'; touch hit #", '"', "$$", "*", "~", "é\n!", "", "--ssh"]
    script = "import json, os, sys\nprint(json.dumps([sys.argv[1:], os.environ['NOTE'], os.listdir()]))"
    job = start(f"--ssh lab3 {PATIENT} --copy --env NOTE train.py {shlex.join(arguments)}", script, "NOTE='$x y'")
    job.ends(0)
    told, note, files = json.loads(job.shows(r"\[lab3\] (\[.*)"))
    assert (told, note) == (arguments, "$x y")
    assert "train.py" in files
    (copy,) = (room.home(3) / "manyhands-jobs").iterdir()
    assert f"in ~/manyhands-jobs/{copy.name}" in job.output
    assert not list(room.folder.rglob("hit"))


def test_a_copy_imports_its_own_modules_and_stays_plain(room, start):
    (room.work / "src").mkdir()
    (room.work / "src" / "tool.py").write_text("import os\nprint('plain', os.environ['MANYHANDS_PLAIN'], __file__)")
    (room.work / "main.py").write_text("import tool")
    job = start(f"--ssh lab1 {PATIENT} --copy ../main.py", variables=f"PYTHONPATH={room.work}/src MANYHANDS_PLAIN=1")
    job.ends(0)
    job.shows(rf"\[lab1\] plain 1 {room.home(1)}/manyhands-jobs/")


def test_a_host_finds_the_folder_the_module_and_the_python_as_the_shell_does(room, start):
    """The link leads lab3 to another real path. The wrong strategy ends the job after the hosts' checks."""
    (room.folder / "project" / "src").mkdir(parents=True)
    (room.folder / "project" / "src" / "tool.py").touch()
    (room.work / "link").symlink_to("0")
    room.as_seen_by(3, room.work / "link").symlink_to(room.folder / "project")
    python = room.folder / "lr=0.1 python"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"')
    python.chmod(0o755)
    words = f"--ssh lab3,root@lab3 {PATIENT} --python '{python}' --strategy atuo -m tool"
    job = start(words, variables=f"PWD={room.work}/link PYTHONPATH=src:../../project/src")
    job.ends(2, "unknown strategy 'atuo'")
    job.shows("lab3, root@lab3 are one machine")


def test_a_login_that_reads_its_input_gets_no_order(room, start):
    (room.home(1) / ".bashrc").write_text("timeout 1 cat > ~/heard; exit 3")
    start(f"--ssh lab1 {PATIENT} train.py").ends(2, "lab1: manyhands does not start")
    assert not (room.home(1) / "heard").read_text()


@pytest.mark.skipif(not shutil.which("nft"), reason="needs nftables")
def test_a_firewall_at_the_users_machine_is_named(room, start):
    rules = "table ip t {\n chain in {\n type filter hook input priority 0\n iif != lo tcp sport != 22 drop\n }\n}"
    subprocess.run([*room.enter.split(), "nft", "-f", "-"], input=rules, text=True, check=True)
    start("--ssh lab1 --wait 9999 --timeout 9999 train.py").ends(2, "usually it is the firewall there")


def test_each_host_that_cannot_take_part_is_named_with_its_remedy(room, start):
    job = start(
        f"--ssh lab1,off,no-sshd,behind-jump,broken-proxy,unknown,locked,lab3 {PATIENT} train.py",
        variables="--ignore-signal=HUP",
    )
    job.ends(2)
    for line in (
        r"off: ssh cannot connect \(No route to host\).*'ssh off' works",
        "broken-proxy: ssh cannot connect",
        r"no-sshd, behind-jump: ssh cannot connect \(Connection refused\)",
        "unknown: ssh does not know the host's key yet: run 'ssh unknown'",
        "locked: ssh needs a password.*ssh-copy-id locked",
        "lab3: cannot enter the folder .* add --copy",
    ):
        job.shows(f"manyhands: error: {line}")
    assert job.output.count("error") == 6
    assert until(lambda: not room.processes())


def test_a_silent_host_is_named(room, start):
    """The line is the same whether ssh or the launcher gives up first."""
    start("--ssh silent --wait 1 train.py").ends(2, "silent: ssh gets no answer in time")
    assert until(lambda: not room.processes())


def test_a_wrong_python_is_named(room, start):
    start(f"--ssh lab1,lab2 {PATIENT} --python 'a b;c' train.py").ends(2, "lab1, lab2: there is no Python at a b;c")
    (room.home(1) / "bare").write_text(f'#!/bin/sh\nexec {sys.executable} -I -S "$@"')
    (room.home(1) / "bare").chmod(0o755)
    start(f"--ssh lab1 {PATIENT} --python '~/bare' train.py").ends(
        2, "run '~/bare -m pip install -c constraints.txt .'"
    )


@pytest.mark.parametrize("ending", ["two ctrl-c", "failure", "kill"])
def test_no_process_stays(ending, room, start):
    job = start(
        f"--ssh lab1 {PATIENT} --grace 9999 train.py {'--stay' if ending == 'two ctrl-c' else ''}",
        variables=f"TMPDIR={room.folder}",
        is_fresh=True,
    )
    job.shows("running", times=2)
    if ending == "failure":
        job.allow("fail-1")
        job.ends(2, "error: lab1: train.py has stopped at rank 1 (exit status 1): no data")
        assert job.output.count("error") == 1
    elif ending == "kill":
        job.process.kill()
    else:
        job.process.send_signal(signal.SIGINT)
        job.shows("saving", times=2)
        job.process.send_signal(signal.SIGINT)
        job.ends(130, "interrupted")
    assert until(lambda: not room.processes())
    assert (job.folder / "saved-0").exists()
    assert (job.folder / "saved-1").exists() == (ending != "failure")
    assert not list(room.folder.glob("manyhands-*"))


def test_a_script_ends_with_a_killed_keeper(room, start):
    script = "import time\nprint('running')\ntime.sleep(9999)"
    job = start(f"--ssh lab1 {PATIENT} train.py", script, f"TMPDIR={room.folder}", is_fresh=True)
    job.shows("running", times=2)
    keepers = [process for process in room.processes() if keeper.MODULE in process.cmdline()]
    assert len(keepers) == 2
    for process in keepers:
        process.suspend()
    for process in [job.process, *keepers]:
        process.kill()
    assert until(lambda: not room.processes())


def test_the_end_of_one_job_spares_another_and_a_job_outlives_a_stopped_host(room, start):
    script = "import os, time\nprint('running')\nwhile not os.path.exists('done'):\n    time.sleep(0.05)"
    spared = start(f"--ssh lab1,lab2 --hosts 2:3 {PATIENT} train.py", script)
    ended = start(f"--ssh lab1 {PATIENT} train.py", is_fresh=True)
    ended.shows("running", times=2)
    spared.shows(r"\[lab2\] running")
    spared.shows(r"\[lab1\] running")
    ended.process.terminate()
    ended.ends(143)
    (lab2,) = (one for one in room.processes() if "--join" in one.cmdline() and "home2" in one.environ()["HOME"])
    lab2.terminate()
    spared.shows("attempt 2 runs on")
    spared.allow("done")
    spared.ends(0)
    assert until(lambda: not room.processes())
