"""Gives all ranks one model."""

from collections.abc import Sequence

from torch import Tensor

from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.steps.shards import is_sharded
from manyhands.scripts.distribute.steps.weights import crc_of
from manyhands.scripts.distribute.torch_private import local
from manyhands.scripts.distribute.worker_ranks import WorkerRanks


def take_first_weights(job: ScriptJob, ranks: WorkerRanks, tensors: Sequence[Tensor]) -> None:
    """Give all ranks the weights of rank 0, or the shards of worker 0. Tensors that are equal do not travel."""
    told = job.gather("distribute()", [(crc_of(tensor), tensor.numel()) for tensor in tensors])
    grid = ranks.grid
    for tensor, *by_rank in zip(tensors, *told, strict=True):
        if len({size for _, size in by_rank}) > 1:  # see `extra_entries`
            continue
        if (is_sharded(tensor) or grid.position == 0) and len({by_rank[rank] for rank in grid.column}) > 1:
            ranks.take_from_worker(local(tensor), 0)
        if not is_sharded(tensor) and len(set(by_rank)) > 1:
            ranks.spread(tensor, 0)
