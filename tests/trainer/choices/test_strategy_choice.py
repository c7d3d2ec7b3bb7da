"""`train` and `compare` replace auto by a strategy, which they print, record and resume with."""

import json
from dataclasses import replace

import pytest
import torch
from torch import nn

from manyhands import Callback, Processes, RunView, Specification, Task, UserError, compare, lab
from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES, parse_strategy
from manyhands.strategies.auto import choose
from manyhands.trainer.choices import strategy_choice

pytestmark = pytest.mark.slow

SAMPLES = torch.linspace(-1, 1, 128 * 64).view(128, 64), torch.arange(128) % 2
TASK = Task(model=lambda: nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 2)), train=SAMPLES, test=SAMPLES)
RUN = Specification(strategy="auto", workers=2, epochs=2, batch_size=4, network="10Mbit/s", device="cpu")


class Interrupt(Callback):
    def on_evaluation(self, row):
        if row["completed"] == 1:
            raise KeyboardInterrupt


def test_a_resumed_run_keeps_its_choice_and_equals_one_with_the_printed_strategy(tmp_path, monkeypatch):
    with pytest.raises(KeyboardInterrupt):
        lab.train(RUN, task=TASK, out=tmp_path / "auto", observer=Interrupt())
    monkeypatch.delattr(strategy_choice, "choose")
    message = RunView.read(lab.resume(tmp_path / "auto", task=TASK)).facts["auto"]
    assert message.startswith('auto chose "diloco:')
    assert "keeps --optimizer sgd" in message
    lab.train(replace(RUN, strategy=message.split('"')[1], optimizer="sgd"), task=TASK, out=tmp_path / "pasted")
    torch.testing.assert_close(
        *(RunFolder(tmp_path / name).read_model() for name in ("auto", "pasted")), atol=0, rtol=0
    )
    assert "auto" not in STRATEGIES


def test_the_same_call_keeps_the_choice_of_an_earlier_rule(tmp_path, monkeypatch):
    earlier = "all-reduce:compression=eden:1"
    monkeypatch.setattr(strategy_choice, "choose", lambda conditions: replace(choose(conditions), strategy=earlier))
    with pytest.raises(KeyboardInterrupt):
        lab.train(RUN, task=TASK, out=tmp_path / "auto", observer=Interrupt())
    monkeypatch.setattr(strategy_choice, "choose", choose)
    lab.train(RUN, task=TASK, out=tmp_path / "auto")
    lab.train(replace(RUN, strategy=earlier), task=TASK, out=tmp_path / "named")
    torch.testing.assert_close(*(RunFolder(tmp_path / name).read_model() for name in ("auto", "named")), atol=0, rtol=0)
    with pytest.raises(UserError, match="other options"):  # nobody has asked for auto there
        lab.train(RUN, task=TASK, out=tmp_path / "named")


def test_a_study_trains_all_seeds_with_the_choice_of_today_and_keeps_the_earlier_run(tmp_path, monkeypatch):
    def strategies_after_study(task, seeds):
        compare([RUN], task=task, seeds=seeds, out=tmp_path, jobs=1, quiet=True)
        runs = [RunView.read(file.parent) for file in tmp_path.glob("*/run.json")]
        assert all(run.record["status"] == "finished" for run in runs)
        return sorted(run.specification["strategy"]["name"] for run in runs)

    earlier = "all-reduce:compression=eden:1"
    monkeypatch.setattr(strategy_choice, "choose", lambda conditions: replace(choose(conditions), strategy=earlier))
    strategies_after_study(TASK, seeds=[0])
    monkeypatch.setattr(strategy_choice, "choose", choose)
    assert strategies_after_study(TASK, seeds=[0, 1]) == ["all-reduce", "diloco", "diloco"]


def test_the_same_call_continues_the_run_and_the_start_shows_the_choice(tmp_path, capsys):
    with pytest.raises(KeyboardInterrupt):
        lab.train(RUN, task=TASK, out=tmp_path, observer=Interrupt())
    run = RunView.read(lab.train(RUN, task=TASK, out=tmp_path))
    assert run.record["resumed"]
    assert run.facts["auto"] in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"workers": 2, "network": "100Gbit/s,1us"}, "all-reduce"),
        ({"workers": 2, "network": "30Mbit/s"}, "diloco"),
        ({"workers": 2, "network": "30Mbit/s", "slow": "1:3", "accumulate": 2}, "diloco"),
        ({"workers": 4, "network": "100Mbit/s,2ms"}, "streaming-sgd"),
        ({"workers": 2, "network": "100Mbit/s", "profile": "a100"}, "diloco"),
        ({"workers": 2, "network": "30Mbit/s", "optimizer": "adamw"}, "streaming-sgd"),
        ({"workers": 1, "network": "1Mbit/s"}, "all-reduce"),
    ],
)
def test_the_expected_time_is_that_of_the_simulation(options, name):
    run = Specification(strategy="auto", epochs=4, batch_size=25, **options)
    experiment = lab.prepare(run)
    assert experiment.specification.strategy.name == name
    expected = experiment.choice.seconds_per_step * experiment.plan.steps
    assert lab.dry_run(run).seconds == pytest.approx(expected, rel=0.15)


@pytest.mark.parametrize(("options", "name"), [({}, "all-reduce"), ({"hosts": 2, "network": "10Mbit/s"}, "diloco")])
def test_real_processes_get_the_strategy_for_their_network(options, name):
    chosen = lab.prepare(replace(RUN, cluster=Processes(**options)), TASK).specification
    assert (chosen.strategy.name, chosen.cluster) == (name, Processes(**options))


def test_compare_chooses_for_each_run(tmp_path, capsys):
    options = "--task mnist-mini/logistic --samples 512 --epochs 4 --workers 2 4 --network 10Mbit/s --jobs 1 --json"
    assert main(["compare", "--strategy", "local-sgd:period=4", "auto", *options.split(), "--out", str(tmp_path)]) == 0
    rows = json.loads(capsys.readouterr().out)["rows"]
    runs = [RunView.read(folder) for row in rows for folder in row["runs"]]
    chosen = {run.workers: parse_strategy(run.facts["auto"].split('"')[1]) for run in runs if "auto" in run.facts}
    assert chosen[2] != chosen[4]
    assert len({run.specification["optimizer"]["name"] for run in runs}) == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"strategy": "auto:compression=int8"}, "chooses the compression itself"),
        ({"strategy": "auto:period=3"}, "has no option 'period'"),
        ({"mesh": "pipeline=2"}, "auto needs the whole model"),
        ({"rounds": 3}, "auto has no rounds"),
        ({"task": "cartpole/mlp"}, "reinforcement learning"),
        ({"cluster": "sites"}, "auto"),
        ({"faults": "crash:1@round:2"}, "^auto needs a run that works with all-reduce, but --faults .* has no rounds"),
    ],
)
def test_what_auto_cannot_do_is_refused(options, message):
    with pytest.raises(UserError, match=message):
        lab.prepare(Specification(**{"strategy": "auto"} | options))


def test_the_network_of_a_launcher_is_not_guessed(monkeypatch):
    for name, value in {
        "RANK": 0,
        "LOCAL_RANK": 0,
        "WORLD_SIZE": 2,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": 1,
    }.items():
        monkeypatch.setenv(name, str(value))
    with pytest.raises(UserError, match="does not know the network"):
        lab.prepare(replace(RUN, cluster=Processes()), TASK)


@pytest.mark.parametrize(("strategy", "warnings"), [("diloco", 1), ("diloco:outer_momentum=0.5", 0)])
def test_a_run_that_is_too_short_for_the_default_outer_step_is_told_of_auto(strategy, warnings, tmp_path):
    run = RunView.read(lab.train(replace(RUN, strategy=strategy), task=TASK, out=tmp_path))
    assert sum('"auto"' in warning for warning in run.warnings) == warnings
