"""Stores small runs of a release, for ``test_releases.py``: ``python tests/stored/make.py NAME FILE...``.

Run it in an environment that has this release. It writes ``NAME.tar.xz`` next to this file; never replace one. Each
case has a ``stopped`` run, and a ``whole`` one with the results that this release gave without a stop. The FILEs are
added: a ``profile.json``, the ``prediction.json`` of a prediction, and the ``result.json`` of a benchmark.
"""

import json
import os
import shutil
import sys
import tarfile
import tempfile
from contextlib import chdir, suppress
from pathlib import Path
from typing import Any

from manyhands import Specification, train
from manyhands.cli.main import main
from manyhands.errors import UserError
from manyhands.strategies import STRATEGIES

TASK = "mnist-mini/resnet18:depths=1,width=2,norm=group"
BASE = {"task": TASK, "workers": 2, "samples": 32, "batch_size": 4, "epochs": 3}
REAL = {"cluster": {"name": "processes"}}
SPECIAL: dict[str, dict[str, Any]] = {
    "single": {"workers": 1},
    "fedbn": {"task": TASK.replace("group", "batch")},
    "all-reduce+momentum": {"optimizer": {"name": "sgd", "momentum": 0.9}},
    "all-reduce+uneven": {"samples": 36},
    "all-reduce+real": REAL,
    "scaffold+real": REAL,
    "ad-psgd+real": REAL,
    "fedasync+real": REAL,
    "diloco+top-k": {"strategy": {"compression": "top-k:0.1"}},
    "diloco+fragments": {"strategy": {"period": 2, "fragments": 2}},
    "fedavg+stacked": {"task": "mnist-mini/logistic", "cluster": {"name": "simulated", "executor": "stacked"}},
    "fedavg+noise": {"partition": "iid+noise:0.5"},
    "local-sgd+scaled": {"lr_scaling": "linear"},
}
LARGE = ("impala", "ape-x", "dd-ppo", "pipeline", "tensor-parallel", "zero")
"""strategies that need another task"""
COMPLETE = ("gossip", "diloco", "fedavg+noise")
"""the whole runs that keep all their files"""


def stop(row: dict[str, Any]) -> None:
    if row["completed"] == 2:
        raise KeyboardInterrupt


def store(case: str) -> None:
    special = SPECIAL.get(case, {})
    strategy = {"name": case.partition("+")[0], **special.get("strategy", {})}
    try:
        specification = Specification.from_json(BASE | special | {"strategy": strategy})
    except UserError as error:
        print(f"this release has no {case}: {error}")
        return
    whole = train(specification, out=Path(case, "whole"))
    shutil.rmtree(whole / "checkpoints")
    for name in () if case in COMPLETE else ("evaluation.json", "trace.json", "operations.json"):
        (whole / name).unlink(missing_ok=True)
    if case != "fedavg+stacked":
        with suppress(KeyboardInterrupt):
            train(specification, out=Path(case, "stopped"), observer=stop)


def store_the_rest() -> None:
    shared = ["--task", TASK, "--samples", "32", "--epochs", "1", "--workers", "2", "--cluster", "simulated"]
    plural = "--strategy" if "zero" in STRATEGIES else "--strategies"
    assert not main(["compare", *shared, "--batch-size", "4", plural, "local-sgd", "ad-psgd", "--out", "study"])
    for path in [*Path("study").glob("*/checkpoints"), *Path("study").glob("report.*")]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


if __name__ == "__main__":
    archive = Path(__file__).resolve().with_name(f"{sys.argv[1]}.tar.xz")
    others = [Path(name).resolve() for name in sys.argv[2:]]
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        for case in {*STRATEGIES, *SPECIAL} - {*LARGE}:
            store(case)
        store_the_rest()
        for file in Path().rglob("run.json"):
            record = json.loads(file.read_text())
            file.write_text(json.dumps(record | ({"host": "somewhere"} if "host" in record else {}), indent=1) + "\n")
        with tarfile.open(archive, "x:xz") as tar:
            for path in [*map(Path, sorted(os.listdir())), *others]:
                tar.add(path, path.name, filter=anonymous)
