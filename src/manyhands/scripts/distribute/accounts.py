"""What a script's run adds to its nodes' accounts, and how it joins them for the run folder."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Literal

from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.steps.node import ScriptNode

Purpose = Literal["start", "means", "checkpoints", "end"]
TRAFFIC = ("bytes_sent", "bytes_received", "messages_sent", "segments_sent", "segments_received")


class Overheads:
    """The bytes and seconds that a run needs outside of its strategy's exchanges.

    They wait here until `book`, because loading a checkpoint replaces the node's ledger.
    """

    def __init__(self, job: ScriptJob, node: ScriptNode) -> None:
        self._job, self._node = job, node
        self._unbooked: list[tuple[Purpose, float, dict[int, int], int]] = []

    @contextmanager
    def counting(self, purpose: Purpose) -> Iterator[None]:
        began = time.perf_counter()
        yield
        self.add(purpose, time.perf_counter() - began)

    def add(self, purpose: Purpose, seconds: float) -> None:
        """Count these seconds, and all that the job has transferred since the last call."""
        sent, received = self._take(self._job.sent), self._take(self._job.received)
        self._unbooked.append((purpose, seconds, sent, sum(received.values())))

    def _take(self, sizes: Counter[int]) -> dict[int, int]:
        """Empty a counter of bytes by rank, and return those of other workers."""
        between_workers = {rank: size for rank, size in sizes.items() if rank not in self._node.grid.row}
        sizes.clear()
        return between_workers

    def book(self) -> None:
        ledger = self._node.account.ledger
        for purpose, seconds, sent, received in self._unbooked:
            for rank, size in sent.items():
                ledger.note_sent(size, rank)
            ledger.note_received(received)
            ledger.note_overhead(purpose, sum(sent.values()), seconds)
        self._unbooked = []


def by_worker(accounts: Sequence[NodeAccount], grid: RankGrid) -> list[NodeAccount]:
    """Return one account for each worker: that of its first rank, plus the samples, losses and traffic of the rest."""
    for row in grid.rows:
        first, *others = (accounts[rank] for rank in row)
        sent = Counter[int]()
        for account in (first, *others):
            sent.update({rank // grid.ranks_per_worker: size for rank, size in account.ledger.to.items()})
        first.ledger.to = dict(sent)
        for other in others:
            _add(first, other)
    return [accounts[row[0]] for row in grid.rows]


def _add(account: NodeAccount, other: NodeAccount) -> None:
    account.samples += other.samples
    account.loss_sum += other.loss_sum
    account.loss_samples += other.loss_samples
    for name, (total, count) in other.logged.items():
        own_total, own_count = account.logged.get(name, (0.0, 0))
        account.logged[name] = own_total + total, own_count + count
    for name in TRAFFIC:
        setattr(account.ledger, name, getattr(account.ledger, name) + getattr(other.ledger, name))
    for purpose, (size, _) in other.ledger.overheads.items():
        account.ledger.note_overhead(purpose, size, 0.0)  # the ranks have spent the same seconds
