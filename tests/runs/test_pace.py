"""The numbers of the status line, against a calculation by hand."""

import pytest

from manyhands.runs.pace import RunPace, read_pace


def pace_of(seconds, shares, together, **changes):
    hosts = [{"name": f"host {n}", "ranks": 1, "seconds": seconds[n], "share": shares[n]} for n in range(len(seconds))]
    return RunPace({"unit": "host", "hosts": hosts, "seconds": together, "batch": 60, "hides_waits": False} | changes)


def test_one_host_would_run_its_optimizer_only_once():
    hosts = [{"name": "host", "ranks": 1, "seconds": 0.2, "update": 0.16, "share": 0.5}] * 2
    assert pace_of([], [], 0.2, hosts=hosts).speedup == pytest.approx((0.16 + 2 * 0.04) / 0.2)


def test_a_slow_host_makes_the_pair_slower_than_the_fast_one():
    pace = pace_of([0.3, 0.1], [0.5, 0.5], 0.3, efficiency=0.75)
    assert pace.status() == (
        "the hosts take 300 ms, 100 ms per step; waiting 67 %; 200 samples/s, 0.67 times the throughput of the fastest "
        "host alone; at equal loss, expect a speedup of at most 0.5, but only if you use "
        "the same total batch and steps as on one host"
    )
    assert pace.imbalance().startswith("host 0 takes 3.0 times as long per step as host 1")
    assert "weight=0.25, weight=0.75" in pace.imbalance()


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        ([0.1, 0.11, 0.1, 0.12], ""),
        ([0.1, 0.1, 0.25, 0.1], "host 2 slows the others: it takes 2.5 times as long per step"),
        ([0.2, 0.1, 0.2, 0.3], "host 3 and 2 more slow the others: they take up to 3.0 times as long per step"),
    ],
)
def test_slow_hosts_are_named(seconds, words):
    assert pace_of(seconds, [0.25] * 4, 0.3).slow_hosts() == words


def test_the_line_fits_into_100_columns():
    pace = pace_of([0.3, 0.1], [0.5, 0.5], 0.3)
    assert pace.line(200) == "step 200: 0.67 times the fastest host's throughput; waiting 67 %; 200 samples/s"
    assert len("manyhands: " + pace_of([0.3, 0.1], [0.5, 0.5], 0.3, batch=10**7, unit="worker").line(10**8)) <= 100


def test_the_shares_balance_the_hosts():
    pace = pace_of([0.15, 0.15], [0.25, 0.75], 0.15)
    assert (pace.speedup, pace.waiting, *pace.balanced_shares) == pytest.approx((4 / 3, 0, 0.25, 0.75))
    assert not pace.imbalance()


def test_hidden_waits_give_only_bounds():
    status = pace_of([0.3, 0.3], [0.5, 0.5], 0.3, batch=0, hides_waits=True, efficiency=0.8).status()
    assert "waiting at least 0 %; at most 2.00 times" in status
    assert "a speedup of at most 1.6" in status


def test_without_a_known_efficiency_no_speedup_is_promised():
    pace = pace_of([0.3, 0.3], [0.5, 0.5], 0.3)
    assert pace.worth is None
    assert pace.sentences()[1].startswith("At equal loss, the speedup may be much smaller, even if you use the")


def test_a_folder_need_not_have_a_pace(tmp_path):
    assert read_pace(tmp_path) is None
    (tmp_path / "step.json").write_text('{"pace": 1}')
    assert read_pace(tmp_path) is None
