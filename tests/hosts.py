"""Calls a function of a test's module on several hosts: processes on this machine, each with its own folder.

    first, second = on_hosts(tmp_path, train, "diloco:period=2")
    assert first.result == second.result

They have no launcher, which would end the others when one fails. The module must not use relative imports.
"""

import os
import runpy
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp

import torch

import forked
from manyhands.utils.system.network import loopback_interface
from ports import free_port

ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "GLOO_SOCKET_IFNAME": loopback_interface(),
    "MASTER_ADDR": "127.0.0.1",
}
OWN_LOOP = ("manyhands.own_loop.run",)
LIBRARIES = tuple(f"manyhands.integrations.{name}" for name in ("transformers", "accelerate", "lightning"))


@dataclass
class Rank:
    process: subprocess.Popen
    files: Path
    """without the suffix"""

    @property
    def status(self):
        """Waits for the end. A signal gives its negative number."""
        status = self.process.wait()
        return status - 256 if status > 192 else status

    @property
    def printed(self):
        return self.files.with_suffix(".txt").read_text()

    @property
    def result(self):
        assert self.status == 0, self.printed
        return torch.load(self.files.with_suffix(".pt"), weights_only=False)


@contextmanager
def running_on_hosts(folder, function, *arguments, disks="ab", per_host=1, imported=OWN_LOOP):
    """Yields the ranks. ``disks``: the name of each host's folder; equal names give a shared disk."""
    files, world = Path(mkdtemp(prefix=".call", dir=folder)), len(disks) * per_host
    torch.save((function.__code__.co_filename, function.__name__, arguments), files / "call.pt")
    with ExitStack() as ending:
        shared = {"MASTER_PORT": free_port(), "WORLD_SIZE": world, "LOCAL_WORLD_SIZE": per_host}
        ranks = []
        for rank in range(world):
            host, local_rank = divmod(rank, per_host)
            numbers = shared | {"RANK": rank, "LOCAL_RANK": local_rank, "GROUP_RANK": host, "NODE_RANK": host}
            (folder / disks[host]).mkdir(exist_ok=True)
            process = subprocess.Popen(
                [*forked.python(*imported), __file__, files],
                cwd=folder / disks[host],
                env=os.environ | ENVIRONMENT | {name: str(number) for name, number in numbers.items()},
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


def own_rank():
    return int(os.environ["RANK"])


if __name__ == "__main__":
    file, name, given = torch.load(Path(sys.argv[1], "call.pt"), weights_only=False)
    torch.save(runpy.run_path(file)[name](*given), Path(sys.argv[1], f"{own_rank()}.pt"))
