"""Models that cannot be divided as asked end in one clear line, before anything is written."""

import shlex
from pathlib import Path
from unittest import mock

import pytest

from manyhands.cli.main import main
from manyhands.strategies.pipeline_schedules import PIPELINE_SCHEDULES

OWN = """
import torch
from torch import nn
from manyhands import Task

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, inputs):
        return self.layer(inputs)

class Pair(nn.Module):
    def forward(self, inputs):
        return inputs, inputs

class First(nn.Module):
    def forward(self, pair):
        return pair[0]

def pairs():
    return nn.Sequential(nn.Linear(4, 4), Pair(), First(), nn.Linear(4, 3))

samples = torch.zeros(60, 4), torch.arange(60) % 3
task = Task(model=Net, train=samples, test=samples)
tuples = Task(model=pairs, train=samples, test=samples)

from manyhands.strategies.pipeline_schedules import GPipe

class Eight(GPipe):
    # right for eight micro-batches only
    def moves(self, stage, stages, parts):
        moves = list(super().moves(stage, stages, parts))
        return moves if parts == 8 else moves[:-1]
"""
MLP = "--task mnist-mini/mlp"
PIPE = f"{MLP} --strategy pipeline"
LLAMA = "--task addition/llama:layers=1,width=12"
REFUSED = {
    f"{MLP} --strategy pipeline --mesh pipeline=4 --workers 4": "the model has 3 blocks with weights: use at most 3",
    f"{MLP} --strategy pipeline --workers 5": "5 workers cannot form pipelines for a model with 3 blocks: use --work",
    f"{MLP} --strategy pipeline --mesh pipeline=2,tensor=2 --workers 6": "needs a multiple of 4 workers, not 6",
    "--task addition/gpt:layers=1 --strategy tensor-parallel --workers 3": "4 attention heads cannot be divided equa",
    f"{MLP} --strategy gossip --mesh pipeline=2 --workers 4": "gossip needs the whole model at each worker: with --mes",
    f"{MLP} --strategy zero --strategy.stage 3 --mesh pipeline=2 --workers 4": "zero:stage=3 cannot form a pipeline",
    f"{MLP} --strategy tensor-parallel --workers 2 --optimizer lamb": "lamb needs norms of whole layers, but here the ",
    f"{MLP} --strategy pipeline --mesh rows=2 --workers 4": "write data=N,pipeline=N,tensor=N",
    f"{MLP} --strategy pipeline --mesh data=4 --workers 4": "pipeline needs --mesh with pipeline=2 or more",
    f"{MLP} --strategy all-reduce --strategy.combine adasum --mesh pipeline=2 --workers 4": "needs the whole model at",
    f"{PIPE} --strategy.schedule own.py:Eight --workers 2 --batch-size 3": "stage 0 never does B5",
    f"{MLP} --strategy gossip --wire bf16": "--wire bf16 is for model parallelism, and for all-reduce without",
    f"{MLP} --strategy zero --strategy.stage 1 --strategy.overlap": "--strategy.overlap needs workers that go block by",
    f"{MLP} --micro-batch 4": "--micro-batch is for pipelines and tensor parallelism",
    f"{PIPE} --workers 2 --micro-batch 4 --strategy.micro-batches 2": "--strategy.micro-batches, not both",
    f"{PIPE} --workers 2 --sequence-parallel": "--sequence-parallel needs workers that split layers",
    f"{MLP} --mesh tensor=2 --sequence-parallel": "--sequence-parallel needs the model llama",
    f"{LLAMA},heads=3 --mesh tensor=3 --sequence-parallel": "cannot divide 8 positions equally among 3 workers",
    f"{LLAMA},heads=2,kv_heads=1 --mesh tensor=2": "1 key-value heads cannot be divided equally among 2 workers",
    f"{LLAMA},heads=2,tied=true --mesh pipeline=2 --strategy.compression int8": "a copy of the tied embedding",
    "--task own.py:tuples --strategy tensor-parallel --workers 2": "returns a tuple, and not a tensor",
    "--task own.py:task --strategy pipeline --workers 2": "1 block is too short for a pipeline: it must be an nn.Seq",
    "--task own.py:task --strategy tensor-parallel --workers 2": "2 workers can split attention and pairs of dense",
}


@pytest.mark.fast_cases("--task mnist-mini/mlp --micro-batch 4")
@pytest.mark.parametrize("words", REFUSED)
def test_one_line_says_why(
    words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("own.py").write_text(OWN)
    with mock.patch.dict(PIPELINE_SCHEDULES):  # own.py adds one
        assert main(["train", *shlex.split(words), "--samples", "60", "--out", "out"]) == 2
    error = capsys.readouterr().err
    assert error.startswith("manyhands: error: ")
    assert error.count("\n") == 1
    assert REFUSED[words] in error
    assert not Path("out").exists()
