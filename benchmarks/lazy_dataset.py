"""One worker with a lazy Dataset beside a plain DataLoader loop: seconds, and peak memory with ten times the data.

    python benchmarks/lazy_dataset.py FOLDER [REPEATS]

FOLDER gets the images as PNG files. Both sides decode and shift them, train the same network with PyTorch's kernels on
one thread, and evaluate after each epoch. Each measurement is a new process, and the sides take turns. The seconds are
those after the imports; for manyhands they include the trial, the checkpoints and all files of the run.
"""

import json
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Dataset

from manyhands import Specification, Task, train
from manyhands.strategies import Single

FEW, MANY, TESTS, EPOCHS, BATCH, SIDE = 2_000, 20_000, 500, 2, 32, 64


class Shifted(Dataset):
    def __init__(self, folder, count):
        self.files = [f"{folder}/{number}.png" for number in range(count)]

    def __len__(self):
        return len(self.files)

    def __getitem__(self, place):
        image = torch.from_numpy(np.array(Image.open(self.files[place]))).permute(2, 0, 1) / 255
        return image.roll(torch.randint(-4, 5, (2,)).tolist(), (1, 2)), place % 10


def network():
    blocks = [(nn.Conv2d(a, b, 3, 2, 1), nn.BatchNorm2d(b), nn.ReLU()) for a, b in ((3, 16), (16, 32), (32, 64))]
    return nn.Sequential(*(layer for block in blocks for layer in block), nn.Flatten(), nn.Linear(SIDE**2, 10))


def plain(data, tests):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for _ in range(EPOCHS):
        model.train()
        for images, labels in DataLoader(data, BATCH, shuffle=True):
            optimizer.zero_grad()
            F.cross_entropy(model(images), labels).backward()
            optimizer.step()
        with torch.no_grad():
            sum(int((model.eval()(images).argmax(1) == labels).sum()) for images, labels in DataLoader(tests, 100))


def manyhands(data, tests):
    with tempfile.TemporaryDirectory() as folder:
        specification = Specification(
            strategy=Single(), epochs=EPOCHS, batch_size=BATCH, lr=0.01, device="cpu", evaluate_early=False
        )
        train(specification, task=Task(model=network, train=data, test=tests), out=Path(folder) / "run", quiet=True)


def measure(side, folder, count):
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports the compiler
    start = time.perf_counter()
    {"plain": plain, "manyhands": manyhands}[side](Shifted(folder, count), Shifted(folder, TESTS))
    seconds = time.perf_counter() - start
    peaks = [resource.getrusage(who).ru_maxrss / 1024 for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    print(json.dumps([seconds, max(peaks)]))


def main(folder, repeats):
    folder.mkdir(parents=True, exist_ok=True)
    for number in range(MANY):
        if not (file := folder / f"{number}.png").exists():
            Image.fromarray(np.random.default_rng(number).integers(256, size=(SIDE, SIDE, 3), dtype=np.uint8)).save(
                file
            )
    found = {(count, side): [] for count in (FEW, MANY) for side in ("plain", "manyhands")}
    for _ in range(repeats):
        for (count, side), results in found.items():
            command = [sys.executable, __file__, "--measure", side, str(folder), str(count)]
            results.append(json.loads(subprocess.run(command, capture_output=True, check=True).stdout))
    print("| images | side | seconds: median (range) | largest process, MiB |\n|---|---|---|---|")
    for (count, side), results in found.items():
        seconds, peaks = zip(*results, strict=True)
        print(
            f"| {count:,} | {side} | {median(seconds):.1f} ({min(seconds):.1f} to {max(seconds):.1f}) | "
            f"{median(peaks):.0f} |"
        )


if __name__ == "__main__":
    if sys.argv[1] == "--measure":
        measure(sys.argv[2], sys.argv[3], int(sys.argv[4]))
    else:
        main(Path(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 3)
