"""Runs a release's programs, and records what each step has trained and warned of: record.py FOLDER [PROGRAM...]

``check.py`` starts this with a package and the release's helpers on the path. A program that has a record in the
folder does not run again. The runs are read as plain files, so that both packages are observed in the same way.
"""

import hashlib
import json
import re
import signal
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pages
import torch
from programs import Program, programs
from safetensors.torch import load_file, save
from terminals import ROOT, Terminals

import manyhands

PATIENCE = 600
"""seconds after which a program counts as hanging"""
WARNING = re.compile(r"(?:manyhands: warning|(?:User|Runtime|Future)Warning): .*|DeprecationWarning: .*manyhands.*")
DATE_OR_HASH = re.compile(r"\d{8}-\d{6}-|-[0-9a-f]{6}(?=/|$)")
UNREPEATABLE = {
    r"dp-sgd.* --cluster sites|--cluster sites .*dp-sgd": "its noise is secret",
    r"ad-psgd --cluster processes|--replay runs/resume/real": "its messages arrive in any order",
    r"strategy=Clipped\(period=2\)": "it sets no seed",
}
"""by a pattern in a step's commands: why its results differ each time. Its trainings and warnings still count"""


class RecordingTerminals(Terminals):
    """Adds a step to ``steps`` whenever all programs have ended. A server and its sites are one step."""

    def __init__(self, steps: list[dict], folder: Path) -> None:
        super().__init__(folder)
        self._steps, self._started, self._versions = steps, [], {}

    def _start(self, command: str):
        self._started.append(program := super()._start(command))
        return program

    def _manyhands(self, command: str) -> str:
        """Run it in a process of its own, which keeps its warnings in a file and leaves no state behind."""
        return self._start(command.partition(" > ")[0]).output()

    def wait(self) -> None:
        super().wait()
        if not self._started:
            return
        commands = [program.command for program in self._started]
        runs = read_runs([file.parent for file in self._written("history.jsonl")], self.folder)
        reasons = [why for pattern, why in UNREPEATABLE.items() if re.search(pattern, "\n".join(commands))]
        if reasons:
            runs = {name: run | {"history": {}, "weights": {}} for name, run in runs.items()}
        saved = {file.name: digest_of(torch.load(file)) for file in self._written("model.pt*")}
        warnings = [line for program in self._started for line in WARNING.findall(program.said())]
        self._steps.append(
            {"commands": commands, "runs": runs, "saved": saved, "warnings": warnings, "unrepeatable": reasons}
        )
        self._started = []

    def _written(self, pattern: str) -> list[Path]:
        """Return the files of this name that were written since the last step, apart from copies of shorter runs."""
        versions = {file: file.stat().st_mtime_ns for file in self.folder.rglob(pattern) if "shorter" not in file.parts}
        written = [file for file, version in versions.items() if version != self._versions.get(file)]
        self._versions |= versions
        return written


def read_runs(folders: list[Path], root: Path) -> dict[str, dict]:
    """Return the runs by their paths, without dates and hashes. Namesakes are numbered by their specifications."""
    records = {folder: json.loads((folder / "run.json").read_text()) for folder in folders}
    runs, namesakes = {}, Counter()
    for folder in sorted(folders, key=lambda folder: json.dumps(records[folder]["specification"], sort_keys=True)):
        name = DATE_OR_HASH.sub("", folder.relative_to(root).as_posix())
        namesakes[name] += 1
        if namesakes[name] > 1:
            name += f" ({namesakes[name]})"
        runs[name] = _read_run(folder, records[folder])
    return runs


def _read_run(folder: Path, record: dict) -> dict:
    rows = [json.loads(line) for line in (folder / "history.jsonl").read_text().splitlines()]
    history = {column: [row.get(column) for row in rows] for column in sorted(set().union(*rows))}
    if record["clock"] != "simulated":
        history.pop("seconds", None)
    weights = {file.name: digest_of(load_file(file)) for file in folder.glob("model.safetensors")}
    return {"status": record["status"], "warnings": record["warnings"], "history": history, "weights": weights}


def digest_of(weights: dict[str, torch.Tensor]) -> str:
    return hashlib.sha256(save({name: tensor.contiguous() for name, tensor in weights.items()})).hexdigest()[:12]


def record(program: Program) -> dict:
    steps, failure = [], ""
    with TemporaryDirectory() as folder, patch.object(pages, "Terminals", partial(RecordingTerminals, steps)):
        signal.alarm(PATIENCE)
        try:
            list(pages.run(program.file, program.blocks, Path(folder)))
        except (AssertionError, TimeoutError) as error:
            failure = str(error) or repr(error)
        signal.alarm(0)
    uncompared = [f"only its results, because {why}" for step in steps for why in step["unrepeatable"]]
    return {"steps": steps, "failure": failure, "left_out": program.left_out + uncompared}


def _give_up(*_: object) -> None:
    raise TimeoutError(f"it has not ended within {PATIENCE} s")


def main(folder: Path, names: list[str]) -> None:
    assert Path(manyhands.__file__).is_relative_to(ROOT), f"{manyhands.__file__} hides the package in {ROOT}"
    known = programs()
    if unknown := set(names) - known.keys():
        sys.exit(f"the release has no page or example {', '.join(sorted(unknown))}")
    signal.signal(signal.SIGALRM, _give_up)
    folder.mkdir(exist_ok=True)
    for name in names or known:
        file, began = folder / f"{name.replace('/', '-')}.json", time.monotonic()
        if not file.exists():
            file.write_text(json.dumps({"name": name, **record(known[name])}))
            if known[name].blocks:
                print(f"{time.monotonic() - began:5.0f} s  {ROOT.name:<10}{name}", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
