"""Time and memory of reading a table, beside pandas: python benchmarks/tables.py [--rows N] [--repeats N]

Each measurement has a new process, and counts the CPU seconds and the peak memory that come after its imports.
manyhands makes the whole task, with its schema and samples; pandas reads the file and calls to_numpy. Linux only.
"""

import argparse
import multiprocessing
import re
import tempfile
import time
from pathlib import Path
from statistics import median

import numpy as np
import pandas as pd

from manyhands.plugins.tabular.task import table_task
from manyhands.utils.system.terminal import silenced

FORMS = {
    "plain": {},
    "empty cells": {},
    "semicolons": {"sep": ";"},
    "decimal commas": {"sep": ";", "decimal": ","},
    "quoted categories": {},
}


def write(file, form, rows):
    """Ten inputs with five decimals, and a label."""
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.normal(size=(min(rows, 100_000), 10)).round(5)).add_prefix("x")
    if form == "empty cells":
        table = table.mask(random.random(table.shape) < 0.05)
    if form == "quoted categories":
        table["x0"] = random.choice(["north, old", "south", "east"], len(table))
    table["label"] = random.integers(2, size=len(table))
    header, _, body = table.to_csv(index=False, **FORMS[form]).partition("\n")
    with file.open("w") as opened:
        opened.writelines([f"{header}\n", *[body] * (rows // len(table))])


def megabytes(kind):
    return int(re.search(rf"{kind}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) * 1024 / 1e6


def measure(reader, file, form):
    before, start = megabytes("VmRSS"), time.process_time()
    if reader == "pandas":
        pd.read_csv(file, **FORMS[form]).to_numpy()
    else:
        with silenced():
            table_task(f"{file}/logistic")
    return time.process_time() - start, megabytes("VmHWM") - before


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--forms", nargs="+", choices=FORMS, default=FORMS)
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool,
    ):
        file, readers = Path(folder, "table.csv"), ("manyhands", "pandas")
        for form in args.forms:
            pool.apply(write, (file, form, args.rows))
            found = [[pool.apply(measure, (one, file, form)) for one in readers] for _ in range(args.repeats)]
            for reader, own in zip(readers, zip(*found, strict=True), strict=True):
                seconds, memory = zip(*own, strict=True)
                spread = f"{median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"
                print(f"{form}, {file.stat().st_size / 1e6:,.0f} MB, {reader}: {spread}, {median(memory):,.0f} MB")
