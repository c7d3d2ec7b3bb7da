"""Sites as programs of their own that are killed, and on hosts of their own."""

import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import cryptography  # noqa: F401  without the extra sites, this skips the module
import pytest
from federation import NAMES, everything, finish, in_thread, network, own, specified, states, weights

from manyhands import Sites, Task, lab
from manyhands.cli.main import main
from manyhands.plugins.sites.at_site import joining
from manyhands.plugins.sites.at_site.site_worker import SiteWorker
from manyhands.plugins.sites.invitations import Keys
from manyhands.plugins.sites.messages import Packet
from manyhands.plugins.sites.options import SiteOptions
from ports import unheld_port
from waiting import PATIENCE, until

pytestmark = pytest.mark.slow

TASKS = """
import torch
from manyhands import Task

def network():
    return torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.ReLU(), torch.nn.Linear(8, 3))

def samples(count, seed):
    inputs = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs[:, :3].argmax(1)

model = Task(model=network)
north = Task(model=network, train=samples(40, 0), test=samples(9, 1))
south = Task(model=network, train=samples(24, 2), test=samples(9, 3))
both = Task(model=network, train={"north": samples(40, 0), "south": samples(24, 2)}, test=samples(9, 1))
"""
ROUNDS = 12


@pytest.fixture
def started() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_laptops_are_killed_at_random_moments(
    started: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux pretends to be Windows or macOS for the server and for north."""
    monkeypatch.chdir(tmp_path)
    Path("tasks.py").write_text(TASKS)
    pretend = os.pathsep.join(
        [str(Path(__file__).parents[2] / "utils/machine/pretend"), os.environ.get("PYTHONPATH", "")]
    )

    def start(system: str, command: str) -> subprocess.Popen[bytes]:
        more = (
            {"PYTHONPATH": pretend, "PRETEND": system, "PYTHONWARNDEFAULTENCODING": "1"}
            if sys.platform == "linux"
            else {}
        )
        log = started.enter_context(Path("log").open("ab"))  # noqa: SIM115
        words = [sys.executable, "-m", "manyhands", *command.split()]
        process = started.enter_context(subprocess.Popen(words, env=os.environ | more, stdout=log, stderr=log))
        started.callback(process.kill)
        return process

    def kill_after(rounds: int, process: subprocess.Popen[bytes]) -> None:
        """South works only as far as this test lets it, so the run cannot end before."""
        allowed[0] += rounds
        assert until(lambda: process.poll() is not None or len(steps) >= allowed[0] - 1)
        time.sleep(random.uniform(0, 0.02))
        assert process.poll() is None, Path("log").read_text("cp1252")
        process.kill()
        process.wait()

    def held_back(worker: SiteWorker, order: Packet) -> Packet:
        assert until(lambda: len(steps) < allowed[0])
        steps.append(order.head["order"])
        return work(worker, order)

    allowed, steps, work = [0], list[int](), SiteWorker.work
    monkeypatch.setattr(SiteWorker, "work", held_back)
    assert main(["invite", "north", "south", "--host", "127.0.0.1", "--port", str(unheld_port())]) == 0
    training = f"--strategy scaffold --rounds {ROUNDS} --batch-size 8 --device cpu"
    serve = f"train --task tasks.py:model {training} --cluster sites --cluster.grace {PATIENCE} --out real"
    join = "join north.invite --task tasks.py:north --device cpu"
    server, north = start("win32", serve), start("darwin", join)
    south = in_thread(joining.join, "south.invite", task="tasks.py:south", options=SiteOptions(device="cpu"))
    kill_after(random.randrange(3, 6), north)
    north = start("win32", join)
    kill_after(random.randrange(3, 6), server)
    server, allowed[0] = start("darwin", "train --resume real --trust"), 10 * ROUNDS
    assert [process.wait(PATIENCE) for process in (server, north)] == [0, 0], Path("log").read_text("cp1252")
    finish(south)
    assert b"Traceback" not in Path("log").read_bytes()

    assert main(f"train --task tasks.py:both {training} --workers 2 --out simulated".split()) == 0
    assert main(["train", "--replay", "real", "--task", "tasks.py:both", "--out", "again"]) == 0
    assert weights(Path("real")) == weights(Path("simulated")) == weights(Path("again"))
    assert weights(next(Path("north.site").iterdir())) == weights(Path("real"))


@pytest.mark.namespaces
@pytest.mark.usefixtures("emulation")
def test_sites_on_other_hosts_accept_no_connections(started: ExitStack, tmp_path: Path) -> None:
    from manyhands.clusters.emulated_hosts import namespaces
    from manyhands.clusters.emulated_hosts.hosts import Hosts

    hosts, keys, listening = started.enter_context(Hosts(4, 1e9 / 8)), Keys(tmp_path / "keys"), list[list[int]]()
    files = [started.enter_context(open(hosts.host(number).namespace)).fileno() for number in range(4)]  # noqa: SIM115

    def listeners() -> int:
        lines = Path("/proc/thread-self/net/tcp").read_text().splitlines()[1:]
        return sum(line.split()[3] == "0A" for line in lines)

    def look(row: dict[str, Any]) -> None:
        listening.append([namespaces.within(file, listeners) for file in files])

    def join(name: str) -> Any:
        return joining.join(tmp_path / f"{name}.invite", task=own(name), options=SiteOptions(device="cpu"))

    for name in NAMES:
        keys.invite(name, {"host": hosts.address(0), "port": 8473}, timedelta(1), tmp_path / f"{name}.invite")
    sites = [
        in_thread(namespaces.within, file, lambda name=name: join(name))
        for file, name in zip(files[1:], NAMES, strict=True)
    ]
    specification, real = (
        specified("diloco", 2, cluster=Sites(keys=str(keys.path), listen=hosts.address(0))),
        tmp_path / "real",
    )
    serve = in_thread(
        namespaces.within, files[0], lambda: lab.train(specification, task=Task(model=network), out=real, observer=look)
    )
    finish(serve, *sites)
    assert listening == [[1, 0, 0, 0]] * 3
    assert [site["state"] for site in states(real).values()] == ["finished"] * 3
    assert weights(real) == weights(lab.train(specified("diloco", 2), task=everything(), out=tmp_path / "simulated"))
