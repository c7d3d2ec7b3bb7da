"""The exercises of the manual, and who must send how much to whom in each."""

from collections.abc import Callable
from dataclasses import dataclass
from math import isclose

from manyhands.report import numbers
from manyhands.runs.format import ExerciseName
from manyhands.runs.reading import RunView
from manyhands.studies.conformance.results import Verdict
from manyhands.studies.conformance.runs import TrainedRun

Links = dict[tuple[int, int], float]
"""what is sent in a step or round, as a multiple of the model's size, by the ranks of the sender and the receiver"""
SLACK = 0.01
"""the share by which the bytes may differ: chunks are unequal or padded, and a message may carry a few numbers more"""


@dataclass(frozen=True, kw_only=True)
class Exercise:
    """A built-in strategy that students write again from single messages."""

    same_as: str
    servers: int
    patterns: Callable[[int], list[Links]]
    """the right ways to send, for a number of workers"""
    peers: str
    """who sends to whom, in words"""
    messages: str
    """what they send, in words"""
    optimizer: str = "adamw:epsilon=0.01"
    """an optimizer that a solution must use if the run has it. A large epsilon keeps rounding errors small"""

    def has_right_peers(self, run: TrainedRun) -> Verdict:
        view = RunView.read(run.folder)
        sent, wanted = self._links(view)
        if extra := sent.keys() - wanted.keys():
            sender, receiver = _names(min(extra), view)
            return Verdict("failed", f"{sender} sends to {receiver}. In this exercise, {self.peers}")
        if missing := wanted.keys() - sent.keys():
            sender, receiver = _names(min(missing), view)
            return Verdict("failed", f"{sender} sends nothing to {receiver}. In this exercise, {self.peers}")
        return Verdict("passed", self.peers)

    def has_right_bytes(self, run: TrainedRun) -> Verdict:
        view = RunView.read(run.folder)
        sent, wanted = self._links(view)
        unit = "round" if view.specification["rounds"] else "step"
        count, model_bytes = view.history[-1][unit], run.weights.nbytes
        for link, models in wanted.items():
            size, right = sent.get(link, 0) / count, models * model_bytes
            if not isclose(size, right, rel_tol=SLACK):
                sender, receiver = _names(link, view)
                return Verdict(
                    "failed",
                    f"{sender} sends {numbers.size(size)} per {unit} to {receiver}, instead of {numbers.size(right)}. "
                    f"In this exercise, {self.messages}, in float32",
                )
        size = sum(size for (sender, _), size in sent.items() if sender < view.workers) / view.workers / count
        return Verdict("passed", f"each of {view.workers} workers sends {size / model_bytes:.2f} models per {unit}")

    def _links(self, run: RunView) -> tuple[dict[tuple[int, int], int], Links]:
        """Return the bytes that a run has sent on each link, and the right pattern that is most like them."""
        assert run.ledger
        sent = {(node["rank"], int(to)): size for node in run.ledger["nodes"] for to, size in node["to"].items()}
        return sent, min(self.patterns(run.workers), key=lambda links: len(links.keys() ^ sent.keys()))


def _names(link: tuple[int, int], run: RunView) -> list[str]:
    return [f"worker {rank}" if rank < run.workers else "the server" for rank in link]


def _rings(workers: int) -> list[Links]:
    models = 2 * (workers - 1) / workers
    return [{(rank, (rank + direction) % workers): models for rank in range(workers)} for direction in (1, -1)]


def _star(workers: int) -> list[Links]:
    server = workers
    return [{link: 1 for rank in range(workers) for link in ((rank, server), (server, rank))}]


def _all_pairs(workers: int) -> list[Links]:
    return [{(rank, other): 1 for rank in range(workers) for other in range(workers) if other != rank}]


EXERCISES: dict[ExerciseName, Exercise] = {
    "ring": Exercise(
        same_as="all-reduce",
        servers=0,
        patterns=_rings,
        peers="each worker sends only to the next one in the ring",
        messages="each of N workers sends 2 (N - 1) chunks, each with 1 / N of the vector",
    ),
    "central": Exercise(
        same_as="all-reduce",
        servers=1,
        patterns=_star,
        peers="the server sends to each worker, and each worker only to the server",
        messages="a worker gets the weights once, and sends one gradient",
    ),
    "decentral": Exercise(
        same_as="all-reduce",
        servers=0,
        patterns=_all_pairs,
        peers="each worker sends to all others",
        messages="a worker sends its whole gradient once to each of the others",
    ),
    "averaging": Exercise(
        same_as="fedavg",
        servers=1,
        patterns=_star,
        peers="the server sends to each worker, and each worker only to the server",
        messages="a worker gets the weights once, and sends its own once",
        optimizer="",
    ),
}
