"""Topologies given by their edges: your own, random ones, and all that networkx can generate.

networkx is imported inside functions, because that takes a while. torch installs it.
"""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from manyhands.strategies.helpers.graph_generators import generate
from manyhands.strategies.topology import TOPOLOGIES, Topology
from manyhands.utils import limits
from manyhands.utils.bounds import Count, Whole
from manyhands.utils.config.keywords import OrText
from manyhands.utils.errors import UserError

Arc = tuple[int, int]
"""a directed edge: from worker, to worker"""
Links = list[list[int]]
"""for each rank, the workers at the other end of its edges"""


@dataclass(frozen=True)
class Graph(Topology):
    """A graph given by its edges, which never changes."""

    def arcs(self, size: int) -> Collection[Arc]:
        """All directed edges; an undirected edge is two of them. Raises UserError if the graph does not fit."""
        raise NotImplementedError

    def check(self, size: int) -> None:
        super().check(size)
        subject = f"topology {self.label} is a list of edges among {size:,} workers"
        limits.GRAPH_WORKERS.check(size, subject, "use ring, torus or exponential")
        outgoing, incoming = self._links(size)
        for links in (outgoing, incoming):
            unreached = set(range(size)) - _reachable(links)
            if unreached:
                start, end = (0, min(unreached)) if links is outgoing else (min(unreached), 0)
                raise UserError(
                    f"topology {self.label} is disconnected: with {size} workers, "
                    f"there is no path from worker {start} to worker {end}"
                )

    def _links(self, size: int) -> tuple[Links, Links]:
        """The outgoing and the incoming edges of each worker."""
        return self._cached(self._read_links, size)

    def _read_links(self, size: int) -> tuple[Links, Links]:
        outgoing: Links = [[] for _ in range(size)]
        incoming: Links = [[] for _ in range(size)]
        for start, end in self.arcs(size):
            outgoing[start].append(end)
            incoming[end].append(start)
        return outgoing, incoming

    def _sends_to(self, rank: int, size: int, phase: int) -> list[int]:
        return self._links(size)[0][rank]

    def _receives_from(self, rank: int, size: int, phase: int) -> list[int]:
        return self._links(size)[1][rank]


def _reachable(links: Sequence[Sequence[int]]) -> set[int]:
    """The workers that worker 0 can reach along the links."""
    reached, frontier = {0}, [0]
    while frontier:
        new = set(links[frontier.pop()]) - reached
        reached |= new
        frontier += new
    return reached


@TOPOLOGIES.register("edges")
@dataclass(frozen=True)
class Edges(Graph):
    """Your own graph: ``edges:0-1,1-2,2>0`` has two undirected edges, and a directed one from worker 2 to worker 0.

    In a shell, put ``>`` in quotes.
    """

    edges: OrText[tuple[str, ...]]
    """the edges, such as 0-1 for both directions, or 2>0 for one"""

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.edges:
            raise UserError("there must be at least one edge, such as 0-1")
        for edge in self.edges:
            start, _, end = _split(edge)
            if start == end:
                raise UserError(f"an edge joins two different workers, not worker {start} with itself")

    @property
    def directed(self) -> bool:
        return self._directed

    def arcs(self, size: int) -> frozenset[Arc]:
        last = max(max(arc) for arc in self._arcs)
        if last >= size:
            raise UserError(f"topology {self.label} names worker {last}, but the {size} workers are 0 to {size - 1}")
        return self._arcs

    @cached_property
    def _arcs(self) -> frozenset[Arc]:
        arcs = set()
        for edge in self.edges:
            start, sign, end = _split(edge)
            arcs |= {(start, end), (end, start)} if sign == "-" else {(start, end)}
        return frozenset(arcs)

    @cached_property
    def _directed(self) -> bool:
        return any((end, start) not in self._arcs for start, end in self._arcs)


def _split(edge: str) -> tuple[int, str, int]:
    """An edge's start, its sign and its end."""
    if not (match := re.fullmatch("([0-9]{1,9})([->])([0-9]{1,9})", edge)):
        raise UserError(f"write an edge as 0-1, or as 0>1 if it is directed, not '{edge}'")
    return int(match[1]), match[2], int(match[3])


def _arcs_of(graph: Any, both_ways: bool) -> list[Arc]:
    """The edges of a networkx graph as pairs of ranks, without loops."""
    nodes = list(graph)
    numbered = set(nodes) == set(range(len(nodes)))
    ranks = {node: node if numbered else place for place, node in enumerate(nodes)}
    arcs = [(ranks[start], ranks[end]) for start, end in graph.edges() if start != end]
    return [*arcs, *((end, start) for start, end in arcs)] if both_ways else arcs


@TOPOLOGIES.register("random-regular")
@dataclass(frozen=True)
class RandomRegular(Graph):
    """A connected random graph in which every worker has ``degree`` neighbours.

    It comes from networkx's ``random_regular_graph``, drawn again until it is connected. It does not depend on the
    run's seed, only on its own.
    """

    degree: Count
    """the number of neighbours of each worker"""
    seed: Whole = 0
    """the seed from which the graph is drawn"""

    def arcs(self, size: int) -> list[Arc]:
        import networkx

        self._check_degree(size)
        self._check_edges(self.degree * size // 2, size)
        dense = 2 * self.degree >= size  # drawing a dense graph takes very long: draw its complement
        degree = size - 1 - self.degree if dense else self.degree
        for attempt in range(1000):
            graph = networkx.random_regular_graph(degree, size, seed=self.seed + attempt * 1_000_003)
            graph = networkx.complement(graph) if dense else graph
            if networkx.is_connected(graph):
                return _arcs_of(graph, both_ways=True)
        raise UserError(f"no connected graph found for topology {self} with {size} workers: use a larger degree")

    def _check_degree(self, size: int) -> None:
        if self.degree >= size:
            raise UserError(f"topology {self} needs more than {self.degree} workers, not {size}")
        if self.degree * size % 2:
            raise UserError(f"topology {self} does not fit {size} workers: workers times degree must be even")
        if self.degree == 1 and size > 2:
            raise UserError(f"topology {self} is disconnected: {size} workers need a degree of at least 2")


@TOPOLOGIES.register("networkx")
@dataclass(frozen=True)
class Networkx(Graph):
    """A graph from one of networkx's generators, with the given arguments in the generator's order.

    ``n`` stands for the number of workers: ``networkx:watts_strogatz_graph,n,4,0.3``, ``networkx:petersen_graph``.
    https://networkx.org/documentation/stable/reference/generators.html
    """

    generator: str
    """the name of a function of networkx"""
    arguments: OrText[tuple[str, ...]] = ()
    """the function's positional arguments"""
    seed: Whole = 0
    """the seed for generators of random graphs"""
    directed: bool = False
    """keep the direction of the edges; otherwise all edges are undirected"""

    def arcs(self, size: int) -> list[Arc]:
        arguments = [_argument(text, size) for text in self.arguments]
        graph = generate(self.generator, arguments, self.seed, size, f"topology {self.label}")
        return _arcs_of(graph, both_ways=not (self.directed and graph.is_directed()))


def _argument(text: str, size: int) -> Any:
    """A generator's argument: the number of workers, a number, true, false, none or a text."""
    words = {"n": size, "true": True, "false": False, "none": None}
    if text.lower() in words:
        return words[text.lower()]
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            continue
    return text
