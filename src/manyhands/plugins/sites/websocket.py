"""The built-in transport: WebSockets over TLS 1.3, with a certificate on both sides."""

import logging
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from typing import Any

from websockets.exceptions import ConnectionClosed, WebSocketException
from websockets.frames import CloseCode
from websockets.sync import client, connection, server

from manyhands.plugins.sites.invitations import SERVER, Address, Invitation, Keys
from manyhands.plugins.sites.proxies import proxy_for, wants_password
from manyhands.plugins.sites.transport import PART, Connection, LostError, RefusedError
from manyhands.utils.errors import UserError
from manyhands.utils.machine import network

CLOSING = 5.0
"""seconds after which a connection is cut, if the other side does not confirm its end"""
PING = 20.0
"""seconds between two pings"""
SILENCE = 80.0
"""seconds after which a connection is cut, if no ping was answered and no part has got through"""
LONGEST_REASON = 123
"""bytes, by RFC 6455"""
_SILENT = logging.Logger("websockets", logging.CRITICAL + 1)
_OPTIONS: dict[str, Any] = {
    "compression": None,
    "max_size": PART,
    "max_queue": 4,
    "open_timeout": 60,
    "ping_interval": None,  # their time limit would not start while a part is stuck: see `WebSocket._watch`
    "close_timeout": CLOSING,
    "logger": _SILENT,
}
_FINAL = (CloseCode.POLICY_VIOLATION, CloseCode.MESSAGE_TOO_BIG)
_TLS_FAILURES = {
    "certificate has expired": "its invitation has expired",
    "certificate verify failed": "its key is unknown here",
    "did not return a certificate": "it has no invitation",
    "alert": "it does not trust this server's certificate",
}
"""what OpenSSL says, and what it means"""


class WebSocket:
    """A `Connection`."""

    def __init__(self, opened: connection.Connection) -> None:
        self._opened = opened
        self._sign_of_life, self._ended = threading.Event(), threading.Event()
        for work in (self._ping, self._watch):
            threading.Thread(target=work, daemon=True).start()

    def send(self, part: bytes | memoryview) -> None:
        with _ending():
            self._opened.send(part)
        self._sign_of_life.set()  # on a slow link, a ping waits behind the parts of a model

    def receive(self) -> bytes:
        with _ending():
            part = self._opened.recv(decode=False)
        self._sign_of_life.set()
        return part

    def _ping(self) -> None:
        with suppress(ConnectionClosed):
            while not self._ended.wait(PING):
                self._opened.ping(ack_on_close=True).wait()
                self._sign_of_life.set()

    def _watch(self) -> None:
        """Cut a silent connection. This thread never writes, so a side that has stopped reading cannot block it."""
        while not self._ended.is_set():
            if not self._sign_of_life.wait(SILENCE):
                self._cut()
                return
            self._sign_of_life.clear()

    def close(self, why: str = "", *, refused: bool = False) -> None:
        cut = threading.Timer(CLOSING, self._cut)  # another thread may be stuck in sending, and block this one
        cut.daemon = True
        cut.start()
        reason = why.encode(errors="replace")[:LONGEST_REASON].decode(errors="ignore")
        self._opened.close(CloseCode.POLICY_VIOLATION if refused else CloseCode.GOING_AWAY, reason)
        cut.cancel()
        self._ended.set()
        self._sign_of_life.set()

    def _cut(self) -> None:
        with suppress(OSError):
            socket.socket.shutdown(self._opened.socket, socket.SHUT_RDWR)


@contextmanager
def _ending() -> Iterator[None]:
    try:
        yield
    except ConnectionClosed as closed:
        frame = closed.sent if closed.rcvd is None or closed.rcvd_then_sent is False else closed.rcvd
        if frame and frame.code in _FINAL:
            raise RefusedError(frame.reason) from None
        raise LostError((frame and frame.reason) or "the connection has ended") from None


class WebSockets:
    """A `Transport` that listens at an IP address of this machine, on the port of the invitations or another."""

    def __init__(self, keys: Keys, host: str, port: int = 0) -> None:
        self._keys, self._host, self._port = keys, host, port
        self._shown: dict[str, bytes] = {}
        """the certificate with which each site was let in"""

    def names(self) -> Sequence[str]:
        if not (names := self._keys.names()):
            raise UserError(f"{self._keys.path} has no invited site: run manyhands invite first, or set --cluster.keys")
        return names

    def objection(self, name: str) -> str:
        if objection := self._keys.objection(name, self._shown.get(name)):
            self._shown.pop(name, None)  # it may come back with a new invitation
        return objection

    @contextmanager
    def listen(self, attend: Callable[[str, Connection], None], refuse: Callable[[str], None]) -> Iterator[str]:
        def handle(opened: server.ServerConnection) -> None:
            assert isinstance(opened.socket, ssl.SSLSocket)
            subject: Any = (opened.socket.getpeercert() or {})["subject"]
            name, shown = subject[0][0][1], opened.socket.getpeercert(binary_form=True) or b""
            if objection := self._keys.objection(name, shown):
                refuse(f"{name} was refused: {objection}")
                WebSocket(opened).close(objection, refused=True)
            else:
                self._shown[name] = shown
                attend(name, WebSocket(opened))

        context, address = self._keys.context(), self._keys.address()
        context.sslsocket_class = _reporting(refuse)
        if not (port := self._port or (address and address["port"])):
            raise UserError(f"{self._keys.path} does not say on which port to listen: add --cluster.port")
        try:
            listener = network.listen(port, self._host)
        except OSError as error:
            raise UserError(
                f"cannot listen on port {port} of {self._host} ({error.strerror}): end the other server, or change "
                "--cluster.listen or --cluster.port"
            ) from None
        place = f"port {port} of {self._host}"
        if _is_loopback(self._host) and address and not _is_loopback(address["host"]):
            place += " (other machines cannot reach it: for them, add --cluster.listen 0.0.0.0)"
        with server.serve(handle, sock=listener, ssl=context, server_header=None, **_OPTIONS) as serving:
            threading.Thread(target=serving.serve_forever, daemon=True).start()
            yield place


def _reporting(refuse: Callable[[str], None]) -> type[ssl.SSLSocket]:
    """Sockets of a server that say why a handshake has failed; websockets would only close them."""

    class Reporting(ssl.SSLSocket):
        def do_handshake(self, block: bool = False) -> None:
            host = self.getpeername()[0]
            try:
                super().do_handshake(block)
            except ssl.SSLEOFError:
                raise  # it has only looked whether the port is open
            except ssl.SSLError as error:
                why = next((why for text, why in _TLS_FAILURES.items() if text in str(error)), "it is no site")
                refuse(f"a connection from {host} was refused: {why}")
                with suppress(OSError):  # closing with unread data could destroy the alert that tells the other side
                    self.settimeout(CLOSING)
                    self.shutdown(socket.SHUT_WR)
                    for _ in range(16):
                        self.recv(2**14)
                raise

    return Reporting


def connect(invitation: Invitation, address: Address) -> Connection:
    """Connect a site to its server. The usual variables of the environment can name a proxy."""
    host, alerts = address["host"], list[str]()

    class Noting(ssl.SSLSocket):
        """With TLS 1.3, a site learns that its key was refused when it first reads, in a thread of websockets."""

        def read(self, len: int = 1024, buffer: Any = None) -> bytes:
            try:
                return super().read(len, buffer)
            except ssl.SSLError as error:
                alerts.append(str(error))
                raise

    invitation.context.sslsocket_class = Noting
    uri = f"wss://{f'[{host}]' if ':' in host else host}:{address['port']}"
    proxy = None if _is_loopback(host) else proxy_for(host, address["port"])
    try:
        opened = client.connect(
            uri,
            ssl=invitation.context,
            server_hostname=SERVER,
            proxy=proxy.url if proxy else None,
            user_agent_header=None,
            **_OPTIONS,
        ).__enter__()  # `WebSocket.close` leaves this context
    except ssl.SSLCertVerificationError:
        hint = f": {proxy} must pass TLS through unchanged" if proxy else ""
        raise RefusedError(f"the certificate of {host} is not the one in the invitation{hint}") from None
    except (OSError, EOFError, WebSocketException) as error:
        if alert := next((text for text in [*alerts, str(error)] if " alert " in text), ""):
            raise RefusedError("its invitation has expired" if "expired" in alert else "its key is unknown") from None
        if wants_password(error):
            raise RefusedError(f"{proxy} wants another password: write USER:PASSWORD@ before its host") from None
        why, way = getattr(error, "strerror", None) or str(error), f" through {proxy}" if proxy else ""
        raise LostError(f"cannot reach port {address['port']} of {host}{way} ({why})") from None
    return WebSocket(opened)


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
