"""Stores small runs of a release, for ``test_releases.py``: ``python tests/stored/make.py NAME FILE...``.

Run it in an environment that has this release. It writes ``NAME.tar.xz`` next to this file; never replace one. Each
case has a ``stopped`` run, and a ``whole`` one with the results that this release gave without a stop. The FILEs are
added: a ``profile.json``, the ``prediction.json`` of a prediction, and the ``result.json`` of a benchmark.

The cases ``own+NAME`` train the tasks of ``own_tasks.py``, which is added too. The runs of the case ``sites`` have a
folder for the server, and one for each site. No keys or invitations are stored: they expire, so tests make new ones.
"""

import json
import os
import shutil
import socket
import sys
import tarfile
import tempfile
from contextlib import chdir, suppress
from pathlib import Path
from typing import Any

from loopback import OWN_TASKS, SITES, joined

import manyhands
from manyhands import Sites, Specification, UserError, train
from manyhands.cli.main import main
from manyhands.strategies import STRATEGIES, Scaffold

PORT = 29_500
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
    "zero+stage3": {"strategy": {"stage": 3}, "optimizer": {"name": "adamw"}},
    "zero+real": REAL | {"strategy": {"stage": 3}, "optimizer": {"name": "adamw"}},
}
OWN = {
    "dropout": "local-sgd",
    "bytes_by_literal": "local-sgd",
    "bytes_by_name": "local-sgd",
    "late_buffer": "local-sgd",
    "constant_buffer": "local-sgd",
    "cumulative_norm": "fedavg",
    "surrogate": "local-sgd",
    "in_stages": "pipeline",
    "in_columns": "tensor-parallel",
}
"""the strategy for each task of ``own_tasks.py``"""
SPECIAL |= {
    f"own+{name}": {"task": f"{OWN_TASKS}:{name}", "samples": None, "strategy": {"name": strategy}}
    for name, strategy in OWN.items()
}
LARGE = ("impala", "ape-x", "dd-ppo", "pipeline", "tensor-parallel")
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
        for unfinished in Path(case, "stopped", "checkpoints").glob(".*"):  # real processes go on until they are ended
            shutil.rmtree(unfinished)


def store_sites() -> None:
    """Sites of SCAFFOLD keep their control variates, so the stopped run needs their folders."""
    patient = Sites(timeout=600, grace=600)  # a slow machine must not make a site miss a round
    specification = Specification(
        task=f"{OWN_TASKS}:server", strategy=Scaffold(), cluster=patient, workers=len(SITES), batch_size=4, rounds=4
    )
    with joined(Path("sites/whole"), PORT) as sites:
        shutil.rmtree(train(specification, out="sites/whole/server") / "checkpoints")
        assert not any(site.wait() for site in sites)
    with joined(Path("sites/stopped"), PORT), suppress(KeyboardInterrupt):
        train(specification, out="sites/stopped/server", observer=stop)
    shutil.rmtree(patient.keys)
    for file in [*Path().glob("*.invite"), *Path("sites").rglob("*.lock")]:  # killed sites leave locks with the host
        file.unlink()


def store_the_rest() -> None:
    shared = ["--task", TASK, "--samples", "32", "--epochs", "1", "--workers", "2", "--cluster", "simulated"]
    plural = "--strategy" if "zero" in STRATEGIES else "--strategies"
    assert not main(["compare", *shared, "--batch-size", "4", plural, "local-sgd", "ad-psgd", "--out", "study"])
    for path in [*Path("study").glob("*/checkpoints"), *Path("study").glob("report.*")]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def check_contents(folder: Path) -> None:
    """Nothing may be secret, or name this machine or its folders."""
    places = (Path.cwd(), Path(sys.prefix), Path(manyhands.__file__).parent, Path(__file__).resolve().parent)
    unwanted = ["PRIVATE KEY", f'"{socket.gethostname()}"', *map(str, places)]
    for file in filter(Path.is_file, folder.rglob("*")):
        found = [text for text in unwanted if text.encode() in file.read_bytes()]
        assert not file.name.startswith("."), f"{file} is a lock or a temporary file"
        assert not found, f"{file} contains {found}"


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def pack(archive: Path) -> None:
    """Write the current folder into a new archive."""
    check_contents(Path())
    with tarfile.open(archive, "x:xz") as tar:
        for name in sorted(os.listdir()):
            tar.add(name, filter=anonymous)


if __name__ == "__main__":
    archive = Path(__file__).resolve().with_name(f"{sys.argv[1]}.tar.xz")
    others = [Path(name).resolve() for name in sys.argv[2:]]
    tasks = Path(__file__).resolve().with_name(OWN_TASKS)
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        for file in (tasks, *others):
            shutil.copyfile(file, file.name)
        for case in {*STRATEGIES, *SPECIAL} - {*LARGE}:
            store(case)
        store_sites()
        store_the_rest()
        shutil.rmtree("__pycache__", ignore_errors=True)
        for file in Path().rglob("run.json"):
            record = json.loads(file.read_text())
            file.write_text(json.dumps(record | ({"host": "somewhere"} if "host" in record else {}), indent=1) + "\n")
        pack(archive)
