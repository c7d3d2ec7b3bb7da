"""How simulated clients share the cores of a processor: threads and processes, and what 16 cores would give.

FedAvg with 16 clients per round, computed by PyTorch. Each case prints a JSON line with the seconds of a round on one
and on two cores: median, minimum and maximum of the repeats, all ways in turns.

The estimate for 16 cores counts processor time: the clients' is divided by 16, that of the event loop is not. It
assumes that the memory is fast enough for 16 cores.

usage: python benchmarks/cores.py [REPEATS] [MODEL …]        default: 5 repeats of logistic, mlp and lenet5
"""

import json
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from resource import RUSAGE_CHILDREN, RUSAGE_SELF, getrusage
from statistics import median

import torch

from manyhands import Simulated, Specification, lab
from manyhands.plugins.zoo.models import build
from manyhands.runs.environment import hardware, versions
from manyhands.strategies import FedAvg
from manyhands.tasks.task import Task

CLIENTS, SAMPLES, BATCH, ROUNDS, MANY = 16, 200, 10, 5, 16
SHAPE = (1, 28, 28)
WAYS = [("threads", 1), ("threads", 2), ("processes", 1), ("processes", 2)]


def make_task(model: str) -> Task:
    inputs = torch.randn(CLIENTS * SAMPLES, *SHAPE, generator=torch.Generator().manual_seed(0))
    samples = inputs, torch.arange(len(inputs)) % 10
    return Task(model=lambda: build(model, SHAPE, 10), train=samples, test=(inputs[:10], samples[1][:10]), name=model)


def processor_seconds() -> tuple[float, float]:
    """Used so far by this process, and by those that have ended."""
    return tuple(sum(getrusage(whose)[:2]) for whose in (RUSAGE_SELF, RUSAGE_CHILDREN))  # type: ignore[return-value]


def rounds(task: Task, executor: str, cores: int) -> tuple[float, float, float]:
    """The seconds of a round, and the processor time of this process and of the others in it."""
    specification = Specification(
        strategy=FedAvg(), workers=CLIENTS, batch_size=BATCH, rounds=ROUNDS, evaluate_every=ROUNDS, kernels="torch"
    )
    cluster = replace(Simulated(), executor=executor, threads=cores)
    times: list[float] = []
    used = []
    with tempfile.TemporaryDirectory() as folder:

        def note(_: object) -> None:
            times.append(time.perf_counter())
            used.append(processor_seconds()[0])

        before = processor_seconds()[1]
        lab.train(replace(specification, cluster=cluster), task=task, out=Path(folder) / "run", observer=note)
    others = processor_seconds()[1] - before
    return (times[-1] - times[0]) / ROUNDS, (used[-1] - used[0]) / ROUNDS, others / ROUNDS


def compare(model: str, repeats: int) -> None:
    task, found = make_task(model), {way: list[tuple[float, float, float]]() for way in WAYS}
    for turn in range(repeats + 1):
        for way in WAYS:
            result = rounds(task, *way)
            if turn:  # the first turn warms up
                found[way].append(result)
    result = {"benchmark": f"cores: {model}, {CLIENTS} clients a round", "n": repeats}
    for (executor, cores), values in found.items():
        seconds = [value[0] for value in values]
        spread = {"median": median(seconds), "least": min(seconds), "greatest": max(seconds)}
        result[f"{executor} on {cores}"] = {name: round(value, 4) for name, value in spread.items()}
    loop, clients = (median([value[place] for value in found["processes", 1]]) for place in (1, 2))
    result |= {
        "processor_seconds": {"event loop": round(loop, 4), "clients": round(clients, 4)},
        f"speedup_on_{MANY}_cores": round((loop + clients) / (loop + clients / MANY), 1),
    }
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    print(json.dumps({"versions": versions(), "hardware": hardware()}))
    for model in sys.argv[2:] or ("logistic", "mlp", "lenet5"):
        compare(model, int(sys.argv[1]) if len(sys.argv) > 1 else 5)
