"""Methods that treat some layers specially choose the right ones, name them, and warn of a doubtful choice."""

import pytest
import torch
from torch import nn

from earlier import as_of_release
from manyhands import RunView, Specification, Task, lab, load_model
from manyhands.nodes.layout import Layout
from manyhands.report.findings.doubts import doubts_about
from manyhands.strategies import FedPer
from manyhands.trainer.checks.chosen_layers import chosen_layers, layer_warnings
from manyhands.utils.errors import RunError, UserError

pytestmark = pytest.mark.slow

IMAGES = torch.randn(48, 1, 4, 4, generator=torch.Generator().manual_seed(0))
DATA = IMAGES, (IMAGES.mean((1, 2, 3)) > 0).long()


class Gated(nn.Module):
    """Its linear layers belong to a gate, and its head is a convolution that is made first."""

    def __init__(self):
        super().__init__()
        self.head = nn.Conv2d(4, 2, 1)
        self.stem = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.GroupNorm(2, 4))
        self.gate = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 4), nn.Sigmoid())

    def forward(self, images):
        features = self.stem(images)
        return self.head(features * self.gate(features.mean((2, 3)))[..., None, None]).mean((2, 3))


def convolutional():
    return nn.Sequential(nn.Conv2d(1, 3, 3), nn.Tanh(), nn.Conv2d(3, 2, 2), nn.Flatten())


def mlp():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 5), nn.Tanh(), nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 2))


def normed_at_the_end():
    return nn.Sequential(*mlp(), nn.LayerNorm(2))


def task_of(model):
    return Task(model=model, train=DATA, test=DATA)


def specify(strategy, **options):
    return Specification(**{"strategy": strategy, "workers": 2, "rounds": 3, "batch_size": 8, "lr": 0.2} | options)


def differing_layers(run, task):
    first, second = (load_model(run, client=rank, task=task).module.state_dict() for rank in (0, 1))
    return {name.rpartition(".")[0] for name in first if not first[name].equal(second[name])}


@pytest.mark.parametrize(
    ("strategy", "model", "names"),
    [
        ("fedper", mlp, ["5"]),
        ("fedper:layers=2", mlp, ["3", "5"]),
        ("fedper", Gated, ["head"]),
        ("fedrep", convolutional, ["2"]),
        ("fedbn", Gated, ["stem.1"]),
        ("fedper:personal_layers=gate,head.bias", Gated, ["head.bias", "gate"]),
        ("fedrep:personal_layers=*.0", Gated, ["stem.0", "gate.0"]),
        ("fedbn:personal_layers=1", mlp, ["1"]),
        ("fedper:personal_layers=5,6", normed_at_the_end, ["5", "6"]),
        ("moon", Gated, ["head"]),
        ("moon:head=ga?e", Gated, ["gate"]),
    ],
)
def test_the_layers_are_named_without_a_warning(strategy, model, names):
    experiment = lab.prepare(specify(strategy), task_of(model))
    assert chosen_layers(experiment)["names"] == names
    assert layer_warnings(experiment) == []


@pytest.mark.parametrize("strategy", ["fedavg", "alone", "ditto"])
def test_other_methods_choose_no_layers(strategy):
    assert chosen_layers(lab.prepare(specify(strategy), task_of(mlp))) is None


@pytest.mark.parametrize(
    ("strategy", "model", "warning"),
    [
        ("fedbn", mlp, "fedbn finds no norm layer of PyTorch in it, and so trains as fedavg does. Name the personal"),
        ("fedper:layers=0", mlp, "no layer is personal, so fedper trains as fedavg does"),
        ("fedrep:layers=3", mlp, "all layers are personal, so the clients of fedrep share nothing"),
        ("fedper", normed_at_the_end, "the clients of fedper keep '5', but share the layer '6', which computes later"),
        ("moon", normed_at_the_end, "moon compares the inputs of the layer '5', but '6' computes after it"),
    ],
)
def test_a_doubtful_choice_gets_a_warning_even_in_a_quiet_run(strategy, model, warning, tmp_path, capsys):
    run = lab.train(specify(strategy, rounds=1), task=task_of(model), out=tmp_path, quiet=True)
    assert warning in " ".join(capsys.readouterr().err.split())
    assert warning in doubts_about([RunView.read(run)])[0]


@pytest.mark.parametrize(
    ("strategy", "message"),
    [
        ("fedper:personal_layers=haed", "--strategy.personal-layers: the weights have no layer or tensor 'haed'"),
        ("fedper:layers=2,personal_layers=head", "both choose the personal layers: keep one"),
        ("fedper:layers=4", r"more than the number of linear layers and final convolutions in the model \(3\)"),
        ("moon:head=gate.*", r"must name one layer with weights, such as one of gate.0, gate.2"),
    ],
)
def test_a_wrong_choice_is_refused(strategy, message):
    with pytest.raises(UserError, match=message):
        lab.prepare(specify(strategy), task_of(Gated))


def test_the_clients_keep_the_layers_that_the_summary_names(tmp_path, capsys):
    task = task_of(Gated)
    assert differing_layers(lab.train(specify("fedper"), task=task, out=tmp_path / "last"), task) == {"head"}
    assert "each client keeps head (11.2 % of the weights)" in capsys.readouterr().err
    named = lab.train(specify(FedPer(personal_layers=("gate.*",))), task=task, out=tmp_path / "named")
    assert differing_layers(named, task) == {"gate.0", "gate.2"}


def test_moon_compares_the_inputs_of_the_head_that_is_named(tmp_path):
    def weights(name, strategy, model):
        run = lab.train(specify(strategy), task=task_of(model), out=tmp_path / name)
        return torch.cat([tensor.flatten() for tensor in load_model(run, task=task_of(model)).module.parameters()])

    class Grouped(nn.Sequential):
        def __init__(self):
            layers = mlp()
            super().__init__(layers[:3], layers[3:])

    by_container = weights("container", "moon:mu=5,head=1", Grouped)
    torch.testing.assert_close(weights("layer", "moon:mu=5,head=3", mlp), by_container)
    assert not weights("last", "moon:mu=5", mlp).allclose(by_container, atol=1e-5)


def test_moon_says_if_the_head_is_never_called(tmp_path):
    class Listed(nn.Module):
        def __init__(self):
            super().__init__()
            self.body, self.heads = mlp(), nn.ModuleList([nn.Linear(2, 2)])

        def forward(self, images):
            return self.heads[0](self.body(images))

    with pytest.raises(RunError, match="the model never calls heads with a tensor"):
        lab.train(specify("moon:head=heads"), task=task_of(Listed), out=tmp_path)


def test_a_stopped_run_of_an_earlier_release_keeps_its_linear_layer(tmp_path):
    def stop(row):
        if row["completed"] == 2:
            raise KeyboardInterrupt

    task, earlier = task_of(Gated), specify("fedper:personal_layers=gate.2")
    whole = lab.train(earlier, task=task, out=tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        lab.train(earlier, task=task, out=tmp_path / "run", observer=stop)
    as_of_release(tmp_path / "run", "0.5.0", lambda record: record["specification"]["strategy"].pop("personal_layers"))
    resumed = lab.train(specify("fedper"), task=task, out=tmp_path / "run")
    assert resumed.history == whole.history
    assert differing_layers(resumed, task) == {"gate.2"}


def test_a_name_with_brackets_is_no_pattern():
    model = nn.ModuleDict({"head[0]": nn.Linear(1, 1), "other": nn.Linear(1, 1)})
    assert Layout.of(model).positions("head[0]") == (range(2),)
