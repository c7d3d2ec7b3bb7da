"""Lets only those reach a job's stores who have its key. This imports no torch.

PyTorch's stores trust whoever connects. So they stay on loopback, behind a *gate* that listens for the other hosts.
PyTorch's clients know no key either. They connect to an `Entrance` on their own host, which passes the gate for them.

Each side sends a random challenge, and answers with an HMAC of both. The key itself never travels.
"""

import hmac
import os
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from manyhands.scripts.job.addresses import endpoint
from manyhands.scripts.job.project import JOBS, OWN_PREFIX
from manyhands.utils.errors import UserError
from manyhands.utils.files.files import scratch_for, share_if_possible, write_private
from manyhands.utils.machine import network
from manyhands.utils.processes.threads import in_background

VARIABLE = "MANYHANDS_KEY"
SIZE = 32
"""bytes of a challenge, of an answer, and of a store's number"""
PATIENCE = 60.0
"""seconds for which the gate waits for an answer"""
BLOCK = 1 << 16


def new_key() -> str:
    return secrets.token_hex(10)


def key_of_user() -> str:
    """Return the key that all machines with this home folder share. Of several that make it at once, one succeeds."""
    file = Path.home() / JOBS / f"{OWN_PREFIX}key"
    try:
        if not file.exists():
            write_private(scratch := scratch_for(file), new_key().encode())
            share_if_possible(scratch, file)
            scratch.unlink()
        return file.read_text("utf-8")
    except OSError as error:
        raise UserError(
            f"cannot keep a key in {file.parent} ({error.strerror}): set {VARIABLE} to the same secret on all hosts"
        ) from None


def open_gate(listener: socket.socket, key: str, connect_to_store: Callable[[int], socket.socket]) -> None:
    """Begin to admit those who have the key, each to the store whose number it names."""

    def admit(guest: socket.socket) -> None:
        guest.settimeout(PATIENCE)
        number = _receive(guest)
        guest.sendall(challenge := secrets.token_bytes(SIZE))
        challenges = challenge + _receive(guest)
        if not hmac.compare_digest(_receive(guest), _answer(key, b"guest" + challenges + number)):
            guest.sendall(bytes(SIZE))
            return
        guest.sendall(_answer(key, b"gate" + challenges))
        _join(guest, connect_to_store(int.from_bytes(number)))

    network.serve_each(listener, admit)


class Entrance:
    """Leads this user's connections to a ``listener`` on loopback through the gate at an address and a port.

    Raises UserError if the gate has another key, and OSError if there is none.
    """

    def __init__(self, listener: socket.socket, gate: tuple[str, int], key: str) -> None:
        self._gate, self._key = gate, key
        self.port: int = listener.getsockname()[1]
        self.store_number = 0
        """of the store to which new connections lead"""
        self._pass_gate().close()
        network.serve_each(listener, self._lead)

    def _lead(self, client: socket.socket) -> None:
        if network.is_from_this_user(client):
            _join(client, self._pass_gate())

    def _pass_gate(self) -> socket.socket:
        with socket.create_connection(self._gate) as gate:
            number, challenge = self.store_number.to_bytes(SIZE), secrets.token_bytes(SIZE)
            gate.sendall(number)  # the tunnel of --ssh opens a connection with its first bytes
            challenges = _receive(gate) + challenge
            gate.sendall(challenge + _answer(self._key, b"guest" + challenges + number))
            if not hmac.compare_digest(_receive(gate), _answer(self._key, b"gate" + challenges)):
                raise UserError(
                    f"this host lacks the key of the job at {endpoint(*self._gate)}: give the --key that its first "
                    f"host has printed, or set {VARIABLE} to the same secret on all hosts"
                )
            return gate.dup()


def _answer(key: str, message: bytes) -> bytes:
    return hmac.digest(os.fsencode(key), message, "sha256")


def _receive(connection: socket.socket) -> bytes:
    return bytes(network.receive_exactly(connection, SIZE))


def _join(caller: socket.socket, called: socket.socket) -> None:
    """Pass bytes in both directions, until both sides have closed their connections."""
    with called:
        for connection in (caller, called):
            connection.settimeout(None)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        requests = in_background(partial(_pass_on, caller, called))
        _pass_on(called, caller)
        requests.result()


def _pass_on(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while block := source.recv(BLOCK):
            target.sendall(block)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
