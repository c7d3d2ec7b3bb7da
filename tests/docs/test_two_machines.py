"""The commands of the how-to for two machines lead to a trained model, on emulated hosts with their own disks."""

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
import torch
import torch.nn.functional as F
from pages import ROOT, blocks

import forked
from hosts import emulated_hosts
from launches import forking_commands
from manyhands import RunView, load_task
from manyhands.clusters.emulated_hosts.hosts import Hosts
from waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.namespaces]

EXAMPLE = "examples/ddp_digits.py"
BLOCKS = [block for page in ("two-machines.md", "elastic.md") for block in blocks(ROOT / "docs" / "how-to" / page)]
(SCRIPT,) = (block.content for block in BLOCKS if block.language == "python")
SHORTER = {
    "STEPS = 400": "STEPS = 120",
    "intervals=100": "intervals=40",
    "% 100 == 99": "% 40 == 39",
    "timeout=15": "timeout=8",
    "grace=30": "grace=2",  # one save never ends
}
SHORT_SCRIPT = re.sub("|".join(SHORTER), lambda found: SHORTER[found[0]], SCRIPT)
COMMANDS = [block.content for block in BLOCKS if block.mark.endswith(Path(__file__).name)]
FIRST, SECOND, _, REPORT, STORE, ELASTIC = (
    command.replace(f"--strategy auto {EXAMPLE}", "train.py") for command in COMMANDS
)
ON_ONE_MACHINE = COMMANDS[2]
WITH_SLEEPING_CORES = """
import runpy
from manyhands.clusters.emulated_hosts import cgroups
cgroups.keep_awake = lambda cores, group: []
runpy.run_module("manyhands", run_name="__main__", alter_sys=True)
"""
"""``manyhands`` without the processes that spin while emulated hosts wait"""
FOR_CLUSTERS = blocks(ROOT / "docs" / "how-to" / "multi-node.md")


class Commands(NamedTuple):
    first: str
    second: str
    store: str
    elastic: str


LAUNCH = Commands(FIRST, SECOND, STORE, ELASTIC)
TORCHRUN = Commands(*(block.content for block in FOR_CLUSTERS if block.mark.endswith(Path(__file__).name)))


class Machine:
    """An emulated host with a folder as its disk."""

    def __init__(self, hosts: Hosts, number: int, folder: Path) -> None:
        self._hosts, self._number = hosts, number
        self.disk, self.log = folder / str(number), folder / f"{number}.log"
        self.shell: subprocess.Popen[bytes] | None = None
        self.install()

    def install(self) -> None:
        shutil.rmtree(self.disk, ignore_errors=True)
        (self.disk / "checkpoints").mkdir(parents=True)
        (self.disk / "train.py").write_text(SHORT_SCRIPT)

    def start(self, commands: str) -> None:
        commands = commands.replace("--local-addr 10.0.0.1", f"--local-addr 10.0.0.{self._number + 1}")
        variables = {"PATH": f"{forking_commands()}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}
        variables["MANYHANDS_KEY"] = re.search(r"--key (\w+)", SECOND)[1]  # so that the first host prints this one
        self._hosts.power_on(self._number)
        with self.log.open("a") as log:
            self.shell = subprocess.Popen(
                ["sh", "-ec", commands.replace("10.0.0.", "10.77.0.")],
                cwd=self.disk,
                env=os.environ | variables | {"CUDA_VISIBLE_DEVICES": ""},
                stdout=log,
                stderr=log,
                preexec_fn=self._hosts.host(self._number).enter,
            )

    def wait_for(self, condition: Callable[[], object]) -> None:
        assert until(lambda: condition() or self.shell.poll() is not None)
        assert condition(), self.log.read_text()

    def wait(self) -> None:
        self.wait_for(lambda: self.shell.poll() == 0)

    def hold_saves_of_rank_0(self) -> None:
        """Nobody reads this pipe, so the run cannot end before the test lets it."""
        os.mkfifo(self.disk / "checkpoints" / "rank-0.partial")

    def power_off(self) -> None:
        copies = forked.family_of(self.shell) if self.shell and self.shell.poll() is None else []
        self._hosts.power_off(self._number)
        for process in copies:  # they are in the host's network, but not in its control group
            with suppress(psutil.NoSuchProcess):
                process.kill()
        if self.shell:
            self.shell.wait()


@pytest.fixture
def machines(emulation: None, tmp_path: Path) -> Iterator[list[Machine]]:
    with emulated_hosts(3, 100e6 / 8) as hosts:
        machines = [Machine(hosts, number, tmp_path) for number in range(3)]
        yield machines
        for machine in machines:
            machine.power_off()


def both_stay(commands: Commands, first: Machine, second: Machine, _: Machine) -> None:
    first.start(commands.first + REPORT)
    second.start(commands.second)
    first.wait()
    assert (first.disk / "runs" / "digits" / "report.html").exists()


def the_first_returns_with_an_empty_disk(commands: Commands, first: Machine, second: Machine, third: Machine) -> None:
    third.start(commands.store)
    for machine in (first, second):
        machine.hold_saves_of_rank_0()
        machine.start(commands.elastic)
    second.wait_for(lambda: list(second.disk.glob("checkpoints/*.pt")))
    first.power_off()
    second.wait_for(lambda: "after step 40: 1 continuing, 1 lost, 0 new" in second.log.read_text())
    first.install()
    first.start(commands.elastic)
    first.wait()
    assert "after step 40: 1 continuing, 1 lost, 1 new" in first.log.read_text()


@pytest.mark.parametrize(
    ("story", "commands"),
    [
        pytest.param(both_stay, LAUNCH, id="fixed launch"),
        pytest.param(both_stay, TORCHRUN, id="fixed torchrun"),
        pytest.param(the_first_returns_with_an_empty_disk, LAUNCH, id="elastic launch"),
        pytest.param(the_first_returns_with_an_empty_disk, TORCHRUN, id="elastic torchrun"),
    ],
)
def test_both_machines_end_with_the_trained_model(
    story: Callable[..., None], commands: Commands, machines: list[Machine]
) -> None:
    first, second, _ = machines
    story(commands, *machines)
    second.wait()
    ours, theirs = (torch.load(machine.disk / "model.pt") for machine in (first, second))
    torch.testing.assert_close(ours, theirs, atol=0, rtol=0)

    test, weights = load_task("mnist-mini/mlp").test, list(ours.values())
    outputs = F.linear(F.linear(test.inputs.flatten(1) / 255, *weights[:2]).relu(), *weights[2:])
    history = RunView.read(first.disk / "runs" / "digits").history
    assert [row["step"] for row in history] == [40, 80, 120]
    assert 0.8 < history[-1]["test_accuracy"] == pytest.approx(float(outputs.argmax(1).eq(test.targets).float().mean()))


@pytest.mark.usefixtures("emulation")
def test_a_ddp_script_trains_on_the_hosts_that_the_page_emulates(tmp_path: Path) -> None:
    *launch, script = ON_ONE_MACHINE.split()
    command = [
        forking_commands() / "python",
        "-c",
        WITH_SLEEPING_CORES,
        *launch[1:],
        "--out",
        "run",
        ROOT / script,
        "--epochs",
        "1",
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "manyhands report hosts/0/run" in done.stderr.splitlines()[-1]
    assert (done.stdout + done.stderr).count("DDP would have sent 59.6 MB") == 2, done.stdout + done.stderr
    assert float(re.search("test accuracy (.*)%", done.stdout)[1]) > 85
    assert (tmp_path / "hosts" / "0" / "model.pt").exists()
