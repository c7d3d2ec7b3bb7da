"""A third cluster, in one file outside the package, trains as the simulation does."""

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from manyhands import RunView, Specification, Strategy, lab, train, write_report
from manyhands.cli.main import main
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.clusters.simulated.node import SimulatedNode
from manyhands.nodes.faults import FAULTS
from manyhands.strategies import STRATEGIES
from manyhands.trainer.options.cluster import CLUSTERS
from manyhands.utils.errors import RunError, UserError

OWN = f"{Path(__file__).parents[2] / 'examples' / 'own_cluster.py'}:Asyncio"


@pytest.fixture
def own():
    return CLUSTERS.find(OWN)


def specify(strategy, **options):
    given = {"task": "mnist-mini/logistic", "workers": 3, "samples": 96, "test_samples": 50, "batch_size": 8}
    return Specification(strategy=STRATEGIES.parse(strategy), **(given | {"epochs": 2} | options))


def weights(folder):
    return load_file(folder / "model.safetensors")


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["fedavg", "all-reduce", "scaffold", "gossip", "streaming-diloco:period=2"])
def test_it_trains_as_the_simulation_does(strategy, own, tmp_path):
    specification = specify(strategy)
    simulated = train(specification, out=tmp_path / "simulated")
    third = train(replace(specification, cluster=own), out=tmp_path / "third")
    torch.testing.assert_close(weights(third), weights(simulated), rtol=1e-5, atol=1e-7)
    rows, expected = RunView.read(third).history, RunView.read(simulated).history
    for key in ("samples", "bytes", "train_loss", "test_loss"):
        assert [row[key] for row in rows[1:]] == pytest.approx([row[key] for row in expected[1:]], rel=1e-5), key
    assert RunView.read(third).clock == "real"


@pytest.mark.slow
def test_it_resumes(own, tmp_path):
    specification = specify("scaffold", cluster=own, epochs=3)

    def stop(row):
        if row["completed"] == 2:
            raise RunError("stopped")

    with pytest.raises(RunError, match="stopped"):
        train(specification, out=tmp_path / "stopped", observer=stop)
    resumed, whole = (train(specification, out=tmp_path / name) for name in ("stopped", "whole"))
    assert RunView.read(resumed).record["resumed"]
    torch.testing.assert_close(weights(resumed), weights(whole), rtol=0, atol=0)


@pytest.mark.slow
def test_the_command_line_and_the_report_take_it(own, tmp_path, capsys):
    options = ["--task", "mnist-mini/logistic", "--samples", "64", "--strategy", "fedavg", "--rounds", "1", "--json"]
    assert main(["train", "--cluster", OWN, *options, "--out", str(tmp_path / "run")]) == 0
    assert json.loads(capsys.readouterr().out)["completed"] == 1
    assert "asyncio" in write_report([tmp_path / "run"], tmp_path / "report.html").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "options", "why"),
    [
        ("fedavg:over_selection=0.5,fraction=0.5", {}, "cannot halt the local steps of a worker, which fedavg needs"),
        ("ad-psgd", {}, "cannot let workers share the steps of an epoch, which ad-psgd needs"),
        (
            "pipeline",
            {"task": "mnist-mini/mlp", "workers": 2},
            "cannot compute a part of a model, which pipeline",
        ),
        ("gossip", {"faults": (FAULTS.parse("crash:1@epoch:1"),)}, "cannot let workers crash and return"),
        ("fedasync", {}, "the workers of fedasync never pause"),
    ],
)
def test_it_refuses_what_it_cannot_do_before_it_starts(strategy, options, why, own, tmp_path):
    with pytest.raises(UserError, match=why):
        train(specify(strategy, cluster=own, **options), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_strategy_that_does_not_say_what_it_needs_gets_one_line(own, tmp_path):
    @dataclass(frozen=True, kw_only=True)
    class Polling(Strategy):
        async def worker(self, node):
            async for _ in node.epochs():
                await node.poll()

    with pytest.raises(RunError, match=r"^this cluster cannot look for a message without waiting"):
        train(replace(specify("all-reduce", cluster=own), strategy=Polling()), out=tmp_path / "run")


@pytest.mark.fast_cases("ad-psgd", "all-reduce")
@pytest.mark.parametrize("strategy", [*STRATEGIES, "fedavg:over_selection=0.5,fraction=0.5", "fedavg:deadline=100us"])
def test_each_strategy_says_which_calls_it_needs(strategy, monkeypatch):
    """A dry run makes the same calls as a run."""
    made = set()

    def noting(name, call):
        method = getattr(SimulatedNode, name)

        def noted(node, *arguments, **options):
            if name != "_next_message" or arguments[1:]:  # with a deadline
                made.add(call)
            return method(node, *arguments, **options)

        monkeypatch.setattr(SimulatedNode, name, noted)

    for call in ("poll", "halt", "next_number"):
        noting(call, call)
    for name, call in {"_next_message": "poll", "_pass": "forward", "_act": "act", "_outputs": "outputs"}.items():
        noting(name, call)
    chosen = STRATEGIES.parse(strategy)
    task = "cartpole/mlp:steps=256" if chosen.algorithm else "mnist-mini/mlp"
    sizes = {} if chosen.algorithm else {"samples": 96}
    specification = Specification(
        task=task, strategy=chosen, workers=1 if strategy == "single" else 2, epochs=1, **sizes
    )
    experiment = lab.outline(specification)
    with suppress(RunError):  # a few need the values of tensors after their first calls
        dry_run(experiment)
    assert made <= experiment.needs.keys()
