"""Train convolutional networks with a simulated ``single`` and with plain loops, in turns; one JSON line per case.

usage: python benchmarks/convolutions.py [MODEL …] [--cores 1 2] [--loops default channels-last compiled bf16]

Batches have 32 images of CIFAR's size, and SGD has momentum. Each contender has its own process, and keeps freed memory
for its next step. ``ratio`` and ``memory`` compare manyhands with the faster of the two float32 layouts. Linux only.
"""

import argparse
import json
import multiprocessing
import os
import resource
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from statistics import median

import torch
import torch.nn.functional as F

from manyhands import Specification, Task, train
from manyhands.nodes.node import Node
from manyhands.optim.optimizers import SGD
from manyhands.plugins.zoo.models import build
from manyhands.strategies import Single
from manyhands.trainer.precision_choice import has_bf16
from manyhands.utils.system.machine_memory import keep_freed_memory

MODELS = ("resnet18", "resnet50", "resnet20", "vgg11", "cnn", "pfl-cnn")
LAYOUTS = ("default", "channels-last")
BATCH, SHAPE, LR = 32, (3, 32, 32), 0.001


def turns(pipe: Connection) -> Iterator[None]:
    """Yields before each step. Receives the seconds of each turn, and answers with images per second and peak MiB."""
    yield from (None, None)  # to warm up
    pipe.send(None)
    while True:
        seconds, steps, start = pipe.recv(), 0, time.perf_counter()
        while (taken := time.perf_counter() - start) < seconds:
            steps += 1
            yield
        pipe.send((BATCH * steps / taken, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024))


def contend(name: str, model: str, cores: int, folder: str, pipe: Connection) -> None:
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:cores])
    torch.set_num_threads(cores)
    images = torch.randint(256, (1000, *SHAPE), dtype=torch.uint8).repeat(50, 1, 1, 1)
    labels = torch.randint(10, (len(images),))
    make, clock = partial(build, model, SHAPE, 10), turns(pipe)
    if name == "manyhands":

        @dataclass(frozen=True, kw_only=True)
        class InTurns(Single):
            async def worker(self, node: Node) -> None:
                async for batch in node.batches():
                    next(clock)
                    node.step(await node.gradient(batch))

        task = Task(model=make, train=(images, labels), test=(images[:8], labels[:8]))
        run = Specification(strategy=InTurns(), workers=1, lr=LR, optimizer=SGD(momentum=0.9), evaluate_early=False)
        train(run, task=task, out=folder, quiet=True)
        return
    keep_freed_memory()
    layout = torch.contiguous_format if name == "default" else torch.channels_last
    module = make().to(memory_format=layout)
    optimizer = torch.optim.SGD(module.parameters(), LR, momentum=0.9, fused=True)
    forward = torch.compile(module) if name == "compiled" else module
    for _ in clock:
        rows = torch.randint(len(labels), (BATCH,))
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, enabled=name == "bf16"):
            loss = F.cross_entropy(forward((images[rows] / 255).contiguous(memory_format=layout)), labels[rows])
        loss.backward()
        optimizer.step()


def compare(model: str, cores: int, loops: list[str], repeats: int, seconds: float) -> dict[str, object]:
    pipes, processes = {}, []
    rates: dict[str, list[float]] = {name: [] for name in ("manyhands", *loops)}
    peaks = {}
    context = multiprocessing.get_context("spawn")  # a fork counts fewer pages, and uses its threads differently
    with tempfile.TemporaryDirectory() as folder:
        try:
            for name in rates:
                pipes[name], theirs = context.Pipe()
                processes.append(context.Process(target=contend, args=(name, model, cores, f"{folder}/run", theirs)))
                processes[-1].start()
                theirs.close()
            for pipe in pipes.values():
                pipe.recv()
            for _ in range(repeats):
                for name, pipe in pipes.items():
                    pipe.send(seconds)
                    rate, peaks[name] = pipe.recv()
                    rates[name].append(rate)
        finally:
            for process in processes:
                process.kill()
                process.join()
    best = max((name for name in LAYOUTS if name in rates), key=lambda name: median(rates[name]))
    ratios = [ours / theirs for ours, theirs in zip(rates["manyhands"], rates[best], strict=True)]
    return {
        "model": model,
        "cores": cores,
        "images/s": {name: round(median(found), 1) for name, found in rates.items()},
        "ratio": [round(pick(ratios), 2) for pick in (median, min, max)],
        "memory": round(peaks["manyhands"] / peaks[best], 2),
    }


if __name__ == "__main__":
    usual = [*LAYOUTS, "compiled", *["bf16"] * has_bf16(torch.device("cpu"))]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", default=MODELS)
    parser.add_argument("--cores", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--loops", nargs="+", choices=usual, default=usual)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.7, help="of a turn")
    options = parser.parse_args()
    for model in options.models:
        for cores in options.cores:
            print(json.dumps(compare(model, cores, options.loops, options.repeats, options.seconds)), flush=True)
