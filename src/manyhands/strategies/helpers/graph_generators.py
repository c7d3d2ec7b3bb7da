"""Calls networkx's generators, without letting them fill the memory or run for ever.

A generator builds whatever its arguments say, so the size of its graph is first computed from them. Some random
generators also try again until they succeed, which they never do with some arguments. These are stopped.
"""

import inspect
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

from manyhands.utils import limits
from manyhands.utils.config.values import perhaps
from manyhands.utils.errors import UserError

Formula = Callable[[Any], float]
"""of a generator's arguments, which have the names that networkx gives them"""


def _pairs(nodes: float) -> float:
    return nodes * (nodes - 1) / 2


def _near_pairs(given: Any) -> float:
    """Pairs of random points in the unit cube that are in the same small cube, whose diagonal is the radius."""
    return float(_pairs(given.n) * min(1.0, given.radius / math.sqrt(given.dim)) ** given.dim)


def _lobster(given: Any) -> float:
    return float(given.n * (1 + given.p1 / (1 - given.p1) / (1 - given.p2)))


def _named(formulas: Mapping[str, Formula]) -> dict[str, Formula]:
    return {name: formula for names, formula in formulas.items() for name in names.split()}


NODES = _named(
    {
        "balanced_tree": lambda a: max(a.r**a.h, a.h * min(a.r, 1)),
        "barbell_graph": lambda a: 2 * a.m1 + a.m2,
        "binomial_tree hypercube_graph random_cograph": lambda a: 2**a.n,
        "caveman_graph connected_caveman_graph relaxed_caveman_graph planted_partition_graph": lambda a: a.l * a.k,
        "chordal_cycle_graph paley_graph": lambda a: a.p,
        "complete_multipartite_graph": lambda a: sum(a.subset_sizes),
        "dorogovtsev_goltsev_mendes_graph": lambda a: (3**a.n + 3) / 2,
        "grid_2d_graph hexagonal_lattice_graph": lambda a: a.m * a.n,
        "kneser_graph": lambda a: math.comb(int(a.n), int(a.k)),
        "lollipop_graph tadpole_graph": lambda a: a.m + a.n,
        "margulis_gabber_galil_graph": lambda a: a.n**2,
        "mycielski_graph": lambda a: 3 * 2 ** (a.n - 2) - 1,
        "navigable_small_world_graph": lambda a: a.n**a.dim,
        "partial_duplication_graph": lambda a: a.N,
        "random_lobster random_lobster_graph": lambda a: 0,
        "ring_of_cliques": lambda a: a.num_cliques * a.clique_size,
        "sudoku_graph": lambda a: a.n**4,
        "triangular_lattice_graph": lambda a: a.m * a.n / 2,
        "windmill_graph": lambda a: a.n * (a.k - 1) + 1,
    }
)
"""the least number of nodes; for all other generators, it is their argument ``n``"""
EDGES = _named(
    {
        "barabasi_albert_graph extended_barabasi_albert_graph powerlaw_cluster_graph": lambda a: (a.n - a.m) * a.m,
        "barbell_graph": lambda a: 2 * _pairs(a.m1),
        "binomial_graph erdos_renyi_graph fast_gnp_random_graph gnp_random_graph": lambda a: min(a.p, 1) * _pairs(a.n),
        "caveman_graph connected_caveman_graph relaxed_caveman_graph": lambda a: a.l * _pairs(a.k),
        "complete_graph": lambda a: _pairs(a.n),
        "complete_multipartite_graph": lambda a: _pairs(sum(a.subset_sizes)) - sum(map(_pairs, a.subset_sizes)),
        "connected_watts_strogatz_graph newman_watts_strogatz_graph watts_strogatz_graph": lambda a: a.n * (a.k // 2),
        "dense_gnm_random_graph gnm_random_graph hnm_harary_graph": lambda a: min(a.m, _pairs(a.n)),
        "dual_barabasi_albert_graph": lambda a: (a.n - max(a.m1, a.m2)) * (a.p * a.m1 + (1 - a.p) * a.m2),
        "gaussian_random_partition_graph": lambda a: min(a.p_out, 1) * _pairs(a.n),
        "hkn_harary_graph random_k_out_graph": lambda a: a.n * a.k / 2,
        "kneser_graph": lambda a: math.comb(int(a.n), int(a.k)) * math.comb(int(a.n - a.k), int(a.k)) / 2,
        "lollipop_graph": lambda a: _pairs(a.m),
        "maybe_regular_expander maybe_regular_expander_graph": lambda a: a.n * a.d / 2,
        "paley_graph": lambda a: _pairs(a.p) / 2,
        "partial_duplication_graph": lambda a: _pairs(a.n),
        "planted_partition_graph": lambda a: a.p_in * a.l * _pairs(a.k) + a.p_out * _pairs(a.l) * a.k**2,
        "random_geometric_graph soft_random_geometric_graph thresholded_random_geometric_graph": _near_pairs,
        "random_lobster random_lobster_graph": _lobster,
        "random_regular_expander_graph random_regular_graph": lambda a: a.n * a.d / 2,
        "ring_of_cliques": lambda a: a.num_cliques * _pairs(a.clique_size),
        "turan_graph": lambda a: _pairs(a.n) * (1 - 1 / a.r),
        "windmill_graph": lambda a: a.n * _pairs(a.k),
    }
)
"""about the number of edges that are made; those of other generators are counted afterwards"""
_ATTEMPTS = ("tries", "max_tries", "max_iters")
_TAKE_EDGES = ("dense_gnm_random_graph", "gnm_random_graph", "hnm_harary_graph")
"""their argument ``m`` is the number of edges"""


def generate(name: str, arguments: Sequence[Any], seed: int, workers: int, subject: str) -> Any:
    """The graph of a generator, with a node for each worker. Raises UserError, which begins with ``subject``."""
    import networkx

    generator = _find(name, subject)
    signature = inspect.signature(generator)
    options = {"seed": seed} if "seed" in signature.parameters else {}
    try:
        given = signature.bind(*arguments, **options)
        given.apply_defaults()
        _check_size(name, given.arguments, workers, subject)
        with _stopped_after(limits.calls_for_a_graph(workers)):
            graph = generator(*arguments, **options)
    except _Stopped:
        raise UserError(f"{subject} found no graph for {workers:,} workers in time: change its arguments") from None
    except UserError:
        raise
    except Exception as error:  # generators raise all kinds of errors for wrong arguments
        names = [key for key, each in signature.parameters.items() if each.kind == each.POSITIONAL_OR_KEYWORD]
        reason = (str(error) or type(error).__name__).splitlines()[0]
        raise UserError(
            f"{subject} failed for {workers} workers: {name} takes {', '.join(names)}; "
            f"write n for the number of workers ({reason})"
        ) from None
    if not isinstance(graph, networkx.Graph):
        raise UserError(f"{subject}: {name} does not return a single graph")
    if len(graph) != workers:
        raise UserError(f"{subject} has {len(graph)} nodes, which does not fit {workers} workers")
    _check_edges(graph.number_of_edges(), subject)
    return graph


def generators() -> dict[str, Callable[..., Any]]:
    """All generators of networkx, by name."""
    import networkx

    return {
        name: function
        for name, function in vars(networkx.generators).items()
        if inspect.isfunction(function) and function.__module__.startswith("networkx.generators.")
    }


def _find(name: str, subject: str) -> Callable[..., Any]:
    known = generators()
    if name not in known:
        hint = perhaps(name, known) or "; see its list of graph generators"
        raise UserError(f"{subject}: networkx has no generator '{name}'{hint}")
    return known[name]


def _check_size(name: str, arguments: Mapping[str, Any], workers: int, subject: str) -> None:
    largest = max(workers, limits.GRAPH_ARGUMENT)
    for key, value in arguments.items():
        if key not in (*_ATTEMPTS, "seed") and not (key == "m" and name in _TAKE_EDGES):
            for number in value if isinstance(value, tuple) else [value]:
                if isinstance(number, int) and abs(number) > largest:
                    raise UserError(f"{subject} does not fit {workers:,} workers: its {key} is too large")
    nodes, edges = size_of(name, arguments)
    if nodes > workers:
        many = f"at least {nodes:,.0f}" if nodes <= limits.WORKERS.most else f"more than {limits.WORKERS.most:,}"
        raise UserError(f"{subject} has {many} nodes, which does not fit {workers:,} workers")
    _check_edges(edges, subject)


def _check_edges(edges: float, subject: str) -> None:
    limits.EDGES.check(edges, f"{subject} has about {edges:,.0f} edges", "use a sparser graph or fewer workers")


def size_of(name: str, arguments: Mapping[str, Any]) -> tuple[float, float]:
    """The `NODES` and `EDGES` of a generator's graph; 0 if the arguments make no sense, which it will say itself."""

    def computed(formula: Formula) -> float:
        try:
            return float(formula(SimpleNamespace(**{key: _amount(value) for key, value in arguments.items()})))
        except OverflowError:
            return math.inf
        except ArithmeticError, AttributeError, TypeError, ValueError:
            return 0.0

    return computed(NODES.get(name, lambda a: a.n)), computed(EDGES.get(name, lambda a: 0))


def _amount(value: Any) -> Any:
    """An argument as a number whose powers are quick to compute. networkx reads a text as a node for each letter."""
    if isinstance(value, tuple):
        return tuple(map(_amount, value))
    if isinstance(value, str):
        return float(len(set(value)))
    return max(0.0, float(min(value, sys.maxsize))) if isinstance(value, int | float) else value


class _Stopped(BaseException):
    """Not a subclass of `Exception`, because a generator might catch that."""


@contextmanager
def _stopped_after(calls: int) -> Iterator[None]:
    """Raise `_Stopped` after so many calls of Python functions. Unlike a time, that is the same on every machine."""

    def count(*_: Any) -> None:
        nonlocal calls
        calls -= 1
        if calls < 0:
            raise _Stopped

    before = sys.gettrace()
    sys.settrace(count)
    try:
        yield
    finally:
        sys.settrace(before)
