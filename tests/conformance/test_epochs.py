"""An epoch is a pass over the training data, also if the samples do not fill its last step."""

from pathlib import Path

import pytest
from table import VARIANTS, specify, task_of, train

from manyhands import lab
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.traits import traits_of

pytestmark = pytest.mark.slow

SAMPLES, WORKERS, EPOCHS = 397, 4, 2
EACH = 100
"""samples of each worker in an epoch: a quarter, rounded up, as with torch's DistributedSampler"""
ELSEWHERE = ("compression=", "collective=", "topology=")
"""options about what workers send, which have no say in how many samples they see"""
WITH_EPOCHS = [
    variant
    for variant in VARIANTS
    if parse_strategy(variant).unit == "epoch" and not any(option in variant for option in ELSEWHERE)
]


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
