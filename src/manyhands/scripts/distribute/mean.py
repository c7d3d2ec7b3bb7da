"""The mean of the workers' weights, for evaluations, for a library's checkpoints and for the end."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from torch import Tensor

from manyhands.learner.mesh import Ranks
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.steps.flat import relative
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.weights import checksum_of_all, crc_of
from manyhands.scripts.distribute.watchers.watcher import RunWarnings
from manyhands.utils.pytorch.tensors import to_float64


class _LastMean(NamedTuple):
    sources: list[int]
    """the checksums of the ranks' own parameters"""
    distance: float
    checksum: int


class WorkersMean:
    """Puts the workers' mean into the model, and takes it out again.

    Weights that all workers share do not travel, and are not rounded. Others travel at most once after a step.
    ``intervals``: the steps between evaluations and between saves, as far as they are known.
    """

    def __init__(self, job: ScriptJob, node: ScriptNode, warn: RunWarnings, intervals: tuple[int, ...]) -> None:
        self._job, self._node, self._weights, self._warn = job, node, node.shared, warn
        self.intervals = intervals
        self.forget()

    def forget(self) -> None:
        """Free the last mean, because the training goes on."""
        self._last: _LastMean | None = None
        self._parameters: list[Tensor] = []
        """of that mean, in the host's memory, while the model has its own"""

    def spread_loaded(self, has_loaded: Sequence[bool]) -> None:
        """If only some ranks have loaded weights, give these to all. ``has_loaded``: of each rank."""
        if all(has_loaded) or not any(has_loaded):
            return
        sums = self._job.gather("run.averaged()", tuple(map(crc_of, self._weights.parameters)))
        if self._weights.are_replicas_equal(sums):
            return
        source = has_loaded.index(True)
        self._warn.for_all(
            f"rank {source} has loaded weights, but rank {has_loaded.index(False)} has not, so those of rank {source} "
            "take the place of the workers' mean: load the same weights at all ranks"
        )
        self._weights.take_from(source)

    def put_into_model(self, shared: Literal["ignore", "use", "update"] = "ignore") -> float:
        """Give the model the mean, and return its squared distance from this rank's part. All ranks must call this.

        If the strategy has ``shared`` weights, they can take the place of the mean, as they are or after an update.
        They cannot if they differ, because the script has given the ranks different values before its first step.
        """
        node, weights = self._node, self._weights
        if node.grid.world == 1:
            return 0.0
        kept, differ = None if shared == "ignore" else node.storage.shared_weights, node.grid.differ_between_workers
        kept_sum = None if kept is None else checksum_of_all([kept])
        told = self._job.gather("run.averaged()", (*weights.checksums(), kept_sum, bool(self._parameters)))
        parameter_sums, statistics_sums, kept_sums, have_last = map(list, zip(*told, strict=True))
        if kept is not None and differ(parameter_sums) and not differ(kept_sums):
            return self._put_shared(kept, must_update=shared == "update")
        must_join = len(set(statistics_sums)) > 1
        if must_join:
            ranks = range(node.grid.world) if weights.is_sharded else node.workers
            self._average(weights.own_statistics, ranks, in_float64=True)
        if all(have_last) and self._last and self._last.sources == parameter_sums:
            weights.put(self._parameters)
            self._parameters = []
        else:
            self.forget()
            if differ(parameter_sums):
                self._last, must_join = self._average_parameters(parameter_sums), False
        if must_join:
            weights.join_parts()
        return self._last.distance if self._last else 0.0

    def take_from_model(self, own: list[Tensor], checksum: int | None) -> None:
        """Give the model its ``own`` weights back, and use that list up. ``checksum``: of its present parameters."""
        if self._last and self._last.checksum == checksum:
            self._weights.swap(own)
            self._parameters = own[: len(self._weights.parameters)]
        else:
            self._weights.put(own)

    def _put_shared(self, shared: Tensor, *, must_update: bool) -> float:
        weights, distance = self._weights, 0.0
        vector = weights.flat()
        self.forget()
        for piece in vector.pieces(weights.own_parameters):
            distance += float((vector[piece] - shared[relative(piece, weights.part.place)]).square_().sum())
        if must_update:
            self._node.finish_sharing()
        else:
            vector[weights.part.place] = shared
            weights.join_parts()
        if weights.is_sharded:  # each rank of a worker has statistics of its own
            self._average(weights.own_statistics, range(self._node.grid.world), in_float64=True)
        return distance

    def _average_parameters(self, sums: list[int]) -> _LastMean:
        weights = self._weights
        distance = self._average(weights.own_parameters, self._node.workers, in_float64=False)
        weights.join_parts()
        return _LastMean(sums, distance, weights.checksums()[0])

    def _average(self, place: slice, ranks: Ranks, *, in_float64: bool) -> float:
        """Average a place, and return the squared distance that it moves. ``in_float64``: so that constants stay."""
        if len(ranks) == 1:
            return 0.0
        vector, distance = self._weights.flat(), 0.0
        for piece in vector.pieces(place):
            own = vector[piece]
            total = (to_float64(own) if in_float64 else own) * self._node.weighting.factor
            self._weights.ranks.add_up(total, ranks)
            vector[piece] = mean = total.div_(len(ranks)).to(own)
            distance += float(own.sub_(mean).square_().sum())
        return distance
