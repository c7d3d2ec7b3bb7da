"""Which layouts fit and how long they take: against the paper of ZeRO, and against whole simulations."""

from dataclasses import replace

import pytest

from manyhands import lab
from manyhands.experiment.cluster import Simulated
from manyhands.experiment.specification import Specification
from manyhands.optim.optimizers import AdamW
from manyhands.predict.layouts import LayoutPredictor, layouts, rank_layouts
from manyhands.strategies import AllReduce, Strategy
from manyhands.strategies.pipeline import Pipeline
from manyhands.strategies.zero import Zero
from manyhands.tasks.registry import outline_task
from manyhands.training.mesh import Mesh

SMALL = "addition/gpt:layers=4,width=32,heads=4"


def predictor(task: str, workers: int, memory: float = 1e12, **options: object) -> LayoutPredictor:
    specification = Specification(task=task, workers=workers, optimizer=AdamW(), **options)  # type: ignore[arg-type]
    return LayoutPredictor(outline_task(task), specification, memory)


@pytest.mark.slow
def test_the_table_of_zero() -> None:
    """Rajbhandari et al. 2020, figure 1: 7.5 billion parameters on 64 devices, without activations.

    The paper leaves out what a worker here has besides that: its own share of the weights next to those that it gathers
    (stages 1 and 2), and the gradients and weights of the block that it computes (stages 2 and 3).
    """
    model = predictor("shakespeare/gpt:layers=37,width=4096,heads=32", 64, batch_size=1)
    assert model.parameters == pytest.approx(7.5e9, rel=0.01)
    share, block = 2 * 7.5 / 64, 2 * 8 * 4096**2 / 1e9
    held, sent = [], []
    for strategy in (AllReduce(), Zero(stage=1), Zero(stage=2), Zero(stage=3)):
        cost = model.predict(strategy, Mesh(64))
        held.append((cost.needs - cost.memory["activations"]) / 1e9)
        sent.append(cost.bytes_sent / 2 / model.parameters)
    assert held == pytest.approx([120, 31.4 + share, 16.6 + share + block, 1.9 + 2 * block], rel=0.02)
    assert sent == pytest.approx([2, 2, 2, 3], rel=0.02)


@pytest.mark.parametrize(
    ("strategy", "mesh"), [(AllReduce(), Mesh(2, 2)), (Zero(stage=1), Mesh(2, 1, 2)), (Zero(stage=3), Mesh(4))]
)
def test_one_step_is_what_the_steps_of_a_run_take(strategy: Strategy, mesh: Mesh) -> None:
    layout = predictor(SMALL, 4, batch_size=8)
    layout.numbers = "fp32"
    cost = layout.predict(strategy, mesh)
    run = lab.dry_run(
        Specification(
            task=SMALL,
            strategy=strategy,
            mesh=mesh,
            workers=4,
            batch_size=cost.specification.batch_size,
            accumulate=cost.specification.accumulate,
            optimizer=AdamW(),
            epochs=1,
            samples=4 * 8 * 20,
        ),
        task=outline_task(SMALL),
    )
    assert cost.seconds == pytest.approx(run.seconds / 20, rel=0.01)
    assert cost.compute + cost.communication + cost.idle == pytest.approx(cost.seconds)
    assert cost.needs == max(sum(ledger.memory.values()) for ledger in run.ledgers.values())


def test_batches_are_cut_until_they_fit() -> None:
    whole = predictor(SMALL, 2).predict(AllReduce(), Mesh(2))
    tight = predictor(SMALL, 2, memory=whole.needs - 0.4 * whole.memory["activations"]).predict(AllReduce(), Mesh(2))
    assert (whole.specification.accumulate, tight.specification.accumulate) == (1, 2)
    assert tight.memory["activations"] == pytest.approx(whole.memory["activations"] / 2, rel=0.01)


def test_all_layouts_are_ranked() -> None:
    every = list(layouts(4))
    assert len({(str(strategy), mesh) for strategy, mesh in every}) == len(every) == 11
    whole = rank_layouts(predictor(SMALL, 4, cluster=Simulated()))
    assert all(row["fits"] for row in whole["layouts"])
    assert len(whole["layouts"]) == len(every)
    times = [row["step_seconds"] for row in whole["layouts"]]
    assert times == sorted(times)
    tight = rank_layouts(predictor(SMALL, 4, memory=1))
    assert not any(row["fits"] for row in tight["layouts"])


def test_a_pipeline_cuts_each_accumulated_batch() -> None:
    """So that accumulating batches needs no more memory."""
    run, task = Specification(task=SMALL, strategy=Pipeline(), workers=2, batch_size=16, epochs=1), outline_task(SMALL)
    once, twice = (lab.dry_run(replace(run, accumulate=count, samples=64 * count), task=task) for count in (1, 2))
    assert once.ledgers[0].memory["activations"] == twice.ledgers[0].memory["activations"]


@pytest.mark.linux
def test_clipping_needs_no_memory_for_a_large_model() -> None:
    import resource

    large = predictor("shakespeare/gpt:layers=4,width=8192,heads=8", 4, batch_size=4)
    large.run = replace(large.run, optimizer=AdamW(clip_norm=1.0, decay_norms_and_biases=False))
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    large.predict(Zero(stage=1), Mesh(2, 2))
    assert (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024 < large.parameters
