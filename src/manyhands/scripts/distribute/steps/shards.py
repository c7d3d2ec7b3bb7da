"""The tensors of a model that FSDP2 has sharded. Importing DTensor is slow, so only a script that uses it does."""

import sys
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.scripts.distribute.torch_private import local, tree_map, tree_map_only

SHARD = "shard of a DTensor"
"""the key by which `with_dtensors` recognises what `without_dtensors` has made"""


def is_sharded(tensor: object) -> bool:
    """Whether it is a DTensor."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def mesh_of(model: nn.Module) -> Any:
    """The DeviceMesh over which the model is sharded; None if it is whole."""
    reshard(fsdp_layers(model))
    sharded: Any = next(filter(is_sharded, model.parameters()), None)
    return None if sharded is None else sharded.device_mesh


def fsdp_layers(model: nn.Module) -> list[Any]:
    """The modules on which the script has called ``fully_shard``."""
    module = sys.modules.get("torch.distributed.fsdp")
    return [layer for layer in model.modules() if module and isinstance(layer, module.FSDPModule)]


def reshard(layers: list[Any]) -> None:
    """Free the gathered weights. After a pass without gradients, FSDP keeps some, and would miss a change of shards."""
    for layer in layers:
        layer.reshard()


def without_dtensors(state: Any) -> Any:
    """A nested state with plain values in the place of each DTensor, so that another worker's rank can load it."""

    def describe(tensor: Any) -> Any:
        if not is_sharded(tensor):
            return tensor
        dims = [getattr(placement, "dim", None) for placement in tensor.placements]
        is_partial = any(placement.is_partial() for placement in tensor.placements)
        shard = tensor.full_tensor() if is_partial else local(tensor)
        return {SHARD: shard.detach(), "dims": dims, "shape": list(tensor.shape), "stride": list(tensor.stride())}

    return tree_map_only(Tensor, describe, state)


def with_dtensors(state: Any, model: nn.Module) -> Any:
    """The inverse of `without_dtensors`, with DTensors on the mesh of the model."""
    if (mesh := mesh_of(model)) is None:
        return state
    from torch.distributed.tensor import DTensor, Replicate, Shard

    def is_described(value: Any) -> bool:
        return isinstance(value, dict) and SHARD in value

    def rebuild(value: Any) -> Any:
        if not is_described(value):
            return value
        placements = [Replicate() if dim is None else Shard(dim) for dim in value["dims"]]
        shape, stride = torch.Size(value["shape"]), tuple(value["stride"])
        return DTensor.from_local(value[SHARD], mesh, placements, shape=shape, stride=stride)

    return tree_map(rebuild, state, is_leaf=is_described)
