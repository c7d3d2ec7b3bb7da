"""What the pages take as given: the reader's files, earlier runs, and other machines."""

import json
import os
import random
import re
import shutil
from collections.abc import Callable
from pathlib import Path

from terminals import ROOT

from manyhands.cli import examples
from manyhands.plugins.zoo.datasets.catalogue import CARDS

HERE = {
    r"--(master-addr|host|cluster.listen) \S+": r"--\1 127.0.0.1",
    r"--nproc-per-node 4 (.*) --workers 8": r"--nproc-per-node 1 \1 --workers 2",  # Gloo needs a core for each
    r"interface eth0": "interface lo",
    r"^RAY_ADDRESS=\S+ ": "",  # the test sets it
    r"/shared/": "shared/",
    r"^jupyter lab": "jupyter lab --allow-root",
}
"""replacements, so that a command fits this machine and reaches no other"""

SERVER = "manyhands train --task table/logistic:targets=diagnosis --strategy fedavg --cluster sites"
PRIVATE_SERVER = f"{SERVER} --strategy.privacy dp-sgd:3".replace("targets=diagnosis", "schema=public.json")
SOUTH = "manyhands join south.invite --task patients.csv/logistic:categories=county+diagnosis"
BEFORE = {
    "privacy": {"--cluster sites": ["manyhands invite north --host localhost"]},
    "reports": {
        "Lab 2": ["manyhands compare --out runs/compare"],
        "project2.md": [
            "manyhands examples",
            "manyhands compare --task mnist-mini/mlp --strategy all-reduce --workers 2 --epochs 2 --out runs/project2",
        ],
        "runs/bench": [
            "manyhands compare --task mnist-mini/logistic --strategy fedavg drift.py:Drift --out runs/study",
            "manyhands bench batch-size --task mnist-mini/logistic --out runs/bench",
        ],
        "runs/lab": ["manyhands train --out runs/lab"],
        "ui results": ["manyhands train --out results/one"],
    },
    "sites": {
        "join .* ours.py": ["manyhands join south.invite --task ours.py:task"],
        "join .*person=": [SERVER, SOUTH],
        "--min-sites 3": [
            "manyhands invite west --host localhost",
            f"{PRIVATE_SERVER} --cluster.keep-quorum",
            SOUTH,
            SOUTH.replace("south", "west"),
        ],
        "nvflare": ["manyhands train --task ours.py:task --strategy fedavg --workers 2 --out runs/sites/simulated"],
    },
}
"""by page, and by a pattern in one of its commands: what the reader or another site has started before"""

TASK = """
import torch, manyhands
x = torch.randn(800, 20, generator=torch.Generator().manual_seed(0))
y = (x[:, 0] > x[:, 1]).long()
train, test = (x[:600], y[:600]), (x[600:], y[600:])
task = manyhands.Task(model=lambda: torch.nn.Linear(20, 2), {data})
"""
DRIFT = """
from manyhands.strategies import FedAvg
class Drift(FedAvg):
    async def client(self, node, received):
        reply = await super().client(node, received)
        node.log(drift=reply[0].norm())
        return reply
"""
LLAMA = {
    "model_type": "llama",
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 16,
    "num_attention_heads": 32,
    "vocab_size": 32000,
}


def _table(header: str, row: Callable[[int], str]) -> str:
    return "\n".join([header, *map(row, range(120)), ""])


def _patient(number: int) -> str:
    age, pain, county = 30 + number * 7 % 50, number % 3 + 1, ("Kent", "Essex")[number % 2]
    diagnosis = "ill" if age > 55 else "well"
    return f"N{number // 2},{age},{pain},{'ABC'[number % 3]},{number % 9},{county},{diagnosis}"


PATIENTS = _table("insurance_number,age,pain,ward,room,county,diagnosis", _patient)
REVIEWS = ("A fine film.,good", "Far too long and dull.,bad")
ANSWERS = ("2,3100,yes", "99,1800,no", "0,-1,no", "unknown,2500,yes", "1,4000,yes")
SPEECH = "My lord, the hour is late, and we have far to ride. " * 10
TEXTS = {
    "ours.py": TASK.format(data="train=train, test=test"),
    "model.py": TASK.format(data=""),
    "all.py": TASK.format(data="train=dict(north=train, south=train), test=dict(north=test, south=test)"),
    "drift.py": DRIFT,
    "config.json": json.dumps(LLAMA),
    "notes.md": "## Discussion\n\nEight workers are *not* eight times as fast.\n",
    "patients.csv": PATIENTS,
    "visits.csv": PATIENTS,
    "public.json": json.dumps(
        {
            "target": {"name": "diagnosis", "type": "category", "classes": ["ill", "well"]},
            "inputs": [{"name": "age", "type": "number", "mean": 55, "std": 15}],
        }
    ),
    "reviews.csv": _table("text,label", lambda row: f"{row} {REVIEWS[row % 2]}"),
    "survey.csv": _table("children,income,vote", lambda row: ANSWERS[row % 5]),
    "sales.csv": _table("day;price;amount", lambda row: f"{row % 12 + 1}/3/2024;{row % 7},250;{row},500"),
    "speeches.jsonl": "\n".join(json.dumps({"speaker": name, "text": SPEECH}) for name in "AABCDEFGHH"),
}


def _write_workbook(file: Path) -> None:
    import openpyxl

    book = openpyxl.Workbook()
    sheet = book.create_sheet("north")
    for row in [["Sales"], [], ["price", "amount"], *([row % 7, row + 0.5] for row in range(120))]:
        sheet.append(row)
    book.save(file)


def _write_images(folder: Path) -> None:
    from PIL import Image

    for number in range(12):
        file = folder / str(number % 2) / f"{number}.jpg"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.frombytes("RGB", (64, 48), random.Random(number).randbytes(3 * 64 * 48)).save(file)


def _write_hospitals(folder: Path) -> None:
    folder.mkdir()
    for name in ("north", "south", "west"):
        (folder / f"{name}.csv").write_text(PATIENTS)


def _copy_from_the_project(folder: Path) -> None:
    shutil.copytree(ROOT / folder.name, folder)


def _copy_examples(folder: Path) -> None:
    assert examples.run(["--out", str(folder), "--quiet"]) == 0


WRITERS = {
    "sales.xlsx": _write_workbook,
    "photos": _write_images,
    "scans": _write_images,
    "hospitals": _write_hospitals,
    "examples": _copy_examples,
    "notebooks": _copy_from_the_project,
}


def write_files(command: str, folder: Path) -> None:
    """Write the reader's files that a command names, unless the page has made them."""
    for name in re.findall(r"(?: |schema=)([\w.]+)", command):
        if (folder / name).exists():
            continue
        if name in TEXTS:
            (folder / name).write_text(TEXTS[name])
        elif name in WRITERS:
            WRITERS[name](folder / name)


def commands_before(page: str, command: str) -> list[str]:
    if "--node-rank 0" in command:
        return [command.replace("--node-rank 0", "--node-rank 1")]
    return next((before for pattern, before in BEFORE.get(page, {}).items() if re.search(pattern, command)), [])


def on_this_machine(command: str) -> str:
    """With loopback addresses. If a training's images are not in MANYHANDS_DATA, its model gets the embedded ones."""
    for pattern, replacement in HERE.items():
        command = re.sub(pattern, replacement, command)
    data = Path(os.environ.get("MANYHANDS_DATA", ""))
    for name, card in CARDS.items():
        is_missing = not all((data / file.path).is_file() for file in card.files)
        if is_missing and not command.startswith("manyhands predict"):
            command = command.replace(f"--task {name}/", "--task mnist-mini/")
    return command
