"""The sizes that are computed before a generator of networkx runs, against the graphs that it makes."""

import inspect
import sys
from contextlib import suppress
from itertools import islice, product
from typing import Any

import networkx
import pytest

from manyhands.strategies.helpers.graph_generators import EDGES, NODES, generate, generators, size_of
from manyhands.utils.errors import UserError

SHARES = {"p", "p1", "p2", "q", "p_in", "p_out", "radius", "theta", "alpha"}


def arguments_of(name: str) -> list[tuple[Any, ...]]:
    """Small values for the arguments that a generator needs."""
    parameters = inspect.signature(generators()[name]).parameters.values()
    needed = [one.name for one in parameters if one.default is one.empty and one.kind == one.POSITIONAL_OR_KEYWORD]
    counts = name in ("chordal_cycle_graph", "paley_graph")
    values = [(0.3,) if key in SHARES and not counts else (3, 2, 5) for key in needed]
    return [(2, 3, 4)] if name == "complete_multipartite_graph" else list(islice(product(*values), 9))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.* is deprecated, use:DeprecationWarning")
def test_no_graph_is_refused_for_its_own_number_of_nodes() -> None:
    tried = set()
    for name, generator in generators().items():
        options = {"seed": 1} if "seed" in inspect.signature(generator).parameters else {}
        for arguments in arguments_of(name) if "expander" not in name else [(6, 4)]:
            graph = None
            with suppress(Exception):
                graph = generator(*arguments, **options)
            if isinstance(graph, networkx.Graph) and len(graph) <= 100:
                assert list(generate(name, arguments, 1, len(graph), name).edges) == list(graph.edges)
                tried.add(name)
    assert tried >= NODES.keys() & generators().keys()


@pytest.mark.parametrize(
    "call",
    [
        "barabasi_albert_graph 60 10", "barbell_graph 20 3", "gnp_random_graph 80 0.3", "caveman_graph 5 9",
        "complete_graph 30", "complete_multipartite_graph 5 9 14", "watts_strogatz_graph 50 6 0.3",
        "gnm_random_graph 30 200", "gnm_random_graph 9 20000", "dual_barabasi_albert_graph 80 3 7 0.5",
        "hkn_harary_graph 6 30", "kneser_graph 8 3", "lollipop_graph 30 2", "planted_partition_graph 4 20 0.5 0.1",
        "random_regular_graph 4 30", "ring_of_cliques 4 12", "turan_graph 40 4", "windmill_graph 4 9",
    ],
)  # fmt: skip
def test_edges_are_known_before_they_are_made(call: str) -> None:
    name, *words = call.split()
    arguments, signature = (
        [float(word) if "." in word else int(word) for word in words],
        inspect.signature(generators()[name]),
    )
    nodes, edges = size_of(name, signature.bind(*arguments).arguments)
    graph = generators()[name](*arguments, **({"seed": 0} if "seed" in signature.parameters else {}))
    assert name in EDGES
    assert nodes <= len(graph)
    assert edges == pytest.approx(graph.number_of_edges(), rel=0.1)


def test_no_generator_builds_a_huge_graph() -> None:
    """These words come from the formulas, before the generator is called."""
    for name in NODES.keys() & generators().keys() - {"random_lobster", "random_lobster_graph"}:
        for large in (10_000, 10**30):
            arguments = [large if isinstance(one, int) else one for one in arguments_of(name)[0]]
            arguments[1:] = [5000] if name == "kneser_graph" else arguments[1:]
            with pytest.raises(UserError, match="does not fit 8 workers") as caught:
                generate(name, arguments, 0, 8, name)
            assert any(words in str(caught.value) for words in ("at least", "more than", "too large")), name


@pytest.mark.parametrize(
    ("name", "arguments"),
    [("duplication_divergence_graph", (8, 0)), ("connected_watts_strogatz_graph", (8, 0, 0.5, 10**15))],
)
def test_a_generator_that_never_succeeds_is_stopped(
    name: str, arguments: tuple[Any, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("manyhands.utils.limits.calls_for_a_graph", lambda workers: 10_000)
    tracer = sys.gettrace()
    with pytest.raises(UserError, match="found no graph for 8 workers in time"):
        generate(name, arguments, 0, 8, name)
    assert sys.gettrace() is tracer
