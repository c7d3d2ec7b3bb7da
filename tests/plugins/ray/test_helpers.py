"""Clients that a Ray cluster of two nodes computes; both are on this machine."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from manyhands import lab
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from waiting import until

ray = pytest.importorskip("ray")
pytestmark = pytest.mark.slow


def specify(strategy: str, executor: Any) -> Specification:
    return Specification(
        task="mnist-mini/lenet5",
        strategy=parse_strategy(strategy),
        cluster=Simulated(executor=executor),
        workers=6,
        epochs=3,
        samples=240,
        test_samples=100,
        kernels="torch",
        optimizer="sgd:momentum=0.5",
    )


def test_a_ray_cluster_gives_the_same_bits(ray_cluster: Any, tmp_path: Path) -> None:
    """These clients compute gradients. Those of the next test take local steps."""
    here = lab.train(specify("fedsgd", "threads"), out=tmp_path / "here")
    there = lab.train(specify("fedsgd", "ray"), out=tmp_path / "there")
    assert RunFolder(there).read_run()["executor"]["name"] == "ray"
    for name in ("model.safetensors", "history.jsonl", "ledger.json"):
        assert (here / name).read_bytes() == (there / name).read_bytes()


def test_a_lost_machine_costs_only_time(ray_cluster: Any, tmp_path: Path) -> None:
    specification = specify("fedavg", "threads")
    here = lab.train(specification, out=tmp_path / "here")
    nodes = sum(node["Alive"] for node in ray.nodes())
    run = tmp_path / "there"

    def lose_a_machine(row: dict[str, Any]) -> None:
        if row["completed"] == 1:
            ray_cluster.remove_node(next(iter(ray_cluster.worker_nodes)), allow_graceful=False)

    lab.train(replace(specification, cluster=Simulated(executor="ray")), out=run, observer=lose_a_machine)
    assert until(lambda: sum(node["Alive"] for node in ray.nodes()) == nodes - 1)  # Ray notices it late
    assert (here / "model.safetensors").read_bytes() == (run / "model.safetensors").read_bytes()
