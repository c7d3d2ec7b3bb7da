"""When ``manyhands launch`` suggests a strategy to a script that has none."""

import socket
import threading
from contextlib import suppress
from itertools import count

import pytest

from manyhands.scripts.job.settings import HostSettings
from manyhands.scripts.launch import host, slow_link
from manyhands.utils.machine import network
from manyhands.utils.processes import launcher
from waiting import until


@pytest.mark.parametrize(
    ("looks", "expected"),
    [
        ("", False),
        ("...###...", False),
        ("#..#..#..#..#..#..#", False),
        ("............##.###.##............", True),
    ],
)
def test_only_the_time_between_the_first_and_the_last_transfer_counts(looks, expected):
    assert slow_link.is_mostly_busy([look == "#" for look in looks]) == expected


@pytest.fixture
def hints(monkeypatch, tmp_path, capsys):
    """The number of hints from the host at 10.0.0.1, if the link is busy at so many looks."""
    monkeypatch.setenv(launcher.USE_FILE, "")
    monkeypatch.setattr(slow_link, "SHORTEST_PAUSE", 0)

    def hints(busy_looks, members=("10.0.0.1", "10.0.0.2"), uses_manyhands=False):
        numbers, has_looked = count(), threading.Semaphore(0)

        def watch(peers, on_slow):
            def peers_at_first():  # any number of further looks could push the busy ones out of the watch's memory
                has_looked.release()
                return peers() if next(numbers) < busy_looks else set()

            return slow_link.SlowLinkWatch(peers_at_first, on_slow)

        monkeypatch.setattr(host, "SlowLinkWatch", watch)
        monkeypatch.setattr(network, "bytes_under_way", lambda addresses: 10**6)
        settings = HostSettings(
            script="train.py",
            command=["train.py"],
            strategy="",
            hosts=range(2, 3),
            processes=1,
            address="10.0.0.1",
            interface="eth0",
            store=("10.0.0.1", 1),
            has_store=True,
            grace=1,
        )
        job_host = host.JobHost(settings, None, 1, print)
        job_host._members = members
        job_host._watch_link(tmp_path / "use")
        if uses_manyhands:
            launcher.report_use()
        for _ in range(busy_looks):
            has_looked.acquire()
        job_host._link_watch.close()
        return capsys.readouterr().err.count("--strategy auto")

    return hints


def test_the_host_of_rank_0_gives_one_hint_unless_the_script_uses_manyhands(hints):
    assert hints(10) == 1
    assert hints(2) == 0
    assert hints(10, members=("10.0.0.2", "10.0.0.1")) == 0
    assert hints(10, uses_manyhands=True) == 0


def test_a_long_script_gets_the_hint_while_it_runs(monkeypatch):
    monkeypatch.setattr(slow_link, "SHORTEST_PAUSE", 0)
    monkeypatch.setattr(network, "bytes_under_way", lambda addresses: 10**6)
    verdicts = []
    watch = slow_link.SlowLinkWatch(lambda: ["10.0.0.2"], lambda: verdicts.append("slow"))
    assert until(lambda: verdicts)
    watch.close()
    assert verdicts == ["slow"]


@pytest.mark.slow
@pytest.mark.linux
def test_a_receiver_that_does_not_read_is_no_slow_link():
    with socket.create_server(("127.0.0.77", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        sender.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                sender.send(bytes(2**16))
        assert until(lambda: network.bytes_under_way(["127.0.0.77", "a-name"]) == 0)
