"""A connection between the server and a site, made of NVFlare's auxiliary requests.

Both ends are the same. Each part is one request, and the next follows when it is answered, so parts keep their order.
Any request that fails ends the connection; the site then opens a new one, as with any transport.
"""

import threading
from collections import deque
from typing import Any

from nvflare.apis.fl_constant import ReturnCode
from nvflare.apis.shareable import Shareable, make_reply

from manyhands.plugins.sites.transport import PART, LostError, RefusedError

TOPIC = "manyhands"
PATIENCE = 60.0
"""seconds to wait for the answer to a request"""
HEARTBEAT = 10.0
"""seconds of silence after which an end asks whether the other is still there"""
WAITING_PARTS = 8
"""how many may have arrived and not been read; the sender of another waits"""


class Pipe:
    """One end of a `Connection`. Both ends have the same ``key``, which nobody else knows.

    ``engine``: that of NVFlare in this process. ``peer``: NVFlare's name of the other end.
    """

    def __init__(self, engine: Any, peer: str, key: str) -> None:
        self.key, self._engine, self._peer = key, engine, peer
        self._parts: deque[bytes] = deque()
        self._changed = threading.Condition()
        self._end: LostError | RefusedError | None = None
        self._farewell: dict[str, object] = {}

    def open(self, ticket: str) -> None:
        """Ask the server for the other end; raises LostError if it does not give one."""
        self._tell("open", ticket=ticket)

    def send(self, part: bytes | memoryview) -> None:
        self._tell("part", part=bytes(part))

    def receive(self) -> bytes:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._parts or self._end, HEARTBEAT)
                if self._parts:
                    self._changed.notify_all()
                    return self._parts.popleft()
            self._tell("ping")

    def close(self, why: str = "", *, refused: bool = False) -> None:
        farewell = {"why": why, "refused": refused}
        if self._finish(LostError(why or "the connection was closed"), farewell):
            self._request("close", **farewell)

    def answer(self, request: Shareable) -> Shareable:
        """Take a request of the other end."""
        match request.get("kind"), request.get("part"):
            case "part", bytes(part) if len(part) <= PART:
                self._take(part)
            case "close", _:
                self._finish(_ending(request))
            case "ping", _:
                pass
            case _:
                self._finish(LostError(f"a request was not understood, or had more than {PART:,} bytes"))
        return Shareable({"ended": True, **self._farewell} if self._end else {})

    def _take(self, part: bytes) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: len(self._parts) < WAITING_PARTS or self._end, PATIENCE):
                self._finish(LostError("more parts have arrived than could be read"))
            elif not self._end:
                self._parts.append(part)
                self._changed.notify_all()

    def _tell(self, kind: str, **content: object) -> None:
        """Send a request; raises the error that has ended the connection, now or before."""
        if not self._end:
            reply = self._request(kind, **content)
            if (code := reply.get_return_code()) != ReturnCode.OK:
                self._finish(LostError(f"NVFlare could not deliver a message to {self._peer} ({code})"))
            elif reply.get("ended"):  # its request to close may still be on its way
                self._finish(_ending(reply))
            else:
                return
        assert self._end
        raise self._end

    def _request(self, kind: str, **content: object) -> Shareable:
        request = Shareable({"key": self.key, "kind": kind, **content})
        with self._engine.new_context() as context:
            replies = self._engine.send_aux_request([self._peer], TOPIC, request, PATIENCE, context, optional=True)
        return replies.get(self._peer, make_reply(ReturnCode.COMMUNICATION_ERROR))

    def _finish(self, error: LostError | RefusedError, farewell: dict[str, object] | None = None) -> bool:
        """End the connection; returns False if it had ended before. ``farewell``: what the other end is told."""
        with self._changed:
            if self._end:
                return False
            self._farewell, self._end = farewell or {"why": str(error)}, error
            self._changed.notify_all()
            return True


def ended(why: str, *, refused: bool = False) -> Shareable:
    """The answer to a request for which there is no connection."""
    return Shareable({"ended": True, "why": why, "refused": refused})


def _ending(farewell: Shareable) -> LostError | RefusedError:
    why = str(farewell.get("why") or "the other side has closed the connection")
    return RefusedError(why) if farewell.get("refused") else LostError(why)
