"""Linux network namespaces: make one, run a function in it, or move into it.

A namespace exists as long as a process, a socket or an open file refers to it, and its interfaces disappear with it.
So the network between processes goes when they end, for whatever reason. Nothing is stored on disk.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Any

from manyhands.utils.errors import UserError
from manyhands.utils.processes.threads import in_background


def make() -> int:
    """Make a network namespace; returns an open file that keeps it alive. Its only interface, ``lo``, is down.

    Raises OSError if the system does not allow it.
    """

    def begin() -> int:
        os.unshare(os.CLONE_NEWNET)
        for name in ("all", "default"):  # or each interface sends packets to find neighbours
            path = f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6"
            if os.path.exists(path):
                with open(path, "w") as file:
                    file.write("1")
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)

    return _in_thread(begin)


def enter(namespace: int) -> None:
    """Move the calling thread, and all threads that it starts later. Open sockets stay in their old namespace."""
    os.setns(namespace, os.CLONE_NEWNET)


def within[T](namespace: int, act: Callable[[], T]) -> T:
    """Run a function inside a namespace; the caller stays where it is."""

    def visit() -> T:
        enter(namespace)
        return act()

    return _in_thread(visit)


@contextlib.contextmanager
def netlink() -> Iterator[Any]:
    """Open the kernel's network configuration, in the namespace of the calling thread."""
    from pyroute2 import IPRoute
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        with IPRoute() as ip:
            yield ip
    except NetlinkError as error:
        raise UserError(f"this kernel cannot connect emulated hosts: {error}") from None


def _in_thread[T](act: Callable[[], T]) -> T:
    """Run a function in a new thread, which can be in another namespace than the rest of the process."""
    return in_background(act).result()
