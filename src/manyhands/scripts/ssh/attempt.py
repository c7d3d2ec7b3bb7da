"""One job of a fixed size on machines that have answered: it starts them, connects their tunnels, and stops them."""

import os
import time
from collections.abc import Sequence
from functools import partial
from ipaddress import ip_address
from math import inf

from manyhands.scripts.job.checkpoint_log import FileUse
from manyhands.scripts.job.supervision import Cause, Caution, Role
from manyhands.scripts.ssh import keeper
from manyhands.scripts.ssh.channel import KeeperMessage
from manyhands.scripts.ssh.connection import HostFailure, KeeperConnection, News, SharedOutput, close_all
from manyhands.scripts.ssh.job import SshJob
from manyhands.scripts.ssh.keeper import HostFacts
from manyhands.scripts.ssh.record import JobRecord
from manyhands.scripts.ssh.restarts import AttemptEnding
from manyhands.utils.machine import network


class JobAttempt:
    """``connections``: in the order of the ranks. The ``record`` gets what the ranks do with files."""

    def __init__(
        self,
        job: SshJob,
        connections: Sequence[KeeperConnection],
        output: SharedOutput,
        news: News,
        record: JobRecord,
    ) -> None:
        self._job, self.connections, self._output, self._news = job, connections, output, news
        self._first, self._record = connections[0], record
        self._began = self._stopped = inf
        self._is_cut_short = False
        """whether it was stopped while all was well"""
        self._failures: dict[KeeperConnection, HostFailure] = {}
        self.processes = 0
        """of all hosts; 0 until the script runs"""
        for connection in connections:
            print_line = partial(self._print, connection)
            connection.handlers.update(
                out=print_line, err=print_line, tunnel=self._pass_to_store, sharded=self._note_shards
            )
        self._first.handlers.update(
            tunnel=self._pass_from_store,
            running=self._note_start,
            file=lambda message: record.note(FileUse(*message.content)),
        )

    def _print(self, connection: KeeperConnection, message: KeeperMessage) -> None:
        self._output.print(connection.host, message.content, is_error=message.kind == "err")

    def _pass_to_store(self, message: KeeperMessage) -> None:
        self._first.channel.send(*message)

    def _pass_from_store(self, message: KeeperMessage) -> None:
        self.connections[message.content[0]].channel.send(*message)

    def _note_shards(self, _: KeeperMessage) -> None:
        """If one host has written a shard, all have. A host may be lost before it can say so."""
        for connection in self.connections[1:]:
            self._record.note(FileUse("sharded", connection.host.destination))

    def _note_start(self, message: KeeperMessage) -> None:
        self._record.note(FileUse("began", self._first.host.destination))
        self._began, self.processes = time.monotonic(), message.content

    @property
    def is_over(self) -> bool:
        """Whether a host has failed, or all have ended."""
        ended = [host for host in self.connections if host.has_ended]
        return any(host.status or host.failure for host in ended) or len(ended) == len(self.connections)

    def start(self, added_arguments: Sequence[str], caution: Caution, *, is_replaceable: bool) -> None:
        """Start the first host before the others, because they need the port of its store."""

        progress = self._record.progress
        since = progress.first_step or progress.first_start
        first_role = Role("", 0, self._job.key, is_replaceable, caution, progress.checkpoints, since)
        other_caution = Caution.KEEPS_COPIES if caution == Caution.MUST_RESUME else caution  # rank 0 may load for all
        if not self._job.original:  # all may work in one folder
            other_caution = Caution.NONE
        other_role = first_role._replace(caution=other_caution, checkpoints=[])

        def start_host(place: int, arguments: list[str]) -> None:
            connection = self.connections[place]
            role = (other_role if place else first_role)._replace(name=connection.host.name, place=place)
            connection.start(keeper.Start([*arguments, *added_arguments], role))

        first, arguments = self._first, self._job.arguments
        start_host(0, arguments.of_first(first.host, len(self.connections), self._first_address()))
        self._news.wait_until(lambda: "store" in first.answers or self.is_over)
        if not self.is_over:
            for place, connection in enumerate(self.connections[1:], 1):
                start_host(place, arguments.of_other(connection.host, first.answers["store"]))

    def _first_address(self) -> str:
        """Return the private address at which ssh has seen the first host; empty if there is no such one."""
        first, *others = [connection.facts for connection in self.connections if connection.facts]
        if not others:
            return ""
        if self._first.host != self._job.here:
            return _usable(first.server_address, first, others)
        seen = {other.client_address for other in others}
        if len(seen) != 1 or not seen <= network.own_addresses():
            return ""
        return _usable(seen.pop(), first, others)

    def stop(self) -> None:
        """Let the scripts save and end. Ctrl-C ends the waiting, and kills them."""

        def wait_for(hosts: Sequence[KeeperConnection], deadline: float) -> None:
            started = [host for host in hosts if host.is_started]
            self._news.wait_until(lambda: all(host.has_ended for host in started), deadline - time.monotonic())

        self._stopped, self._is_cut_short = time.monotonic(), not self.is_over
        deadline = self._stopped + 2 * self._job.order.grace + keeper.LEAVING + 2 * keeper.LEFTOVERS
        try:
            for connection in self.connections:
                connection.stop()
            wait_for(self.connections[1:], deadline)
            if self._first.is_started:
                self._first.send("alone")
            wait_for([self._first], deadline)
        except KeyboardInterrupt:
            for connection in self.connections:
                connection.send("kill")
            wait_for(self.connections, time.monotonic() + keeper.LEFTOVERS)
            raise
        finally:
            for connection in self.connections:
                if connection.failure:
                    self._failures[connection] = connection.failure
                elif connection.is_started and not connection.has_ended:
                    self._failures[connection] = HostFailure(-inf, "the machine does not answer", Cause.LOST)
            close_all(self.connections)
        self._output.finish_attempt()

    @property
    def lost(self) -> list[KeeperConnection]:
        """The hosts whose machines were lost, after `stop`."""
        return [host for host, failure in self._failures.items() if failure.is_loss]

    def ending(self) -> AttemptEnding:
        """Return, after `stop`, what has ended the attempt. Of several failures, the earliest is the cause."""
        seconds = max(0.0, self._stopped - self._began)
        if self._first.status == 0 and all(host in self.lost for host in self._failures):
            return AttemptEnding(Cause.FINISHED, "the script has finished", seconds=seconds)
        if not self._failures or (self._is_cut_short and not self.lost):
            return AttemptEnding(Cause.GROWING, "stopped to take in more machines", seconds=seconds)
        culprit, failure = min(self._failures.items(), key=lambda item: item[1])
        if self.lost:
            culprit, failure = self.lost[0], self._failures[self.lost[0]]
        errors = [other.last_words for other in self._failures.values() if other.cause == Cause.FAILED]
        is_common = failure.cause == Cause.FAILED and errors.count(failure.last_words) > 1
        names = ", ".join(host.host.name for host in self.lost or [culprit])
        return AttemptEnding(failure.cause, f"{names}: {failure.message}", None if is_common else culprit.host, seconds)


def _usable(seen: str, first: HostFacts, others: Sequence[HostFacts]) -> str:
    """Return the address unless the ranks should not use it. They then choose one themselves."""
    if not seen:
        return ""
    address = ip_address(seen)
    if address.is_loopback:  # a tunnel looks the same
        return network.LOOPBACK if all(other.machine == first.machine for other in others) else ""
    has_chosen_network = os.environ.get("GLOO_SOCKET_IFNAME") not in (None, "", network.loopback_interface())
    return "" if has_chosen_network or address.is_global or address.version == 6 else seen
