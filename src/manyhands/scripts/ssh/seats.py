"""Chooses the machines of each attempt, and their ranks."""

from collections.abc import Callable, Sequence

from manyhands.scripts.ssh.host_list import SshHost


class Seats:
    """``hosts``: all that may train, the preferred ones first. ``counts``: how many an attempt may have."""

    def __init__(self, hosts: Sequence[SshHost], counts: range) -> None:
        self._hosts, self._counts = list(hosts), counts
        self.members: list[SshHost] = []
        """of the latest attempt, in the order of their ranks"""
        self._lost: list[SshHost] = []
        """in the order of their latest loss"""
        self._benched: set[SshHost] = set()
        """on which the script cannot run. They take part only if the job cannot start without them."""

    def candidates(self) -> list[SshHost]:
        """Return all hosts, the best first. Members keep their seats, so a machine that returns becomes a spare."""

        def preference(host: SshHost) -> tuple[bool, int, bool]:
            loss = self._lost.index(host) if host in self._lost else -1
            return host in self._benched, loss, host not in self.members

        return sorted(self._hosts, key=preference)

    def absent(self) -> list[SshHost]:
        """Return the hosts that the job would take in; none if it has all that it can use."""
        if len(self.members) == self._counts[-1]:
            return []
        return [host for host in self._hosts if host not in self.members and host not in self._benched]

    def choose(self, answering: Sequence[SshHost], may_lead: Callable[[SshHost], bool]) -> list[SshHost]:
        """Return the hosts for an attempt, in the order of their ranks; none if too few answer.

        ``answering``: in the order of `candidates`. A newcomer takes the rank of a member that is gone.
        """
        leaders = [host for host in answering if may_lead(host)]
        if not leaders or len(answering) < self._counts[0]:
            return []
        leader = self.members[0] if self.members and self.members[0] in leaders else leaders[0]
        usable = sum(host not in self._benched for host in answering)
        count = min(max(usable, self._counts[0]), self._counts[-1])
        others = [host for host in answering if host != leader][: count - 1]
        newcomers = [host for host in others if host not in self.members[1:]]
        chosen = [leader]
        for member in self.members[1:]:
            if member in others:
                chosen.append(member)
            elif newcomers:
                chosen.append(newcomers.pop(0))
        return chosen + newcomers

    def seat(self, members: Sequence[SshHost]) -> None:
        self.members = list(members)
        self._lost = [host for host in self._lost if host not in members]

    def note_loss(self, host: SshHost) -> None:
        """Ask this host last, so that the next attempt does not wait for it."""
        self._lost = [*(other for other in self._lost if other != host), host]

    def can_spare(self, host: SshHost) -> bool:
        """Whether enough other hosts are named, and this one does not have rank 0."""
        usable = set(self._hosts) - self._benched
        return host in usable and host not in self.members[:1] and len(usable) > self._counts[0]

    def bench(self, host: SshHost) -> None:
        self._benched.add(host)
