"""The measurement of a real network, and the file that ``--network`` reads."""

import json
from pathlib import Path

import pytest

from manyhands.advice.predict.links import MeasuredLink, describe_network, fit_link
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.trainer.options.networks import network_options, parse_network
from manyhands.utils.errors import UserError


@pytest.mark.parametrize(("bits", "latency"), [(1e6, 15e-3), (1e8, 40e-3), (1e9, 50e-6), (1e11, 5e-6)])
def test_the_fit_finds_a_link_in_spite_of_bursts_and_stalls(bits: float, latency: float) -> None:
    rate, spent = bits / 8, []

    def trip(size: int) -> float:
        spent.append(2 * latency + max(0, size * 1514 / 1448 - 1600) / rate)  # a frame passes at once
        return spent[-1] + (1 if len(spent) % 4 == 0 else 0)

    rates, found = fit_link(trip)
    link = MeasuredLink(sender="a", receiver="b", bytes_per_second=tuple(rates), latency_seconds=found)
    assert link.bandwidth == pytest.approx(rate, rel=0.03)
    assert found == pytest.approx(latency)
    assert sum(spent) < 30


def test_the_file_stands_for_the_slowest_link(tmp_path: Path) -> None:
    there = MeasuredLink(sender="a", receiver="b", bytes_per_second=(12.5e6,), latency_seconds=2e-3)
    back = MeasuredLink(sender="b", receiver="a", bytes_per_second=(2.5e6,), latency_seconds=1e-3)
    file = tmp_path / "network.json"
    file.write_text(json.dumps(describe_network([there, back])))
    assert str(parse_network(str(file))) == "20Mbit/s,2ms"
    assert network_options(str(file), simulated=True) == {"bandwidth": "20Mbit/s", "latency": "2ms"}
    with pytest.raises(UserError, match="describes a network, not a device: use --network"):
        DeviceProfile.load(str(file))


@pytest.mark.parametrize("network", [None, [], {}, {"bandwidth": 5, "latency": "1ms"}, {"bandwidth": "1Gbit/s"}])
def test_a_file_without_a_network(network: object, tmp_path: Path) -> None:
    (file := tmp_path / "other.json").write_text(json.dumps({"network": network}))
    with pytest.raises(UserError, match="has no measured network"):
        parse_network(str(file))
