"""An epoch is a pass over the training data, also if the samples do not fill its last step."""

from pathlib import Path

import pytest
from table import ON_DATA, specify, task_of, train

from manyhands import lab
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.traits import traits_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

SAMPLES, WORKERS, EPOCHS = 397, 4, 2
EACH = 100
"""samples of each worker in an epoch: a quarter, rounded up, as with torch's DistributedSampler"""
WITH_EPOCHS = [
    *(name for name in ON_DATA if parse_strategy(name).unit == "epoch"),
    *("parameter-server:consistency=ssp:2", "parameter-server:servers=2,consistency=async,staleness_aware=true"),
    *("decoupled-diloco:period=3,quorum=0.25", "elastic-averaging:period=3,pull=0.5", "local-sgd:period=3"),
    *("pipeline:schedule=gpipe,micro_batches=3", "streaming-sgd:period=3,overlap=4,outer_lr=1.2,ramp=5"),
]
"""with the options that have a say in who takes which step"""


@pytest.mark.parametrize(
    ("variant", "accumulate"),
    [(variant, 1 if ":" in variant else 3) for variant in WITH_EPOCHS] + [("all-reduce", 1)],
)
def test_epochs_are_trained_as_often_as_asked(variant: str, accumulate: int, tmp_path: Path) -> None:
    """With a slow worker, whose steps the others take if they share them. Those are also tried equally fast."""
    task = task_of(variant, samples=SAMPLES)
    for slow in ((), ("0:3",)) if parse_strategy(variant).order_matters else (("0:3",),):
        specification = specify(
            variant,
            WORKERS,
            epochs=EPOCHS,
            batch_size=32,
            accumulate=accumulate,
            cluster=Simulated(threads=1, slow=slow),
        )
        alone = specification.size == 1 or traits_of(specification.strategy).divided_axis  # or all hold one copy
        samples = SAMPLES if alone else specification.size * EACH
        assert lab.dry_run(specification, task=task).samples == EPOCHS * samples
    assert train(specification, task, tmp_path).history[-1]["samples"] == EPOCHS * samples
