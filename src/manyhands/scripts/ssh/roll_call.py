"""Finds out which machines answer, and why the others do not."""

import os
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path

from manyhands.scripts.job.addresses import name_some
from manyhands.scripts.job.place import OVERRULE
from manyhands.scripts.job.project import CODE, SETTINGS
from manyhands.scripts.launch.fingerprint import code_of
from manyhands.scripts.ssh.client import KEEPER, Obstacle
from manyhands.scripts.ssh.connection import KeeperConnection, News, Patience, close_all
from manyhands.scripts.ssh.host_list import SshHost
from manyhands.scripts.ssh.job import SshJob
from manyhands.scripts.ssh.keeper import HostFacts, KeeperOrder
from manyhands.utils.errors import UserError

LOGINS = 8
"""at a time. From ten on, the sshd of a jump host drops some by default."""
LOGIN, SILENCE = 0.7, 0.9
"""the share of ``--wait`` that a login may take, and that of ``--timeout`` for which a keeper may be silent"""


class RollCall:
    """Starts a keeper on each of some ``hosts``. Call `complete`, and `close` at the end.

    ``order``: for the other machines. ``attempt``: the number of the one for which they are called.
    """

    def __init__(self, job: SshJob, hosts: Sequence[SshHost], order: KeeperOrder, attempt: int, news: News) -> None:
        self._job, self._hosts, self._order, self._news = job, hosts, order, news
        self._arguments = [job.token, str(attempt)]
        self._uncalled = deque(hosts)
        self.connections: dict[SshHost, KeeperConnection] = {}

    def complete(self, is_enough: Callable[[], bool] = lambda: False) -> None:
        """Return when each host has answered or failed, or earlier if that ``is_enough``."""

        def is_decided() -> bool:
            self._advance()
            return all(map(self._is_settled, self._hosts)) or is_enough()

        self._news.wait_until(is_decided)

    def _advance(self) -> None:
        logins = sum(not (called.has_logged_in or called.has_ended) for called in self.connections.values())
        for _ in range(min(LOGINS - logins, len(self._uncalled))):
            host = self._uncalled.popleft()
            self.connections[host] = self._connect(host)

    def answering(self) -> list[SshHost]:
        """Return the hosts that are ready, in their order, up to the first one that may still answer."""
        return [host for host in takewhile(self._is_settled, self._hosts) if not self.connections[host].has_ended]

    def obstacles(self) -> dict[SshHost, Obstacle]:
        return {host: self._obstacle_of(called) for host, called in self.connections.items() if called.has_ended}

    def close(self, *, keeping: Collection[SshHost] = ()) -> None:
        close_all([connection for host, connection in self.connections.items() if host not in keeping])

    def _is_settled(self, host: SshHost) -> bool:
        connection = self.connections.get(host)
        return bool(connection and (connection.facts or connection.has_ended))

    def _connect(self, host: SshHost) -> KeeperConnection:
        job, client = self._job, self._job.client
        if host == job.here:
            command, order, patience = [sys.executable, *KEEPER, *self._arguments], job.order, Patience()
        else:
            command, order = client.command(host, self._arguments), self._order
            patience = Patience(LOGIN * client.wait, max(client.wait, client.timeout), SILENCE * client.timeout)
        try:
            return KeeperConnection(host, command, order, patience, self._news)
        except OSError as error:
            raise UserError(
                f"cannot start {command[0]} for {host.name} ({error.strerror}): check that program, and 'ulimit -a'"
            ) from None

    def _obstacle_of(self, connection: KeeperConnection) -> Obstacle:
        client = self._job.client
        if connection.told_failure:
            return Obstacle(connection.told_failure.message)
        if connection.has_other_version:
            return client.explain_lack("this version of manyhands")
        if connection.silence:
            return client.explain_silence(connection.host)
        assert connection.status is not None
        return client.explain(connection.host, connection.status, connection.complaints)


def order_for_others(job: SshJob, compared: Collection[str]) -> KeeperOrder:
    """Return the order for the machines that ssh reaches. ``compared``: the files whose checksums they must tell."""
    if not job.original:
        return job.order._replace(compared=tuple(compared))
    variables = job.order.variables.copy()
    if path := os.environ.get("PYTHONPATH"):
        variables["PYTHONPATH"] = job.original.python_path(path)
    return job.order._replace(folders=[job.original.working_folder], mirror=job.original.name, variables=variables)


def describe_obstacles(obstacles: Mapping[SshHost, Obstacle]) -> list[str]:
    """Return one line for each kind of obstacle, with the remedy for its first host."""
    hosts_by_problem = defaultdict(list)
    for host, obstacle in obstacles.items():
        hosts_by_problem[obstacle.problem].append(host)
    return [f"{', '.join(host.name for host in hosts)}: {obstacles[hosts[0]]}" for hosts in hosts_by_problem.values()]


def refuse_stale_code(connections: Sequence[KeeperConnection], job: SshJob, checksums: Mapping[str, int]) -> None:
    """Raise UserError if a host has other code or settings than the user. Hosts compare only with each other."""
    code = code_of(job.order.script, (), is_module=job.order.is_module)
    code |= {Path(os.path.abspath(name)) for name in checksums if Path(name).suffix in SETTINGS}
    own = {name: checksum for name, checksum in checksums.items() if Path(os.path.abspath(name)) in code}
    for connection in connections:
        assert connection.facts
        if stale := [name for name in own if connection.facts.checksums.get(name, own[name]) != own[name]]:
            raise UserError(
                f"{connection.host.name}: these files differ from yours: {name_some(stale, most=8)}. Update them "
                f"there, or add --copy. {OVERRULE}"
            )


def warnings_about(connections: Sequence[KeeperConnection], job: SshJob, checksums: Mapping[str, int]) -> list[str]:
    """Return what the user should know of an attempt's hosts. ``checksums``: of the user's own code and settings."""
    names_by_machine, names_by_warning = defaultdict(list), defaultdict(list)
    for connection in connections:
        host, facts = connection.host, connection.facts
        assert facts
        names_by_machine[facts.machine].append(host.destination)
        if host != job.here:
            for warning in _differences(checksums, facts):
                names_by_warning[warning].append(host.name)
        if facts.has_other_job:
            warning = "another job of yours still runs in the same folder: both may write the same files"
            names_by_warning[warning].append(host.name)
    twins = [names for names in names_by_machine.values() if len(names) > 1]
    return [
        *(f"{name_some(names)} are one machine, so their processes share its devices: name it once" for names in twins),
        *(f"{name_some(names)}: {warning}" for warning, names in names_by_warning.items()),
    ]


def _differences(checksums: Mapping[str, int], facts: HostFacts) -> Iterator[str]:
    if changed := [name for name, checksum in facts.checksums.items() if checksum != checksums[name]]:
        yield f"these files differ from yours: {name_some(changed, most=8)}. Update them there, or add --copy"
    if missing := [name for name in checksums if name not in facts.checksums and name.endswith((*CODE, *SETTINGS))]:
        yield f"these files of yours are missing: {name_some(missing, most=8)}. Put them there, or add --copy"
    if facts.skipped_variables:
        names = ", ".join(facts.skipped_variables)
        yield f"your {names} does not fit there, and is not passed on. To pass it all the same, name it in --env"
