"""When the ranks meet and measure the link, on a clock that only the test advances."""

from functools import partial
from types import SimpleNamespace

from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.distribute.auto.link_follower import LinkFollower

LINK = WorkersLink(1e7, 0, 1.0)


def follow(steps, exchange_seconds=1.0, meeting_seconds=0.01):
    """Follow steps of these seconds until the link seems to have changed. A measurement takes 0.2 s."""
    seen = SimpleNamespace(now=0.0, measurements=0, changed_at=None)

    def gather(own):
        seen.now += meeting_seconds
        return [own, own]

    def measure():
        seen.now += 0.2
        seen.measurements += 1
        return LINK._replace(exchange_seconds=exchange_seconds)

    follower = LinkFollower(
        LINK, 0.1, start_gather=lambda own: partial(gather, own), measure=measure, clock=lambda: seen.now
    )
    for number, seconds in enumerate(steps, 1):
        seen.now += seconds
        if follower.after_step():
            seen.changed_at = number
            break
    return seen


def test_slower_steps_reveal_a_slower_link_within_thirty():
    assert 100 < follow([0.1] * 100 + [0.3] * 100, exchange_seconds=5).changed_at <= 130


def test_a_faster_link_is_found_within_about_a_minute():
    assert follow([0.1] * 1000, exchange_seconds=0.2).changed_at < 650


def test_an_outage_causes_no_measurement_and_a_slower_host_only_one():
    assert follow([0.1] * 30 + [20] + [0.1] * 100).measurements == 0
    slower_host = follow([0.1] * 25 + [0.2] * 200)
    assert (slower_host.measurements, slower_host.changed_at) == (1, None)


def test_following_costs_less_than_two_percent_even_if_meetings_are_slow():
    assert follow([0.1] * 10_000, meeting_seconds=0.4).now < 1020
