"""What `distribute` takes as ``ranks_per_worker`` and ``weight``."""

from collections.abc import Sequence
from math import fsum, gcd, inf
from numbers import Integral, Real

from torch import nn

from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.steps.shards import mesh_of
from manyhands.utils.errors import UserError

MESH = "init_device_mesh(device_type, (workers, ranks_per_worker), mesh_dim_names=('workers', 'shards'))['shards']"


def check_arguments(ranks_per_worker: object, weight: object) -> None:
    """Raise UserError unless they are of the right kind."""
    if ranks_per_worker != "host" and not (isinstance(ranks_per_worker, Integral) and int(ranks_per_worker) >= 1):
        raise UserError(f"`ranks_per_worker` must be a whole number from 1, or 'host', not {ranks_per_worker!r:.40}")
    if not (isinstance(weight, Real) and 0 < float(weight) < inf):
        raise UserError(f"`weight` must be a number above 0, such as the batch size, not {weight!r:.40}")


def read_grid(job: ScriptJob, ranks_per_worker: int | str) -> RankGrid:
    """Divide the ranks into equal workers, or raise UserError. All must call this with the same argument."""
    place = job.place
    if ranks_per_worker == "host":
        ranks_per_worker = _ranks_per_host(job.gather("distribute()", (place.local_rank, place.local_world)))
    count = int(ranks_per_worker)
    if place.world % count:
        raise UserError(
            f"`ranks_per_worker` is {count}, but the number of ranks is {place.world}: start a multiple of {count}, "
            "or give ranks_per_worker='host'"
        )
    return RankGrid(rank=place.rank, world=place.world, ranks_per_worker=count)


def _ranks_per_host(places: Sequence[tuple[int, int]]) -> int:
    """Return the size of all hosts. ``places``: the local rank and the local world size of each rank."""
    sizes = sorted({size for _, size in places})
    if len(sizes) > 1:
        raise UserError(
            f"ranks_per_worker='host' needs equal hosts, but one has {sizes[0]} of the ranks and another {sizes[-1]}: "
            f"give ranks_per_worker={gcd(*sizes)}, so that a larger host is several workers"
        )
    if any(local_rank != rank % size for rank, (local_rank, size) in enumerate(places)):
        raise UserError(
            "ranks_per_worker='host' needs consecutive ranks on each host: start them with manyhands launch, "
            "torchrun or srun --distribution=block"
        )
    return sizes[0]


def read_mean_factor(weights: Sequence[float], grid: RankGrid) -> float:
    """This worker's weight in a mean, relative to that of the average worker. ``weights``: those of all ranks."""
    for row in grid.rows:
        for rank in row:
            if weights[rank] != weights[row[0]]:
                raise UserError(
                    f"rank {row[0]} has weight={weights[row[0]]:g}, but rank {rank} has weight={weights[rank]:g}: "
                    "the ranks of a worker need the same"
                )
    if len(set(weights)) == 1:
        return 1.0
    return weights[grid.rank] * len(weights) / fsum(weights)


def mesh_ranks(model: nn.Module) -> list[int] | None:
    """The ranks over which the model is sharded; None if it is whole."""
    mesh = mesh_of(model)
    return None if mesh is None else list(mesh.mesh.flatten().tolist())


def check_meshes(meshes: Sequence[list[int] | None], grid: RankGrid) -> None:
    """Raise UserError unless the model is sharded over the ranks of each worker. ``meshes``: from all ranks."""
    for rank, mesh in enumerate(meshes):
        row = list(grid.rows[rank // grid.ranks_per_worker])
        if mesh is None or mesh == row:
            continue
        is_a_worker = mesh == list(range(mesh[0], mesh[0] + len(mesh))) and len(mesh) < grid.world
        advice = f"give fully_shard mesh={MESH}, and distribute the same `ranks_per_worker`"
        if is_a_worker:
            advice = f"give distribute ranks_per_worker={len(mesh)}"
        raise UserError(
            f"the model of rank {rank} is sharded over the ranks {mesh}, but its worker has the ranks {row}: {advice}"
        )
