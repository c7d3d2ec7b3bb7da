"""Proxies of the test's own, on loopback. They lead to the test's server, whatever host a site asks for."""

import base64
import os
import socket
import sys
from contextlib import closing, contextmanager, suppress
from datetime import timedelta

import cryptography  # noqa: F401  without the extra sites, this skips the module
import pytest
from federation import in_thread

from manyhands.plugins.sites.invitations import Invitation, Keys
from manyhands.plugins.sites.proxies import proxy_for
from manyhands.plugins.sites.transport import LostError, RefusedError
from manyhands.plugins.sites.websocket import WebSockets, connect
from manyhands.utils.errors import UserError
from ports import free_port

HOST, LOOPBACK = "hub.invalid", "127.0.0.1"


@pytest.fixture(autouse=True)
def no_other_proxies(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture
def invitation(tmp_path):
    keys, file = Keys(tmp_path / "keys"), tmp_path / "north.invite"
    keys.invite("north", {"host": HOST, "port": free_port()}, timedelta(1), file)
    with WebSockets(keys, LOOPBACK).listen(lambda name, connection: connection.send(connection.receive()), print):
        yield Invitation.read(file)


def http(site):
    is_known = base64.b64encode(b"me:SECRET") in site.recv(4096)
    site.sendall(b"HTTP/1.1 200 OK\r\n\r\n" if is_known else b"HTTP/1.1 407 No\r\nContent-Length: 0\r\n\r\n")
    return is_known


def socks(site):
    """RFC 1928 and 1929: the method, the password, and the destination."""
    for expected, reply in ((b"\5", b"\5\2"), (b"SECRET", b"\1\0"), (HOST.encode(), b"\5\0\0\1" + bytes(6))):
        assert expected in site.recv(4096)
        site.sendall(reply)
    return True


def refusing(*replies):
    def admits(site):
        for reply in replies:
            site.recv(4096)
            site.sendall(reply)

    return admits


def copy(source, target):
    with suppress(OSError):
        while data := source.recv(4096):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


@contextmanager
def proxy(admits, invitation):
    def serve():
        with listener.accept()[0] as site:
            if admits(site):
                with socket.create_connection((LOOPBACK, invitation.address["port"])) as server:
                    in_thread(copy, site, server)
                    copy(server, site)

    with socket.create_server((LOOPBACK, 0)) as listener:
        in_thread(serve)
        yield f"{LOOPBACK}:{listener.getsockname()[1]}"


@pytest.mark.parametrize(
    ("variable", "scheme", "kind"),
    [("https_proxy", "http://", http), ("https_proxy", "", http), ("ALL_PROXY", "socks5h://", socks)],
)
def test_a_site_connects_through_a_proxy(variable, scheme, kind, invitation, monkeypatch):
    with proxy(kind, invitation) as place:
        monkeypatch.setenv(variable, f"{scheme}me:SECRET@{place}")
        with closing(connect(invitation, invitation.address)) as connection:
            connection.send(b"hello")
            assert connection.receive() == b"hello"


@pytest.mark.parametrize(
    ("url", "kind", "error"),
    [
        ("http://me:SECRET2@{}", lambda site: False, LostError),
        ("socks5h://me:SECRET@{}", lambda site: False, LostError),
        ("http://you:SECRET@{}", http, RefusedError),
        ("socks5h://you:SECRET@{}", refusing(b"\5\2", b"\1\1"), RefusedError),
        ("socks5h://{}", refusing(b"\5\xff"), RefusedError),
        ("https://me:SECRET@{}", http, UserError),
        ("ftp://me:SECRET@{}", http, UserError),
        ("http://me:SECRET/2@{}", http, UserError),
        ("http://SECRET@{}", http, UserError),
        ("me:SECRET", http, UserError),
    ],
)
def test_no_error_has_the_password(url, kind, error, invitation, monkeypatch):
    with proxy(kind, invitation) as place:
        monkeypatch.setenv("https_proxy", url.format(place))
        with pytest.raises(error, match="the proxy in https_proxy") as failure:
            connect(invitation, invitation.address)
    assert "secret" not in str(failure.value).lower()


def test_socks_without_its_library_and_hosts_without_a_proxy(monkeypatch):
    monkeypatch.setenv("https_proxy", f"socks5://{LOOPBACK}:1080")
    monkeypatch.setitem(sys.modules, "python_socks", None)
    with pytest.raises(UserError, match="pip install python-socks"):
        proxy_for(HOST, 8473)
    monkeypatch.setenv("no_proxy", HOST)
    assert proxy_for(HOST, 8473) is None


def test_the_usual_port_of_socks_and_networks_without_a_proxy(monkeypatch):
    monkeypatch.setenv("all_proxy", f"socks5h://{LOOPBACK}/")
    monkeypatch.setenv("no_proxy", "localhost, 127.1.0.0/16")
    assert proxy_for("127.1.2.3", 8473) is None
    assert proxy_for("127.2.2.3", 8473).url == f"socks5h://{LOOPBACK}:1080"
