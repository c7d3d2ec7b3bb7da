"""The three times of which overlap is made."""

import time

import pytest
import torch
from toys import toy

from manyhands import lab
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.studies.bench.step_time import Overlap, _as_in_a_run, time_alone, time_overlap
from manyhands.studies.bench.timed_steps import TimedSteps
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime


def test_exposed_and_overlap_are_the_formulas() -> None:
    overlap = Overlap(step=[10.0, 12.0, 11.0], computing=[8.0, 9.0, 9.0], communication=[4.0, 4.0, 5.0])
    assert overlap.exposed.value == 2
    assert overlap.overlap.value == 0.5  # of 0.5, 0.25 and 0.6


@pytest.mark.parametrize(("step", "expected"), [(8.0, 1.0), (12.0, 0.0), (13.0, -0.25)])
def test_all_hidden_none_hidden_and_worse(step: float, expected: float) -> None:
    assert Overlap([step], [8.0], [4.0]).overlap.value == expected


def test_all_wait_for_the_slowest() -> None:
    answers = [{"step": [1.0, 5.0], "computing": [1.0, 2.0], "communication": [3.0, 1.0]}] * 2
    answers[1] = {"step": [2.0, 4.0], "computing": [1.5, 1.0], "communication": [1.0, 2.0]}
    assert Overlap.of(answers) == Overlap([2.0, 5.0], [1.5, 2.0], [3.0, 2.0])


def _experiment(workers: int) -> Experiment:
    cluster = Processes(threads=1)
    return lab.prepare(Specification(cluster=cluster, workers=workers, batch_size=16), toy())


@pytest.mark.slow
def test_times_of_two_processes_for_real() -> None:
    with ProcessPool(2, Processes(threads=1)) as pool:
        answers = pool.call(time_overlap, _experiment(2), 2)
        assert all(len(each[kind]) == 2 for each in answers for kind in ("step", "computing", "communication"))
        assert all(seconds > 0 for each in answers for times in each.values() for seconds in times)
        alone = pool.call(time_alone, _experiment(2), 2)
        assert [len(times) for times in alone] == [2, 2]


@pytest.mark.slow
def test_steps_are_timed_with_the_kernels_of_the_run():
    def kernels(place, experiment):
        with _as_in_a_run(place, experiment) as runtime:
            return runtime.hardware.kernels.name

    run = Specification(task="mnist-mini/cnn", cluster=Processes(threads=1), workers=1, kernels="channels-last")
    with ProcessPool(1, run.cluster) as pool:
        assert pool.call(kernels, lab.prepare(run)) == ["channels-last"]


@pytest.mark.slow
def test_steps_train_a_little_and_return() -> None:
    steps = TimedSteps.alone(Runtime(_experiment(1)))
    before = steps.learner.initial_weights.clone()
    assert len(steps.time(time.perf_counter, 0.0, least=3)) == 3
    moved = (steps.node.weights - before).norm()
    assert 0 < moved < 0.1
    assert torch.equal(steps.learner.initial_weights, before)
