"""Hospitals train one model, each on its own CSV file, scored by AUC: python examples/hospitals.py [FOLDER]

Each file has measurements and a column "malignant". If FOLDER is missing, it gets the Wisconsin breast cancer data.
"""

import argparse
from pathlib import Path

import pandas as pd
import torch
from sklearn.datasets import load_breast_cancer
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import train_test_split
from torch import nn

from manyhands import Specification, Task, train
from manyhands.strategies import FedAvg


def write_hospitals(folder):
    table = load_breast_cancer(as_frame=True).frame.sample(frac=1, random_state=0)
    table["malignant"] = 1 - table.pop("target")
    folder.mkdir(parents=True)
    for name, rows in {"north": table[:300], "south": table[300:470], "island": table[470:]}.items():
        rows.to_csv(folder / f"{name}.csv", index=False)


def read(file):
    """The training and test data of one hospital, which scales them with the statistics of its own training rows."""
    table = pd.read_csv(file)
    labels = table.pop("malignant")
    x, x_test, y, y_test = train_test_split(table, labels, test_size=0.25, stratify=labels, random_state=0)
    return ((x - x.mean()) / x.std(), y), ((x_test - x.mean()) / x.std(), y_test)


def auc(outputs, targets):
    return roc_auc_score(targets, outputs.softmax(1)[:, 1])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, nargs="?", default=Path("hospitals"))
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--out")
    args = parser.parse_args()
    if not args.folder.exists():
        write_hospitals(args.folder)
    data = {file.stem: read(file) for file in sorted(args.folder.glob("*.csv"))}
    torch.manual_seed(0)
    task = Task(
        model=nn.Sequential(nn.LazyLinear(16), nn.ReLU(), nn.Linear(16, 2)),
        train={name: parts[0] for name, parts in data.items()},
        test={name: parts[1] for name, parts in data.items()},
        metrics=[auc],
    )
    print(train(Specification(strategy=FedAvg(), workers=len(data), rounds=args.rounds), task=task, out=args.out))
