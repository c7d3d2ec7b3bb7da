"""``manyhands launch`` with the flags of torchrun."""

import re
import shlex
import socket
from dataclasses import replace
from pathlib import Path

import pytest

import ports
from launches import terminals_in
from manyhands.cli import launch
from manyhands.cli.main import main
from manyhands.cli.parser import launch_flags
from manyhands.cli.parser.launch_options import Launch
from manyhands.scripts.job import addresses
from manyhands.utils.machine import network

PLACE = """
import os, sys, torch

torch.distributed.init_process_group("gloo")
names = "RANK WORLD_SIZE GROUP_RANK MASTER_PORT TORCHELASTIC_RESTART_COUNT TORCHELASTIC_RUN_ID".split()
sys.stdout.write(" ".join(f"{name}={os.environ[name]}" for name in names) + f" {sys.argv[1:]}\\n")
torch.distributed.barrier()
if os.path.exists("fail"):
    os.remove("fail")
    raise SystemExit("an accident")
torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""
NAMES = {"here": "10.0.0.1", "there": "10.0.0.2", "debian": "127.0.1.1", "localhost": "127.0.0.1"}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()


@pytest.fixture
def read(folder, monkeypatch):
    """Return the options and the script's command for a line, on a machine with the address 10.0.0.1."""
    monkeypatch.setattr(addresses, "resolve", lambda name, flag: NAMES.get(name, name.strip("[]")))
    monkeypatch.setattr(addresses, "private_address", lambda: "10.0.0.1")
    monkeypatch.setattr(network, "interface_with", lambda address: "eth0" if address == "10.0.0.1" else "")
    return lambda line: launch._make_command(*launch._read(shlex.split(line)))


@pytest.fixture
def start(tmp_path):
    with terminals_in(tmp_path) as start:
        yield lambda flags, script=PLACE: start(f"env HOME={tmp_path} manyhands launch {flags}", script)


@pytest.mark.slow
def test_each_flag_of_torchrun_is_known():
    from torch.distributed.run import get_args_parser

    theirs = {flag.replace("_", "-") for flag in get_args_parser()._option_string_actions}
    assert theirs - {*launch_flags.FLAGS, *launch_flags.SHORT_FLAGS} == {"-h", "--help", "-m", "--module"}


STATIC = "--nproc_per_node=8 --nnodes=2 --master_port=1234"
SLURM = "--nnodes 4 --nproc_per_node 1 --rdzv_id 77 --rdzv_backend c10d"


@pytest.mark.parametrize(
    ("flags", "ours"),
    [
        ("", "--hosts 1 --per-host 1"),
        ("--standalone --nproc_per_node=8", "--hosts 1 --per-host 8"),
        ("--nnode=1 --nproc 2 --use_env --start-method spawn", "--hosts 1 --per-host 2"),
        ("--nproc-per-node 2 --rdzv-backend=c10d --rdzv-endpoint=localhost:0", "--hosts 1 --per-host 2"),
        ("--nnodes 1:1 --node_rank 0 --master_addr there --rdzv_conf ''", "--hosts 1:1 --per-host 1"),
        ("--nnodes 2 --shutdown-timeout 9 --local-addr here", "--hosts 2 --per-host 1 --grace 9 --address here"),
        pytest.param("--ssh lab1 --nproc-per-node 4", "--ssh lab1 --per-host 4", marks=pytest.mark.unix),
        (
            f"{STATIC} --node_rank=0 --master_addr=here",
            "--hosts 2 --per-host 8 --port 1234 --address 10.0.0.1 --wait 900",
        ),
        (f"{STATIC} --node_rank=0 --master_addr=there", "--hosts 2 --per-host 8 --port 1234 --wait 900"),
        (f"{STATIC} --node_rank=1 --master_addr=here", "--hosts 2 --per-host 8 --port 1234 --join 10.0.0.1 --wait 900"),
        ("--nnodes 2 --node-rank 1", "--hosts 2 --per-host 1 --port 29500 --join 127.0.0.1 --wait 900"),
        (f"{SLURM} --rdzv_endpoint here:29500", "--hosts 4 --per-host 1 --port 29500 --address 10.0.0.1 --wait 900"),
        (f"{SLURM} --rdzv_endpoint debian", "--hosts 4 --per-host 1 --address 10.0.0.1 --wait 900"),
        (f"{SLURM} --rdzv_endpoint 0.0.0.0", "--hosts 4 --per-host 1 --address 10.0.0.1 --wait 900"),
        (f"{SLURM} --rdzv_endpoint there --node_rank 0", "--hosts 4 --per-host 1 --join 10.0.0.2 --wait 900"),
        (f"{SLURM} --rdzv_endpoint [fd00::2]:5", "--hosts 4 --per-host 1 --join fd00::2 --port 5 --wait 900"),
        (
            "--nnodes=1:4 --rdzv-backend=c10d --rdzv-endpoint=here --rdzv-conf is_host=False,read_timeout=70",
            "--hosts 1:4 --per-host 1 --join 10.0.0.1 --wait 70",
        ),
    ],
)
def test_flags_become_our_options(flags, ours, read):
    assert read(f"{flags} train.py")[0] == read(f"{ours} train.py")[0]


def test_the_variables_of_kubeflow_count_unless_a_flag_or_our_own_option_is_given(read, monkeypatch):
    for name, value in {"NNODES": "3", "NPROC_PER_NODE": "4", "NODE_RANK": "2", "MASTER_ADDR": "there"}.items():
        monkeypatch.setenv(f"PET_{name}", value)
    options, command = read("--nproc-per-node 2 train.py")
    assert (options.hosts, options.per_host, options.join, command.agent.node_rank) == ("3", 2, "10.0.0.2", 2)
    assert read("--hosts 1 train.py")[0] == Launch(hosts="1", script="train.py")


@pytest.mark.parametrize(
    "script", ["train.py", "-- train.py", "-m json.tool", "--module --standalone json.tool", "-m -- json.tool"]
)
def test_the_flags_after_the_script_stay_its_own(script, read):
    arguments = ["--nnodes", "7", "--master_port=x", "-r", "--hosts", "-m", "--"]
    options, command = read(f"--nproc_per_node 2 -t3 {script} {shlex.join(arguments)}")
    assert (options.hosts, options.per_host) == ("1", 2)
    assert command.python_words() == [*(["-m", "json.tool"] if "json" in script else ["train.py"]), *arguments]


def test_other_hosts_get_the_flags_of_the_agent(read):
    _, command = read("--hosts 2 --nproc_per_node gpu -r 3 --max_restarts 2 train.py --lr 1")
    assert read(f"--join there {shlex.join(command.words())}")[1] == command
    assert command.agent.flags == {"--nproc-per-node": "gpu", "--redirects": "3", "--max-restarts": "2"}
    words = replace(command, strategy="auto").python_words()
    assert words == ["-m", "manyhands.cli.runner", "--strategy", "auto", "train.py", "--lr", "1"]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--nproc-per-node 0", "--nproc-per-node '0': give a number from 1"),
        ("--nnodes 4:1", "--nnodes takes a number from 1 to 9999, or a range"),
        ("--nnodes 2 --node_rank=", "--node-rank: give a whole number"),
        ("--nnodes --standalone", "--nnodes: give a number"),
        ("--nnodes 2 --node-rank 2", "needs --nnodes 3"),
        ("--nnodes 2 --standalone", "--standalone is for one machine"),
        ("--master-port 99999", "no port 99999"),
        ("--monitor-interval 0", "give seconds"),
        ("--standalone=1", "takes no value"),
        ("--rdzv-backend etcd", "--store-only"),
        ("--rdzv-conf protocol=https", "--timeout"),
        ("--signals-to-handle SIGTERM,SIGUSR1", "--grace"),
        ("--numa-binding node", "numactl"),
        ("--virtual-local-rank", "LOCAL_RANK"),
        ("--logs-specs mine", "--log-dir"),
        ("--hosts 2 --nnodes 2", "--hosts cannot be combined with --nnodes"),
        ("--ssh lab1 --master-addr lab1", "--ssh cannot be combined with --master-addr"),
        ("--ssh lab1 --max-restarts 3", "--restart-with"),
        ("--no-python --balance", "cannot be combined with --no-python"),
        ("--no-python", "there is no program 'train.py'"),
        ("--master 1", "unknown option '--master'"),
    ],
)
def test_a_flag_that_cannot_be_honoured_gets_one_line(flags, expected, folder, capsys):
    assert main(["launch", *flags.split(), "train.py"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert expected in line


@pytest.mark.slow
@pytest.mark.linux
def test_one_machine_gets_its_port_its_restart_and_its_logs(start):
    port = ports.free_port()
    flags = f"--standalone --nproc_per_node=2 --master_port {port} --max-restarts 1 --log-dir logs --tee 3 --rdzv-id 7"
    script = PLACE.replace('os.path.exists("fail")', 'os.environ[names[4]] == "0"').replace('os.remove("fail")', "")
    shown = "--role trainer --local-ranks-filter 1 --log-line-prefix-template '<${role_name}${rank}>:'"
    host = start(f"{flags} {shown} --exit-barrier-timeout 9 train.py --nnodes 3", script)
    assert host.process.wait() == 0, host.output
    host.shows(r"restart 1 of 1: train.py has stopped at rank \d \(exit status 1\): an accident")
    place = f"WORLD_SIZE=2 GROUP_RANK=0 MASTER_PORT={port} TORCHELASTIC_RESTART_COUNT=1 TORCHELASTIC_RUN_ID=7"
    host.shows(re.escape(f"<trainer1>:RANK=1 {place} ['--nnodes', '3']"))
    assert ":RANK=0" not in host.output
    (log,) = host.folder.glob("logs/7_*/attempt_1/0/stdout.log")
    assert log.read_text().startswith(f"RANK=0 {place}")


@pytest.mark.slow
@pytest.mark.linux
def test_a_program_runs_once_for_each_cpu_and_fails_after_its_last_restart(start):
    from torch.distributed.run import determine_local_world_size

    program = "sh -c 'echo of $WORLD_SIZE, start $TORCHELASTIC_RESTART_COUNT; exit 3'"
    host = start(f"--nproc-per-node cpu --max-restarts 2 --no-python {program}")
    host.ends(2, "(exit status 3)")
    assert set(re.findall(rf"of {determine_local_world_size('cpu')}, start (\d)", host.output)) == set("012")


FORGETFUL = """
import os, pathlib, time, torch

torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()
os.system("echo $TORCHELASTIC_RESTART_COUNT > state.h5")  # as a library does it in C
print("saved")
while not os.path.exists("fail"):
    time.sleep(0.05)
raise SystemExit("an accident")
"""


@pytest.mark.slow
@pytest.mark.linux
def test_each_restart_that_the_user_has_asked_for_keeps_the_earlier_checkpoint(start):
    host = start("--max-restarts 2 train.py", FORGETFUL)
    host.allow("fail")
    host.ends(2, "an accident")
    assert sorted(file.read_text().strip() for file in host.folder.rglob("state.h5")) == ["0", "1", "2"]


@pytest.mark.slow
@pytest.mark.linux
def test_a_range_stops_a_restarted_script_that_does_not_resume_and_puts_its_files_back(start):
    host = start(f"--nnodes 1:2 --rdzv-backend c10d --rdzv-endpoint localhost:{ports.free_port()} train.py", FORGETFUL)
    host.shows("saved")
    host.allow("fail")
    host.ends(2, "has not loaded what its unfinished job has left")
    assert host.output.count("saved") == 1
    assert (host.folder / "state.h5").read_text().strip() == "0"


@pytest.mark.slow
@pytest.mark.linux
def test_the_node_rank_orders_the_hosts(start):
    flags = f"--nnodes 2 --master-addr 127.0.0.2 --master-port {ports.free_port()}"
    second = start(f"{flags} --node-rank 1 --local-addr 127.0.0.1 train.py")  # its address would come first
    first = start(f"{flags} --node-rank 0 train.py")
    for rank, host in enumerate([first, second]):
        host.ends(0)
        host.shows(f"RANK={rank} WORLD_SIZE=2 GROUP_RANK={rank}")
    assert "--join" not in first.output


@pytest.mark.slow
@pytest.mark.linux
def test_hosts_with_the_same_command_meet_and_restart_together_but_another_job_stays_out(start):
    flags = f"--nnodes 2 --max-restarts 3 --rdzv-backend c10d --rdzv-endpoint localhost:{ports.free_port()}"
    first = start(f"{flags} --rdzv-id 1 train.py")
    first.allow("fail")
    first.shows("waiting for 1 more")
    start(f"{flags} --rdzv-id 2 train.py").ends(2, "has --rdzv-id 1, not 2")
    start(f"{flags} --rdzv-id 1 --key other train.py").ends(2, "set MANYHANDS_KEY to the same secret on all hosts")
    second = start(f"{flags} --rdzv-id 1 train.py")
    for host in (first, second):
        assert host.process.wait() == 0, host.output
        host.shows("WORLD_SIZE=2", times=2)


@pytest.mark.slow
@pytest.mark.linux
def test_the_line_for_slurm_gives_its_hosts_a_new_key(start, tmp_path):
    """Here, srun starts two hosts, each with its own home."""
    tools = {
        "scontrol": "echo localhost",
        "srun": 'shift; HOME=$PWD/a "$@" & HOME=$PWD/b "$@" && wait $! && echo "key $MANYHANDS_KEY"',
    }
    for name, commands in tools.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{commands}")
        (tmp_path / name).chmod(0o755)
    line = start(f"--hosts 2 --address 127.0.0.1 --port {ports.free_port()} --print train.py").shows("MANYHANDS_KEY=.*")
    (tmp_path / "jobs").mkdir()
    with terminals_in(tmp_path / "jobs") as start_shell:
        commands = f"PATH={tmp_path}:$PATH SLURM_NNODES=2 SLURM_CPUS_PER_TASK=1; {line}"
        job = start_shell(shlex.join(["sh", "-c", commands]), PLACE)
        job.ends(0)
    job.shows("WORLD_SIZE=2", times=2)
    assert len(job.shows(r"key (\S+)\n$")) == 20


@pytest.mark.slow
@pytest.mark.linux
def test_a_taken_port_or_a_missing_gpu_is_named_in_the_users_words(start):
    with socket.create_server((network.LOOPBACK, 0)) as taken:
        start(f"--master_port {taken.getsockname()[1]} train.py").ends(2, "choose another --master-port")
    start("--nproc_per_node gpu train.py").ends(2, "--nproc-per-node gpu finds no GPU here")
