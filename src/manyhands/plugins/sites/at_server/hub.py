"""The server's connections to its sites: who is there, the orders that wait for them, and the time limits.

Each connection has a thread that reads and one that writes. They only pass on events. All else happens in the thread
of the run, while it is in `Hub.wait`.
"""

import itertools
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from typing import Any

from manyhands.nodes.message import VERSION
from manyhands.plugins.sites import messages
from manyhands.plugins.sites.messages import (
    DIVERGED,
    BadMessageError,
    Declined,
    Hello,
    Offer,
    Packet,
    Ready,
    Survey,
)
from manyhands.plugins.sites.transport import Connection, LostError, RefusedError, Transport
from manyhands.runs.format import SiteEventRecord, SiteRecord, SiteState, timestamp
from manyhands.trainer.options.cluster import Sites
from manyhands.utils import limits
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError
from manyhands.utils.terminal import terminal

TICK = 0.2
"""seconds between two looks at the time limits"""
REVIEW = 1.0
"""seconds between two looks at the invitations"""
EVENTS = 200
"""how many are kept"""
ANSWERS = (messages.Done, messages.Tested, messages.Finished)
_JOINED_TWICE = "another program has joined with the same invitation"


@dataclass(eq=False, kw_only=True)
class SiteRequest:
    """An order for a site, from when it is given until it is answered or missed."""

    make: Callable[[int], Packet]
    """gives the order with a number, when it is the site's turn"""
    answer: Any
    """the kind of the answer"""
    take: Callable[[Packet], None]
    """gets the answer, or raises BadMessageError"""
    miss: Callable[[], None] = lambda: None
    """called instead if none comes"""
    optional: bool = False
    """whether it can be missed even if the run needs this site"""
    is_needed: Callable[[], bool] = lambda: False
    """whether it cannot be missed now, even if the run can do without some sites"""
    number: int = field(default_factory=lambda: 1 + secrets.randbelow(10**15))
    """random, so that it is new after a restart too"""
    answers_before: int = 0
    """how many answers of all sites had come when it was given"""


class _Link:
    """One connection."""

    _numbers = itertools.count()

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.number = next(self._numbers)
        """a later connection has a higher one"""
        self.expected: int | None = None
        """the order whose answer is due; any other message ends the connection"""
        self.largest = 0
        self.has_job = self.begun = False
        self.greets: Member | None = None
        """the site, while it prepares its job"""
        self.has_ended = False
        """whether the run has taken note of its end"""
        self._outbox: SimpleQueue[Packet | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._closing: threading.Thread | None = None
        threading.Thread(target=self._write, daemon=True).start()

    def send(self, packet: Packet) -> None:
        self._outbox.put(packet)

    def _write(self) -> None:
        with suppress(LostError, RefusedError):  # the thread that reads will report it
            while packet := self._outbox.get():
                messages.send(self.connection, packet)
                del packet

    def admit(self, head: Json) -> int:
        """The most bytes in the tensors of a message with this head."""
        if head["order"] != self.expected:
            raise BadMessageError("it has sent a reply twice, or one that was not asked for")
        self.expected = None
        return self.largest

    def close(self, why: str, refused: bool = False) -> threading.Thread:
        """In another thread, because the site may not answer. The first reason counts."""
        with self._lock:
            if self._closing is None:
                self._outbox.put(None)
                self._closing = threading.Thread(
                    target=lambda: self.connection.close(why, refused=refused), daemon=True
                )
                self._closing.start()
            return self._closing


@dataclass(eq=False)
class Member:
    """A site, as the server knows it."""

    record: SiteRecord
    """its entry in ``sites.json``"""
    link: _Link | None = None
    start: str = ""
    """see `Ready`"""
    requests: deque[SiteRequest] = field(default_factory=deque)
    due: float | None = None
    """when the answer to the first request must be here, on the monotonic clock; None if that was not sent"""
    awaited_until: float = -inf
    """until when the others wait for its return"""
    arrivals: deque[float] = field(default_factory=deque)
    """when it has connected in the last minute"""

    @property
    def name(self) -> str:
        return self.record["name"]

    @property
    def rank(self) -> int:
        return self.record["rank"]

    @property
    def has_joined(self) -> bool:
        return self.record["samples"] is not None

    def enter(self, state: SiteState, why: str) -> None:
        """Record that the site is in this state from now on."""
        self.record.update({"state": state, "why": why, "since": timestamp()})


def new_record(rank: int, name: str) -> SiteRecord:
    """The record of a site that has not joined. Without a name, it stands for an open place."""
    return SiteRecord(
        rank=rank,
        name=name or f"place {rank + 1}",
        state="invited" if name else "open",
        why="",
        since=timestamp(),
        samples=None,
        test_samples=None,
        answered=0,
        missed=0,
        connections=0,
    )


class Hub:
    """Passes orders to the sites, one at a time to each, and repeats an order if its site reconnects.

    ``job_for`` gives the job of a rank, or a survey while there is none. ``welcome`` sees what a site says about
    itself, and raises BadMessageError if it does not fit. With ``needs_all``, the run waits for a site however long it
    is away.
    """

    def __init__(
        self,
        transport: Transport,
        options: Sites,
        records: Sequence[SiteRecord],
        *,
        job_for: Callable[[int], Packet],
        welcome: Callable[[Member, Ready], None],
        needs_all: bool,
    ) -> None:
        self._transport, self._options, self._needs_all = transport, options, needs_all
        self._job_for, self._welcome = job_for, welcome
        self.members = [Member(record) for record in records]
        self.events: deque[SiteEventRecord] = deque(maxlen=EVENTS)
        self.largest = 0
        """the most bytes in the tensors of an answer"""
        self.begin: Callable[[Member], Packet] | None = None
        """gives the message that a connection gets before its first order"""
        self.changed: Callable[[], None] = lambda: None
        """called when the state of a site has changed"""
        self._seating = threading.Lock()
        self._happened: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._offers: dict[Member, tuple[_Link, Offer]] = {}
        self._links: set[_Link] = set()
        self._answers, self._reviewed, self._is_closed = 0, -inf, False
        self._told: dict[str, float] = {}
        """when lines that can repeat were last shown"""

    @contextmanager
    def listening(self) -> Iterator[str]:
        """Let sites connect in this context, which gives the address in words."""
        with self._transport.listen(self._attend, self._refuse_stranger) as address:
            try:
                yield address
            finally:
                self._is_closed = True
                for closing in [link.close("the server has stopped") for link in list(self._links)]:
                    closing.join()
                for member in self.connected:
                    member.enter("away", "the server has stopped")
                self.changed()

    @property
    def connected(self) -> list[Member]:
        return [member for member in self.members if member.link]

    @property
    def offers(self) -> dict[Member, Offer]:
        """The offers of the sites that have answered the survey, and wait for the job."""
        return {member: offer for member, (_, offer) in self._offers.items()}

    def answer_offers(self) -> None:
        """Send these sites the job, if there is one now."""
        for member, (link, _) in list(self._offers.items()):
            if (job := self._job_for(member.rank)).kind is not Survey:
                del self._offers[member]
                link.has_job = True
                link.send(job)

    def decline(self, member: Member, why: str, *, quietly: bool = False) -> None:
        """Tell one of them why it gets no job. It may come back."""
        link, _ = self._offers.pop(member)
        link.has_ended, why = True, terminal.one_line(why)
        with suppress(LostError, RefusedError):  # not through its thread, which the end could overtake
            messages.send(link.connection, Packet(Declined, {"why": why}))
        link.close(why, refused=True)
        member.enter("refused", why)
        if not quietly:
            self.note(member.name, f"{member.name} was refused: {why}", always=True)

    def ask(self, rank: int, request: SiteRequest) -> None:
        """Give a site an order. It leaves at once if the site is there and has no other."""
        request.answers_before = self._answers
        self.members[rank].requests.append(request)
        self._send(self.members[rank])

    @property
    def is_idle(self) -> bool:
        """Whether no order is open."""
        return not any(member.requests for member in self.members)

    def withdraw(self) -> None:
        """Forget all open orders. The answers to those that have left are ignored."""
        for member in self.members:
            sent = member.requests[0] if member.due else None
            member.requests.clear()
            if sent:
                member.requests.append(sent)
                sent.take, sent.miss = lambda answer: None, lambda: None

    def wait(self, until: Callable[[], object]) -> None:
        """Handle what happens until a condition holds. Raises RunError if the training has diverged."""
        while not until():
            self._review_invitations()
            if self._happened.empty():  # an answer that is here already is never late
                self._apply_limits()
                if until():
                    return
            with suppress(Empty):
                self._happened.get(timeout=TICK)()

    def refuse(self, member: Member, why: str) -> None:
        """End the connection of a site, which then stops. It may come back."""
        self._part(member, "refused", why, f"{member.name} was refused: {why}", refused=True)

    def dismiss(self, member: Member, failure: str = "") -> None:
        """End the connection of a site that has got the final model, or tell it why there will be none."""
        self._part(member, "away" if failure else "finished", failure, "", refused=bool(failure))

    def note(self, site: str, line: str, *, always: bool = False) -> None:
        """Show a line, and keep it for ``sites.json``."""
        line = terminal.one_line(line)
        terminal.tell(line, always=always)
        self.events.append({"time": timestamp(), "site": site, "text": line})
        self.changed()

    # ---- in the thread of a connection

    def _refuse_stranger(self, line: str) -> None:
        self._happened.put(partial(self._note_rarely, "", line, always=True))

    def _attend(self, name: str, connection: Connection) -> None:
        if not (member := self._place_of(name)):
            why = "it was invited after this run began, and no place is open (--workers with --cluster.quorum)"
            self._refuse_stranger(f"{name} was refused: {why}")
            connection.close(why, refused=True)
            return
        if self._comes_too_often(member):
            why = f"it connects too often: the limit is {limits.SITE_CONNECTIONS}"
            self._refuse_stranger(f"{name} was refused: {why}")
            connection.close(why)
            return
        link = _Link(connection)
        link.greets = member
        self._links.add(link)
        try:
            if self._is_closed:
                raise LostError
            self._happened.put(partial(self._arrive, member, link, self._greet(member, link)))
            while True:
                self._read_answer(member, link)
        except BadMessageError as error:
            self._happened.put(partial(self._ended, member, link, error))
            link.close(str(error), refused=True).join()
        except (LostError, RefusedError) as error:
            self._happened.put(partial(self._ended, member, link, error))
            link.close("").join()
        finally:
            self._links.discard(link)

    def _place_of(self, name: str) -> Member | None:
        """A site that was invited after the start takes the first open place, and keeps it."""
        with self._seating:
            for member in self.members:  # the open places are the last ones
                if member.record["state"] == "open":
                    member.record.update({"name": name, "state": "invited"})
                if member.name == name:
                    return member
        return None

    def _comes_too_often(self, member: Member) -> bool:
        now = time.monotonic()
        recent = deque(arrival for arrival in list(member.arrivals) if arrival > now - 60)
        if len(recent) >= limits.SITE_CONNECTIONS.most:
            return True
        member.arrivals = deque([*recent, now])
        return False

    def _greet(self, member: Member, link: _Link) -> Ready:
        limit = threading.Timer(self._options.timeout, link.close, ["the site was not ready in time"])
        limit.daemon = True
        limit.start()
        try:
            version = messages.receive(link.connection, [Hello]).head["version"]
            if version != VERSION:
                raise BadMessageError(f"it has manyhands {version:.30}, but the server has {VERSION}")
            link.send(opening := self._job_for(member.rank))
            link.has_job = opening.kind is not Survey
            if not link.has_job:
                offer = messages.receive(link.connection, [Offer]).head
                limit.cancel()  # now it waits for the other sites
                self._happened.put(partial(self._offered, member, link, offer))
            ready: Ready = messages.receive(link.connection, [Ready]).head
            if not link.has_job:
                raise BadMessageError("it is ready for a job that it has not got")
            return ready
        finally:
            limit.cancel()

    def _read_answer(self, member: Member, link: _Link) -> None:
        answer = messages.receive(link.connection, ANSWERS, link.admit)
        self._happened.put(partial(self._answered, member, link, answer))

    # ---- in the thread of the run

    def _offered(self, member: Member, link: _Link, offer: Offer) -> None:
        if member in self._offers:
            self.decline(member, _JOINED_TWICE, quietly=True)
        self._offers[member] = link, offer
        self.note(member.name, f"{member.name} has sent {'the' if offer['summary'] else 'no'} summary of its table")
        self.answer_offers()

    def _arrive(self, member: Member, link: _Link, ready: Ready) -> None:
        link.greets = None
        if member.link and member.link.number > link.number:  # the site has returned before this thread has reported
            link.has_ended = True
            link.close(_JOINED_TWICE, refused=True)
            return
        verb = "is back" if member.has_joined else f"has joined with {ready['samples']:,} samples"
        try:
            self._welcome(member, ready)
        except BadMessageError as error:
            link.close(str(error), refused=True)
            self._ended(member, link, error)
            return
        if member.link:
            member.link.close(_JOINED_TWICE, refused=True)
        if not self.connected:  # the run has stood still, and the others may be about to return too
            self.await_all()
        member.link, member.start, member.due = link, ready["start"], None
        member.record["connections"] += 1
        member.enter("connected", "")
        self.note(member.name, f"{member.name} {verb}")
        self._send(member)

    def await_all(self) -> None:
        """Give the sites that are away the time to return once more."""
        for member in self.members:
            if member.record["state"] == "away":
                member.awaited_until = time.monotonic() + self._options.grace

    def _answered(self, member: Member, link: _Link, answer: Packet) -> None:
        if link is not member.link:
            return
        request = member.requests[0]
        try:
            if answer.kind is not request.answer:
                raise BadMessageError("it has answered another question")
            request.take(answer)
        except BadMessageError as error:
            self.refuse(member, str(error))
            return
        member.requests.popleft()
        member.due, self._answers = None, self._answers + 1
        self._send(member)

    def _ended(self, member: Member, link: _Link, error: Exception) -> None:
        name, why = member.name, terminal.one_line(f"{error!s:.200}")
        verb = {BadMessageError: "was refused", RefusedError: "has stopped"}.get(type(error), "has left")
        state: SiteState = "away" if isinstance(error, LostError) else "refused"
        if member in self._offers and link is self._offers[member][0]:
            del self._offers[member]
        if link is member.link:
            self._part(member, state, why, f"{name} {verb}: {why}")
        elif not link.has_ended and state == "refused":  # it has not come as far as joining
            if not member.link and member.record["state"] != "finished":
                member.enter(state, why)
            self.note(name, f"{name} {verb}: {why}", always=True)
        link.has_ended = True

    def _part(self, member: Member, state: SiteState, why: str, line: str, *, refused: bool = False) -> None:
        if member.link:
            member.link.has_ended = True
            member.link.close(why, refused)
        member.link, member.due = None, None
        member.awaited_until = time.monotonic() + self._options.grace if state == "away" else -inf
        member.enter(state, why)
        if line:
            self.note(member.name, line, always=state == "refused")

    def _send(self, member: Member) -> None:
        if not (member.link and member.requests) or member.due:
            return
        if not member.link.begun:
            assert self.begin
            member.link.send(self.begin(member))
            member.link.begun, member.link.largest = True, self.largest
        request = member.requests[0]
        order = request.make(request.number)
        order.envelope()  # a tensor that cannot travel is an error of the run, not of the thread that writes
        member.link.expected, member.due = request.number, time.monotonic() + self._options.timeout
        member.link.send(order)

    def _review_invitations(self) -> None:
        if (now := time.monotonic()) > self._reviewed + REVIEW:
            self._reviewed = now
            for member in self.connected:
                if objection := self._transport.objection(member.name):
                    self.refuse(member, objection)
            for member in self.offers:
                if objection := self._transport.objection(member.name):
                    self.decline(member, objection)

    def _apply_limits(self) -> None:
        now = time.monotonic()
        for member in self.connected:
            if member.due and now > member.due:
                why = f"it has not answered within {self._options.timeout:g} s (--cluster.timeout)"
                self._part(member, "away", why, f"{member.name} is late: {why}")
                member.awaited_until = -inf
                if not self._needs(member):
                    member.requests.popleft().miss()
        for member in self.members:
            while member.requests and not member.link and self._goes_on_without(member, now):
                member.requests.popleft().miss()
        self._report_standstill()

    def _needs(self, member: Member) -> bool:
        return self._needs_all or any(request.is_needed() for request in member.requests)

    def _goes_on_without(self, member: Member, now: float) -> bool:
        """Whether the first order of a site that is not there is missed."""
        request, connected = member.requests[0], self.connected
        if now < member.awaited_until:
            return False
        if request.optional:
            return not any(link.greets is member for link in list(self._links))
        if self._needs(member) or not connected:
            return False
        # It takes as long as the others do. Otherwise, an asynchronous server would spend all its orders on it.
        are_working = any(other.requests for other in connected)
        return not are_working or self._answers - request.answers_before >= len(connected)

    def _report_standstill(self) -> None:
        absent = [member for member in self.members if member.requests and not member.link]
        if not absent or any(member.requests for member in self.connected) or absent[0].requests[0].optional:
            return
        joined = [member for member in self.members if member.has_joined]
        diverged = [member.name for member in joined if member.record["why"] == DIVERGED]
        is_stuck = all(self._needs(member) and member.name in diverged for member in absent)
        if diverged and (self._needs_all or is_stuck or len(diverged) == len(joined)):
            raise RunError(
                f"the training diverged at {', '.join(diverged)}: a smaller --lr or --optimizer.clip-norm may help"
            )
        self._note_rarely("", f"waiting for {', '.join(member.name for member in absent)}")

    def _note_rarely(self, site: str, line: str, *, always: bool = False) -> None:
        """At most once a minute, and not at all while there is a flood of such lines."""
        now = time.monotonic()
        self._told = {told: then for told, then in self._told.items() if then > now - 60}
        if line not in self._told and len(self._told) < EVENTS // 10:
            self._told[line] = now
            self.note(site, line, always=always)
