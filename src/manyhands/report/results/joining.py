"""What each client gains by joining a federation: its result with a method, against its result with ``alone``."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt

from manyhands.report import numbers
from manyhands.report.cells import Cell
from manyhands.report.results.clients import client_names, mean_results, measure_of_clients
from manyhands.report.results.noise import Z_95
from manyhands.report.results.series import Series
from manyhands.runs.guessing import FOR_RARE_CLASSES
from manyhands.runs.reading import RunView
from manyhands.utils.measures import ACCURACY, Measure

ALONE = "alone"
"""the strategy in which each client trains only on its own samples"""
_OF_THE_SPLIT = ("task", "partition", "workers", "samples", "test_samples", "validation")
"""the options that decide, with the seed, which samples a client has"""


@dataclass(frozen=True, kw_only=True)
class ClientGain:
    """The two results of one client, both on its own test samples."""

    name: str
    training_samples: int
    test_samples: int
    measure: Measure
    alone: float
    joined: float

    @property
    def gain(self) -> float:
        """The amount by which the result with the method is better; negative if the client loses."""
        change = round(self.joined - self.alone, 9)  # equal means over seeds can differ in their last bits
        return change if self.measure.higher_is_better else -change

    @property
    def may_be_chance(self) -> bool:
        """Whether an accuracy changes by less than 1.96 standard errors, √((p (1 − p) + q (1 − q)) / n).

        An AUC or a balanced accuracy is judged alike. With a rare class, they are even less certain.
        """
        if self.measure not in (ACCURACY, *FOR_RARE_CLASSES) or not self.test_samples:
            return False
        variance = (self.alone * (1 - self.alone) + self.joined * (1 - self.joined)) / self.test_samples
        return abs(self.gain) <= Z_95 * sqrt(max(variance, 0.0))


@dataclass(frozen=True, kw_only=True)
class Joining:
    """The clients of a series of ``alone``, with the gains from each method that has the same clients."""

    alone: Series
    measure: Measure
    """see `measure_of_clients`"""
    seeds: Sequence[int]
    has_same_clients: bool
    """whether all seeds have the same clients, whose results are then means. Otherwise each seed adds its clients"""
    gains: dict[Series, list[ClientGain]]
    """by method, in the order of the given series. Each list has the same clients in the same order"""

    @property
    def noun(self) -> str:
        """The word for one member of the federation."""
        return "site" if self.alone.runs[0].sites else "client"

    @property
    def unmeasured(self) -> list[str]:
        """The names of the clients that have no gain, because they lack test samples or those define no result."""
        names = client_names(self.alone.runs[0])
        if not self.has_same_clients:
            names = [f"{name} of seed {seed}" for seed in self.seeds for name in names]
        measured = {client.name for clients in self.gains.values() for client in clients}
        return [name for name in names if name not in measured]

    def write_gain(self, gain: numbers.Number) -> Cell:
        """Write a gain with its sign; that of an accuracy in percentage points."""
        return numbers.signed(numbers.points(gain, "points") if self.measure.share else numbers.plain(gain))


def find_joinings(series: Sequence[Series]) -> list[Joining]:
    """Compare each finished federated method with the most similar series of ``alone`` that has the same clients."""
    federated = [one for one in series if one.finished and all(run.clients and run.partition for run in one.runs)]
    alones = [one for one in federated if one.strategy == ALONE]
    methods_of: dict[Series, list[Series]] = {}
    for method in federated:
        candidates = [alone for alone in alones if _shared_seeds(alone, method)]
        if method.strategy != ALONE and candidates:
            methods_of.setdefault(_most_similar(method, candidates), []).append(method)
    joinings = [_joining(alone, methods) for alone, methods in methods_of.items()]
    return [joining for joining in joinings if joining and all(joining.gains.values())]


def _most_similar(method: Series, alones: Sequence[Series]) -> Series:
    """Prefer the method's condition and clock, and then most of its options."""
    options = method.runs[0].specification

    def agreement(alone: Series) -> tuple[bool, bool, int]:
        same_options = sum(options.get(name) == value for name, value in alone.runs[0].specification.items())
        return alone.condition == method.condition, alone.clock == method.clock, same_options

    return max(alones, key=agreement)


def _shared_seeds(alone: Series, method: Series) -> set[int]:
    """Return the seeds with which both series have given each client the same samples."""
    splits = {run.seed: _split(run) for run in alone.runs}
    return {run.seed for run in method.runs if splits.get(run.seed) == _split(run)}


def _split(run: RunView) -> tuple[object, ...]:
    """Return what is equal in two runs with the same seed if their clients have the same samples."""
    partition = run.partition or {}
    options = [run.specification.get(name) for name in _OF_THE_SPLIT]
    data = run.record.get("source", {}).get("data")
    return options, data, client_names(run), partition.get("counts"), partition.get("test_samples")


def _joining(alone: Series, methods: Sequence[Series]) -> Joining | None:
    seeds = sorted(set.intersection(*(_shared_seeds(alone, method) for method in methods)))
    if not seeds:
        return None
    first = alone.runs[0]
    measure = measure_of_clients([run for series in (alone, *methods) for run in series.runs if run.seed in seeds])
    has_same_clients = len(seeds) < 2 or bool(first.sites) or first.partition_text.startswith("groups")
    gains: dict[Series, list[ClientGain]] = {method: [] for method in methods}
    for group in [seeds] if has_same_clients else [[seed] for seed in seeds]:
        ending = "" if has_same_clients else f" of seed {group[0]}"
        for method, of_group in _gains(alone, methods, group, measure, ending).items():
            gains[method] += of_group
    return Joining(alone=alone, measure=measure, seeds=seeds, has_same_clients=has_same_clients, gains=gains)


def _gains(
    alone: Series, methods: Sequence[Series], seeds: Sequence[int], measure: Measure, name_ending: str
) -> dict[Series, list[ClientGain]]:
    """Return the gains of the clients that all series have tested, as means over seeds that have the same clients."""
    results = {
        series: mean_results([run for run in series.runs if run.seed in seeds], measure) for series in (alone, *methods)
    }
    run = next(run for run in alone.runs if run.seed in seeds)
    assert run.partition
    counts = run.partition["counts"]
    test_samples = run.partition.get("test_samples") or [0] * len(counts)
    tested = [rank for rank in range(len(counts)) if all(rank in of_series for of_series in results.values())]
    names = client_names(run)
    return {
        method: [
            ClientGain(
                name=names[rank] + name_ending,
                training_samples=sum(counts[rank]),
                test_samples=test_samples[rank],
                measure=measure,
                alone=results[alone][rank],
                joined=results[method][rank],
            )
            for rank in tested
        ]
        for method in methods
    }
