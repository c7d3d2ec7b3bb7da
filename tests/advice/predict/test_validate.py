"""Which cases a validation consists of."""

from dataclasses import replace
from pathlib import Path

import pytest

from manyhands.advice.predict.calibrate import quick_task, write_profile
from manyhands.advice.predict.validate import Design, ProfiledTask
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.trainer.options.cluster import Processes

pytestmark = pytest.mark.slow

NETWORK = {"bandwidth": "1Gbit/s", "latency": "20us"}


def test_every_factor_is_crossed_and_slow_cells_take_fewer_steps(tmp_path: Path) -> None:
    path = tmp_path / "profile.json"
    write_profile(replace(DeviceProfile.load("nominal"), network=NETWORK), path)
    design = Design(
        tasks=[ProfiledTask(task=quick_task("mnist-mini/lenet5"), profile=path, batch_size=16)],
        strategies=["all-reduce", "parameter-server"],
        workers=[2, 3],
        networks=["2Mbit/s", "100Mbit/s", "1Gbit/s"],
        stragglers=["0:2"],
        options=Processes(hosts=1, cpus=0.3, threads=1),
    )
    cases = [case for case, _ in design.cases()]
    assert len(cases) == 2 * 2 * (3 + 1) + 1
    assert len(set(map(str, cases))) == len(cases)
    assert {case.network for case in cases if case.slow} == {"100Mbit/s"}
    steps = {(case.network, case.slow): case.steps for case in cases if case.strategy == "parameter-server"}
    assert steps["2Mbit/s", ""] < steps["1Gbit/s", ""]
    assert cases[-1].strategy == "single"
    assert cases[-1].nodes == 1


def test_cases_have_no_more_steps_than_the_samples_allow(tmp_path: Path) -> None:
    """Otherwise they would be refused after the calibration."""
    path = tmp_path / "profile.json"
    write_profile(replace(DeviceProfile.load("nominal"), network=NETWORK), path)
    design = Design(
        tasks=[ProfiledTask(task=quick_task("mnist-mini/logistic", samples=100), profile=path, batch_size=10)],
        strategies=["all-reduce"],
        workers=[2],
        networks=["1Gbit/s"],
        stragglers=[],
        options=Processes(hosts=1, cpus=0.3, threads=1),
    )
    assert [case.steps for case, _ in design.cases()] == [4, 10]
