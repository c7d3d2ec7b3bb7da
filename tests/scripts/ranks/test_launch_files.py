"""``torch.save`` and ``torch.load`` in a process that the agent has started."""

import os
import subprocess
import sys

import pytest
import torch

from manyhands.scripts.job import place
from manyhands.scripts.job.checkpoint_log import CheckpointLog, FileUse, digest_of
from manyhands.scripts.ranks.script_process import reach_children

USES = """
import io, os, pathlib, pickle, torch
from torch import load, save

class Samples(torch.utils.data.Dataset):
    def __getitem__(self, index):
        return load("sample.pt")

class Crash:
    def __reduce__(self):
        os._exit(7)

if __name__ == "__main__":
    assert pickle.loads(pickle.dumps(save)) is torch.serialization.save
    load(f="start.pt"), load("start.pt")
    list(torch.utils.data.DataLoader(Samples(), sampler=[0], num_workers=1))
    optimizers = [torch.optim.SGD([torch.ones(1, requires_grad=True)]) for _ in range(2)]
    for optimizer in 3 * optimizers:
        optimizer.step()
    save(1, io.BytesIO())
    os.chdir("out")
    save(obj=2, f=pathlib.Path("last.pt"))
    with open("last.pt", "rb") as file:
        load(file)
    save([3, Crash()], "last.pt")
"""


@pytest.fixture
def log(tmp_path):
    (tmp_path / "agent").mkdir()
    return CheckpointLog(tmp_path / "agent")


@pytest.fixture
def run_rank(tmp_path, log):
    """Run a script with the variables that the agent gives rank 1."""

    def run(script):
        (tmp_path / "train.py").write_text(script)
        variables = os.environ | {place.FOLDER: str(tmp_path / "agent"), "TORCHELASTIC_RUN_ID": "job", "RANK": "1"}
        variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1", "WORLD_SIZE": "2", "GROUP_WORLD_SIZE": "1"}
        reach_children(variables)
        return subprocess.run([sys.executable, "train.py"], cwd=tmp_path, env=variables).returncode

    return run


@pytest.mark.slow
def test_a_crash_keeps_the_checkpoint_and_the_launcher_learns_of_each_save(run_rank, log, tmp_path):
    (tmp_path / "out").mkdir()
    for name in ("start.pt", "sample.pt"):
        torch.save(0, tmp_path / name)
    assert run_rank(USES) == 7
    last = os.path.join("out", "last.pt")
    assert torch.load(tmp_path / last) == 2
    assert [use._replace(moment=0) for use in log.take_new()] == [
        FileUse("stepped", step=1),
        FileUse("saved", last, digest_of(tmp_path / last), step=3),
    ]
    assert log.take_new() == []


def test_the_digest_notices_one_value_in_the_middle_of_a_large_checkpoint(tmp_path):
    weights, digests = torch.zeros(2**20), []
    for value in (0, 1, 0):
        weights[2**19] = value
        torch.save(weights, tmp_path / "last.pt")
        digests.append(digest_of(tmp_path / "last.pt"))
    assert digests[0] == digests[2] != digests[1]


def test_a_line_is_taken_only_when_it_is_whole(log, tmp_path):
    with (tmp_path / "agent/checkpoints.jsonl").open("ab", buffering=0) as file:
        file.write(b'["stepped", ')
        assert log.take_new() == []
        file.write(b'"", "", 4]\n')
    assert log.take_new() == [FileUse("stepped", step=4)]
