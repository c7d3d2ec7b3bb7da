"""The processor of a GPU runs ahead within a pass, and starts anew with the next."""

import pytest

from manyhands.clusters.simulated.hardware.launches import Launches
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.tasks.cost import ForwardWork


@pytest.mark.parametrize("slower", [1.0, 2.0])
def test_calls_add_up_within_a_pass_and_nothing_carries_over(slower: float) -> None:
    """So a resumed run, which begins with a new pass, has the times of an uninterrupted one."""
    profile = DeviceProfile.load("a100")
    assert profile.gpu
    call, launches = round(slower * profile.gpu.efficiency.call_seconds * 1e9), Launches(profile, ForwardWork(), slower)
    for number, now in enumerate((1000, 10**9), 1):
        launches.note_layer("B0", 0.5, now)
        assert launches.collective() == 1000 + number * call
    launches.note_layer("F0", 0.5, 2 * 10**9)
    assert launches.collective() == 2 * 10**9 + call
