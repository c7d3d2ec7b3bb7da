"""The six exercises in sharding: each has a right solution, and names the cause of three wrong ones."""

import re
from functools import cache
from pathlib import Path

import pytest

from manyhands.exercises import load_exercise
from manyhands.studies.conformance.judge import Judge
from manyhands.utils.user_code.own_files import run_file

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
SOLUTIONS = Path(__file__).parent / "sharding"
NAMES = ["buckets", "zero1", "zero3", "pipeline", "split", "combined"]

MEAN = "await node.reduce_scatter(await model.take_gradient(block))"
WHOLE_MEAN = "(await node.all_reduce(await model.take_gradient(block))).tensor_split(len(node.workers))[node.place]"
OWN_GRADIENT = "(await model.take_gradient(block)).tensor_split(len(node.workers))[node.place]"
FREE = "model.free_weights(block)  # after the "
MISTAKES = [
    ("buckets", "60_000", "1", "time", "pays the network's latency"),
    ("buckets", "bucket = []\n", "bucket = []; await started[-1].wait()\n", "time", "nothing travels"),
    ("buckets", "in reversed(started)", "in started", "weights", "wrong places"),
    ("zero1", MEAN, WHOLE_MEAN, "bytes", "A reduce-scatter gives each its shard"),
    ("zero1", MEAN, OWN_GRADIENT, "weights", "only its own samples"),
    ("zero1", MEAN, f"{MEAN} * len(node.workers)", "weights", "sum instead of a mean"),
    ("zero3", f"{FREE}forward", "pass  # ", "memory", "weights of many blocks"),
    (
        "zero3",
        "            own[model",
        "        for block in model.blocks:\n            own[model",
        "memory",
        "gradients of many",
    ),
    (
        "zero3",
        "        return own",
        "        node.kept('copies', own.repeat(4))\n        return own",
        "memory",
        "keeps tensors",
    ),
    ("pipeline", "stages[-1] - node.rank", "0 if is_last else 8", "memory", "as in GPipe"),
    ("pipeline", "stages[-1] - node.rank", "0", "time", "wait for each other"),
    ("pipeline", "await model.take_gradient()", "await model.take_gradient() / 8", "weights", "already scaled"),
    ("split", "inner = await model.add_up(inner)", "pass", "weights", "the backward pass is wrong"),
    (
        "split",
        "model.add_up(await model.forward(",
        "node.all_reduce(await model.forward(",
        "weights",
        "the forward pass",
    ),
    (
        "split",
        "values, targets)\n",
        "await model.add_up(values) / len(model.groups['tensor']), targets)\n",
        "bytes",
        "one sum",
    ),
    ("combined", f"{FREE}forward", "pass  # ", "memory", "weights of many blocks"),
    ("combined", "model.add_up(", "node.all_reduce(", "weights", "Use model_part.add_up"),
]


@pytest.fixture(scope="module")
def judge_of(tmp_path_factory):
    """Makes the judge of an exercise, which keeps the runs that solutions are compared with."""
    return cache(lambda name: Judge(load_exercise(name), tmp_path_factory.mktemp(name)))


def strategy_in(file, name):
    return getattr(run_file(file, "a solution"), load_exercise(name).solution)()


def first_run(judge, strategy):
    """Judge only the first run of an exercise, without real processes."""
    return next(Judge(judge.exercise, judge.folder, processes=False, shared=judge.shared).progress(strategy))


@pytest.mark.parametrize("name", NAMES)
def test_a_right_solution_earns_all_points_also_on_real_processes(name, judge_of):
    file = SOLUTIONS / f"{name}.py"
    checked = judge_of(name).check(strategy_in(file, name))
    assert (checked.points, checked.verdicts["real processes"].status) == (10, "passed"), checked.verdicts
    assert len(file.read_text(encoding="utf-8").splitlines()) <= 40


@pytest.mark.parametrize(("name", "right", "wrong", "criterion", "cause"), MISTAKES)
def test_a_mistake_is_named(name, right, wrong, criterion, cause, judge_of, tmp_path):
    code = (SOLUTIONS / f"{name}.py").read_text(encoding="utf-8")
    assert right in code
    (file := tmp_path / "wrong.py").write_text(code.replace(right, wrong), encoding="utf-8")
    verdict = first_run(judge_of(name), strategy_in(file, name)).verdicts[criterion]
    assert (verdict.status, verdict.points) == ("failed", 0)
    assert re.search(cause, verdict.detail)


@pytest.mark.parametrize("name", NAMES)
def test_a_starting_file_earns_nothing(name, judge_of):
    assert first_run(judge_of(name), strategy_in(ROOT / "examples" / "exercises" / f"{name}.py", name)).points == 0


def test_the_passes_of_a_built_in_method_earn_nothing(judge_of, tmp_path):
    (file := tmp_path / "lazy.py").write_text(
        "from manyhands.strategies import DividedModel, TensorParallel\n"
        "class Split(DividedModel):\n"
        "    axis = 'tensor'\n"
        "    async def gradient(self, node, batch):\n"
        "        return await TensorParallel().gradient(node, batch)\n"
    )
    checked = first_run(judge_of("split"), strategy_in(file, "split"))
    assert (checked.points, checked.verdicts["own code"].status) == (0, "failed")


def test_the_order_of_a_built_in_schedule_earns_nothing(judge_of, tmp_path):
    code = (SOLUTIONS / "pipeline.py").read_text(encoding="utf-8")
    borrowed = "[move.kind for move in OneForwardOneBackward().moves(node.rank, len(stages), 8)].index('B') - 1"
    (file := tmp_path / "lazy.py").write_text(
        "from manyhands.strategies.pipeline_schedules import OneForwardOneBackward\n"
        + code.replace("stages[-1] - node.rank", borrowed)
    )
    checked = first_run(judge_of("pipeline"), strategy_in(file, "pipeline"))
    assert (checked.points, checked.verdicts["own code"].status) == (0, "failed")


def test_every_batch_of_the_pipeline_has_the_8_micro_batches_that_the_task_promises():
    exercise = load_exercise("pipeline")
    for changes in [{}, *exercise.variants.values(), *exercise.hidden]:
        run = {"samples": 512, **exercise.run, **changes}
        assert run["samples"] % run["total_batch"] == 0


def test_thirds_of_criteria_add_up_to_whole_points(judge_of, tmp_path):
    code = (SOLUTIONS / "pipeline.py").read_text(encoding="utf-8")
    fails_with_two = code.replace("        async for", "        assert len(stages) > 2\n        async for")
    (file := tmp_path / "partly.py").write_text(fails_with_two)
    judge = judge_of("pipeline")
    checked = Judge(judge.exercise, judge.folder, processes=False, shared=judge.shared).check(
        strategy_in(file, "pipeline")
    )
    assert checked.points == 6
    assert "bytes (0.67 of 1)" in str(checked)
