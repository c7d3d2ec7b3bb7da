"""Awkward models on the fast paths: the weights of the plain loop, and a reason if the path is not taken."""

import json
import re
from contextlib import nullcontext
from functools import partial
from itertools import cycle, product

import pytest
import torch
import torch.nn.functional as F
from awkward import DISTINCT, MODELS, Dense, Hiding, Transformer, twist
from safetensors.torch import load_file
from torch import nn

from emulated_gpu import emulated_gpu
from manyhands import Processes, Simulated, Task, lab, train
from manyhands.kernels import compiled
from manyhands.kernels.batched.many_clients import ManyClients
from manyhands.kernels.batched.many_workers import ManyWorkers
from manyhands.kernels.gate import check_features
from manyhands.kernels.learners import CompiledLearner, GraphLearner, NativeLearner, TransformerLearner
from manyhands.learner.fallback import Unsupported
from own_loop import DATA, WAYS, Y, assert_same, classify, own_loop, specify, trained

pytestmark = pytest.mark.slow

PATHS = {
    "layers": ("kernels", "native", {}),
    "transformer": ("kernels", "native", {}),
    "compiled": ("kernels", "compiled", {"kernels": "compiled"}),
    "workers": ("executor", "cohorts", {"cluster": Simulated(executor="cohorts")}),
    "graph": (
        "kernels",
        "cuda-graph",
        {"device": "cuda", "kernels": "cuda-graph", "cluster": Simulated(executor="threads")},
    ),
    "clients": ("executor", "cohorts", {"device": "cuda", "kernels": "torch"}),
}
"""the entry of run.json that names each, its name there, and the options that lead to it"""
FOUND_BY_COMPARING = "a condition on the batch size", "a hidden use of a weight"
TEXTS = torch.randint(5, (64, 5), generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def every_path_is_worth_it(monkeypatch, native_kernels):
    """Traced steps run as they are, which saves the time of compiling."""
    monkeypatch.setattr("manyhands.kernels.choice.FEWEST_TRANSFORMER_STEPS", 0)
    monkeypatch.setattr(compiled, "_COMPILED", {})
    monkeypatch.setattr(torch, "compile", lambda graph, **_: graph)


def next_tokens(model, rows):
    return F.cross_entropy(model(TEXTS[rows, :-1]).mT, TEXTS[rows, 1:])


def entry(folder, name):
    return json.loads((folder / "run.json").read_text())[name]


KINDS = {
    "layers": NativeLearner,
    "transformer": TransformerLearner,
    "compiled": CompiledLearner,
    "workers": ManyWorkers,
    "graph": GraphLearner,
    "clients": ManyClients,
}


@pytest.mark.parametrize("name", [name for name, (_, takers, _) in MODELS.items() if not takers])
def test_every_path_refuses_what_none_could_follow(name):
    (middle, _, reason) = MODELS[name]
    traits = lab.prepare(specify(), Task(model=partial(Dense, middle), **DATA)).task.traits
    for kind in KINDS.values():
        with pytest.raises(Unsupported, match=reason):
            check_features(kind, traits)


REFUSED_LIKE_OTHERS = {
    *("a coin of its own", "a global counter", "a counter in the class", "a counter in a closure"),
    *("an iterator", "a hook on an activation"),
}
"""for the same reason as the plain counter, or the hook on a weight"""


def cases():
    """Every path for a model that some take. A run with one that all refuse shows that a path asks."""
    taken = [name for name in DISTINCT if MODELS[name][1]]
    others = [name for name in MODELS if name not in taken]
    return [*product(taken, PATHS), *(case for case in zip(others, cycle(PATHS)) if case[0] not in REFUSED_LIKE_OTHERS)]


@pytest.mark.parametrize(("name", "path"), cases())
def test_a_path_gives_the_plain_loop_or_its_reason(name, path, tmp_path, request):
    (middle, takers, reason), (key, chosen, options) = MODELS[name], PATHS[path]
    if name in FOUND_BY_COMPARING and path not in takers.split():
        request.applymarker(pytest.mark.fails_a_trial)
    model, step, data = partial(Dense, middle), classify, DATA
    if path == "transformer":
        model, step = partial(Transformer, middle), next_tokens
        data = {"train": (TEXTS[:48, :-1], TEXTS[:48, 1:]), "test": (TEXTS[48:, :-1], TEXTS[48:, 1:])}
    task, on_gpu = Task(model=model, **data), options.get("device") == "cuda"
    if on_gpu and middle is Hiding:
        pytest.skip("unlike a real GPU, the emulated one replaces the parameter that the model hides")
    wanted = own_loop(specify("fedavg"), task, model, step)
    with emulated_gpu() if on_gpu else nullcontext():
        found = trained(specify("fedavg", **options), task, tmp_path / "run")
        if on_gpu and "ropout" in name:  # a GPU draws other numbers
            eager = specify("fedavg", device="cuda", kernels="torch", cluster=Simulated(executor="threads"))
            wanted = trained(eager, task, tmp_path / "eager")
    assert_same(found, wanted)
    used = entry(tmp_path / "run", key)
    assert (chosen in used.values()) == (path in takers.split()), used
    assert chosen in used.values() or re.search(reason, used["why"])


@pytest.mark.fails_a_trial
def test_an_unknown_way_to_call_a_layer_falls_back(tmp_path):
    task = Task(model=partial(Dense, twist(lambda self, x: torch.relu(input=x))), **DATA)
    assert_same(trained(specify(), task, tmp_path), own_loop(specify(), task, task.model))


class LeNet(nn.Module):
    def __init__(self, last=lambda x: x):
        super().__init__()
        self.conv1, self.conv2, self.drop2d = nn.Conv2d(1, 3, 3), nn.Conv2d(3, 4, 2), nn.Dropout2d(0.2)
        self.fc1, self.dropout, self.fc2, self.last = nn.Linear(16, 9), nn.Dropout(0.3), nn.Linear(9, 3), last

    def forward(self, x):
        assert x.dim() == 4
        x = F.max_pool2d(F.relu(self.conv1(x.float())), (2, 2))
        x = F.relu(F.max_pool2d(self.drop2d(self.conv2(x)), 2))
        x = self.dropout(torch.relu(self.fc1(x.view(-1, 16))))
        return self.last(self.fc2(F.dropout(x, 0.1, training=self.training)))


IMAGES = torch.randn(64, 1, 12, 12, generator=torch.Generator().manual_seed(0))
SPELLINGS = {
    "module": (nn.Identity(), nn.CrossEntropyLoss()),
    "function": (nn.Identity(), F.cross_entropy),
    "smoothed": (nn.Identity(), nn.CrossEntropyLoss(label_smoothing=0.1)),
    "summed": (nn.Identity(), nn.CrossEntropyLoss(reduction="sum")),
    "of each sample": (nn.Identity(), nn.CrossEntropyLoss(reduction="none")),
    "nll_loss": (partial(F.log_softmax, dim=1), F.nll_loss),
    "NLLLoss": (nn.LogSoftmax(dim=-1), nn.NLLLoss()),
    "log_softmax and cross-entropy": (lambda x: x.log_softmax(1), None),
    "log_softmax in the loss": (nn.Identity(), lambda x, y: F.nll_loss(torch.log_softmax(x, 1), y.view(-1).long())),
}


def check_native(model, loss, specification, folder, images=IMAGES, targets=Y):
    def step(net, rows):
        return (loss or F.cross_entropy)(net(images[rows]), targets[rows]).mean()

    sums = getattr(loss, "reduction", None) == "sum"
    task = Task(model=model, loss=loss, train=(images[:48], targets[:48]), test=(images[48:], targets[48:]))
    assert_same(trained(specification, task, folder), own_loop(specification, task, model, step, sums=sums))
    assert entry(folder, "kernels")["chosen"] == "native"


@pytest.mark.parametrize(("spelling", "way"), [*zip(SPELLINGS, cycle(WAYS[1:])), ("summed", "all-reduce")])
def test_the_usual_spellings_of_a_small_cnn_get_the_native_kernels(spelling, way, tmp_path):
    last, loss = SPELLINGS[spelling]
    check_native(partial(LeNet, last), loss, specify(way), tmp_path)


def test_and_so_on_processes(tmp_path):
    check_native(LeNet, nn.CrossEntropyLoss(), specify("all-reduce", cluster=Processes()), tmp_path)


@pytest.mark.parametrize("way", WAYS[1:])
def test_pytorch_computes_batches_with_targets_that_the_loss_ignores(way, tmp_path):
    model = partial(nn.Linear, 144, 3)
    targets = Y.masked_fill(torch.arange(64) == 30, -100)
    check_native(model, nn.CrossEntropyLoss(), specify(way), tmp_path, IMAGES.flatten(1), targets)


@pytest.mark.parametrize("way", WAYS[1:])
@pytest.mark.fails_a_trial
def test_a_model_that_is_changed_from_outside_goes_on_with_pytorch(way, tmp_path, capsys):
    def run(kernels):
        now = {"completed": 0}
        task = Task(model=partial(Dense, twist(lambda self, x: self.layer(x) if now["completed"] else x)), **DATA)
        folder = train(specify(way, kernels=kernels), task=task, out=tmp_path / kernels, observer=now.update)
        return load_file(folder / "model.safetensors")

    assert_same(run("native"), run("torch"))
    assert "the model has changed, so PyTorch computes from now on" in capsys.readouterr().err
    assert entry(tmp_path / "native", "kernels")["chosen"] == "torch"
