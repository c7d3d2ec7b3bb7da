"""Measure the event loop of the simulated cluster: simulated worker steps per second, on one core, without learning.

The messages have the size of LeNet-5's weights and gradients, and a batch has 32 samples. Each repeat runs in a new
process. The measured time covers all of `lab.dry_run`, from the specification to the ledgers, but not the start of
Python and the imports. Each case prints a JSON line, including its limits.

usage: python benchmarks/event_loop.py [REPEATS] [CASE …]       default: 5 repeats of all cases
"""

import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import median

import torch

from manyhands import lab
from manyhands.plugins.zoo.models import build
from manyhands.runs.environment import hardware, versions
from manyhands.strategies import parse_strategy
from manyhands.tasks.task import Task
from manyhands.trainer.cluster import Simulated
from manyhands.trainer.specification import Specification

BATCH, EPOCH = 32, 10
"""samples per batch, steps per epoch"""


@dataclass(frozen=True, kw_only=True)
class Case:
    strategy: str
    workers: int
    steps: int
    jitter: float = 0.0
    seconds: float | None = None
    """the time limit, on one core"""
    mebibytes: float = 1024
    """the memory limit"""


CASES = {
    "ring-all-reduce": Case(strategy="all-reduce:collective=ring", workers=1024, steps=100, seconds=10),
    "all-reduce": Case(strategy="all-reduce", workers=1024, steps=100, seconds=10),
    "gossip": Case(strategy="gossip:topology=ring", workers=64, steps=1000, seconds=10),
    "gossip-jitter": Case(strategy="gossip:topology=ring", workers=64, steps=1000, jitter=0.1),
    "ad-psgd": Case(strategy="ad-psgd", workers=64, steps=1000, jitter=0.1),
    "parameter-server": Case(strategy="parameter-server", workers=64, steps=1000, jitter=0.1),
    "parameter-server-async": Case(strategy="parameter-server:consistency=async", workers=64, steps=1000, jitter=0.1),
    "fedavg": Case(strategy="fedavg", workers=2000, steps=100, jitter=0.1),
}


def run_case(case: Case) -> dict[str, float]:
    """Run one repeat in this process."""
    core = min(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {core})
    torch.set_num_threads(1)
    samples = case.workers * BATCH * EPOCH
    inputs = torch.zeros(1, 1, 1, 1).expand(samples, 1, 28, 28)  # one number in memory, because nobody reads it
    targets = torch.arange(samples) % 10
    task = Task(model=lambda: build("lenet5", (1, 28, 28), 10), train=(inputs, targets), test=(inputs, targets))
    specification = Specification(
        strategy=parse_strategy(case.strategy),
        cluster=Simulated(jitter=case.jitter),
        workers=case.workers,
        epochs=case.steps // EPOCH,
        batch_size=BATCH,
        evaluate_every=case.steps // EPOCH,
    )
    start, start_cpu = time.perf_counter(), time.process_time()
    result = lab.dry_run(specification, task=task)
    return {
        "seconds": time.perf_counter() - start,
        "cpu_seconds": time.process_time() - start_cpu,
        "mebibytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
        "simulated_seconds": result.seconds,
        "messages": sum(ledger.messages_sent for ledger in result.ledgers.values()),
    }


def summary(name: str, case: Case, results: Sequence[dict[str, float]]) -> dict[str, object]:
    times = [result["seconds"] for result in results]
    steps, memory = case.workers * case.steps, max(result["mebibytes"] for result in results)
    fits = memory < case.mebibytes and (case.seconds is None or median(times) <= case.seconds)
    assert len({result["simulated_seconds"] for result in results}) == 1, (
        "simulated time must be the same in every repeat"
    )
    return {
        "benchmark": f"event loop: {name}",
        **asdict(case),
        "n": len(results),
        "worker_steps_per_second": round(steps / median(times)),
        "median_seconds": round(median(times), 3),
        "min_seconds": round(min(times), 3),
        "max_seconds": round(max(times), 3),
        "median_cpu_seconds": round(median(result["cpu_seconds"] for result in results), 3),
        "peak_mebibytes": round(memory),
        "simulated_seconds": results[0]["simulated_seconds"],
        "messages": results[0]["messages"],
        "within_limits": fits,
    }


def main(arguments: list[str]) -> int:
    if arguments[:1] == ["once"]:
        print(json.dumps(run_case(CASES[arguments[1]])))
        return 0
    repeats = int(arguments[0]) if arguments else 5
    print(json.dumps({"versions": versions(), "hardware": hardware()}))
    fits = True
    for name in arguments[1:] or CASES:
        results = []
        for _ in range(repeats):
            command = [sys.executable, __file__, "once", name]
            done = subprocess.run(command, capture_output=True, text=True, check=True)
            results.append(json.loads(done.stdout))
        found = summary(name, CASES[name], results)
        fits = fits and bool(found["within_limits"])
        print(json.dumps(found), flush=True)
    return 0 if fits else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
