"""Old members and options of the parts of a specification, other than strategies."""

from functools import wraps
from types import ModuleType
from typing import TYPE_CHECKING, Any

from manyhands._compat.names.imports import after_import
from manyhands._compat.names.members import Function, OldMembers
from manyhands._compat.names.warning import warn

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.updates.compression import AllCombine, AllReduce, Stream

EXECUTORS = {"single": "threads", "stacked": "auto"}
"""``stacked`` only made processors faster, which ``auto`` now does in other ways"""

OldMembers("strategies.cohort.Cohort").renamed(clocked="uses_clock")
for _cohort in ("Available", "Diurnal"):
    OldMembers(f"strategies.cohort.{_cohort}").renamed(there="available")
OldMembers("updates.privacy.Privacy").renamed(clipped="clip_reply", released="add_noise")
OldMembers("updates.compression.Stream").renamed(stream="name")

OldMembers("utils.config.values.Family").attribute("members", use="the family itself, which is a dict")(
    lambda self: self
)

aggregation = OldMembers("updates.aggregation.Aggregation")
aggregation.renamed(least="min_clients")


@aggregation.attribute("whole", use="coordinatewise, which is the opposite")
def _whole(self: Any) -> bool:
    return not self.coordinatewise


@aggregation.bridged_attribute("coordinatewise", "whole")
def _coordinatewise(self: Any) -> bool:
    return not self.whole


compression = OldMembers("updates.compression.Compression")
compression.renamed(dense="accurate", whole="layerwise")
compression.keywords("encode", memory="stream")
compression.keywords("decode", memory="stream")
compression.keywords("mean", memory="stream", all_gather="all_combine")


@compression.around("mean", parameter="all_gather", use="all_combine")
async def _mean(
    self: Any, mean: Function, vector: "Tensor", stream: "Stream", all_reduce: "AllReduce", all_combine: "AllCombine"
) -> Any:
    import torch

    async def all_gather(tensor: "Tensor", combine: Any = None) -> Any:
        """It takes ``combine`` because ``super().mean`` gets it instead of ``all_combine``."""
        if combine:
            return await all_combine(tensor, combine)
        return list(await all_combine(tensor, lambda tensors: torch.stack(list(tensors))))

    return await mean(vector, stream, all_reduce, all_gather)


def current_executor(old: str) -> str:
    """Today's name for one of `EXECUTORS`."""
    warn(f"Simulated(executor='{old}')", f"executor='{EXECUTORS[old]}'")
    return EXECUTORS[old]


@after_import("clusters.processes.pool")
def _take_device(module: ModuleType) -> None:
    initialise = module.ProcessPool.__init__

    @wraps(initialise)
    def init(self: Any, *args: Any, **options: Any) -> None:
        if options.pop("device", None) is not None:
            warn("Fleet(device=)", "the device of each specification")
        initialise(self, *args, **options)

    module.ProcessPool.__init__ = init
