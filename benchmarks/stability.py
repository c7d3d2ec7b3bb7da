"""How often the warnings before a run are right: a grid of short simulations around the limits of stability.

python benchmarks/stability.py [SEED]
"""

import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from math import log
from pathlib import Path
from tempfile import TemporaryDirectory

from manyhands import Simulated, Specification, train
from manyhands.optim.optimizers import SGD
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.utils.errors import RunError

MLP = Specification(task="mnist-mini/mlp", cluster=Simulated(threads=1), epochs=3, device="cpu", evaluate_every=3)
LOGISTIC = replace(MLP, task="mnist-mini/logistic")
LENET = replace(MLP, task="mnist-mini/lenet5")
CASES = ("warned, failed", "warned, learned", "not warned, failed", "not warned, learned")


def grid() -> Iterator[tuple[str, Specification]]:
    """Names of groups, and runs in which one option doubles from step to step."""
    server = parse_strategy("parameter-server:consistency=async")
    for workers, power in product((4, 8, 16), range(6)):
        yield "asynchronous server, learning rate", replace(MLP, strategy=server, workers=workers, lr=0.0125 * 2**power)
    for power in range(6):
        run = replace(MLP, strategy=server, lr=0.00125 * 2**power, optimizer=SGD(momentum=0.9))
        yield "the same with momentum 0.9", run
        yield "the same, logistic regression", replace(LOGISTIC, strategy=server, lr=0.025 * 2**power)
    for power in range(4):
        yield "the same, LeNet-5", replace(LENET, strategy=server, lr=0.025 * 2**power)
    for power in range(5):
        ssp = parse_strategy("parameter-server:consistency=ssp:3")
        yield "stale synchronous server, learning rate", replace(MLP, strategy=ssp, lr=0.1 * 2**power)
    for name, power in product(("all-reduce", "gossip"), range(5)):
        run = replace(MLP, strategy=parse_strategy(name), lr=0.0125 * 2**power, lr_scaling="linear")
        yield "linear scaling for 8 workers, learning rate", run
    for workers, buffer, server_lr in product((8, 32), (1, 4), (0.25, 0.5, 1, 2)):
        fedbuff = parse_strategy(f"fedbuff:buffer={buffer},server_lr={server_lr}")
        yield "`fedbuff`, `server_lr`", replace(MLP, strategy=fedbuff, workers=workers)
    graphs = [("ring", name) for name in ("random-k:0.05", "random-k:0.2", "top-k:0.01", "powersgd:1", "qsgd:1")]
    for (topology, compression), power in product([*graphs, ("star", "random-k:0.05")], range(5)):
        options = f"topology={topology},compression={compression},consensus_step={0.0625 * 2**power}"
        run = replace(LOGISTIC, strategy=parse_strategy(f"gossip:{options}"), workers=4, batch_size=8)
        yield "compressed `gossip`, `consensus_step`", run


def outcome(specification: Specification, folder: Path) -> str:
    """One of the CASES. A run fails if it stops, ends with a higher loss than guessing, or with less than 30 %."""
    try:
        train(specification, out=folder, quiet=True)
        row = RunFolder(folder).read_history()[-1]
        failed = row["test_loss"] > log(10) or row["test_accuracy"] < 0.3
    except RunError:
        failed = True
    return CASES[2 * (not RunFolder(folder).read_run()["warnings"]) + (not failed)]


def main(seed: int) -> None:
    counts: dict[str, Counter[str]] = {}
    with TemporaryDirectory() as folder:
        for number, (group, specification) in enumerate(grid()):
            case = outcome(replace(specification, seed=seed), Path(folder) / str(number))
            counts.setdefault(group, Counter())[case] += 1
            setting = f"{specification.strategy}, {specification.workers} workers, lr {specification.chosen_lr:g}"
            print(f"{setting}: {case}", file=sys.stderr)
    counts["all"] = sum(counts.values(), Counter())
    print(f"| | runs | {' | '.join(CASES)} |\n|---|{'---|' * (1 + len(CASES))}")
    for group, found in counts.items():
        print(f"| {group} | {found.total()} | {' | '.join(str(found[case]) for case in CASES)} |")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 1)
