"""Carries the connections to the job's store through the keepers' channels, so that the store can stay on loopback.

ssh's own forwarding would not do: an sshd may forbid it, or open the forwarded port to the whole network.

A message ``tunnel`` has the place of a host, the number of one of its connections, and some bytes. A message without
bytes closes that connection. The supervisor passes each from its host to the store's host, or back.
"""

import socket
from contextlib import suppress
from functools import partial
from itertools import count

from manyhands.scripts.ssh.channel import BLOCK, KeeperChannel, KeeperMessage
from manyhands.utils.machine import network
from manyhands.utils.processes.threads import in_background

Stream = tuple[int, int]
"""the place of a host, and the number of its connection"""


class TunnelEnd:
    def __init__(self, channel: KeeperChannel) -> None:
        self._channel = channel
        self._sockets: dict[Stream, socket.socket] = {}
        self.store_port: int | None = None
        """on this host's loopback, if the store is here"""

    def listen(self, place: int) -> int:
        """Return a port on loopback that leads to the store."""
        listener = network.listen(0)

        def accept() -> None:
            for number in count():
                self._carry((place, number), listener.accept()[0])

        in_background(accept)
        return int(listener.getsockname()[1])

    def deliver(self, message: KeeperMessage) -> None:
        place, number = message.content
        stream = place, number
        try:
            if self.store_port and message.payload and stream not in self._sockets:
                self._carry(stream, socket.create_connection((network.LOOPBACK, self.store_port)))
            if not (connection := self._sockets.get(stream)):
                return
            if message.payload:
                connection.sendall(message.payload)
            else:
                connection.shutdown(socket.SHUT_WR)
        except OSError:
            if message.payload:
                self._channel.send("tunnel", stream)

    def close(self) -> None:
        """End all connections, so that nobody waits for an answer that cannot come."""
        for connection in list(self._sockets.values()):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _carry(self, stream: Stream, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sockets[stream] = connection
        in_background(partial(self._pass_on, stream, connection))

    def _pass_on(self, stream: Stream, connection: socket.socket) -> None:
        with connection, suppress(OSError):
            while block := connection.recv(BLOCK):
                self._channel.send("tunnel", stream, block)
        del self._sockets[stream]
        self._channel.send("tunnel", stream)
