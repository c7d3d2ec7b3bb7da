"""How often the time to a target is more than 20 % too long with the default evaluations, and whether reports say so.

usage: python benchmarks/time_to_target.py [FOLDER]

Each run is evaluated after every step, which gives the true times. Its other evaluations are then left out, as they are
in a run with a target, or in a comparison. The targets are all accuracies from 50 %, in steps of half a point. FOLDER
keeps the runs.
"""

import json
import sys
from collections import Counter
from dataclasses import replace
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from manyhands import RunView, Specification, lab, train
from manyhands.runs.targets import TOLERANCE, may_have_touched, seconds_to_target
from manyhands.strategies import parse_strategy
from manyhands.tasks.registry import outline_task
from manyhands.trainer.results.early import marked_steps

MODELS = ("logistic", "mlp", "lenet5")
CASES = (("single", 1, 1), ("all-reduce", 8, 4), ("local-sgd:period=4", 4, 3))
"""strategy, workers and epochs"""


def main(folder: Path) -> None:
    counts: Counter[str] = Counter()
    worst = {"late, with a note": 1.0, "late, without a note": 1.0}
    for model, (strategy, workers, epochs) in product(MODELS, CASES):
        task = f"mnist-mini/{model}"
        usual = Specification(
            task=task, strategy=parse_strategy(strategy), workers=workers, epochs=epochs, batch_size=16
        )
        out = folder / f"{model}-{usual.strategy.name}"
        every = RunView.read(train(replace(usual, evaluate_every="1step"), out=out, quiet=True))
        marked = set(marked_steps(lab.outline(replace(usual, until=1.0), outline_task(task))))
        thinned = replace(every, early=[row for row in every.early if row["step"] in marked])
        for target in (half / 200 for half in range(100, 200)):
            if (true := seconds_to_target(every, target)) and (given := seconds_to_target(thinned, target)):
                late = given > (1 + TOLERANCE) * true
                noted = may_have_touched(thinned, target)
                kind = f"{'late' if late else 'right'}, {'with' if noted else 'without'} a note"
                counts[kind] += 1
                if late:
                    worst[kind] = max(worst[kind], round(given / true, 2))
    print(json.dumps({"targets": counts, "largest ratio": worst}))


if __name__ == "__main__":
    with TemporaryDirectory() as scratch:
        main(Path(sys.argv[1] if len(sys.argv) > 1 else scratch))
