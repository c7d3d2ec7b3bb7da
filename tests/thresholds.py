"""The sizes at which the package switches to other code, and values with which tiny programs are beyond them.

A test asks for the fixture ``lowered_thresholds`` (`both_sides`). A script calls `lower` before it trains, or runs as

    torchrun tests/thresholds.py SCRIPT ARGUMENTS

These thresholds stay, because beyond them a run rightly has other results, or leaves the kernels again:

- the batches of an evaluation (``EVALUATED_BYTES``, ``LOGITS_BYTES``), on which some models depend;
- the evaluation of the untrained model (``QUICKLY_TESTED``), and predictions without weights (``models.LARGE``);
- many threads and long texts (``MOST_THREADS``, ``MOST_UNTIMED_THREADS``, ``LONGEST_TEXT``).

So do those of compiling (``FEWEST_STEPS``) and of reading in other processes (``SLOW_RUN``), which take long to start.
"""

import runpy
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from manyhands.clusters.processes.means import ddp
from manyhands.clusters.processes.start import pool
from manyhands.clusters.processes.start.pool import serve
from manyhands.clusters.simulated import loop

LOWERED: dict[str, dict[str, int]] = {
    # kernels, threads and batched workers
    "kernels.choice": {
        "MOST_WEIGHTS": 0,
        "MOST_SENT_WEIGHTS": 0,
        "PANEL": 1,
        "FEWEST_IMAGE_FLOPS": 0,
        "FEWEST_SHARED_FLOPS": 0,
        "FEWEST_CALL_FLOPS": 0,
        "FEWEST_TRANSFORMER_STEPS": 0,
        "FEWEST_LARGE_STEPS": 0,
        "MOST_RECORDED_FLOPS": 0,
    },
    "kernels.batched.cohorts": {"MOST_WORKERS": 2},
    "kernels.batched.dispatchers": {"LEAST_WORK": 1, "LEAST_NUMBERS": 0},
    "kernels.images.relu": {"LEAST": 1},
    "kernels.images.replay": {"LEAST": 1},
    "kernels.learners": {"FETCHED": 1},
    "kernels.transformer": {"SHORT_PASS": 1, "LONG_PASS": 1},
    "clusters.simulated.executors.executor_choice": {"FEW_BATCHES": 0},
    # chunks, buckets and messages
    "updates.aggregation": {"PART": 64},
    "updates.chunks": {"CHUNK": 64, "GPU_CHUNK": 64},
    "updates.compression": {"CHUNK": 64, "SAMPLE": 128},
    "updates.exchange": {"PART_PER_WORKER": 16, "LONGEST_PART": 1024},
    "updates.secret_noise": {"PIECE": 64},
    "scripts.distribute.steps.node": {"UNREAD_LOSSES": 3, "UNSETTLED": 3},
    "scripts.distribute.steps.flat": {"PIECE": 64, "GPU_PIECE": 64},
    "scripts.distribute.checkpoints.disks": {"CHUNK": 4096},
    "scripts.distribute.checkpoints.replicas": {"SMALL": 1},
    "nodes.accounts.meter": {"READ_TOGETHER": 3},
    "nodes.accounts.trace": {"LIMIT": 20},
    "clusters.payload": {"LARGE": 64, "MOST_SHARED": 3},
    "clusters.processes.account": {"UNBOOKED": 3},
    "clusters.processes.states": {"AT_ONCE": 64, "WINDOW": 64},
    "clusters.processes.holdings": {"WINDOW": 64},
    "learner.parallel.places": {"WINDOW": 64},
    "plugins.sites.messages": {"PART": 1024},
    "clusters.processes.wire": {"SMALL": 64, "SMALL_BETWEEN_HOSTS": 64},
    "clusters.processes.exchanges": {"NCCL_BYTES": 256},
    "clusters.processes.shared.group": {"LARGEST_BOX": 1024, "SMALLEST_BOX": 64, "WHOLE_SUMS": 64},
    "clusters.processes.shared.mailbox": {"LARGEST_ARENA": 1024},
    "clusters.simulated.executors.helpers": {"NUMBERS": 1},
    "learner.private_learner": {"AT_ONCE": 256},
    "tasks.next_token": {"MANY": 0},
    "tasks.partition.features": {"_AT_ONCE": 7},
    "tasks.samples.sources": {"AT_ONCE": 7},
    # caches, and the memory of large models
    "clusters.processes.memory": {"LARGE_MODEL": 0, "LARGE_VECTOR": 64},
    "clusters.simulated.executors.executor": {"LARGE": 0, "SMALL": 0, "PREPARED_BYTES": 0},
    "clusters.simulated.executors.footprint": {"LARGE_WEIGHTS": 0, "WAITING_CLIENTS": 0},
    "clusters.simulated.meta_tensors": {"LARGE": 64},
    "clusters.simulated.sharing": {"WORTH_SHARING": 0},
    "learner.inspection.models": {"SMALL": 0},
    "learner.inspection.probe": {"FEW_PARAMETERS": 0},
    "learner.parallel.stage": {"WORTH_ROUNDING_AGAIN": 0},
    "advice.plan.tracing": {"SMALL": 0},
    "optim.optimizers": {"WORTH_META": 0},
    "runs.tensor_file": {"WORTH_COMPARING": 64},
    "utils.pytorch.paging": {"ROOM": 0, "LEAST": 64, "WINDOW": 64},
    "utils.pytorch.spill": {"LEAST": 64, "FEW": 0, "BUSY": 0},
    # early evaluations
    "trainer.results.early": {"CHEAP": 0, "HELD_BYTES": 4096},
    # large tables
    "plugins.inference.new_data": {"_ROWS": 7, "_ITEMS": 3},
    "plugins.inference.predictions": {"_AT_ONCE": 7},
    "plugins.tabular.reading.delimited": {"_AT_ONCE": 7},
    "plugins.tabular.encoding": {"_AT_ONCE": 32},
    "plugins.tabular.people": {"_SEARCHED_CELLS": 0},
    "plugins.zoo.datasets.fine_tuning": {"AT_ONCE": 7},
    "plugins.zoo.datasets.hub_images": {"AT_ONCE": 3},
}
"""by the module that reads them"""
BUCKET_BYTES = 64


def lower(assign: Callable[[Any, str, Any], None] = setattr) -> None:
    """Lower the thresholds of this process, and of the real workers that it starts."""
    modules = {path: import_module(f"manyhands.{path}") for path in LOWERED}  # first, so that none copies a low value
    for path, values in LOWERED.items():
        for name, value in values.items():
            assert value < getattr(modules[path], name), f"{path}.{name} is as low already"
            assign(modules[path], name, value)
    assign(loop, "buckets", partial(loop.buckets, first=BUCKET_BYTES, size=BUCKET_BYTES))

    class WithSmallBuckets(ddp._pytorchs_class()):
        def __init__(self, module, **options):
            super().__init__(module, **options | {"bucket_cap_mb": BUCKET_BYTES / 2**20})

    assign(ddp, "_pytorchs_class", lambda: WithSmallBuckets)
    assign(pool, "serve", _serve)


def _serve(*arguments: Any) -> None:
    lower()
    serve(*arguments)


if __name__ == "__main__":
    import_module("thresholds").lower()  # other processes find it by this name
    del sys.argv[0]
    sys.path.insert(0, str(Path(sys.argv[0]).resolve().parent))
    runpy.run_path(sys.argv[0], run_name="__main__")
