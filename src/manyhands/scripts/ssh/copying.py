"""The supervisor's part of ``--copy``: it updates the mirrors, and fetches what only they have."""

from collections.abc import Collection, Sequence
from concurrent.futures import Future
from contextlib import closing
from functools import partial

from manyhands.scripts.job.addresses import name_some
from manyhands.scripts.job.project import CODE, JOBS, SETTINGS
from manyhands.scripts.ssh import transfer
from manyhands.scripts.ssh.channel import KeeperMessage
from manyhands.scripts.ssh.connection import KeeperConnection, News
from manyhands.scripts.ssh.journal import Journal, names_of
from manyhands.scripts.ssh.mirror import Original, ProjectOffer, read_listing
from manyhands.scripts.ssh.results import ResultReceiver
from manyhands.utils.config.units import format_size
from manyhands.utils.errors import UserError
from manyhands.utils.processes.threads import in_background
from manyhands.utils.terminal import terminal

MOST_ROUNDS = 4
"""of an update. A file that changes during each of them is a log, or the like."""


class Copier:
    """``trains_here``: whether the script writes into the original itself."""

    def __init__(self, original: Original, journal: Journal, news: News, *, trains_here: bool) -> None:
        self._original, self._journal, self._news = original, journal, news
        self._trains_here, self._is_first_offer = trains_here, True

    def offer(self, checkpoints: Collection[str]) -> ProjectOffer:
        """List the original. If the script runs elsewhere, what the user deletes meanwhile is not deleted there."""
        original = self._original
        offer, survey = original.offer(checkpoints, notes_deletions=self._trains_here or self._is_first_offer)
        if self._is_first_offer:
            line = f"each other host keeps a copy of {original.project.folders[0]} in ~/{JOBS}/{original.name}"
            if survey.left_out:
                line += f", without {name_some(survey.left_out, most=6)}"
            self._journal.say(line)
            if survey.secrets:
                self._journal.say(
                    f"these may be secret, and stay here: {name_some(survey.secrets, most=8)}. To pass a variable, "
                    "export it, and name it in --env. To copy a private file, run chmod g+r on it"
                )
        if survey.unreadable:
            self._journal.warn_once(f"--copy leaves out what you may not read: {name_some(survey.unreadable)}")
        self._is_first_offer = False
        return offer

    def note_results(self, checkpoints: Collection[str]) -> None:
        """Call this at the end. If the user deletes a result to begin anew, the mirrors must lose theirs too."""
        self._original.offer(checkpoints, notes_deletions=self._trains_here)

    def update(self, connections: Sequence[KeeperConnection], checkpoints: Collection[str]) -> None:
        """Return when all mirrors have the files as they are now, or one of their hosts has ended."""
        offer = self.offer(checkpoints)
        for number in range(MOST_ROUNDS):
            if not self._send(offer, connections, is_announced=not number):
                return
            sent, offer = offer.entries, self.offer(checkpoints)
            if sent == offer.entries:
                return
        changed = {name for name, _ in sent.items() ^ offer.entries.items() if name.endswith((*CODE, *SETTINGS))}
        if changed:
            raise UserError(f"--copy cannot keep up with the changes of {name_some(sorted(changed))}: add --exclude")

    def _send(self, offer: ProjectOffer, connections: Sequence[KeeperConnection], *, is_announced: bool) -> bool:
        """Return False if a host has ended."""

        def wait_for_all(answer: str) -> bool:
            self._news.wait_until(lambda: have_failed() or all(answer in host.answers for host in connections))
            return not have_failed()

        def have_failed() -> bool:
            for sending in filter(lambda sending: sending.done(), sendings):
                if isinstance(error := sending.exception(), OSError):
                    raise UserError(f"--copy cannot read {error.filename} ({error.strerror}): add it to --exclude")
            return any(host.has_ended for host in connections)

        sendings: list[Future[None]] = []
        for connection in connections:
            self._ask(connection, "update", offer)
        if not wait_for_all("wanted"):
            return False
        parts = {host: {name: offer.entries[name] for name in host.answers["wanted"]} for host in connections}
        files = {name: entry.size for part in parts.values() for name, entry in part.items() if entry.is_file}
        if files and is_announced:
            hosts = names_of([connection.host for connection, part in parts.items() if part], most=4)
            self._journal.say(f"sending {name_some(list(files))} ({format_size(sum(files.values()))}) to {hosts}")
        total = sum(entry.size for part in parts.values() for entry in part.values())
        with terminal.bar("sending", total, "B") as bar:
            for connection, part in parts.items():
                send = partial(transfer.send_files, connection.channel, self._original.root, part, partial(_add, bar))
                sendings.append(in_background(send))
            return wait_for_all("updated")

    def _ask(self, connection: KeeperConnection, kind: str, content: object) -> None:
        def tell_moved(message: KeeperMessage) -> None:
            names, folder = message.content
            self._journal.say(f"{connection.host.name} has moved its own {name_some(names)} to {folder}")

        connection.answers.clear()
        connection.handlers["moved"] = tell_moved
        connection.send(kind, content)

    def fetch(self, connection: KeeperConnection, checkpoints: Collection[str], ending: str = "") -> bool:
        """Bring home the files with this ending that the script has written into a host's mirror.

        Returns False if the host has ended.
        """
        errors: list[OSError] = []

        def take(message: KeeperMessage) -> None:
            if message.kind == "sent":
                connection.answers["sent"] = None
            try:
                if not errors:
                    receiver.take(message)
            except OSError as error:
                errors.append(error)
            _add(bar, len(message.payload))

        def announce(message: KeeperMessage) -> None:
            sizes, bases = message.content
            receiver.bases = read_listing(bases)
            if sizes:
                bar.move(total=sum(sizes))
                self._journal.say(
                    f"fetching the script's files ({format_size(sum(sizes))}) from {connection.host.name}"
                )

        offer = self.offer(checkpoints)
        receiver = ResultReceiver(self._original, offer)
        with closing(receiver), terminal.bar("fetching", None, "B") as bar:
            connection.handlers.update(dict.fromkeys(transfer.KINDS, take), results=announce)
            self._ask(connection, "fetch", [offer, ending])
            self._news.wait_until(lambda: "sent" in connection.answers or connection.has_ended or errors)
        if ending and receiver.set_aside:
            raise UserError(
                f"{name_some(receiver.set_aside)} of {connection.host.name} could not replace your file safely, so the "
                "checkpoint would mix two saves: put the right file in its place, or delete that checkpoint"
            )
        if receiver.set_aside:
            self._journal.warn(
                f"some files of {connection.host.name} could not replace yours safely, so yours stay in use. Those of "
                f"{connection.host.name} are now here as {name_some(receiver.set_aside)}"
            )
        if errors:
            raise UserError(
                f"cannot write the results into {self._original.root} ({errors[0].strerror}): they are still in "
                f"~/{JOBS}/{self._original.name} on {connection.host.name}"
            )
        return "sent" in connection.answers


def _add(bar: terminal.Bar, size: int) -> None:
    bar.move(bar.completed + size)
