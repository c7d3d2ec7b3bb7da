"""Kill a small run of every strategy at each of its file operations, and repeat the same command.

usage: python benchmarks/kills.py [STRATEGY …]

The repeated run must end with the same bits as one that was never killed. Asynchronous servers are the exception: their
workers begin anew, so it only has to finish.
"""

import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "tests" / "conformance"))
from killed import differences, small, train
from table import ON_DATA

from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy


def main() -> int:
    totals, start = [0, 0], time.monotonic()
    for name in sys.argv[1:] or ON_DATA:
        specification, task = small(name)
        with tempfile.TemporaryDirectory() as scratch:
            whole, wrong = Path(scratch) / "whole", []
            operations = train(specification, task, whole) or 0
            for number in range(1, operations + 1):
                folder = Path(scratch) / "run"
                killed = train(specification, task, folder, number) is None
                again = train(specification, task, folder)
                same = parse_strategy(name).evaluates_while_training or not differences(whole, folder)
                if not (killed and again and RunFolder(folder).is_finished() and same):
                    wrong.append(number)
                RunFolder(folder).discard()
        print(f"{name}: killed at {operations} file operations, {len(wrong)} wrong {wrong or ''}", flush=True)
        totals = [totals[0] + operations, totals[1] + len(wrong)]
    print(f"{totals[0]} kills, {totals[1]} wrong, {(time.monotonic() - start) / 60:.1f} minutes")
    return int(totals[1] > 0)


if __name__ == "__main__":
    sys.exit(main())
