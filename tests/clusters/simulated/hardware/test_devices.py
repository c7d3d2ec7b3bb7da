from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.clusters.simulated.hardware.devices import SPELL_NS, Devices
from manyhands.clusters.simulated.hardware.profile import DeviceProfile

NOMINAL = DeviceProfile.load("nominal")
ranks = st.integers(0, 2)


def test_without_jitter_only_slow_nodes_differ() -> None:
    devices = Devices(NOMINAL, 4, seed=0, slow={3: 4.0, 1: 0.5})
    assert [devices.duration_ns(rank, 1_000, 0) for rank in range(4)] == [1_000, 500, 1_000, 4_000]


def test_jitter_is_log_normal_with_mean_one() -> None:
    sigma, draws = 0.3, 20_000
    devices = Devices(NOMINAL, 1, seed=1, jitter=sigma)
    factors = np.array([devices.jitter(0, draw) for draw in range(draws)])
    error = np.sqrt(np.expm1(sigma**2) / draws)  # standard error of the mean
    assert factors.mean() == pytest.approx(1, abs=4 * error)
    assert np.log(factors).std() == pytest.approx(sigma, rel=0.03)
    assert np.unique(factors).size == draws


def test_durations_are_nominal_times_slowness_times_jitter() -> None:
    devices = Devices(NOMINAL, 2, seed=5, slow={1: 3.0}, jitter=0.2)
    expected = [round(10**6 * 3.0 * devices.jitter(1, draw)) for draw in range(5)]
    assert [devices.duration_ns(1, 10**6, 0) for _ in range(5)] == expected


def test_a_nodes_jitter_does_not_depend_on_other_nodes_draws() -> None:
    alone, among = (Devices(NOMINAL, nodes, seed=2, jitter=0.1) for nodes in (2, 9))
    expected = [alone.duration_ns(1, 10**6, 0) for _ in range(4)]
    for rank in (0, 8, 5):
        among.duration_ns(rank, 10**6, 0)
    assert [among.duration_ns(1, 10**6, 0) for _ in range(4)] == expected
    assert alone.jitter(0, 0) != alone.jitter(1, 0)


def test_another_seed_gives_other_jitter() -> None:
    first, second = (Devices(NOMINAL, 1, seed=seed, jitter=0.1) for seed in (0, 1))
    assert first.jitter(0, 0) != second.jitter(0, 0)


@pytest.mark.slow
@settings(derandomize=True, deadline=None, max_examples=50)
@given(before=st.lists(ranks, max_size=30), after=st.lists(ranks, max_size=30), ahead=st.integers(0, 600))
def test_resumed_from_its_draws_it_goes_on_as_if_uninterrupted(before: list[int], after: list[int], ahead: int) -> None:
    devices = Devices(NOMINAL, 3, seed=7, jitter=0.4)
    devices.restore((ahead, 0, 1))  # so that blocks of draws begin and end on the way
    for rank in before:
        devices.duration_ns(rank, 10**9, 0)
    resumed = Devices(NOMINAL, 3, seed=7, jitter=0.4)
    resumed.restore(devices.draws)
    expected = [devices.duration_ns(rank, 10**9, 0) for rank in after]
    assert [resumed.duration_ns(rank, 10**9, 0) for rank in after] == expected
    assert resumed.draws == devices.draws


def test_with_a_share_of_a_core_a_slow_node_has_a_smaller_one() -> None:
    devices = Devices(NOMINAL, 2, seed=0, slow={1: 2.0}, cpus=0.4)
    second = 10**9
    assert devices.duration_ns(0, second, 0) == pytest.approx(second / 0.4, rel=0.01)
    assert devices.duration_ns(1, second, 0) == pytest.approx(second / 0.2, rel=0.01)


def test_what_is_used_of_the_quotas_is_restored_too() -> None:
    devices, resumed = (Devices(NOMINAL, 1, seed=0, cpus=0.3) for _ in range(2))
    now = devices.duration_ns(0, 7_000_000, 0)
    resumed.restore(devices.draws, devices.quotas)
    assert resumed.duration_ns(0, 10**7, now) == devices.duration_ns(0, 10**7, now)


def test_a_core_keeps_a_speed_of_its_own_for_a_spell() -> None:
    profile = replace(NOMINAL, speed_spread=0.2, hardware={"cores": 2})
    devices = Devices(profile, 4, seed=1)
    times = [[devices.duration_ns(rank, 1000, spell * SPELL_NS + 7) for spell in range(200)] for rank in range(4)]
    assert times[0][:20] == [devices.duration_ns(0, 1000, spell * SPELL_NS + 99) for spell in range(20)]
    logs = np.log(np.array(times) / 1000)
    assert logs.std() == pytest.approx(0.2, abs=0.02)
    assert np.exp(logs).mean() == pytest.approx(1, abs=0.02)
    assert abs(np.corrcoef(logs)[0, 1:]).max() < 0.3
    shared = Devices(profile, 4, seed=1, cpus=1.0)  # emulated hosts, two on each core
    assert shared.speed(0, 0) == shared.speed(2, 0) != shared.speed(1, 0) == shared.speed(3, 0)
