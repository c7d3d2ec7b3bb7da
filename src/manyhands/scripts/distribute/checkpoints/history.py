"""What a checkpoint has of the whole run, so that the history goes on with any ranks, on any hosts."""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import takewhile
from operator import eq
from typing import Any

from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.scripts.distribute.accounts import TRAFFIC
from manyhands.scripts.distribute.run_logger import RunLogger


class SharedHistory:
    """Each rank's copy of the run folder. ``logger``: at rank 0, if the run has one."""

    def __init__(self, logger: RunLogger | None) -> None:
        self._logger = logger
        self._texts: list[str] = []

    def news(self, account: NodeAccount) -> dict[str, Any]:
        """What this rank tells the others: its counters, and the `RunLogger.contents` that they do not have yet."""
        texts = self._logger.contents() if self._logger else []
        known = sum(takewhile(bool, map(eq, texts, self._texts)))  # the equal ones at the start
        counts = {"samples": account.samples} | {name: getattr(account.ledger, name) for name in TRAFFIC}
        counts |= {purpose: size for purpose, (size, _) in account.ledger.overheads.items()}
        return {"known": known, "texts": texts[known:], "counts": counts, "figures": account.figures}

    def update(self, news: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Take the `news` of all ranks. Returns the run folder's contents, and the sums of the counters."""
        self._texts = self._texts[: news[0]["known"]] + news[0]["texts"]
        totals, figures = Counter[str](), Counter[str]()
        for told in news:
            totals.update(told["counts"])
            figures.update(told["figures"])
        return {"texts": self._texts, "totals": dict(totals), "figures": dict(figures)}


def share_totals(account: NodeAccount, history: Mapping[str, Any], rank: int, world: int) -> None:
    """Give a rank an equal share of all that earlier ranks have counted. ``history``: from `SharedHistory.update`."""

    def share(name: str) -> int:
        return int(history["totals"][name] + rank) // world

    account.samples = share("samples")
    for name in TRAFFIC:
        setattr(account.ledger, name, share(name))
    overheads = account.ledger.overheads
    account.ledger.overheads = {purpose: (share(purpose), seconds) for purpose, (_, seconds) in overheads.items()}
    account.ledger.to = {}
    account.figures = {} if rank else dict(history["figures"])
