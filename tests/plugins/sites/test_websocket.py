"""The built-in transport on loopback: whom it lets in, and the commands."""

import json
import socket
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
from cryptography import x509
from federation import NAMES, everything, finish, in_thread, network, own, specified, states, weights

from manyhands import Sites, Task, lab
from manyhands.cli.main import main
from manyhands.plugins.sites import invitations, websocket
from manyhands.plugins.sites.at_server import hub
from manyhands.plugins.sites.at_site import joining
from manyhands.plugins.sites.invitations import SERVER, Address, Invitation, Keys
from manyhands.plugins.sites.options import SiteOptions
from manyhands.plugins.sites.transport import PART, Connection, LostError, RefusedError
from manyhands.plugins.sites.websocket import WebSockets, connect
from manyhands.utils.errors import RunError, UserError
from ports import free_port
from waiting import PATIENCE, until

MONTH = timedelta(30)


@dataclass
class Door:
    """A server that sends back what it gets."""

    folder: Path
    address: Address = field(default_factory=lambda: {"host": "127.0.0.1", "port": free_port()})
    lines: SimpleQueue[str] = field(default_factory=SimpleQueue)

    @property
    def keys(self) -> Keys:
        return Keys(self.folder / "keys")

    def invite(self, name: str, lasts: timedelta = MONTH) -> Path:
        self.keys.invite(name, self.address, lasts, file := self.folder / f"{name}.invite")
        return file

    def echo(self, name: str, connection: Connection) -> None:
        try:
            while True:
                connection.send(name.encode() + connection.receive())
        except (LostError, RefusedError) as error:
            self.lines.put(f"{type(error).__name__}: {error}")

    @contextmanager
    def open(self) -> Iterator[str]:
        with WebSockets(self.keys, Sites().listen).listen(self.echo, self.lines.put) as place:
            yield place

    def knock(self, invitation: Invitation) -> bytes:
        with closing(connect(invitation, self.address)) as connection:
            return connection.send(b"!") or connection.receive()

    def enter(self, invitation: Invitation) -> Connection:
        connection = connect(invitation, self.address)
        assert connection.send(b"") or connection.receive()
        return connection

    def assert_refuses(self, invitation: Invitation, at_site: str, at_server: str) -> None:
        with self.open():
            with pytest.raises(RefusedError, match=at_site):
                self.knock(invitation)
            assert at_server in self.lines.get(timeout=PATIENCE)
            assert self.knock(Invitation.read(self.invite("other"))) == b"other!"


@pytest.fixture
def door(tmp_path: Path) -> Door:
    return Door(tmp_path)


def test_a_site_is_known_by_its_key_and_the_server_listens_on_loopback(door: Door) -> None:
    invitation = Invitation.read(door.invite("north"))
    with door.open() as place:
        assert door.knock(invitation) == b"north!"
    assert place == f"port {door.address['port']} of 127.0.0.1"
    with pytest.raises(LostError, match="cannot reach port"):
        door.knock(invitation)


def test_an_unknown_key(door: Door, tmp_path: Path) -> None:
    """It was signed by another server, and has the name of an invited site."""
    end = "-----END CERTIFICATE-----\n"
    right, foreign = door.invite("north").read_text(), Door(tmp_path / "other").invite("north")
    foreign.write_text(foreign.read_text().partition(end)[0] + end + right.partition(end)[2])
    door.assert_refuses(Invitation.read(foreign), "its key is unknown", "was refused: its key is unknown here")


def test_a_wrong_certificate_of_the_server(door: Door, tmp_path: Path) -> None:
    door.invite("north")
    foreign = Invitation.read(Door(tmp_path / "other").invite("north"))
    door.assert_refuses(foreign, "is not the one in the invitation", "does not trust this server's certificate")


def test_an_expired_key(door: Door) -> None:
    file = door.invite("north", -timedelta(hours=1))
    with pytest.raises(UserError, match=r"north\.invite has expired on"):
        Invitation.read(file)
    context = invitations._context(ssl.PROTOCOL_TLS_CLIENT, file, invitations._certificates(file, 2)[1])
    with_slow_clock = Invitation("north", door.address, context)
    door.assert_refuses(with_slow_clock, "its invitation has expired", "its invitation has expired")
    assert door.keys.objection("north") == "its invitation has expired"


def test_a_revoked_key(door: Door) -> None:
    invitation = Invitation.read(door.invite("north"))
    door.keys.revoke("north")
    door.assert_refuses(invitation, "its invitation was revoked", "north was refused: its invitation was revoked")


def test_a_replaced_key(door: Door) -> None:
    invitation = Invitation.read(door.invite("north"))
    door.invite("north")
    door.assert_refuses(invitation, "was replaced by a newer one", "north was refused: its invitation was replaced")


def test_a_client_without_a_key(door: Door) -> None:
    invitation = Invitation.read(door.invite("north"))
    context = ssl.create_default_context(cafile=door.keys.path / "server.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    door.assert_refuses(replace(invitation, context=context), "its key is unknown", "it has no invitation")


def test_a_site_cannot_act_as_the_server(door: Door) -> None:
    """Its certificate is signed by the server, and it even has the server's name."""
    impostor, invitation = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), Invitation.read(door.invite("north"))
    impostor.load_cert_chain(door.invite(SERVER))
    with socket.create_server(("127.0.0.1", door.address["port"])) as listener:
        in_thread(lambda: impostor.wrap_socket(listener.accept()[0], server_side=True))
        with pytest.raises(RefusedError, match="is not the one in the invitation"):
            door.knock(invitation)


def test_a_part_above_the_limit_and_reasons(door: Door) -> None:
    invitation = Invitation.read(door.invite("north"))
    with door.open():
        connection, other = (door.enter(invitation) for _ in range(2))
        with pytest.raises(RefusedError, match="exceeds limit"):
            connection.send(bytes(PART + 1)) or connection.receive()
        assert "exceeds limit" in door.lines.get(timeout=PATIENCE)
        other.close("é" * 100, refused=True)
        assert door.lines.get(timeout=PATIENCE) == f"RefusedError: {'é' * 61}"


@pytest.mark.skipif(sys.platform == "win32", reason="under Wine, neither shutdown nor close wakes a blocked send")
def test_a_side_that_stops_reading_is_noticed_during_a_large_message(door, monkeypatch):
    invitation, over = Invitation.read(door.invite("north")), threading.Event()
    arrived = SimpleQueue()

    def sleep(name, connection):
        arrived.put(connection)
        over.wait()

    monkeypatch.setattr(websocket, "SILENCE", PATIENCE)
    monkeypatch.setattr(websocket, "CLOSING", 0)
    with WebSockets(door.keys, Sites().listen).listen(sleep, print):
        near, far = connect(invitation, door.address), arrived.get(timeout=PATIENCE)
        monkeypatch.setattr(websocket, "SILENCE", 0.2)
        sending = in_thread(lambda: [near.send(bytes(PART)) for _ in range(1000)])
        assert isinstance(sending.exception(PATIENCE), LostError)
        in_thread(lambda: list(iter(far.receive, None))).exception(PATIENCE)
        over.set()


def test_certificates_pass_strict_verification(door, monkeypatch):
    usual = invitations._context

    def strict(*arguments):
        context = usual(*arguments)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(invitations, "_context", strict)
    invitation = Invitation.read(door.invite("north"))
    with door.open():
        assert door.knock(invitation) == b"north!"


def test_keys_without_key_usage_keep_working(door, monkeypatch):
    usual = x509.CertificateBuilder.add_extension

    def add(builder, extension, critical):
        return builder if isinstance(extension, x509.KeyUsage) else usual(builder, extension, critical)

    with monkeypatch.context() as earlier:
        earlier.setattr(x509.CertificateBuilder, "add_extension", add)
        old = Invitation.read(door.invite("north"))
    new = Invitation.read(door.invite("south"))
    with door.open():
        assert (door.knock(old), door.knock(new)) == (b"north!", b"south!")


def test_a_port_that_is_taken(door: Door) -> None:
    door.invite("north")
    with door.open(), pytest.raises(UserError, match="cannot listen on port"), door.open():
        pass


@pytest.mark.unix
def test_only_the_owner_can_read_keys(door: Door) -> None:
    file = door.invite("north")
    assert [path.stat().st_mode & 0o777 for path in (file, door.keys.path / "server.pem")] == [0o600, 0o600]
    file.write_bytes(b"\xef\xbb\xbf" + file.read_bytes().replace(b"\n", b"\r\n"))  # it has come by mail
    file.chmod(0o644)
    assert Invitation.read(file).name == "north"
    assert file.stat().st_mode & 0o777 == 0o600
    assert not [path for path in door.keys.path.glob("north*") if b"PRIVATE" in path.read_bytes()]


def test_damaged_invitations(door: Door) -> None:
    file = door.invite("north")
    whole = file.read_bytes()
    lines = whole.splitlines(keepends=True)
    for damaged in (
        b"",
        b"\xff" * 50,
        whole[:-200],
        *(b"".join(lines[:n] + lines[n + 1 :]) for n in range(len(lines))),
    ):
        file.write_bytes(damaged)
        with pytest.raises(UserError, match="damaged"):
            Invitation.read(file)


def test_the_command_invite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["invite", "s10", "s9", "--host", "hub.example.org", "--days", "2"]) == 0
    assert "s9.invite: for port 8473 of hub.example.org, 2 days" in capsys.readouterr().out
    assert main(["invite", "west"]) == main(["invite", "--revoke", "west"]) == 0
    assert Invitation.read(Path("west.invite")).address == {"host": "hub.example.org", "port": 8473}
    capsys.readouterr()
    assert main(["invite", "--json"]) == 0
    assert [site["name"] for site in json.loads(capsys.readouterr().out)["sites"]] == ["s9", "s10"]
    assert specified("fedavg", workers=None, cluster=Sites()).size == 2
    for wrong in (
        "../up",
        "North",
        "nul",
        "--revoke nobody",
        "--revoke",
        "a --host a:80",
        "a --days 0",
        "a --keys s9.invite",
    ):
        assert main(["invite", *wrong.split()]) == 2, wrong
        assert capsys.readouterr().err.count("\n") == 1
    assert Keys(Path("server-keys")).names() == ["s9", "s10"]


def join(door: Door, name: str) -> "Future[Any]":
    return in_thread(joining.join, door.invite(name), task=own(name), options=SiteOptions(device="cpu", wait=PATIENCE))


@pytest.mark.slow
def test_a_run_in_which_a_site_is_revoked(door: Door, tmp_path: Path) -> None:
    north, south, west = (join(door, name) for name in NAMES)
    out, cluster = tmp_path / "real", Sites(keys=str(door.keys.path), timeout=PATIENCE, grace=PATIENCE)

    def revoke(row: dict[str, Any]) -> None:
        if row["completed"] == 1:
            door.keys.revoke("west")
            revoked = time.monotonic()
            until(lambda: time.monotonic() > revoked + hub.REVIEW)

    specification = specified("scaffold", workers=None, cluster=cluster)
    finish(in_thread(lab.train, specification, task=Task(model=network), out=out, observer=revoke), north, south)
    with pytest.raises(RunError, match="west cannot take part: its invitation was revoked"):
        west.result(PATIENCE)
    assert [(site["state"], site["answered"]) for site in states(out).values()] == [("finished", 3)] * 2 + [
        ("refused", 1)
    ]
    assert weights(lab.replay(out, task=everything(), out=tmp_path / "again")) == weights(out)
