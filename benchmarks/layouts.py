"""Whether predictions rank the layouts of a small GPT as real runs on four emulated hosts do (Linux, root).

``calibrate`` measures two hosts with the whole model. All layouts are predicted from that before the first real run.
Usage: python benchmarks/layouts.py [REPEATS]
"""

import sys
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

from scipy.stats import kendalltau

from manyhands import lab
from manyhands.advice.predict.calibrate import as_simulated, calibrate, write_profile
from manyhands.advice.predict.validate import step_seconds
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.learner.mesh import Mesh
from manyhands.runs.folder import RunFolder
from manyhands.strategies import AllReduce, Strategy
from manyhands.strategies.zero import Zero
from manyhands.tasks.registry import load_task
from manyhands.trainer.options.cluster import Cluster, Processes
from manyhands.trainer.options.specification import Specification

TASK, WORKERS, BATCH, STEPS = "addition/gpt:layers=4,width=128,heads=4", 4, 32, 6
HOSTS = Processes(hosts=WORKERS, network="300Mbit/s", cpus=0.3, threads=1)
LAYOUTS: list[tuple[Strategy, Mesh]] = [
    (AllReduce(), Mesh(4)),
    (AllReduce(), Mesh(2, 2)),
    (AllReduce(), Mesh(2, 1, 2)),
    (AllReduce(), Mesh(1, 4)),
    (AllReduce(), Mesh(1, 2, 2)),
    (AllReduce(), Mesh(1, 1, 4)),
    (Zero(stage=1), Mesh(4)),
    (Zero(stage=3), Mesh(4)),
]


def run_of(layout: tuple[Strategy, Mesh], cluster: Cluster, seed: int) -> Specification:
    strategy, mesh = layout
    return Specification(
        task=TASK, strategy=strategy, mesh=mesh, cluster=cluster, workers=WORKERS, batch_size=BATCH, epochs=2,
        samples=WORKERS * BATCH * STEPS, test_samples=10, seed=seed,
    )  # fmt: skip


def main(repeats: int) -> None:
    task = load_task(TASK)
    with TemporaryDirectory() as folder:
        file = Path(folder) / "profile.json"
        profile = calibrate(TASK, replace(HOSTS, hosts=2), batch_sizes=(BATCH // 2, BATCH, 2 * BATCH))
        write_profile(profile, file)

        def predict(layout: tuple[Strategy, Mesh], seed: int) -> float:
            dry = run_of(layout, as_simulated(file, profile, HOSTS), seed)
            return step_seconds(dry, [row._asdict() for row in lab.dry_run(dry, task=task).rows])

        predicted = [fmean(predict(layout, seed) for seed in range(4)) for layout in LAYOUTS]
        measured: list[list[float]] = [[] for _ in LAYOUTS]
        with ProcessPool(WORKERS, HOSTS) as pool:
            for seed in range(repeats):
                for place, layout in enumerate(LAYOUTS):
                    real = run_of(layout, HOSTS, seed)
                    run = RunFolder(
                        lab.train(real, task=task, out=Path(folder) / f"{place}-{seed}", pool=pool, quiet=True)
                    )
                    measured[place].append(step_seconds(real, run.read_history()))
    for (strategy, mesh), seconds, times in zip(LAYOUTS, predicted, measured, strict=True):
        found = ", ".join(f"{1e3 * each:.0f}" for each in times)
        print(f"{strategy!s:14} {mesh!s:28} predicted {1e3 * seconds:5.0f} ms, measured {found} ms")
    print(f"Kendall's tau of the means: {kendalltau(predicted, list(map(fmean, measured))).statistic:.2f}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 3)
