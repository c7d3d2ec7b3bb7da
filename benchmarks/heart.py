"""Three real hospitals as sites, with and without privacy for each patient, against scikit-learn on their pooled rows.

usage: python benchmarks/heart.py FOLDER [--seeds 5]

FOLDER has processed.cleveland.data, processed.hungarian.data and processed.switzerland.data of the UCI heart disease
data. Each seed holds out another 30 % of each hospital's patients. The server and the sites are shell commands on the
loopback interface, with the default options. One site then scores all held-out patients. It prints JSON.
"""

import argparse
import json
import socket
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, chdir
from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from manyhands.utils.system.network import LOOPBACK

SITES = ("cleveland", "hungarian", "switzerland")
INPUTS = ["age", "sex", "cp", "trestbps", "chol", "fbs", "restecg", "thalach", "exang", "oldpeak"]
"""the first ten columns; the other three are missing for most patients outside Cleveland"""


def write_tables(source: Path, seed: int) -> float:
    """Write the files of the sites and of all held-out patients. Returns the accuracy of scikit-learn."""
    parts = []
    for site in SITES:
        read = pd.read_csv(source / f"processed.{site}.data", header=None, na_values="?")
        table = read.iloc[:, :10].set_axis(INPUTS, axis=1).assign(disease=(read[13] > 0).astype(int))
        parts.append(train_test_split(table, test_size=0.3, random_state=seed))
        for rows, file in zip(parts[-1], (f"{site}.csv", f"{site}-test.csv"), strict=True):
            rows.to_csv(file, index=False, na_rep="?")
    train, test = map(pd.concat, zip(*parts, strict=True))
    test.to_csv("new.csv", index=False, na_rep="?")
    model = make_pipeline(SimpleImputer(), StandardScaler(), LogisticRegression()).fit(train[INPUTS], train.disease)
    return float(model.score(test[INPUTS], test.disease))


def run(*commands: str) -> None:
    """Run commands of manyhands at the same time, until all have ended or one fails."""
    with ExitStack() as stack:
        running = []
        for command in commands:
            words = [sys.executable, "-m", "manyhands", *command.split(), "--quiet"]
            running.append(stack.enter_context(subprocess.Popen(words, stdout=subprocess.DEVNULL)))
            stack.callback(running[-1].kill)
        while None in (ends := [process.poll() for process in running]) and not any(ends):
            time.sleep(0.1)
    if any(ends):
        raise SystemExit(1)


def federated(name: str, options: str) -> float:
    """The accuracy of the predictions that a site writes after a run."""
    run(
        f"train --task table/logistic:targets=disease --strategy fedavg --rounds 20 --cluster sites {options}",
        *(
            f"join {site}.invite --task {site}.csv/logistic:test={site}-test.csv --state {name}-{site}"
            for site in SITES
        ),
    )
    run(f"evaluate {name}-{SITES[-1]} --data new.csv --predictions {name}.csv")
    return float((pd.read_csv(f"{name}.csv").prediction == pd.read_csv("new.csv").disease).mean())


def measure(source: Path, seed: int) -> dict[str, float]:
    with TemporaryDirectory() as folder, chdir(folder):
        with socket.create_server((LOOPBACK, 0)) as free:
            port = free.getsockname()[1]
        run(f"invite {' '.join(SITES)} --host {LOOPBACK} --port {port}")
        return {
            "scikit-learn": write_tables(source, seed),
            "sites": federated("plain", f"--seed {seed}"),
            "sites with dp-sgd:3": federated("private", f"--seed {seed} --strategy.privacy dp-sgd:3"),
        }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seeds", type=int, default=5)
    arguments = parser.parse_args()
    seeds = [measure(arguments.folder.resolve(), seed) for seed in range(arguments.seeds)]
    means = {way: statistics.mean(one[way] for one in seeds) for way in seeds[0]}
    print(json.dumps({"means": means, "seeds": seeds}, indent=1))
