"""What belongs to the state of a model, and what a run says if it cannot keep it."""

import re
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from test_random_models import PARTS, Branching, Counted, Masked, of_parts
from torch import Tensor, nn

from both_sides import far
from manyhands import Processes, RunView, Simulated, Specification, Task, lab, train
from manyhands.clusters.payload import Payload
from manyhands.nodes.layout import Layout
from manyhands.optim.optimizers import AdamW
from manyhands.runs.folder import RunFolder
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import UserError
from own_loop import DATA, X, Y, assert_same, mlp, own_loop, specify, stop_after, trained

pytestmark = pytest.mark.usefixtures("whole_trial")


class With(nn.Module):
    """A small network; ``change(self, x)`` gives its inputs."""

    def __init__(self, change, **buffers):
        super().__init__()
        self.layers, self.change, self.calls, self.mean = mlp(), change, 0, torch.zeros(6)
        for name, value in buffers.items():
            self.register_buffer(name, value.clone(), persistent=not name.startswith("unsaved"))

    def forward(self, x):
        return self.layers(self.change(self, x))


@pytest.mark.slow
@pytest.mark.both_sides
def test_constant_buffers_are_not_sent(tmp_path):
    found = []
    for parts in ([], [Masked]):
        run = train(
            specify("fedavg"), task=Task(model=partial(of_parts, parts), **DATA), out=tmp_path / str(len(parts))
        )
        found.append(RunView.read(run).history[-1]["bytes"])
    assert found == [2 * 2 * 2 * 4 * (42 + 21)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("given", [lambda net: net, lambda net: lambda: net, lambda net: lambda: nn.Sequential(*net)])
@pytest.mark.both_sides
def test_a_model_object_is_copied(given, tmp_path):
    net = mlp()
    before = {name: tensor.clone() for name, tensor in net.state_dict().items()}
    task, specification = Task(model=given(net), **DATA), specify("fedavg", kernels="torch")
    assert_same(trained(specification, task, tmp_path / "run"), own_loop(specification, task, mlp))
    assert_same(net.state_dict(), before, 0)


@pytest.mark.slow
@pytest.mark.far_side
def test_a_copy_has_the_hooks_of_the_gradients(tmp_path):
    (net := mlp())[0].weight.register_hook(lambda gradient: 0 * gradient)
    task = Payload.of(Task(model=net, **DATA)).open()
    found = trained(specify("fedavg"), task, tmp_path / "run")
    assert torch.equal(found["0.weight"], net[0].weight)
    assert not torch.equal(found["0.bias"], net[0].bias)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["gossip:compression=int8", "push-sum", "local-sgd:period=2", "diloco"])
def test_a_counter_counts_the_steps_of_a_worker(strategy, tmp_path):
    task = Task(model=partial(of_parts, [Counted]), **DATA)
    assert trained(specify(strategy, workers=4, batch_size=2), task, tmp_path / "run")["1.steps"] == 12


@pytest.mark.slow
def test_another_model_object_is_another_run(tmp_path):
    train(specify(), task=Task(model=mlp(), **DATA), out=tmp_path / "run")
    with pytest.raises(UserError, match="cannot continue, because the model changed"):
        train(specify(), task=Task(model=mlp(), **DATA), out=tmp_path / "run")


@pytest.mark.slow
def test_a_prediction_without_weights_knows_which_buffers_are_constant(monkeypatch):
    monkeypatch.setattr("manyhands.learner.inspection.models.LARGE", 10)
    task = Task(model=partial(of_parts, [Masked]), **DATA)
    assert [
        Layout.of(make(specify(), task).architecture.meta_module).buffers for make in (lab.prepare, lab.outline)
    ] == [0, 0]


@pytest.mark.slow
@pytest.mark.both_sides
def test_lazy_layers(tmp_path):
    task = Task(model=lambda: nn.Sequential(nn.LazyLinear(8), nn.Tanh(), nn.LazyLinear(3)), **DATA)
    assert_same(trained(specify("fedavg"), task, tmp_path / "run"), own_loop(specify("fedavg"), task, mlp))


@pytest.mark.slow
@pytest.mark.parametrize("frozen", [True, False])
@pytest.mark.both_sides
def test_bfloat16(frozen, tmp_path):
    class Mixed(nn.Module):
        def __init__(self):
            super().__init__()
            self.body, self.head = nn.Linear(6, 8).bfloat16().requires_grad_(not frozen), nn.Linear(8, 3)

        def forward(self, x):
            return self.head(self.body(x).float())

    task = Task(model=Mixed, train=(X[:48].bfloat16(), Y[:48]), test=(X[48:].bfloat16(), Y[48:]))
    wanted = own_loop(specify(), task, Mixed, lambda model, rows: F.cross_entropy(model(X[rows].bfloat16()), Y[rows]))
    assert_same(trained(specify(), task, tmp_path / "run"), wanted, 1e-6 if frozen else 0.006)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["all-reduce", far("fedavg")])
def test_the_same_bits_on_any_threads_and_after_a_stop(way, tmp_path):
    task = Task(model=partial(of_parts, PARTS), **DATA)
    options = {"epochs": 3, "optimizer": AdamW()}
    whole = trained(specify(way, cluster=Simulated(threads=1), **options), task, tmp_path / "whole")
    specification = specify(way, cluster=Simulated(threads=3), **options)
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=task, out=tmp_path / "run", observer=stop_after(3))
    assert_same(trained(specification, task, tmp_path / "run"), whole, 0)


@pytest.mark.slow
@pytest.mark.far_side
def test_servers_that_share_the_parameters_skip_unused_ones(tmp_path):
    task, options = Task(model=partial(of_parts, [Branching]), **DATA), {"optimizer": AdamW(weight_decay=1.0)}
    shared = trained(specify("parameter-server:servers=2", **options), task, tmp_path / "servers")
    assert_same(shared, trained(specify("all-reduce", **options), task, tmp_path / "all"), 1e-6)


def _late(self, x):
    if self.training and self.count.add_(1) > 40:
        self.get_buffer("shift").add_(0.01)
    return x + self.shift


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [Simulated(), pytest.param(Processes(), marks=pytest.mark.slow)], ids=str)
def test_a_buffer_that_changes_late_begins_the_run_again_unless_it_is_declared(cluster, tmp_path, capsys):
    build = partial(With, _late, count=torch.tensor(0), shift=torch.zeros(6))
    task, specification = Task(model=build, **DATA), specify("all-reduce", epochs=4, batch_size=2, cluster=cluster)
    wanted = own_loop(specification, task, build)
    assert_same(trained(specification, replace(task, statistics=("shift",)), tmp_path / "declared"), wanted)
    assert "begins again" not in capsys.readouterr().err
    assert_same(trained(specification, task, tmp_path / "found"), wanted)
    assert re.search(r"begins again.*changed 'shift'.*statistics=\('shift',\)", capsys.readouterr().err)
    assert [row["completed"] for row in RunView.read(tmp_path / "found").history] == list(range(5))


@pytest.mark.slow
@pytest.mark.far_side
def test_a_late_change_through_data_is_not_lost(tmp_path):
    def change(self, x):
        self.count += self.training
        if self.training and self.count > 40:
            self.shift.data.add_(0.1)
        return x + self.shift

    task = Task(model=partial(With, change, count=torch.tensor(0), shift=torch.zeros(6)), **DATA)
    assert_same(trained(specify(epochs=8), task, tmp_path), own_loop(specify(epochs=8), task, task.model))


@pytest.mark.slow
def test_and_then_it_can_be_resumed(tmp_path, capsys):
    def stop(row):
        if row["completed"] == 7:
            raise KeyboardInterrupt

    task = Task(model=partial(With, _late, count=torch.tensor(0), shift=torch.zeros(6)), **DATA)
    with pytest.raises(KeyboardInterrupt):
        train(specify(epochs=8), task=task, out=tmp_path, observer=stop)
    assert_same(trained(specify(epochs=8), task, tmp_path), own_loop(specify(epochs=8), task, task.model))
    assert capsys.readouterr().err.count("warning") == 1


def _attribute(self, x):
    if self.training:
        self.mean = 0.9 * self.mean + x.mean(0)
    return x - self.mean


def _unsaved(self, x):
    if self.training:
        self.unsaved += x.mean(0)
    return x - self.unsaved


def _warming(self, x):
    self.calls += self.training
    return x * self.calls / 50 if self.training else x


def _growing(self, x):
    self.seen = torch.cat([self.seen, x[:1, 0]])
    return x


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "message"),
    [
        (partial(With, _attribute), "gives other outputs .* 'mean' is not in its state_dict"),
        (partial(With, _unsaved, unsaved=torch.zeros(6)), "gives other outputs .* 'unsaved' is not in its state_dict"),
        (lambda: With(lambda self, x: x + self.unsaved, unsaved=torch.randn(6)), "'unsaved' is not in its state_dict"),
        (partial(With, _warming), "workers could not exchange .* 'calls' is not in its state_dict"),
        (partial(With, _growing, seen=torch.zeros(0)), "the buffer 'seen' of .* changes its shape"),
        (partial(With, lambda self, x: x, graph=torch.eye(2).to_sparse()), "'graph' in the state_dict .* is sparse"),
        (lambda: mlp().double(), r"the parameter '0.weight' of .* is float64"),
        (lambda: mlp().requires_grad_(False), "has no parameter that requires a gradient"),
        (lambda: [mlp()], "must return an nn.Module, not list"),
        (lambda: 1 / 0, r"cannot be made: ZeroDivisionError.*test_state.py, line \d+"),
    ],
)
@pytest.mark.both_sides
def test_what_cannot_be_kept_is_refused(model, message, tmp_path):
    with pytest.raises(UserError, match=message):
        train(specify(), task=Task(model=model, **DATA), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_plain_counter_that_has_no_effect_yet_is_named():
    def counting(self, x):
        self.calls += 1
        return x * (1 + (self.calls > 1000))

    (note,) = lab.prepare(specify(), Task(model=partial(With, counting), **DATA)).task.notes
    assert "the model counts in 'calls'" in note


@pytest.mark.slow
def test_a_number_that_differs_between_new_models_is_no_counter():
    def model():
        return torch.compile(mlp(), backend="eager")

    assert not lab.prepare(specify(), Task(model=model, **DATA)).task.notes


@pytest.mark.slow
def test_notes_and_caches_of_a_model_are_no_state():
    def noting(self, x):
        self.mean, self.unsaved = x.mean(0), torch.arange(len(x))
        return x

    task = Task(model=partial(With, noting, unsaved=torch.zeros(0)), **DATA)
    assert Runtime(lab.prepare(specify(), task)).make_learner().buffers == 0


class Spectral(nn.Module):
    """Keeps complex weights as pairs, which follow a parameter of odd size."""

    def __init__(self) -> None:
        super().__init__()
        self.gain, self.pairs = nn.Parameter(torch.ones(1)), nn.Parameter(torch.randn(6, 2))

    def forward(self, x: Tensor) -> Tensor:
        return self.gain * torch.fft.ifft(torch.fft.fft(x) * torch.view_as_complex(self.pairs)).real


@pytest.mark.slow
@pytest.mark.parametrize("way", ["zero:stage=3", "pipeline", "processes", "own optimizer", far("fedavg")])
def test_complex_weights_as_pairs(way: str, tmp_path: Path) -> None:
    torch.manual_seed(0)
    model, x, y = nn.Sequential(Spectral(), Spectral()), torch.randn(16, 6), torch.randint(6, (16,))
    own = (lambda net: torch.optim.SGD(net.parameters(), lr=0.5)) if way == "own optimizer" else None
    options = {"processes": {"cluster": "processes"}, "own optimizer": {}}.get(way, {"strategy": way})
    specification = Specification(workers=2, batch_size=16 if way == "pipeline" else 8, epochs=3, lr=0.5, **options)
    run = lab.train(
        specification, task=Task(model=model, train=(x, y), test=(x, y), optimizer=own), out=tmp_path / "run"
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(3):
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
    torch.testing.assert_close(RunFolder(run).read_model(), dict(model.state_dict()))
