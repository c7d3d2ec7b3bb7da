"""Train on a folder of images with random transforms: python examples/image_folder.py [FOLDER]

The images are in FOLDER/train/CLASS/ and FOLDER/test/CLASS/. If FOLDER is missing, it is filled with digits of MNIST.
"""

import argparse
import random
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import nn

from manyhands import Specification, Task, load_task, train


class ImageFolder(torch.utils.data.Dataset):
    def __init__(self, folder, augment):
        self.files, self.augment = sorted(folder.glob("*/*.*")), augment
        self.classes = sorted({file.parent.name for file in self.files})
        self.targets = [self.classes.index(file.parent.name) for file in self.files]

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        image = Image.open(self.files[index]).convert("L").resize((28, 28))
        if self.augment:  # different in each epoch, and the same in each run with this seed
            image = image.rotate(random.uniform(-15, 15), translate=(random.randint(-2, 2), random.randint(-2, 2)))
        return torch.from_numpy(np.array(image, np.float32) / 255)[None], self.targets[index]


def write_digits(folder):
    digits = load_task("mnist-mini/mlp")
    for part, samples in (("train", digits.train), ("test", digits.test)):
        for number, (image, label) in enumerate(zip(samples.inputs, samples.targets.tolist(), strict=True)):
            (folder / part / str(label)).mkdir(parents=True, exist_ok=True)
            Image.fromarray(image[0].numpy()).save(folder / part / str(label) / f"{number}.png")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, nargs="?", default=Path("digits"))
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--out")
    args = parser.parse_args()
    if not args.folder.exists():
        write_digits(args.folder)
    images, tests = ImageFolder(args.folder / "train", augment=True), ImageFolder(args.folder / "test", augment=False)
    torch.manual_seed(0)
    model = nn.Sequential(
        *(nn.Conv2d(1, 16, 5, stride=2), nn.BatchNorm2d(16), nn.ReLU()),
        *(nn.Conv2d(16, 32, 5, stride=2), nn.BatchNorm2d(32), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(32 * 4 * 4, len(images.classes))),
    )
    task = Task(model=model, train=images, test=tests)
    print(train(Specification(workers=4, batch_size=16, epochs=args.epochs), task=task, out=args.out))
