"""One channel for all hosts: the time of an exchange is that of the sum of its messages."""

from dataclasses import replace

import pytest

from manyhands import Processes, Simulated, UserError, lab
from manyhands.clusters.simulated.conditions import conditions_of
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.clusters.simulated.hardware.network import Network, round_ns
from manyhands.report.numbers import network_of
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.networks import network_options
from manyhands.trainer.options.specification import Specification

WORKERS = 4


def outline(strategy: str, cluster: Simulated):
    run = Specification(task="mnist-mini/logistic", workers=WORKERS, epochs=1, samples=512, batch_size=16)
    return lab.outline(replace(run, strategy=parse_strategy(strategy), cluster=cluster))


@pytest.mark.parametrize("collectives", ["rounds", "messages"])
@pytest.mark.parametrize("strategy", ["all-reduce", "all-reduce:compression=eden:2", "gossip", "parameter-server"])
def test_a_slow_channel_takes_as_long_as_the_bytes_of_all_nodes(strategy, collectives):
    result = dry_run(outline(strategy, Simulated(network="80kbit/s,shared", collectives=collectives)))
    sent = sum(ledger.bytes_sent for ledger in result.ledgers.values())
    assert result.rows[-1].seconds == pytest.approx(sent / 10_000, rel=0.06)


def test_a_slow_host_slows_only_its_own_flows():
    network = Network.channel(4, 1000, latency=5, overrides={3: 100})
    assert round_ns(network, [(0, 1, 1000), (1, 2, 1000)]) == 2 * 10**9 + 5
    assert round_ns(network, [(0, 1, 900), (2, 3, 100)]) == 10**9 + 5


def test_machines_share_the_channel_but_their_devices_do_not():
    network = Network.star(6, 1e6).in_racks([0, 0, 1, 1, 2, 2], 1000, is_shared=True)
    assert round_ns(network, [(0, 2, 1000), (3, 4, 1000), (5, 1, 1000)]) == 3 * 10**9
    assert round_ns(network, [(0, 1, 1000), (2, 3, 1000)]) == 10**6


@pytest.mark.slow
def test_auto_counts_with_the_share_of_a_host():
    own, shared = (conditions_of(outline("all-reduce", Simulated(network=text))) for text in ("1G", "1G,shared"))
    assert shared.bandwidth == pytest.approx(own.bandwidth / WORKERS)


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("50Mbit/s,shared", {"network": "50Mbit/s,shared"}),
        ("50Mbit/s,2ms,shared", {"network": "50Mbit/s,shared", "delay": "2ms"}),
        ("50Mbit/s,shared,2ms", {"network": "50Mbit/s,shared", "delay": "2ms"}),
        ("4g,shared", {"network": "10Mbit/s,shared", "delay": "30ms"}),
    ],
)
def test_both_kinds_of_cluster_take_the_same_words(text, options):
    assert network_options(text, simulated=False) == options
    real, simulated = Processes(hosts=2, network=text), Simulated(network=text)
    assert real.network == simulated.bandwidth == options["network"]
    assert simulated.latency == options.get("delay", Simulated.latency)
    assert replace(real) == real
    assert "(shared)" in network_of({"bandwidth": simulated.bandwidth})


@pytest.mark.parametrize("text", ["shared", ",shared", "1Gbit/s,shared,shared", "1Gbit/s,sharedd", "1Gbit,shared/s"])
def test_other_words_are_refused(text):
    with pytest.raises(UserError, match="Add ,shared if all hosts share one channel"):
        Simulated(network=text)


def test_a_channel_has_no_racks():
    with pytest.raises(UserError, match=r"remove --cluster\.racks"):
        Simulated(network="1G,shared", racks=2)
