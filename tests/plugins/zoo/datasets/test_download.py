"""Downloads from a local server that breaks, crawls or sends something else."""

import errno
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import Mock
from urllib.parse import unquote

import pytest
from requests import exceptions

from manyhands.plugins.zoo.datasets import download
from manyhands.plugins.zoo.datasets.catalogue import RemoteFile
from manyhands.plugins.zoo.datasets.fetch import fetch_files
from manyhands.utils.errors import UserError


class Handler(BaseHTTPRequestHandler):
    """The first part of the address says how it behaves."""

    def do_GET(self):
        kind = self.path.split("/")[1]
        start = int(self.headers.get("Range", "bytes=0-")[6:-1])
        self.server.asked.append((kind, start))
        is_first = self.server.asked.count((kind, start)) == 1
        if kind == "hanging-up" and is_first:
            return
        if kind in ("gone", "down") or (kind == "dying" and start) or (kind.startswith("busy") and is_first):
            self.send_response(404 if kind == "gone" else 503)
            if kind.startswith("busy-"):
                self.send_header("Retry-After", unquote(kind.removeprefix("busy-")))
            self.end_headers()
            return
        if kind in ("rangeless", "login"):
            start = 0
        body = self.server.content[start:]
        self.send_response(206 if start else 200)
        self.send_header("Content-Length", str(len(body)))
        if kind == "login":
            self.send_header("Content-Type", "text/html")
        self.end_headers()
        if kind == "stalling" or (kind == "stalling-once" and is_first):
            self.rfile.read()  # until the client hangs up
            return
        with suppress(OSError):
            self.wfile.write(body[:8192] if kind in ("breaking", "dying") else body)

    def log_message(self, *_):
        pass


@pytest.fixture
def pauses(monkeypatch):
    """The clock moves only in the pauses, which take no time."""
    taken = []
    monkeypatch.setattr("urllib3.util.retry.time", Mock(wraps=time, sleep=taken.append))
    monkeypatch.setattr(download, "monotonic", lambda: sum(taken))
    return taken


@pytest.fixture
def fetch_from(tiny_cifar, tmp_path, monkeypatch, pauses):
    """Fetches from these kinds of servers and checks the files; returns each request's kind and first byte."""

    def fetch(*kinds):
        first, *others = (f"http://127.0.0.1:{server.server_port}/{kind}/" for kind in kinds)
        card = replace(tiny_cifar, faster_archive=RemoteFile(first, tiny_cifar.archive), mirrors=tuple(others))
        fetch_files(card, tmp_path / "new")
        for file in card.files:
            assert (tmp_path / "new" / file.path).read_bytes() == (tmp_path / "data" / file.path).read_bytes()
        return server.asked

    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.content, server.asked = (tmp_path / "tiny.tar.gz").read_bytes(), []
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        yield fetch
        server.shutdown()


def test_a_broken_connection_is_made_again(fetch_from):
    assert [start for _, start in fetch_from("breaking")] == [0, 8192, 16384, 24576]


@pytest.mark.parametrize("kind", ["good", "rangeless"])
def test_the_next_command_continues(fetch_from, tmp_path, kind):
    with pytest.raises(UserError, match=r"HTTP status 503; .* a web page came"):
        fetch_from("dying", "login")
    assert fetch_from(kind)[-1] == (kind, 8192)
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["tiny-cifar"]


@pytest.mark.parametrize("size", [100, 100_000])
def test_a_wrong_beginning_is_dropped(fetch_from, tmp_path, size):
    (tmp_path / "new/.fetch-tiny-cifar").mkdir(parents=True)
    (tmp_path / "new/.fetch-tiny-cifar/tiny.tar.gz").write_bytes(bytes(size))
    assert fetch_from("good")[-1] == ("good", 0)


def test_a_slow_server_is_left(fetch_from, monkeypatch):
    monkeypatch.setattr(download, "monotonic", itertools.chain([0], itertools.repeat(100)).__next__)
    assert fetch_from("slow", "good") == [("slow", 0), ("good", 4096)]


def test_a_slow_server_is_left_although_each_connection_is_short(fetch_from, monkeypatch):
    monkeypatch.setattr(download, "monotonic", itertools.count(step=4).__next__)
    monkeypatch.setattr(download, "_PATIENCE", 1)
    assert fetch_from("breaking", "good") == [("breaking", 0), ("breaking", 8192), ("good", 12288)]


def test_a_slow_server_is_better_than_none(fetch_from, monkeypatch):
    monkeypatch.setattr(download, "monotonic", itertools.count(step=100).__next__)
    assert fetch_from("slow", "gone") == [("slow", 0), ("gone", 4096), ("gone", 4096), ("slow", 4096)]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("busy-7", [7]),
        ("busy-3600", [20]),
        ("busy-1 Jan 2999 0:00 GMT", [20]),
        ("busy-Sun, 06 Nov 1994 08:49:37 GMT", []),
        ("busy-soon", []),
        ("hanging-up", []),
    ],
)
def test_a_busy_server_is_asked_again_when_it_wishes(fetch_from, pauses, kind, expected):
    assert len(fetch_from(kind)) == 2
    assert pauses == expected


@pytest.mark.parametrize(("kind", "expected"), [("down", [2, 4] * 2), ("gone", [])])
def test_the_pauses_grow_and_end(fetch_from, pauses, kind, expected):
    with pytest.raises(UserError, match=r"\(127.0.0.1: HTTP status \d+\)"):
        fetch_from(kind)
    assert pauses == expected


def test_a_server_that_has_failed_comes_before_a_slow_one(fetch_from, monkeypatch):
    monkeypatch.setattr(download._Pace, "check", Mock(side_effect=download._TooSlow(1e4)))
    asked = fetch_from("slow", "hanging-up")
    assert asked == [("slow", 0), ("hanging-up", 4096), ("hanging-up", 4096)]


@pytest.mark.slow
def test_ranks_share_one_download(fetch_from):
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(fetch_from, ["good"] * 4))[-1] == [("good", 0)]


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (exceptions.SSLError("certificate verify failed: certificate has expired"), "certificate has expired"),
        (exceptions.SSLError("certificate verify failed: self-signed certificate"), "certificate cannot be verified"),
        (exceptions.ProxyError("Tunnel connection failed: 407"), "proxy"),
        (OSError("Could not find a suitable TLS CA certificate bundle"), "certificate file"),
    ],
)
def test_an_error_names_its_cause_and_the_address(fetch_from, monkeypatch, error, cause):
    monkeypatch.setattr("requests.Session.get", Mock(side_effect=error))
    with pytest.raises(UserError, match=rf"{cause}.* save http://\S+/good/tiny.tar.gz in"):
        fetch_from("good")


@pytest.mark.slow
def test_a_server_that_stalls_once_is_asked_again(fetch_from, monkeypatch):
    monkeypatch.setattr(download, "TIMEOUT", (None, 1))
    assert len(fetch_from("stalling-once")) > 1


@pytest.mark.slow
def test_a_server_that_stalls_within_a_file_is_not_a_missing_network(fetch_from, monkeypatch):
    monkeypatch.setattr(download, "TIMEOUT", (None, 2))
    with pytest.raises(UserError, match=r"the server stopped sending.*: wait a while"):
        fetch_from("stalling")


def test_a_full_disk(fetch_from, monkeypatch):
    monkeypatch.setattr("pathlib.Path.touch", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(UserError, match="the disk is full"):
        fetch_from("good")
