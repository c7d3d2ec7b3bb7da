"""Time the reading of tables with 100, 1,000 and 10,000 columns, beside ``pandas.read_csv``. Needs pandas.

Half of the columns are measurements, and half are whole numbers with many zeros, like pixels or counts. manyhands also
finds the types, people and placeholders, scales the inputs, and checks the test rows for copies.
"""

import argparse
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas

import manyhands
from manyhands.utils.terminal.terminal import silenced


def write_table(file: Path, rows: int, columns: int) -> None:
    random, shape = np.random.default_rng(0), (rows, columns // 2)
    counts = random.integers(256, size=shape) * (random.random(shape) < random.random(shape[1]))
    parts = (
        pandas.DataFrame(random.normal(size=shape).round(3)).add_prefix("m"),
        pandas.DataFrame(counts).add_prefix("n"),
    )
    pandas.concat([*parts, pandas.Series(random.integers(2, size=rows), name="label")], axis=1).to_csv(
        file, index=False
    )


def seconds_of(read: Callable[[], object], repeats: int) -> list[float]:
    seconds = []
    for _ in range(repeats):
        start = time.perf_counter()
        with silenced():
            read()
        seconds.append(time.perf_counter() - start)
    return sorted(seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1000)
    parser.add_argument("--columns", type=int, nargs="+", default=[100, 1000, 10_000])
    parser.add_argument("--repeats", type=int, default=2)
    options = parser.parse_args()
    print("| columns | MB | manyhands, s | `pandas.read_csv`, s |\n|---|---|---|---|")
    with TemporaryDirectory() as folder:
        write_table(file := Path(folder, "table.csv"), 50, 4)
        readers = partial(manyhands.load_task, f"{file}/logistic"), partial(pandas.read_csv, file)
        seconds_of(readers[0], 1)  # for the imports
        for columns in options.columns:
            write_table(file, options.rows, columns)
            times = [seconds_of(read, options.repeats) for read in readers]
            cells = [f"{np.median(seconds):.3g} ({seconds[0]:.3g}–{seconds[-1]:.3g})" for seconds in times]
            print(f"| {columns:,} | {file.stat().st_size / 1e6:.1f} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
