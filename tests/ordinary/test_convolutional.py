"""Users' convolutional networks on the Winograd kernels, against their own loops."""

import json
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from awkward import DISTINCT, MODELS, Dense
from torch import nn

from manyhands import Processes, Simulated, Task, lab
from manyhands.kernels import native
from manyhands.kernels.images import replay
from manyhands.kernels.learners import ChannelsLastLearner, WinogradLearner
from manyhands.learner.fallback import Unsupported
from manyhands.optim.optimizers import SGD
from manyhands.plugins.zoo.models import build
from manyhands.runs.folder import RunFolder
from manyhands.trainer.choices.kernel_choice import kernels_for
from manyhands.utils.pytorch.device import torch_threads
from manyhands.utils.pytorch.forks import fork, is_fork
from own_loop import DATA, WAYS, Y, assert_same, classify, own_loop, specify, stop_after, trained

pytestmark = pytest.mark.slow

IMAGES = torch.randn(64, 3, 6, 6, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def every_model_is_large(monkeypatch):
    try:
        native.library()
    except Unsupported as reason:
        pytest.skip(f"{reason}; python hatch_build.py compiles them")
    monkeypatch.setattr("manyhands.kernels.choice.FEWEST_IMAGE_FLOPS", 0)


class Net(nn.Module):
    """It has no ReLU and no maximum, which rounding could switch."""

    def __init__(self):
        super().__init__()
        self.first, self.norm1 = nn.Conv2d(3, 16, 3, bias=False), nn.BatchNorm2d(16)
        self.second, self.norm2 = nn.Conv2d(16, 16, 3, padding="same"), nn.GroupNorm(2, 16)
        self.depthwise, self.last = nn.Conv2d(16, 16, 3, groups=16), nn.Linear(64, 3)

    def forward(self, x):
        x = self.norm1(self.first(x)).tanh()
        out = self.norm2(self.second(F.dropout(x, 0.2, self.training)))
        out += x
        return self.last(self.depthwise(out.tanh()).view(len(x), -1))


TASK = Task(model=Net, train=(IMAGES[:48], Y[:48]), test=(IMAGES[48:], Y[48:]))


def step(net, rows):
    return F.cross_entropy(net(IMAGES[rows]), Y[rows])


def kernels_of(folder):
    return json.loads((folder / "run.json").read_text())["kernels"]


@pytest.mark.parametrize("way", WAYS[1:])
def test_a_run_gives_the_weights_of_the_plain_loop(way, tmp_path):
    assert_same(trained(specify(way), TASK, tmp_path), own_loop(specify(way), TASK, Net, step))
    assert kernels_of(tmp_path)["chosen"] == "winograd"


def test_and_so_on_processes(tmp_path):
    specification = specify("all-reduce", cluster=Processes(), kernels="winograd")
    assert_same(trained(specification, TASK, tmp_path), own_loop(specification, TASK, Net, step))


def test_without_a_compiler_pytorch_computes_channels_last(tmp_path, monkeypatch):
    def missing():
        raise Unsupported("the kernels are not compiled")

    monkeypatch.setattr(native, "library", missing)
    assert_same(trained(specify(), TASK, tmp_path), own_loop(specify(), TASK, Net, step))
    assert kernels_of(tmp_path) == {"chosen": "channels-last", "why": "auto: the kernels are not compiled"}


@pytest.mark.parametrize(("threads", "chosen"), [(1, "winograd"), (2, "channels-last")])
def test_without_openmp_pytorch_keeps_its_threads(threads, chosen, monkeypatch):
    monkeypatch.setattr("manyhands.kernels.openmp._function", lambda name: None)
    assert kernels_for(lab.prepare(specify(), TASK), threads=threads).name == chosen


@pytest.mark.parametrize(
    ("threads", "pytorch", "chosen"), [(8, 0.001, "winograd"), (9, 0.019, "winograd"), (9, 0.01, "channels-last")]
)
def test_with_many_threads_the_faster_one_computes(threads, pytorch, chosen, monkeypatch):
    seconds = {WinogradLearner: 0.02, ChannelsLastLearner: pytorch}
    monkeypatch.setattr("manyhands.kernels.choice._Trial.seconds", lambda _, kind, samples: seconds[kind])
    monkeypatch.setattr("manyhands.kernels.choice.torch_threads", nullcontext)
    kernels = kernels_for(lab.prepare(specify(), TASK), threads=threads)
    assert kernels.name == chosen
    assert ("on 9 threads, a step took 20.0 ms with the kernels" in kernels.why) == (threads == 9)


def test_a_resumed_run_is_not_timed_again(tmp_path, monkeypatch):
    seconds = {WinogradLearner: 0.02, ChannelsLastLearner: 0.03}
    monkeypatch.setattr("manyhands.kernels.choice._Trial.seconds", lambda _, kind, samples: seconds[kind])
    monkeypatch.setattr("manyhands.kernels.choice.MOST_UNTIMED_THREADS", 0)
    whole = trained(specify(), TASK, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        lab.train(specify(), task=TASK, out=tmp_path / "run", observer=stop_after(1))
    seconds[ChannelsLastLearner] = 0.01
    assert_same(trained(specify(), TASK, tmp_path / "run"), whole, tolerance=0)


def test_threads_change_no_bit_and_kernels_no_simulated_time(tmp_path):
    one, two = (trained(specify(cluster=Simulated(threads=n)), TASK, tmp_path / str(n)) for n in (1, 2))
    assert all(tensor.equal(two[name]) for name, tensor in one.items())
    trained(specify(kernels="torch"), TASK, tmp_path / "torch")
    ours, eager = (RunFolder(tmp_path / name).read_history()[-1] for name in ("1", "torch"))
    assert ours["seconds"] == eager["seconds"]
    assert ours["test_loss"] == pytest.approx(eager["test_loss"], rel=1e-4)
    assert lab.evaluate(tmp_path / "1", task=TASK).loss == pytest.approx(ours["test_loss"], rel=1e-6)


def partly_frozen():
    features = nn.Sequential(nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.ReLU()).requires_grad_(False)
    pooled = nn.Conv2d(16, 32, 3, padding=1), nn.GroupNorm(2, 32, affine=False), nn.GELU(), nn.MaxPool2d(2)
    return nn.Sequential(features, *pooled, nn.Conv2d(32, 16, 1, groups=2), nn.Flatten(), nn.Linear(64, 3))


def with_tied_norms():
    """Its last layer is zero, so the first gradients of the others are zero too."""
    norm, last = nn.GroupNorm(2, 16), nn.Linear(64, 3)
    nn.init.zeros_(last.weight)
    return nn.Sequential(nn.Conv2d(3, 16, 3), norm, nn.Conv2d(16, 16, 3), norm, nn.Flatten(), last)


RESNET = partial(build, "resnet18", (3, 6, 6), 3, depths="1-1", width=16)


@pytest.mark.parametrize(
    ("way", "model", "replays"),
    [
        ("fedavg", RESNET, True),
        ("all-reduce", partly_frozen, True),
        ("single", Net, False),
        ("single", with_tied_norms, False),
    ],
)
def test_standard_layers_are_replayed_with_the_same_bits(way, model, replays, tmp_path, monkeypatch):
    task, plays, play = replace(TASK, model=model), [], replay._Recording.play
    monkeypatch.setattr(replay._Recording, "play", lambda self, inputs: plays.append(self) or play(self, inputs))
    weights = []
    for patience in (0, 1):  # never, and at once
        monkeypatch.setattr(replay, "PATIENCE", patience)
        weights.append(trained(specify(way, kernels="winograd"), task, tmp_path / str(patience)))
    assert_same(*weights, tolerance=0)
    assert (len(plays) > len(set(plays))) == replays


def test_a_hook_on_a_weight_runs_in_every_step(tmp_path):
    factors = [1.0]

    def model():
        layers = partly_frozen()
        layers[-1].weight.register_hook(lambda gradient: gradient * factors[0])
        return layers

    def freeze_after_one_epoch(row):
        factors[0] = 0.0 if row["completed"] else 1.0

    weights = []
    for kernels in ("winograd", "torch"):
        factors[0], out = 1.0, tmp_path / kernels
        lab.train(specify(kernels=kernels), task=replace(TASK, model=model), out=out, observer=freeze_after_one_epoch)
        weights.append(RunFolder(out).read_model())
    assert_same(*weights)


def test_the_kernels_take_the_steps_of_sgd(tmp_path):
    optimizer = SGD(momentum=0.9, nesterov=True, weight_decay=0.01)
    kernels = ("winograd", "torch")
    assert_same(*(trained(specify(optimizer=optimizer, kernels=one), TASK, tmp_path / one) for one in kernels))


def test_a_stored_run_keeps_its_kernels(tmp_path, monkeypatch):
    whole = trained(specify(kernels="torch"), TASK, tmp_path / "whole")
    with monkeypatch.context() as patch:
        patch.setattr("manyhands.kernels.choice.FEWEST_IMAGE_FLOPS", 10**20)
        with pytest.raises(KeyboardInterrupt):
            lab.train(specify(), task=TASK, out=tmp_path / "run", observer=stop_after(1))
    assert_same(trained(specify(), TASK, tmp_path / "run"), whole, tolerance=0)


@pytest.mark.fails_a_trial
def test_hidden_code_that_only_evaluations_use_rules_out_the_kernels(tmp_path):
    def hidden(x):
        with torch._C.DisableTorchFunction():  # the kernels do not see this, as with an extension in C++
            return x * 2

    class Hiding(Net):
        def forward(self, x):
            return super().forward(x) + (0 if self.training else hidden(self.norm1(self.first(x))).mean())

    trained(specify(), Task(model=Hiding, train=(IMAGES, Y), test=(IMAGES, Y)), tmp_path)
    assert kernels_of(tmp_path)["chosen"] == "channels-last"


class Watching(Net):
    """It changes the gradient of a norm's output so little that the gate would not notice."""

    def __init__(self, watch):
        super().__init__()
        self.watch = watch

    def forward(self, x):
        x = self.first(x)
        y = self.norm2(self.second(x))
        logits = self.last(self.depthwise((y + x).tanh() * y).flatten(1))
        return logits + self.watch(y, logits) if self.training else logits


WATCHES = {
    "hook": lambda y, logits: y.register_hook(lambda gradient: 1.02 * gradient) and 0,
    "grad": lambda y, logits: torch.autograd.grad(logits.sum(), y, retain_graph=True)[0].flatten(1)[:, :3] / 20,
}


@pytest.mark.parametrize("watch", WATCHES)
def test_a_model_sees_the_whole_gradient_of_a_norm(watch, tmp_path):
    task = replace(TASK, model=partial(Watching, WATCHES[watch]))
    assert_same(trained(specify(), task, tmp_path), own_loop(specify(), task, task.model, step))
    assert "between a norm and the sum" in kernels_of(tmp_path)["why"]


class Padded(nn.Module):
    """Its frozen encoder gets padding, which only batches of more than four images have."""

    def __init__(self):
        super().__init__()
        layer = nn.TransformerEncoderLayer(16, 2, 16, dropout=0.0, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 1).requires_grad_(False)
        self.first, self.second = nn.Conv2d(3, 16, 3).requires_grad_(False), nn.Conv2d(16, 16, 3)
        self.last = nn.Linear(64, 3)

    def forward(self, x):
        padding = torch.arange(16) >= 16 - torch.arange(len(x))[:, None] // 4 * 3
        pixels = self.encoder.eval()(self.first(x).flatten(2).mT, src_key_padding_mask=padding)
        return self.last(self.second(pixels.mT.unflatten(2, (4, 4))).flatten(1))


def weighted(net, batch):
    return F.cross_entropy(net(batch[0]), batch[1], torch.arange(1.0, 4))


@pytest.mark.usefixtures("unfused_plain_loop")
@pytest.mark.parametrize(("kernels", "tests"), [("winograd", None), ("channels-last", None), ("torch", weighted)])
def test_an_encoder_computes_padding_as_in_the_plain_loop(kernels, tests, tmp_path):
    task, specification = replace(TASK, model=Padded, step=weighted, test_step=tests), specify(kernels=kernels)
    wanted = own_loop(specification, task, Padded, lambda net, rows: weighted(net, (IMAGES[rows], Y[rows])))
    assert_same(trained(specification, task, tmp_path), wanted)
    (net := Padded().eval()).load_state_dict(wanted)
    loss = weighted(net, (IMAGES[48:], Y[48:])).item()
    assert RunFolder(tmp_path).read_history()[-1]["test_loss"] == pytest.approx(loss, rel=1e-4)


class Awkward(nn.Module):
    def __init__(self, middle):
        super().__init__()
        self.features = DATA["train"][0].shape[1]
        self.conv, self.norm, self.rest = nn.Conv2d(16, 16, 3), nn.GroupNorm(2, 16), Dense(middle)

    def forward(self, x):
        images = x.repeat(1, 256)[:, :256].view(-1, 16, 4, 4)
        return self.rest(self.norm(self.conv(images)).flatten(1)[:, : self.features])


@pytest.mark.parametrize("name", [*DISTINCT[1:], "a hook after accumulation", "clamped weights"])
def test_awkward_models_give_the_plain_loop(name, tmp_path):
    task = Task(model=(model := partial(Awkward, MODELS[name][0])), **DATA)
    assert_same(trained(specify("fedavg"), task, tmp_path), own_loop(specify("fedavg"), task, model, classify))
    assert kernels_of(tmp_path)["chosen"] == "winograd" or "gradients" in kernels_of(tmp_path)["why"]


@pytest.mark.linux
def test_a_forked_process_does_not_wait_for_the_threads_of_its_original(tmp_path):
    expected = trained(specify("single"), TASK, tmp_path / "original")
    with torch_threads(2):
        torch.ones(2**20).sum()  # OpenMP starts its threads

    def train(pipe):
        torch.set_num_threads(1)
        assert_same(trained(specify("single"), TASK, tmp_path / "copy"), expected)
        pipe.send(is_fork())

    process, pipe = fork(train, others=[], daemon=True)
    with pipe:
        assert pipe.recv()
    process.join()
