"""Runs save and report the right things if their clients are not alike."""

import math
import shutil
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, default_collate
from torchmetrics import MeanAbsoluteError

from earlier import as_of_release
from manyhands import Metric, RunView, Task, lab, load_model, train
from manyhands.learner.lora import Lora
from manyhands.nodes.faults import FAULTS
from manyhands.runs.folder import RunFolder
from manyhands.tasks.metrics import as_measures
from manyhands.tasks.partition import Dirichlet
from manyhands.trainer.results.evaluating import final_state
from manyhands.utils.errors import UserError
from manyhands.utils.measures import LOSS
from own_loop import DATA, X, Y, mlp, specify, stop_after

pytestmark = pytest.mark.slow

WARDS = {"north": (X[:40], Y[:40]), "south": (X[40:], 2 - Y[40:])}
TASK = Task(model=mlp, train=WARDS, test=WARDS, metrics=LOSS)


def losses(run, client, data=WARDS):
    model = load_model(run, client=client, task=TASK).module
    return F.cross_entropy(model(data[client][0]), data[client][1], reduction="none").detach()


def pooled(run, data=WARDS):
    return pytest.approx(torch.cat([losses(run, client, data) for client in data]).mean().item())


@pytest.mark.both_sides
def test_a_client_is_saved_with_only_its_own_layers(tmp_path, capsys):
    run = train(specify("fedper"), task=TASK, out=tmp_path)
    assert load_file(run / "clients" / "1.safetensors").keys() == {"2.weight", "2.bias"}
    assert lab.evaluate(run, task=TASK, client="south").loss == pytest.approx(losses(run, "south").mean().item())
    assert final_state(run, 1)["2.bias"].equal(final_state(run, "south")["2.bias"])
    with pytest.raises(UserError, match=r"only the shared part .*: name a client"):
        final_state(run)
    with pytest.raises(UserError, match="no client 'west': its clients are north, south"):
        final_state(run, "west")
    (run / "clients" / "1.safetensors").write_bytes(b"half")
    with pytest.raises(UserError, match="is missing or damaged"):
        lab.evaluate(run, task=TASK)


@pytest.mark.parametrize("options", [{"validation": 0.2, "partition": Dirichlet(alpha=5)}, {"lora": Lora(rank=2)}])
@pytest.mark.both_sides
def test_clients_that_never_trained_share_a_file(options, tmp_path):
    task = Task(model=mlp, train=(X.repeat(3, 1), Y.repeat(3)), test=(X, Y))
    run = train(specify("ditto:fraction=0.2", workers=5, epochs=None, rounds=1, **options), task=task, out=tmp_path)
    assert len(list(run.glob("clients/*.safetensors"))) == 2
    assert lab.evaluate(run, task=task).loss == pytest.approx(RunView.read(run).history[-1]["test_loss"])


@pytest.mark.parametrize("way", ["fedper", "ditto", "alone"])
def test_the_best_models_of_the_clients_survive_a_stop(way, tmp_path):
    misleading = {name: (inputs, 2 - classes) for name, (inputs, classes) in WARDS.items()}
    tested = {"north": WARDS["north"]}
    task = Task(model=mlp, train=WARDS, validation=misleading, test=tested, metrics=LOSS)
    specification = specify(way, epochs=None, rounds=5, lr=0.5, keep="best")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=task, out=tmp_path, observer=stop_after(4))
    run = RunView.read(train(specification, task=task, out=tmp_path))
    best = min(run.history[1:], key=lambda row: row["validation_loss"])
    assert run.record["kept"] == best["completed"] < 4
    assert best["validation_loss"] == pooled(tmp_path, misleading)
    assert run.evaluation["loss"] == best["test_loss"] == pooled(tmp_path, tested)


def test_a_stored_run_has_the_clients_in_its_checkpoint(tmp_path, capsys):
    run = train(specify("fedper"), task=TASK, out=tmp_path)
    shutil.rmtree(run / "clients")
    reported = RunView.read(run).evaluation["loss"]
    assert lab.evaluate(run, task=TASK).loss == reported == pooled(run)
    shutil.rmtree(RunFolder(run).checkpoints()[-1])
    assert lab.evaluate(run, task=TASK).loss > reported
    assert "only the shared part" in capsys.readouterr().err
    with pytest.raises(UserError, match="no checkpoint has the rest"):
        final_state(run, "north", task=TASK)


def test_fewer_test_samples_come_from_all_clients(tmp_path):
    run = train(specify("fedavg", test_samples=16), task=TASK, out=tmp_path)
    shares = {"north": (X[:10], Y[:10]), "south": (X[40:46], 2 - Y[40:46])}
    assert RunView.read(run).evaluation["loss"] == lab.evaluate(run, task=TASK).loss == pooled(run, shares)


def test_a_client_whose_targets_do_not_count_has_no_loss(tmp_path):
    tests = {"north": WARDS["north"], "south": (X[:5], torch.zeros(5, dtype=torch.int64))}
    task = replace(TASK, test=tests, loss=nn.CrossEntropyLoss(weight=torch.tensor([0.0, 1, 5])))
    run = RunView.read(train(specify("fedper"), task=task, out=tmp_path))
    assert run.at_clients["loss"] == [pytest.approx(run.evaluation["loss"], abs=1e-5), None]


def called(name):
    def function(outputs, targets):
        return math.nan

    function.__name__ = name
    return function


@pytest.mark.parametrize(
    ("given", "higher"),
    [
        (called("mae"), False),
        (called("f1_score"), True),
        (called("dice_loss"), False),
        ({"score": called("mae")}, False),
        (Metric(name="mae", of=called("f")), False),
        (Metric(name="fit", of=MeanAbsoluteError()), False),
        (Metric(name="error", of=called("f"), higher_is_better=True), True),
        (Metric(name="fit", of=called("f")), None),
        (Metric(name="fit", of=called("mae"), finish=lambda mean: -mean), None),
        ({"auc": called("error")}, None),
        ({"1 - auc": called("f")}, None),
        ({"accuracy": called("within_tolerance")}, True),
        (called("recall_at_distance_5"), True),
        *((called(name), None) for name in ("fpr_at_95_recall", "error_detection_auc", "d2_absolute_error_score")),
        *((called(name), None) for name in ("score", "neg_mean_absolute_error", "one_minus_auc", "accuracy_drop")),
    ],
)
def test_only_a_certain_direction_selects(given, higher):
    (metric,) = as_measures(given)
    assert (metric.higher_is_better if metric.has_direction else None) is higher
    if higher is None:
        with pytest.raises(UserError, match="higher_is_better"):
            lab.prepare(specify(validation=0.25, patience=2), Task(model=mlp, metrics=given, **DATA))


def test_a_metric_without_a_value_stops_nothing(tmp_path):
    task = Task(model=mlp, metrics=called("auc"), **DATA)
    run = RunView.read(train(specify(epochs=4, validation=0.25, patience=1, keep="best"), task=task, out=tmp_path))
    assert run.evaluation["loss"] == run.history[4]["test_loss"]
    assert "never had a value" in run.record["warnings"][0]


@pytest.mark.parametrize(
    ("options", "rates"),
    [
        ({"until": 100}, [0.25]),
        ({"faults": (FAULTS.parse("crash:0+1@round:1"),)}, [0.25, 0.5, 0.5, 0.5]),
        ({"faults": (FAULTS.parse("crash:0+1@round:1,rejoin@round:3"),)}, [0.25, 0.5, 0.5, 0.25]),
    ],
)
def test_epsilon_is_that_of_the_rounds_that_took_place(options, rates, tmp_path):
    dp = pytest.importorskip("dp_accounting")
    specification = specify("fedavg:fraction=0.25,privacy=dp:0.1,2", workers=4, epochs=None, rounds=4, **options)
    run = RunView.read(train(specification, task=Task(model=mlp, metrics=LOSS, **DATA), out=tmp_path))
    events = dp.ComposedDpEvent([dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(2)) for rate in rates])
    assert run.facts["epsilon"] == pytest.approx(dp.rdp.RdpAccountant().compose(events).get_epsilon(1e-5))


def test_weights_that_start_at_zero_have_a_curvature(tmp_path):
    model = nn.Linear(6, 3, bias=False)
    nn.init.zeros_(model.weight)
    run = train(specify("parameter-server:consistency=async"), task=Task(model=model, **DATA), out=tmp_path)
    assert RunView.read(run).evaluation["loss"] < math.log(3)


def test_a_scheduler_that_maximises_states_the_direction():
    task = Task(
        model=mlp,
        metrics=Metric(name="hits", of=called("f")),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1),
        scheduler=lambda optimizer: torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max"),
        scheduler_interval="epoch",
        **DATA,
    )
    assert lab.prepare(specify(validation=0.25), task).follows == "max"


def test_a_stored_run_selects_in_one_direction(tmp_path, capsys):
    def task(**direction):
        metric = Metric(name="error", of=F.cross_entropy, **direction)
        return Task(model=mlp, train=(X, Y), validation=(X, 2 - Y), test=(X, Y), metrics=metric)

    specification = specify(epochs=4, lr=0.5, keep="best")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=task(higher_is_better=True), out=tmp_path, observer=stop_after(4))
    as_of_release(tmp_path, "0.5.0")
    run = RunView.read(train(specification, task=task(), out=tmp_path))
    assert run.evaluation["loss"] == run.history[run.record["kept"]]["test_loss"]
    assert "may give other results" in capsys.readouterr().err


def doubled(items):
    inputs, classes = default_collate(items)
    return 2 * inputs, classes


def test_a_client_whose_collate_would_be_replaced_is_refused():
    def loaders(second):
        collates = {"north": partial(default_collate), "south": partial(second)}
        return {name: DataLoader(list(zip(X, Y, strict=True)), 8, collate_fn=own) for name, own in collates.items()}

    assert not Task(model=mlp, train=WARDS, test=loaders(default_collate)).notes
    with pytest.raises(UserError, match="that of 'south' gives other batches"):
        Task(model=mlp, train=WARDS, test=loaders(doubled))
