"""What new worker processes import, and when. Those of the other tests start with the large libraries."""

import os
import subprocess
import sys

import pytest

from ports import free_port

PROGRAM = """
import sys
import manyhands
from manyhands.clusters.processes.driver import Driver

train = Driver._train

def train_without_imports(driver):
    before = set(sys.modules)
    result = train(driver)
    if driver.node.rank in driver.experiment.workers:
        assert not (late := set(sys.modules) - before), f"imported on the clock: {sorted(late)[:5]}"
        print("checked", flush=True)
    return result

Driver._train = train_without_imports  # each worker imports this program

if __name__ == "__main__":
    private = {"task": "mnist-mini/logistic", "strategy": "fedavg:privacy=dp-sgd:3"}
    recomputed = {"task": "addition/gpt", "strategy": "all-reduce", "recompute": "full"}
    sharded = {"task": "addition/gpt", "strategy": "zero:stage=3"}
    small = {"samples": 64, "test_samples": 4, "workers": 1, "epochs": 1}
    for number, options in enumerate([private, recomputed, sharded]):
        specification = manyhands.Specification(cluster="processes", **small, **options)
        manyhands.train(specification, out=str(number), quiet=True)
"""
LAUNCHED = """
import gc, sys
from pathlib import Path
import manyhands

small = {"task": "mnist-mini/logistic", "samples": 64, "test_samples": 4, "workers": 1, "epochs": 1}
manyhands.train(manyhands.Specification(cluster="processes", strategy="all-reduce", **small), out="run", quiet=True)
gc.collect()
print("imported:", "torch._dynamo" in sys.modules)
print("threads of Gloo:", sum("gloo" in name.read_text() for name in Path("/proc/self/task").glob("*/comm")))
"""


@pytest.mark.slow
@pytest.mark.needs("opacus")
def test_a_worker_imports_nothing_on_the_clock(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    done = subprocess.run([sys.executable, "program.py"], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.count("checked") == 3, done.stderr


@pytest.mark.slow
@pytest.mark.linux
def test_the_imports_of_a_launched_rank_do_not_keep_its_group_alive(tmp_path):
    launched = {"TORCHELASTIC_RUN_ID": "0", "RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}
    variables = os.environ | launched | {"MASTER_PORT": str(free_port())}
    (tmp_path / "program.py").write_text(LAUNCHED)
    done = subprocess.run([sys.executable, "program.py"], cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.stdout.splitlines() == ["imported: True", "threads of Gloo: 0"], done.stderr
