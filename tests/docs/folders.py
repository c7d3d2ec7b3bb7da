"""The folders and files that a page uses in the reader's directory."""

import re
from pathlib import Path

from pages import blocks

RUN_FOLDER = re.compile(r"(?<![\w/])runs/[\w-]+")
OTHER_OUTPUT = re.compile(r"--(?:out|keys|predictions) (?!runs/)([\w./-]+)")
INVITED = re.compile(r"^manyhands invite((?: \w+)+)", flags=re.MULTILINE)
HARMLESS = re.compile(r"runs/(\d{8}-\d{6}-|mlflow-artifacts$|wandb$)")
"""the new folder of a command without ``--out``, and the folders in which trackers collect all runs"""
SHARED = "runs/compare"
"""the default of ``compare``. Each study there replaces the report, which shows only the runs of that study"""


def used_by(page: Path) -> set[str]:
    """Return the run folders that a page's code names, and the other files that it writes or tells you to save."""
    paths = set()
    for block in blocks(page):
        if block.language not in ("bash", "shell", "python", "diff"):
            continue
        paths.update(RUN_FOLDER.findall(block.content), OTHER_OUTPUT.findall(block.content))
        for names in INVITED.findall(block.content):
            paths.update(f"{name}.invite" for name in names.split())
            if "--keys" not in block.content:
                paths.add("server-keys")
        if block.file:
            paths.add(block.file)
    return paths - {SHARED}


def unnamed_run_folders(page: Path, directory: Path) -> set[str]:
    """Return the run folders that a page has written in a directory, although `used_by` does not find them."""
    written = {f"runs/{folder.name}" for folder in directory.glob("runs/*/")}
    return {folder for folder in written - used_by(page) - {SHARED} if not HARMLESS.match(folder)}
