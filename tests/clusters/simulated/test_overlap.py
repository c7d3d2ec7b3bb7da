"""Messages that arrive while a node computes its gradient."""

import json
from pathlib import Path
from typing import Any

import pytest

from manyhands import lab
from manyhands.clusters.simulated.dry_run import DryRun
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification

pytestmark = pytest.mark.slow

LENET = 4 * 61_706
"""bytes"""


@pytest.fixture(params=[False, True], ids=["eager", "rendezvous"])
def profile(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The nominal device, with a backend that sends at once, or when the receiver asks."""
    content: dict[str, Any] = DeviceProfile.load("nominal").to_json()
    content["backend"]["rendezvous"] = request.param
    file = tmp_path / "profile.json"
    file.write_text(json.dumps(content))
    return str(file)


def gossip(order: str, profile: str, bandwidth: str = "1Gbit/s") -> DryRun:
    strategy, cluster = parse_strategy(f"gossip:order={order}"), Simulated(profile=profile, bandwidth=bandwidth)
    return lab.dry_run(
        Specification(task="mnist-mini/lenet5", strategy=strategy, cluster=cluster, workers=8, samples=2560, epochs=1)
    )


def test_gossip_communicates_while_it_computes(profile: str) -> None:
    """Ten steps: a step takes the longer of the two, not their sum, and what was hidden is booked as hidden."""
    hidden, exposed = (gossip(order, profile) for order in ("adapt-with-combine", "adapt-then-combine"))
    transfer = 2 * LENET / 125e6  # from two neighbours over one link
    assert hidden.seconds / 10 == pytest.approx(transfer, rel=0.1)
    assert exposed.seconds / 10 > 1.7 * transfer
    for ledger in hidden.ledgers.values():
        assert ledger.hidden / 1e10 == pytest.approx(0.8 * transfer, rel=0.05), "as long as the gradient"
        assert ledger.hidden + ledger.exposed == pytest.approx(1e10 * transfer, rel=0.03)
        assert ledger.wall / 1e9 == pytest.approx(hidden.seconds)
    assert all(ledger.hidden == 0 for ledger in exposed.ledgers.values())


def test_all_of_it_is_hidden_on_a_fast_network(profile: str) -> None:
    for ledger in gossip("adapt-with-combine", profile, "10Gbit/s").ledgers.values():
        assert ledger.exposed == ledger.waiting == 0 < ledger.hidden
