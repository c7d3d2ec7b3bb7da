"""A study on all machines of a Ray cluster: each runs the same command, in a folder that they share."""

import os
import subprocess
import sys
from collections.abc import Sequence

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from manyhands.system.ray_cluster import connected


def run_everywhere(argv: Sequence[str]) -> None:
    """Run ``manyhands`` with these arguments once on each machine, in this folder. A lost machine does not matter."""
    with connected():
        found = ray.nodes()  # type: ignore[no-untyped-call]
        tasks = [
            _run.options(
                num_cpus=node["Resources"]["CPU"],
                scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False),
            ).remote(list(argv), os.getcwd())
            for node in found
            if node["Alive"] and node["Resources"].get("CPU")
        ]
        ray.wait(tasks, num_returns=len(tasks))


@ray.remote(max_retries=0)
def _run(argv: list[str], folder: str) -> None:
    subprocess.run([sys.executable, "-m", "manyhands", *argv], cwd=folder, check=False)
