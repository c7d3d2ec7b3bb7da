"""The share of its time that a federated simulation spends on checkpoints.

    python benchmarks/checkpoints.py [--rounds 2] [--samples 500] [--out FOLDER]

SCAFFOLD trains ResNet-18 with 10 of 100 clients in each round, on random images of CIFAR-10's size. Each client that
has trained keeps a variate of 45 MB, so a long run needs 6 GB of memory and 14 GB on the disk. It deletes its files.

The clock runs from the start of the first checkpoint to the end of the last, so preparing the run does not lower the
share. Nor does a short run: almost each turn then adds a client to the last checkpoint. Random images teach
nothing, so the run may warn that the training has not helped.
"""

import argparse
import time
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest import mock

import torch

import manyhands as mh
from manyhands.plugins.zoo.models import build
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.results.checkpoint_pace import CheckpointPace

CLIENTS, SHAPE, CLASSES = 100, (3, 32, 32), 10


class Written(NamedTuple):
    """One checkpoint."""

    completed: int
    size: int
    start: float
    seconds: float


def random_task(samples: int) -> mh.Task:
    generator = torch.Generator().manual_seed(0)
    images = torch.randint(256, (samples, *SHAPE), dtype=torch.uint8, generator=generator)
    classes = torch.randint(CLASSES, (samples,), generator=generator)
    model = partial(build, "resnet18", SHAPE, CLASSES)
    return mh.Task(model=model, train=(images, classes), test=(images[:20], classes[:20]))


def timed_training(specification: mh.Specification, task: mh.Task, out: Path) -> tuple[float, list[Written]]:
    """Train, and return the seconds from the first checkpoint to the end of the last, and each checkpoint."""
    written, offer = [], CheckpointPace.offer

    def timed_offer(pace: CheckpointPace, checkpoint: Checkpoint, *arguments: Any, **options: Any) -> None:
        start = time.perf_counter()
        offer(pace, checkpoint, *arguments, **options)
        if not pace.is_behind:
            written.append(Written(checkpoint.completed, checkpoint.size, start, time.perf_counter() - start))

    with mock.patch.object(CheckpointPace, "offer", timed_offer):
        mh.train(specification, task=task, out=out, quiet=True)
    return written[-1].start + written[-1].seconds - written[0].start, written


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--samples", type=int, default=500, help="of each client; CIFAR-10 has 500")
    parser.add_argument("--out", type=Path, default=Path(), help="a folder on the disk to measure")
    options = parser.parse_args()
    specification = mh.Specification(
        strategy="scaffold:fraction=0.1", workers=CLIENTS, rounds=options.rounds, batch_size=50, lr=0.01
    )
    with TemporaryDirectory(dir=options.out) as scratch:
        out = Path(scratch, "run")
        seconds, written = timed_training(specification, random_task(CLIENTS * options.samples), out)
        kept = sum(file.stat().st_size for file in out.rglob("*.safetensors"))
    for checkpoint in written:
        print(f"after round {checkpoint.completed}: {checkpoint.size / 1e9:.2f} GB in {checkpoint.seconds:.1f} s")
    saving = sum(checkpoint.seconds for checkpoint in written)
    print(f"checkpoints take {saving:.1f} of {seconds:.0f} s ({100 * saving / seconds:.1f} %)")
    print(f"the finished run keeps {kept / 1e9:.2f} GB")


if __name__ == "__main__":
    main()
