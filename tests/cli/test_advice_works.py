"""The advice in an error works: each case provokes an error, does what the message says, and then succeeds."""

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

from manyhands import Metric, RunError, Specification, Task, UserError, lab
from manyhands.cli.main import main

pytestmark = pytest.mark.slow

OWN_TASK = """
import torch
from manyhands import Task

def task():
    data = torch.eye(4).repeat(10, 1), torch.arange(40) % 4
    return Task(model=lambda: torch.nn.Linear(4, 4), train=data, test=data)
"""
USUAL = "--task mnist-mini/logistic --samples 40 --test-samples 10 --workers 2 --epochs 1"
"""what ``train`` and ``compare`` get unless a case sets it, or removes it with the value ``-``"""

COMMANDS = """
# the command line
trian | choose from compare, train | train
train --epoch 1 | perhaps you meant --epochs | --epoch - --epochs 1
train --strategy gosip | gossip | --strategy gossip
train --strategy.topology ring | gossip | --strategy gossip
train --cluster.timeout 300 | with --cluster processes | --cluster processes
train --lr 0.1 0.01 | --lr takes only one value | --lr 0.1
train --rounds 1 --epochs - | use --epochs | --rounds - --epochs 1
train --strategy fedavg --rounds 1 | use --epochs or --rounds | --epochs -
train --device cuda:99 | use cpu or auto | --device auto
train --until 95 | e.g. 0.95 | --until 0.95
train --patience 2 | add --validation 0.1 | --validation 0.1
train --samples 4 --validation 0.1 | use a larger share | --validation 0.25
train --lr 1e38 --batch-size 2 | a smaller --lr | --lr 0.01
train --task mnist-mini/mlp --lr 1000 --batch-size 2 | --optimizer.clip-norm | --optimizer.clip-norm 1
train --optimizer torch | --optimizer sgd or adamw | --optimizer adamw
train --drop-last --batch-size 64 | lower --batch-size | --batch-size 20
# tasks and data
train --task mnist-mini | write DATASET/MODEL | --task mnist-mini/mlp
train --task mine.py | write mine.py:NAME | --task mine.py:task
train --task mine.py:net | must define net as a Task | --task mine.py:task
train --task addition/lstm --augment | remove it | --augment -
train --task addition/lstm --partition dirichlet:1 | use iid | --partition iid
train --task addition/lstm --loss.label-smoothing 0.1 | that begin with --loss | --loss.label-smoothing -
train --task cartpole/mlp:steps=256 | --samples shortens | --samples -
train --strategy impala | --task cartpole/mlp | --task cartpole/mlp:steps=256 --samples -
train --samples 1 | use at most 1 | --workers 1
train --partition groups | use groups:FILE | --partition groups:groups.txt
train --partition groups:groups.txt --workers 5 | use at most 4 workers | --workers 4
train --partition labels:2 | use labels:5 | --partition labels:5
train --partition shards:30 | shards:20 | --partition shards:20
train --partition portions:0.5,0.5 --workers 3 | a fraction for each | --partition portions:0.5,0.25,0.25
train --strategy data-parallel --partition labels:5 | remove --partition | --partition -
# strategies
train --strategy single | use --workers 1 | --workers 1
train --strategy pipeline --task mnist-mini/mlp --workers 7 | use --workers | --workers 3
train --strategy pipeline | with more blocks | --task mnist-mini/mlp
train --strategy zero --strategy.stage 1 --strategy.overlap | use --strategy.stage 2 or 3 | --strategy.stage 2
train --strategy zero --optimizer lamb | use sgd or adamw | --optimizer adamw
train --strategy zero --strategy.compression int8 | remove it | --strategy.compression -
train --strategy tensor-parallel --lora rank=1 | use zero or pipeline | --strategy zero
train --strategy tensor-parallel --workers 3 --task addition/gpt:layers=1 | a number that divides 4 | --workers 2
train --sequence-parallel --task addition/llama:layers=1 | add --mesh tensor=2 | --mesh tensor=2
train --strategy gossip --strategy.topology edges:0-1,1>2,2>0 --workers 3 | use push-sum | --strategy push-sum
train --strategy push-sum --strategy.compression sign | use bf16, int8 or qsgd:255 | --strategy.compression int8
train --strategy moon | use a deeper model | --task mnist-mini/mlp
train --strategy fedavg --strategy.aggregation krum:1 | at least 5 clients | --workers 5
train --strategy fedavg --strategy.secure --strategy.aggregation median | mean or uniform | --strategy.aggregation mean
train --strategy fedavg --strategy.over-selection 0.3 | or --strategy.fraction | --strategy.fraction 0.5
train --strategy parameter-server --strategy.servers 2 --optimizer.clip-norm 1 | servers 1 | --strategy.servers 1
train --strategy gossip --lora rank=1,exact=true | use all-reduce | --strategy all-reduce
train --faults crash:1@round:1 --batch-size 5 | use epoch or step | --faults crash:1@step:1
# clusters
train --cluster.bandwidth 1Gb | e.g. 1Gbit/s | --cluster.bandwidth 1Gbit/s
train --cluster.uplink 1Gbit/s | add --cluster.racks 2 | --cluster.racks 2
train --cluster.racks 3 | use at most 2 | --cluster.racks 2
train --network wan --cluster.bandwidth 1Gbit/s | remove it | --network -
train --cluster.memory 1kB | raise --memory | --cluster.memory 64GB
# stored runs
train --out done && train --out done --lr 0.5 | choose another --out | --out other
train --out . | choose another --out | --out other
train --out done && !train --resume done --epochs 2 | --from done | !train --from done --epochs 2
train --out done && train --task mnist-mini/mlp --pretrained done | a run of the same model | --task mnist-mini/logistic
train --out done && !evaluate done --client 2 | 0 to 1 | --client 1
train --task addition/lstm --out done && !generate done | --prompt such as 27+58= | --prompt 27+58=
# studies
compare --strategy gossip --rounds 1 --epochs - | use --epochs | --rounds - --epochs 1
compare --strategy gossip --tune lr --lr 0.1 | --lr | --lr 0.01 0.1
compare --strategy gossip --out done && train --out done | choose another --out | --out other
compare --strategy gossip --out done && !train --resume done | repeat its command | compare --strategy gossip --out done
"""
"""a command that fails, after any that prepare it | words of its advice | the options or the command that follow it.
A command that begins with ! gets nothing `USUAL`"""


def status_of(command: str, changes: str = "") -> int:
    start, *options = f"{command} {changes}".split(" --")
    usual = [] if start.startswith("!") else USUAL.split("--")[1:]
    latest = {option.split()[0]: option.split()[1:] for option in (*usual, *options)}
    words = [word for name, values in latest.items() if values != ["-"] for word in (f"--{name}", *values)]
    return main([*start.removeprefix("!").split(), *words])


@pytest.mark.parametrize("case", [line for line in COMMANDS.splitlines() if " | " in line])
def test_a_command(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(OWN_TASK)
    Path("groups.txt").write_text("a\nb\nc\nd\n" * 10)
    commands, advice, remedy = case.split(" | ")
    *before, wrong = commands.split(" && ")
    assert not any(map(status_of, before))
    assert status_of(wrong) in (1, 2)
    assert advice in capsys.readouterr().err.splitlines()[-1]
    assert (status_of(wrong, remedy) if remedy.startswith("--") else status_of(remedy)) == 0, capsys.readouterr().err


# ---- tasks in Python

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(16) % 3
MANY = X.repeat(70, 1)
"""so many test samples that the untrained model is not evaluated"""
RARE = X.index_fill(0, torch.tensor([13]), 10.0)


def dense(outputs: int = 3) -> nn.Module:
    return nn.Linear(4, outputs)


def normed(norm: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 4), norm, dense())


class Thawing(nn.Module):
    """Trains its body only after some steps: by unfreezing it, or by no longer detaching it."""

    def __init__(self, after: int, *, freezes: bool) -> None:
        super().__init__()
        self.body, self.head, self.after, self.freezes = nn.Linear(4, 4), dense(), after, freezes
        self.body.requires_grad_(not freezes)
        self.register_buffer("steps", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.steps += self.training
        learns = bool(self.steps > self.after)
        if self.freezes and learns:
            self.body.requires_grad_()
        return self.head(self.body(x) if learns else self.body(x).detach())


class Borrowing(nn.Module):
    """For a rare sample, it uses the weight of its first block again."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(4, 4) for _ in range(4))

    def forward(self, x: Tensor) -> Tensor:
        is_rare = bool((x > 9).any())
        for block in self.blocks:
            x = block(x).tanh()
        return F.linear(x, self.blocks[0].weight) if is_rare else x


class Scaled(nn.Module):
    def __init__(self, *, as_buffer: bool) -> None:
        super().__init__()
        self.dense = dense()
        if as_buffer:
            self.register_buffer("scale", torch.randn(3))
        else:
            self.scale = torch.randn(3)

    def forward(self, x: Tensor) -> Tensor:
        return self.dense(x) * self.scale


class Rows(TensorDataset):
    """A Dataset that is read item by item."""


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters())


def update(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Any) -> Tensor:
    optimizer.zero_grad()
    (loss := F.cross_entropy(model(batch[0]), batch[1])).backward()
    optimizer.step()
    return loss


def margin(outputs: Tensor, targets: Tensor) -> Tensor:
    return outputs.max(1).values


def both(data: Any) -> dict[str, Any]:
    return {"train": data, "test": data}


def weighted(count: int) -> DataLoader[Any]:
    return DataLoader(TensorDataset(X, Y), 4, sampler=WeightedRandomSampler([1.0] * count, 16))


OUTSIDE = dense()
RAGGED = [(X[: 1 + row % 2], Y[row].item()) for row in range(16)]
CLIENTS = dict.fromkeys("abc", (X, Y))
Changes = dict[str, Any]
TASKS: dict[str, tuple[Changes, str, Changes]] = {
    "real targets": (both((X, X[:, :3])), "give the task a loss", {"loss": F.mse_loss}),
    "classes as floats": (both((X, Y.float())), "with .long()", both((X, Y.float().long()))),
    "classes from 1": (both((X, Y + 1)), "subtract 1", both((X, Y))),
    "classes -1 and 1": (both((X, Y % 2 * 2 - 1)), "from 0", both((X, Y % 2))),
    "too few outputs": ({"model": lambda: dense(2)}, "one number per class", {"model": dense}),
    "one output": (
        {"model": lambda: dense(1), **both((X, Y % 2))},
        "[2, 2]",
        {"model": lambda: dense(2)},
    ),
    "broadcast": (
        {"model": lambda: dense(1), "loss": F.mse_loss, **both((X, X[:, 0]))},
        "outputs.view_as(targets)",
        {"loss": lambda outputs, targets: F.mse_loss(outputs.view_as(targets), targets)},
    ),
    "NaN": (both((X.index_fill(0, torch.tensor([15]), torch.nan), Y)), "sample 15", both((X[:15], Y[:15]))),
    "loss without a value": (
        {"loss": lambda outputs, targets: F.nll_loss(outputs.log(), targets), "test": (MANY, Y.repeat(70))},
        "before the first step",
        {"loss": F.cross_entropy},
    ),
    "NaN in a test Dataset": (
        {"test": Rows(MANY.index_fill(0, torch.tensor([1119]), torch.nan), Y.repeat(70))},
        "sample 1119 has a value that is NaN",
        {"test": Rows(MANY[:1119], Y.repeat(70)[:1119])},
    ),
    "float64": ({"model": lambda: dense().double()}, "model.float()", {"model": lambda: dense().double().float()}),
    "ragged": (
        both(RAGGED),
        "collate=",
        {"collate": lambda items: (torch.stack([x[0] for x, _ in items]), Y[: len(items)])},
    ),
    "no test": ({"test": None}, "test=", {"test": (X, Y)}),
    "loss class": ({"loss": nn.CrossEntropyLoss}, "CrossEntropyLoss()", {"loss": nn.CrossEntropyLoss()}),
    "optimizer class": ({"optimizer": torch.optim.Adam}, "lambda model: torch.optim.Adam(", {"optimizer": adam}),
    "other optimizer": ({"optimizer": adam(OUTSIDE)}, "optimizer=lambda model", {"optimizer": adam}),
    "scheduler alone": (
        {"scheduler": lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1)},
        "needs optimizer=",
        {"optimizer": adam},
    ),
    "optimizer divided": ({"optimizer": adam, "strategy": "zero"}, "--optimizer sgd", {"--optimizer": "adamw"}),
    "update with gradients": ({"update": update, "optimizer": adam}, "local-sgd", {"strategy": "local-sgd"}),
    "metric without direction": (
        {"metrics": margin, "until": 0.5},
        "higher_is_better=",
        {"metrics": Metric(name="margin", of=margin, higher_is_better=True)},
    ),
    "too many workers": ({**both(CLIENTS), "workers": 5}, "use --workers 3", {"workers": 3}),
    "sampler": ({"train": weighted(3)}, "give one for each", {"train": weighted(16)}),
    "batch of one": (
        {"model": lambda: normed(nn.BatchNorm1d(4)), "batch_size": 7},
        "add --drop-last",
        {"drop_last": True},
    ),
    "batch size one": (
        {"model": lambda: normed(nn.BatchNorm1d(4)), "batch_size": 1},
        "use a larger --batch-size",
        {"batch_size": 2},
    ),
    "hidden state": (
        {"model": lambda: Scaled(as_buffer=False)},
        "make it a buffer",
        {"model": lambda: Scaled(as_buffer=True)},
    ),
    "unfrozen": (
        {"model": lambda: Thawing(1, freezes=True)},
        "detach the outputs",
        {"model": lambda: Thawing(1, freezes=False)},
    ),
    "unfrozen late": (
        {"model": lambda: Thawing(60, freezes=True), "batch_size": 1, "epochs": 8},
        "unfreezes 'body.weight'",
        {"model": lambda: Thawing(60, freezes=False)},
    ),
    "rare branch in zero": (
        {"model": Borrowing, "train": (RARE, Y), "strategy": "zero:stage=3"},
        "'blocks.0.weight' at another point than in its first step: use --strategy.stage 1",
        {"strategy": "zero:stage=1"},
    ),
    "rare branch in a pipeline": (
        {"model": Borrowing, "train": (RARE, Y), "strategy": "pipeline"},
        "'blocks.0.weight' in another stage than in its first step: use zero with --strategy.stage 1",
        {"strategy": "zero:stage=1"},
    ),
}
"""the changes that cause an error, words of its advice, and the further changes that follow it"""


def train(changes: Changes, out: Path) -> None:
    """Changes are for the task if it has such a field and they do not begin with --, and otherwise for the run."""
    of_task = {name: value for name, value in changes.items() if name in Task.__dataclass_fields__}
    of_run = {name.removeprefix("--"): value for name, value in changes.items() if name not in of_task}
    fields = {name: value for name, value in ({"model": dense, **both((X, Y))} | of_task).items() if value is not None}
    lab.train(Specification(**{"workers": 2, "epochs": 1, "batch_size": 4} | of_run), task=Task(**fields), out=out)


@pytest.mark.parametrize("case", TASKS)
def test_a_task(case: str, tmp_path: Path) -> None:
    wrong, advice, mended = TASKS[case]
    with pytest.raises((UserError, RunError)) as error:
        train(wrong, tmp_path / "wrong")
    assert advice in str(error.value)
    train(wrong | mended, tmp_path / "mended")


def test_a_run_whose_data_have_changed(tmp_path: Path) -> None:
    train({}, tmp_path / "first")
    with pytest.raises(UserError, match="the data changed: start again with another --out"):
        train(both((-X, Y)), tmp_path / "first")
    train(both((-X, Y)), tmp_path / "second")


@pytest.mark.parametrize("options", ["--device cuda:99", "--out .", "--cluster processes --workers 900000"])
def test_these_are_refused_before_the_task_is_loaded(
    options: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(f"{OWN_TASK}\nopen('loaded', 'w').close()")
    assert status_of("train --task mine.py:task", options) == 2
    assert not Path("loaded").exists()
