"""What each node did and when, as spans, and ``trace.json``, which opens in Perfetto and in Chrome's tracing page.

The file is in the Trace Event Format (complete events "X", in microseconds), see
https://docs.google.com/document/d/1CvAClvFfyA5R-PhYUmn5OOQtYMH4h6I0nSsKchNAySU. Each node has two lines, which
https://ui.perfetto.dev shows as threads: what the node did, and the hidden communication at the same time.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from math import inf
from operator import itemgetter
from typing import Any, Literal, NamedTuple, TypedDict

from manyhands.utils.bounds import NotNegative, Whole
from manyhands.utils.config.json_files import check_type

Kind = Literal["compute", "acting", "exposed", "hidden", "waiting", "compression", "evaluation"]
"""the kinds of time, see `manyhands.nodes.accounts.ledger.Ledger`"""

LIMIT = 2_000
"""the most spans that are kept per node: the first ones"""
MOST = 100_000
"""the most spans of all nodes together, about 10 MB in the file; with more than 50 nodes, each keeps fewer"""

PROCESS = 1
"""the process of all threads in the file; 0 would be the kernel's idle process"""
UNBROKEN = ("vector arithmetic", "compression", "evaluation")
"""names of spans that are booked in pieces and joined again"""


class Span(NamedTuple):
    """Something that a node did. The clock includes pauses for evaluation."""

    kind: Kind
    start: int
    """ns"""
    end: int
    """ns"""
    name: str
    """such as "gradient", "bucket 2" or "from 3" """


class NodeTrace:
    """The first spans of one node, up to a limit. They can be added in any order."""

    __slots__ = ("_horizon", "_spans", "limit", "omitted")

    def __init__(self, limit: int = LIMIT) -> None:
        self.limit = limit
        self.omitted = 0
        """number of later spans"""
        self._spans: list[tuple[Kind, int, int, str]] = []  # the garbage collector skips plain tuples
        self._horizon: float = inf if limit else -inf  # spans that begin later are omitted

    def add(self, kind: Kind, start: int, end: int, name: str) -> None:
        if start > self._horizon:
            self.omitted += 1
            return
        self._spans.append((kind, start, end, name))
        if len(self._spans) >= 2 * self.limit:
            self._cut()

    def _cut(self) -> None:
        self._spans.sort(key=_start)
        self.omitted += max(0, len(self._spans) - self.limit)
        del self._spans[self.limit :]
        if len(self._spans) == self.limit:
            self._horizon = _start(self._spans[-1]) if self._spans else -inf

    @property
    def spans(self) -> list[Span]:
        """In the order of their start; `UNBROKEN` ones that follow each other directly are joined."""
        self._cut()
        joined: list[Span] = []
        for span in map(Span._make, self._spans):
            before = joined[-1] if joined else span
            if span.name in UNBROKEN and (span.name, span.start) == (before.name, before.end):
                joined[-1] = before._replace(end=span.end)
            else:
                joined.append(span)
        return joined

    def state(self) -> dict[str, Any]:
        """For JSON."""
        return {"spans": [list(span) for span in self.spans], "omitted": self.omitted}

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> "NodeTrace":
        trace = cls(max(1, len(state["spans"])))
        trace._spans = [Span(*span) for span in state["spans"]]
        trace.omitted = state["omitted"]
        return trace


def limit_for(nodes: int) -> int:
    """The most spans that each node keeps, given the number of nodes."""
    return min(LIMIT, MOST // nodes)


def encode(traces: Mapping[int, NodeTrace], workers: int, *, clock: str) -> bytes:
    """The content of ``trace.json``, with one event per line.

    traces: by rank; the first ``workers`` nodes are workers, the others servers.
    """
    title: dict[str, Any] = {
        "ph": "M",
        "name": "process_name",
        "pid": PROCESS,
        "args": {"name": f"manyhands, {clock} clock"},
    }
    lines, limit = [_in_short(title).encode()], 0
    for rank, trace in traces.items():
        spans = trace.spans
        lines.append(",\n".join(_events(rank, rank < workers, spans)).encode())
        limit = max(limit, len(spans))
    omitted = sum(trace.omitted for trace in traces.values())
    about = {
        "clock": clock,
        "omitted": omitted,
        "note": f"the first {limit:,} spans of a node; {omitted:,} later ones are left out" if omitted else "all spans",
    }
    head = f'{{"displayTimeUnit":"ms","otherData":{json.dumps(about)},"traceEvents":[\n'
    lines[0] = head.encode() + lines[0]
    lines[-1] += b"\n]}\n"
    return b",\n".join(lines)


def decode(content: Mapping[str, Any]) -> dict[int, list[Span]]:
    """The spans of each node in a ``trace.json``, by rank; raises UserError if the content is damaged."""
    spans: dict[int, list[Span]] = {}
    for event in check_type(_Events, content)["traceEvents"]:
        if event.get("ph") == "X":
            check_type(_Event, event)
            start, length = round(event["ts"] * 1e3), round(event["dur"] * 1e3)
            spans.setdefault(event["tid"] // 2, []).append(Span(event["cat"], start, start + length, event["name"]))
    return spans


class _Events(TypedDict):
    traceEvents: list[dict[str, Any]]


class _Event(TypedDict):
    cat: Kind
    name: str
    tid: Whole
    ts: NotNegative
    dur: NotNegative


def _events(rank: int, works: bool, spans: Sequence[Span]) -> Iterable[str]:
    """The JSON of a node's events. It is written as text, because to encode dictionaries takes much longer."""
    title = f"{'worker' if works else 'server'} {rank}"
    threads = (
        (2 * rank, title, [span for span in spans if span.kind != "hidden"]),
        (2 * rank + 1, f"{title}, hidden communication", [span for span in spans if span.kind == "hidden"]),
    )
    for thread, label, own in threads:
        if own or thread == 2 * rank:
            place = f'"pid":{PROCESS},"tid":{thread}'
            yield f'{{"ph":"M","name":"thread_name",{place},"args":{{"name":"{label}"}}}}'
            yield f'{{"ph":"M","name":"thread_sort_index",{place},"args":{{"sort_index":{thread}}}}}'
            for kind, start, end, name in own:
                times = f'"ts":{start / 1e3},"dur":{(end - start) / 1e3}'
                yield f'{{"ph":"X","cat":"{kind}","name":{_in_short(name)},{place},{times},"cname":"{_COLOURS[kind]}"}}'


_in_short = json.JSONEncoder(separators=(",", ":")).encode
_start = itemgetter(1)
"""of a span"""
_COLOURS: dict[Kind, str] = {
    "compute": "thread_state_running",
    "acting": "thread_state_runnable",
    "exposed": "thread_state_iowait",
    "hidden": "rail_load",
    "waiting": "grey",
    "compression": "rail_animation",
    "evaluation": "generic_work",
}
"""names of colours in Chrome's tracing page"""
