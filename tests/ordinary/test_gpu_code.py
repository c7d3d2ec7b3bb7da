"""Code that is written for a GPU, on an emulated one: it gives the weights of the same code for the processor."""

from functools import cache, partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from both_sides import far
from emulated_gpu import emulated_gpu
from manyhands import Task, lab
from manyhands.optim.optimizers import AdamW
from manyhands.runs.folder import RunFolder
from manyhands.utils.pytorch.redirection import redirected
from own_loop import DATA, X, Y, assert_same, mlp, specify, trained

CLASS_WEIGHTS = torch.tensor([1.0, 2.0, 0.5])


class Block(nn.Module):
    def __init__(self, device):
        super().__init__()
        self.device, self.dense = device, nn.Linear(6, 6)

    def forward(self, x):
        return self.dense(x.to(self.device)).tanh() + torch.arange(6, device=self.device) / 6


class Net(nn.Module):
    def __init__(self, device, checkpoints=False):
        super().__init__()
        self.blocks, self.head = nn.ModuleList([Block(device), Block(device)]), nn.Linear(6, 3)
        self.checkpoints = checkpoints

    def forward(self, x):
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=False) if self.checkpoints else block(x)
        return self.head(x)


class Rows(torch.utils.data.Dataset):
    def __init__(self, device="cpu"):
        self.device = device

    def __len__(self):
        return 48

    def __getitem__(self, index):
        return X[index].to(self.device), Y[index].to(self.device)


def tasks(device):
    weights = CLASS_WEIGHTS.to(device)

    def step(model, batch):
        return F.cross_entropy(model(batch[0].to(device, non_blocking=device == "cuda")), batch[1].to(device=device))

    def update(model, optimizer, batch):
        optimizer.zero_grad()
        (loss := step(model, batch)).backward()
        optimizer.step()
        return loss.item()

    return {
        "step": {"model": lambda: mlp().to(device), "step": step},
        "update": {"update": update, "test_step": step},
        "class weights": {"loss": nn.CrossEntropyLoss(weight=weights)},
        "closure": {"loss": lambda outputs, targets: F.cross_entropy(outputs * weights, targets)},
        "metric": {"metrics": {"error": lambda outputs, targets: weights[targets] * (outputs.argmax(1) != targets)}},
        "forward": {"model": partial(Net, device)},
        "checkpoint": {"model": partial(Net, device, checkpoints=True)},
        "chain": {"model": lambda: nn.Sequential(Block(device), Block(device), nn.Linear(6, 3))},
        "lazy": {"model": lambda: nn.Sequential(Block(device), nn.LazyLinear(3))},
        "dataset": {"train": torch.utils.data.DataLoader(Rows(device), 8, shuffle=True)},
    }


def task_for(device, name):
    return Task(**{"model": mlp, **DATA, **tasks(device)[name]})


@pytest.fixture(scope="module")
def on_processor(tmp_path_factory):
    @cache
    def weights(name, strategy):
        return trained(specify(strategy, epochs=1), task_for("cpu", name), tmp_path_factory.mktemp("cpu"))

    return weights


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "strategy", "device"),
    [
        *((name, "single", "auto") for name in ("step", "update", "class weights", "closure", "metric", "dataset")),
        *((name, "single", "cpu") for name in ("update", "closure", "metric", "lazy", "dataset")),
        ("checkpoint", "single", "cpu"),  # on the emulated GPU, torch would look for its driver
        *(("chain", strategy, "cuda") for strategy in ("zero:stage=3", "pipeline")),
        ("chain", "zero:stage=3", "cpu"),
        ("forward", "pipeline", "cpu"),
        *(far(name, "single", "cpu") for name in ("step", "class weights", "forward")),
        far("chain", "fedavg", "cuda"),
    ],
)
def test_code_may_name_its_gpu(name, strategy, device, on_processor, tmp_path):
    wanted = on_processor(name, strategy)
    with emulated_gpu() as gpu:
        found = trained(specify(strategy, epochs=1, device=device), task_for("cuda", name), tmp_path / "gpu")
    assert not gpu.faults
    assert RunFolder(tmp_path / "gpu").read_run()["device"]["chosen"] == ("cpu" if device == "cpu" else "cuda")
    assert_same(found, wanted)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "index", "named", "device"), [("cuda", 1, "cuda:0", "cuda:1"), ("mps", 0, "mps", "auto")]
)
def test_the_name_means_the_gpu_of_the_run(kind, index, named, device, on_processor, tmp_path):
    wanted = on_processor("forward", "single")
    with emulated_gpu(kind, index) as gpu:
        found = trained(specify(epochs=1, device=device), Task(model=partial(Net, named), **DATA), tmp_path / "gpu")
    assert not gpu.faults
    assert_same(found, wanted)


def test_a_tensor_on_the_gpu_is_changed_where_it_is():
    with emulated_gpu() as gpu:
        seen = torch.zeros(2, device="cuda")
        with redirected(torch.device("cpu")):
            ones = torch.ones(2).cuda().to(0)
            seen += ones
            seen[1:] = 3 * ones[1:]
        assert (ones.is_cpu, seen.is_cuda, seen.tolist()) == (True, True, [1, 3])
    assert not gpu.faults


@pytest.mark.fast_cases("torch optimizer")
@pytest.mark.parametrize(
    ("strategy", "fields"),
    [
        pytest.param("single", {"train": Rows()}, id="dataset"),
        pytest.param("all-reduce", {"model": partial(Net, "cuda"), "optimizer": AdamW()}, id="own model"),
        pytest.param("fedavg", {"model": partial(Net, "cuda"), "optimizer": AdamW()}, id="own model at clients"),
        pytest.param(
            "single", {"optimizer": lambda model: torch.optim.AdamW(model.parameters())}, id="torch optimizer"
        ),
        pytest.param("zero", {"optimizer": AdamW(clip_norm=0.1)}, id="clipping in zero"),
    ],
)
def test_more_steps_do_not_wait_more_often(strategy, fields, tmp_path):
    waits, options = [], {"epochs": 1, "device": "cuda", "kernels": "torch", "evaluate_early": False}
    for size in (12, 4):
        with emulated_gpu() as gpu:
            task = Task(**{"model": mlp, **DATA, **fields})
            lab.train(specify(strategy, batch_size=size, **options), task=task, out=tmp_path / str(size))
        assert not gpu.faults
        waits.append(gpu.waits)
    assert not waits[1] - waits[0]


class Sometimes(nn.Module):
    def __init__(self):
        super().__init__()
        self.always, self.sometimes = nn.Linear(6, 3), nn.Linear(6, 3)

    def forward(self, x):
        return self.always(x) + (self.sometimes(x) if x[0, 0] > 0 else 0)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [AdamW(), lambda model: torch.optim.AdamW(model.parameters())])
def test_unused_parameters_are_skipped_on_a_gpu_too(optimizer, tmp_path):
    task = Task(model=Sometimes, optimizer=optimizer, **DATA)
    wanted = trained(specify(), task, tmp_path / "cpu")
    with emulated_gpu() as gpu:
        found = trained(specify(device="cuda"), task, tmp_path / "gpu")
    assert not gpu.faults
    assert_same(found, wanted)


@pytest.mark.slow
def test_torchmetrics_needs_no_float64_on_mps(tmp_path):
    metrics = pytest.importorskip("torchmetrics.classification")
    task = Task(model=mlp, metrics={"f1": metrics.MulticlassF1Score(3), "auc": metrics.MulticlassAUROC(3)}, **DATA)
    with emulated_gpu("mps") as gpu:
        lab.train(specify(epochs=1, device="mps"), task=task, out=tmp_path)
    assert not gpu.faults
