"""Processes started by torchrun or another launcher, on one host and on two."""

import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from subprocess import PIPE
from uuid import uuid4

import psutil
import pytest
import torch
from proc import TWO_WORKERS
from safetensors.torch import load_file

import forked
from manyhands import lab
from manyhands.runs.folder import RunFolder
from manyhands.strategies import LocalSGD
from manyhands.trainer.options.specification import Specification, read_specification
from manyhands.utils.machine import network
from ports import free_port
from waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.linux]

TORCHRUN = ["-m", "torch.distributed.run"]
TRAIN = [
    "-m",
    "manyhands",
    "train",
    *TWO_WORKERS,
    "--quiet",
]
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1"}


def assert_trained(folder: Path, scratch: Path) -> None:
    """The run is whole, and its weights are those of the simulated cluster."""
    assert RunFolder(folder).read_run()["status"] == "finished"
    specification = Specification(task="mnist-mini/logistic", strategy=LocalSGD(), workers=2, epochs=1)
    simulated = load_file(lab.train(specification, out=scratch / "simulated") / "model.safetensors")
    for name, tensor in load_file(folder / "model.safetensors").items():
        torch.testing.assert_close(tensor, simulated[name], rtol=1e-5, atol=1e-6)


def test_another_number_of_processes_than_nodes_is_refused_in_one_line(tmp_path: Path) -> None:
    """What each process that torchrun starts does when there are three of them for two workers."""
    given = {"TORCHELASTIC_RUN_ID": "x", "RANK": "0", "WORLD_SIZE": "3", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "3"}
    command = [*forked.python(), *TRAIN, "--out", tmp_path / "run"]
    done = subprocess.run(command, env=ENVIRONMENT | given, capture_output=True, text=True)
    assert done.returncode == 2
    assert done.stdout == ""
    assert done.stderr == (
        "manyhands: error: torchrun started 3 processes, but --workers 2 need 2: "
        "set --workers, or --nnodes and --nproc-per-node of torchrun\n"
    )
    assert not (tmp_path / "run").exists()


@contextmanager
def launched(program: Sequence[str], *flags: str | Path) -> Iterator[list[subprocess.Popen[str]]]:
    """Two processes that have only the four variables of PyTorch, as from a script for srun."""
    command = [*program, *TRAIN[2:], "--cluster.interface", network.loopback_interface(), *flags]
    with ExitStack() as stack:
        given = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        processes = []
        for rank in "01":
            environment = ENVIRONMENT | given | {"RANK": rank}
            process = subprocess.Popen(command, env=environment, stdout=PIPE, stderr=PIPE, text=True)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield processes


def test_the_processes_of_a_plain_launcher_share_one_run(tmp_path: Path) -> None:
    with launched([*forked.python(), *TRAIN[:2]], "--epochs", "1", "--out", tmp_path / "run") as processes:
        outputs, complaints = zip(*(process.communicate() for process in processes), strict=True)
        assert [process.returncode for process in processes] == [0, 0], complaints
    assert outputs == (f"{tmp_path / 'run'}\n", "")
    assert_trained(tmp_path / "run", tmp_path)


OWN_REVISION = """
import os, sys
from manyhands.cli.main import main
from manyhands.clusters.processes import backend

backend.hub_revision = lambda task: "commit" + os.environ["RANK"]
sys.exit(main())
"""
"""manyhands on hosts whose caches have different commits of a model"""


def test_ranks_with_different_revisions_of_the_model_do_not_train(tmp_path: Path) -> None:
    with launched([*forked.python(), "-c", OWN_REVISION], "--out", tmp_path / "run") as processes:
        for process in processes:
            assert "the revision commit0 of its model, but rank 1 has another" in process.communicate()[1]
            assert process.returncode
    assert not (tmp_path / "run" / "model.safetensors").exists()


PATIENT_UNTIL = """
import os, sys
from manyhands.cli.main import main
from manyhands.clusters.processes import heartbeat, peers
from manyhands.clusters.processes.start import rendezvous

verdict = heartbeat.Monitor.verdict
heartbeat.Monitor.verdict = lambda monitor: verdict(monitor) if os.path.exists({file!r}) else ""
rendezvous.LATE, peers.GRACE = 1000, 0.1
sys.exit(main())
"""
"""manyhands, whose timeout counts only when a file exists"""


def test_a_process_that_falls_silent_is_named_by_its_peer(tmp_path: Path) -> None:
    """Its connections stay open, as if its host had lost power."""
    run, lost = RunFolder(tmp_path / "run"), "node 1 at 127.0.0.1 is lost: no heartbeat for 1 s (--cluster.timeout)"
    program = *forked.python(), "-c", PATIENT_UNTIL.format(file=str(tmp_path / "stopped"))
    with launched(program, "--epochs", "10000", "--cluster.timeout", "1", "--out", run.path) as (lead, other):
        assert until(lambda: len(run.read_history()) > 2 or lead.poll() is not None)
        forked.program_of(other).suspend()
        (tmp_path / "stopped").touch()
        assert lead.communicate()[1].endswith(f"manyhands: error: {lost}\n")
        assert lead.returncode == 2
    assert (run.read_run()["status"], run.read_run()["error"]) == ("failed", lost)


TOLD_TWICE = """
import signal, sys
from manyhands import lab
from manyhands.cli.main import main

def train(*_, **__):
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)
    sys.exit(7)

lab.train = train
sys.exit(main())
"""


def test_a_second_sigterm_does_not_end_the_grace_under_a_launcher(tmp_path: Path) -> None:
    """Slurm can signal all processes, and torchrun passes its own signal on."""
    command = [*forked.python(), "-c", TOLD_TWICE, *TRAIN[2:], "--grace", "300", "--out", tmp_path / "run"]
    assert subprocess.run(command, env=ENVIRONMENT | {"RANK": "0", "WORLD_SIZE": "2"}).returncode == 7


@pytest.fixture
def hosts() -> Iterator[tuple[str, str]]:
    """Two network namespaces, each with an end of one cable called veth0: 10.77.0.1 and 10.77.0.2."""
    mark = uuid4().hex[:6]
    names = (f"manyhands-{mark}-0", f"manyhands-{mark}-1")
    ends = (f"mh{mark}0", f"mh{mark}1")

    def ip(*words: str) -> None:
        try:
            subprocess.run(["ip", *words], check=True, capture_output=True, text=True)
        except OSError as error:
            pytest.skip(f"there is no ip command here: {error}")
        except subprocess.CalledProcessError as error:
            pytest.skip(f"network namespaces cannot be made here: {error.stderr.strip()}")

    try:
        for name in names:
            ip("netns", "add", name)
        ip("link", "add", ends[0], "type", "veth", "peer", "name", ends[1])
        for host, (name, end) in enumerate(zip(names, ends, strict=True)):
            ip("link", "set", end, "netns", name, "name", "veth0")
            ip("-n", name, "address", "add", f"10.77.0.{host + 1}/24", "dev", "veth0")
            for interface in ("lo", "veth0"):
                ip("-n", name, "link", "set", interface, "up")
        yield names
    finally:
        for name in names:  # takes its end of the cable with it, and so the other
            subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)
        subprocess.run(["ip", "link", "delete", ends[0]], capture_output=True, check=False)


class Agents:
    """torchrun on each of two hosts, with a folder for each in ``scratch``: they share no disk."""

    def __init__(self, hosts: tuple[str, str], scratch: Path, program: Sequence[str]) -> None:
        self.processes = []
        for number, host in enumerate(hosts):
            launch = f"--nnodes 2 --nproc-per-node 1 --node-rank {number} --master-addr 10.77.0.1 --master-port 29400"
            flags = f"--cluster.interface veth0 --out {scratch / str(number)}"
            command = ["ip", "netns", "exec", host, *forked.python(), *TORCHRUN, *launch.split()]
            command += [*program, *flags.split()]
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            self.processes.append(subprocess.Popen(command, env=ENVIRONMENT, text=True, **pipes))

    def __enter__(self) -> "Agents":
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            for member in forked.family_of(process):
                with suppress(psutil.NoSuchProcess):
                    member.kill()
            process.communicate()

    def end(self) -> tuple[list[int], list[str], list[str]]:
        """Wait for both; their exit statuses, outputs and complaints."""
        texts = [process.communicate() for process in self.processes]
        return [process.returncode for process in self.processes], [out for out, _ in texts], [err for _, err in texts]


@pytest.mark.namespaces
def test_torchrun_on_two_hosts(hosts: tuple[str, str], tmp_path: Path) -> None:
    with Agents(hosts, tmp_path, [*TRAIN, "--epochs", "1"]) as agents:
        statuses, outputs, complaints = agents.end()
    assert statuses == [0, 0], complaints
    assert outputs == [f"{tmp_path / '0'}\n", ""]
    assert not (tmp_path / "1").exists()
    assert_trained(tmp_path / "0", tmp_path)


@pytest.mark.namespaces
def test_a_node_that_dies_on_another_host_is_named(hosts: tuple[str, str], tmp_path: Path) -> None:
    run = RunFolder(tmp_path / "0")
    with Agents(hosts, tmp_path, [*TRAIN, "--epochs", "10000"]) as agents:
        assert until(lambda: len(run.read_history()) > 2)
        (node,) = forked.program_of(agents.processes[1]).children()
        forked.program_of(node).kill()
        statuses, _, complaints = agents.end()
    assert 0 not in statuses
    assert "manyhands: error: node 1 died; the run was stopped\n" in complaints[0]
    assert run.read_run()["status"] == "failed"
    assert run.read_run()["error"] == "node 1 died; the run was stopped"
    assert next(run.read_checkpoints())[0]["completed"] >= 1


@pytest.mark.namespaces
def test_calibrate_measures_the_link_between_two_hosts(hosts: tuple[str, str], tmp_path: Path) -> None:
    """A busy machine can make a link slower, but never faster. ``benchmarks/links.py`` shows how close it is."""
    for host, rate in zip(hosts, (40, 10), strict=True):
        subprocess.run(
            f"tc -n {host} qdisc add dev veth0 root tbf rate {rate}mbit burst 4000 latency 200ms".split(), check=True
        )
    with Agents(hosts, tmp_path, ["-m", "manyhands", "calibrate"]) as agents:
        statuses, outputs, logs = agents.end()
    assert statuses == [0, 0], logs
    assert all("measuring link 2 of 2, from 10.77.0.2 to 10.77.0.1" in log for log in logs)
    assert (outputs[0].splitlines()[-1], outputs[1]) == (str(tmp_path / "0"), "")
    there, back = (8 * min(link["bytes_per_second"]) for link in json.loads((tmp_path / "0").read_text())["links"])
    assert 0 < there < 44e6
    assert 0 < back < 11e6


KILLED_ONCE = """
import os, signal, sys, threading, time
from pathlib import Path
from manyhands.cli.main import main

def end():
    while not list(Path("run").glob("checkpoints/[0-9]*")):
        time.sleep(0.02)
    os.kill(os.getpid(), signal.SIGKILL)

if (os.environ["TORCHELASTIC_RESTART_COUNT"], os.environ["RANK"]) == ("0", "1"):
    threading.Thread(target=end, daemon=True).start()
sys.exit(main())
"""


def test_torchrun_restarts_a_run_whose_node_was_killed(tmp_path: Path) -> None:
    """The run goes on from its checkpoint; once it is finished, the same command has nothing to do."""
    (tmp_path / "killed_once.py").write_text(KILLED_ONCE)
    flags = ["--standalone", "--nproc-per-node", "2", "--max-restarts", "1"]
    program = ["killed_once.py", *TRAIN[2:], "--epochs", "20", "--out", "run"]
    command = [*forked.python(), *TORCHRUN, *flags, *program]
    for _ in range(2):
        done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        assert done.stdout == "run\n"
        record = RunFolder(tmp_path / "run").read_run()
        assert record["status"] == "finished"
        assert record["resumed"]
    whole = lab.train(read_specification(RunFolder(tmp_path / "run")), out=tmp_path / "whole")
    assert (whole / "model.safetensors").read_bytes() == (tmp_path / "run" / "model.safetensors").read_bytes()
