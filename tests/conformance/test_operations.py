"""The script in a report gives the same times as a dry run, for every synchronous strategy, on any network."""

import json
from dataclasses import replace
from importlib import resources
from typing import Any

import pytest
from small_llama import llama_task
from table import COVERING, craft, specify, task_of
from toys import Normed

from manyhands import lab
from manyhands.clusters.simulated.dry_run import ModelInfo, dry_run
from manyhands.clusters.simulated.operations import record_operations
from manyhands.plugins.rl.environments import CartPole
from manyhands.plugins.rl.task import acting_task
from manyhands.strategies import parse_strategy
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.utils.config.units import bytes_per_second, nanoseconds

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

CONDITIONS = [
    ("5Mbit/s", "50us", ()),
    ("100Gbit/s", "20ms", ()),
    ("1Gbit/s", "50us", ("1:3",)),
]
"""bandwidth, latency and a slow node"""
COMPARED = (2, 8)
"""numbers of workers, besides that of the run"""
PLAY = """([recorded, workers, total, conditions]) => conditions.map((one) => {
  const { ends, epoch } = simulate(recorded.workers[workers], workers, one, recorded.backend);
  return (ends ? ends[total] : total * epoch) / 1e9;
})"""


@pytest.fixture(scope="module")
def tab(browser: Any) -> Any:
    script = resources.files("manyhands.report.renderers") / "templates" / "cluster.js"
    page = browser.new_page()
    page.add_script_tag(content=script.read_text(encoding="utf-8"))
    return page


TALK_ALIKE = ("fedbn", "feddyn", "fedopt", "fedprox", "moon", "all-reduce:compression", "diloco:period", "fedrep")
"""the beginnings of variants whose messages have the order of another's, and at most other sizes"""
PLAYED = [one for one in COVERING if not parse_strategy(one).order_matters and not one.startswith(TALK_ALIKE)]
ON_ALL_SIZES = ("all-reduce", "gossip", "fedavg")
"""recorded for as many workers as in a report, which takes most of the time"""


@pytest.mark.parametrize("variant", PLAYED)
def test_the_page_and_the_package_agree(variant: str, tab: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    if variant not in ON_ALL_SIZES:
        others = COMPARED if ":" not in variant or "topology" in variant or "collective" in variant else COMPARED[:1]
        monkeypatch.setattr("manyhands.clusters.simulated.operations.WORKERS", others)
    task, specification = task_of(variant, Normed, 128), specify(variant, workers=4, optimizer=craft(variant))
    check(task, specification, tab)


@pytest.mark.parametrize("strategy", ["all-reduce", "fedavg"])
def test_they_agree_on_workers_that_act(strategy: str, tab: Any) -> None:
    unit = "rounds" if strategy == "fedavg" else "epochs"
    specification = Specification(strategy=parse_strategy(strategy), workers=4, batch_size=8, **{unit: 2})  # type: ignore[arg-type]
    check(acting_task(CartPole(), steps=4 * 8 * 32), specification, tab)


@pytest.mark.parametrize("strategy", ["all-reduce", "tensor-parallel"])
def test_they_agree_on_the_options_of_large_models(strategy: str, tab: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("manyhands.clusters.simulated.operations.WORKERS", COMPARED)
    specification = specify(strategy, 2, batch_size=1, samples=8, wire="bf16", recompute="full")
    check(llama_task(layers=1), replace(specification, sequence_parallel=strategy != "all-reduce"), tab)


def test_the_page_does_not_play_collectives_in_the_background() -> None:
    outline = lab.outline(specify("zero:overlap=true", 2), llama_task(layers=1))
    assert "while they compute" in record_operations(outline, ModelInfo.of(outline))["unplayable"]


def test_a_run_is_not_playable_if_only_fewer_workers_can_be_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("manyhands.clusters.simulated.operations.MOST", 1)
    outline = lab.outline(specify("fedavg:fraction=0.5", 8), task_of("fedavg"))
    assert record_operations(outline, ModelInfo.of(outline)).keys() == {"unplayable"}


@pytest.mark.parametrize("variant", [*PLAYED, "all-reduce:compression=random-k:9"])
def test_operations_for_any_seed_are_those_of_another_seed(variant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("manyhands.clusters.simulated.operations.WORKERS", ())
    task, specification = task_of(variant, Normed, 64), specify(variant, workers=4, optimizer=craft(variant))
    outlines = [lab.outline(replace(specification, seed=seed), task) for seed in (0, 1)]
    first, second = (record_operations(outline, ModelInfo.of(outline)) for outline in outlines)
    assert first == second or not (first["any_seed"] or second["any_seed"])


def conditions(workers: int, trained: int) -> list[tuple[str, str, tuple[str, ...]]]:
    """All for as many workers as the run had; for other numbers, one in which every part of the network counts."""
    if workers == 1:
        return CONDITIONS[:1]
    return CONDITIONS if workers == trained else [("50Mbit/s", "1ms", ("1:3",))]


def check(task: Task, specification: Specification, tab: Any) -> None:
    outline = lab.outline(specification, task)
    model = ModelInfo.of(outline)
    recorded = json.loads(json.dumps(record_operations(outline, model)))
    assert str(specification.size) in recorded["workers"]
    for workers in {specification.size, *COMPARED} & set(map(int, recorded["workers"])):
        there = replace(specification, workers=workers, batch_size=recorded["workers"][str(workers)]["batch"])
        expected, played = [], []
        for bandwidth, latency, slow in conditions(workers, specification.size):
            cluster = Simulated(bandwidth=bandwidth, latency=latency, slow=slow)
            expected.append(dry_run(lab.outline(replace(there, cluster=cluster), task), model=model).seconds)
            factors = {int(one.partition(":")[0]): float(one.partition(":")[2]) for one in slow}
            speed = bytes_per_second(bandwidth) / 1e9
            played.append({"bandwidth": speed, "latency": nanoseconds(latency), "slow": factors})
        assert tab.evaluate(PLAY, [recorded, workers, specification.total, played]) == pytest.approx(expected, rel=0.01)
