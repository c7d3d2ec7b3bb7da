"""Calls a function of a test's module on several hosts: processes on this machine, each with its own folder.

    first, second = on_hosts(tmp_path, train, "diloco:period=2")
    assert first.result == second.result

They have no launcher, which would end the others when one fails. The module must not use relative imports.
"""

import os
import runpy
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp
from unittest.mock import patch

import torch

import forked
from manyhands.clusters.emulated_hosts import cgroups
from manyhands.clusters.emulated_hosts.hosts import Hosts
from manyhands.utils.machine.network import loopback_interface
from ports import free_port

ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "GLOO_SOCKET_IFNAME": loopback_interface(),
    "MASTER_ADDR": "127.0.0.1",
}
LIBRARIES = tuple(f"manyhands.integrations.{name}" for name in ("transformers", "accelerate", "lightning"))
LIBRARIES += ("peft", "transformers.models.llama.modeling_llama")  # each rank would take seconds to import them


@dataclass
class Rank:
    process: subprocess.Popen
    files: Path
    """without the suffix"""

    @property
    def status(self):
        """Waits for the end. A signal gives its negative number."""
        return self.process.wait()

    @property
    def printed(self):
        return self.files.with_suffix(".txt").read_text()

    @property
    def result(self):
        assert self.status == 0, self.printed
        return torch.load(self.files.with_suffix(".pt"), weights_only=False)


@contextmanager
def running_on_hosts(folder, function, *arguments, disks="ab", per_host=1, imported=()):
    """Yields the ranks. ``disks``: the name of each host's folder; equal names give a shared disk."""
    files, world = _write_call(folder, function, arguments), len(disks) * per_host
    with ExitStack() as ending:
        shared = {"MASTER_PORT": free_port(), "WORLD_SIZE": world, "LOCAL_WORLD_SIZE": per_host}
        if len(disks) > 1:  # they stand for machines, which could not share their memory
            shared |= {"MANYHANDS_TRANSPORT": "gloo"} | forked.on_one_core()
        ranks = []
        for rank in range(world):
            host, local_rank = divmod(rank, per_host)
            numbers = shared | {"RANK": rank, "LOCAL_RANK": local_rank, "GROUP_RANK": host, "NODE_RANK": host}
            (folder / disks[host]).mkdir(exist_ok=True)
            process = subprocess.Popen(
                [*forked.python(*imported), __file__, files],
                cwd=folder / disks[host],
                env=os.environ | ENVIRONMENT | {name: str(number) for name, number in numbers.items()},
                stdin=subprocess.PIPE,
                stdout=ending.enter_context((files / f"{rank}.txt").open("w")),
                stderr=subprocess.STDOUT,
            )
            ending.enter_context(process)
            ending.callback(process.kill)
            ranks.append(Rank(process, files / str(rank)))
        yield ranks


def on_hosts(folder, function, *arguments, **options):
    """The ranks, when all have ended."""
    with running_on_hosts(folder, function, *arguments, **options) as ranks:
        for rank in ranks:
            rank.process.wait()
    return ranks


class LivingHosts(ExitStack):
    """Two hosts that stay for many calls, with a process group. After a call has failed, new ones start.

    A call may leave patches from ``unittest.mock`` behind, but no other change of the process.
    """

    def __init__(self, folder, imported=()):
        super().__init__()
        self._folder, self._imported, self._ranks = folder, imported, []

    def call(self, folder, function, *arguments):
        """The result of each rank. The hosts work in the subfolders ``a`` and ``b``."""
        if not self._ranks:
            self._ranks = self.enter_context(running_on_hosts(self._folder, _take_calls, imported=self._imported))
        ranks, self._ranks = self._ranks, []
        files = _write_call(folder, function, arguments)
        for rank in ranks:
            rank.process.stdin.write(f"{files}\n".encode())
            rank.process.stdin.flush()
        while not all((files / f"{number}.done").exists() for number in range(len(ranks))):
            assert all(rank.process.poll() is None for rank in ranks), "".join(rank.printed for rank in ranks)
            time.sleep(0.02)
        self._ranks = ranks
        return [torch.load(files / f"{number}.pt", weights_only=False) for number in range(len(ranks))]


def _take_calls():
    torch.distributed.init_process_group("gloo")
    for line in sys.stdin:
        files = Path(line.strip())
        (disk := files.parent / "ab"[own_rank()]).mkdir(exist_ok=True)
        os.chdir(disk)
        _answer(files)
        patch.stopall()
        (files / f"{own_rank()}.done").touch()


def _write_call(folder, function, arguments):
    files = Path(mkdtemp(prefix=".call", dir=folder))
    torch.save((function.__code__.co_filename, function.__name__, arguments), files / "call.pt")
    return files


def _answer(files):
    file, name, arguments = torch.load(files / "call.pt", weights_only=False)
    torch.save(runpy.run_path(file)[name](*arguments), files / f"{own_rank()}.pt")


@contextmanager
def emulated_hosts(count, bytes_per_second):
    """Hosts with their own networks, for tests that time nothing: no process spins to keep the cores awake."""
    with patch.object(cgroups, "keep_awake", return_value=[]), Hosts(count, bytes_per_second, cpus=1) as hosts:
        yield hosts


def own_rank():
    return int(os.environ["RANK"])


if __name__ == "__main__":
    _answer(Path(sys.argv[1]))
