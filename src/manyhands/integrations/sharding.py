"""Shards a model with FSDP2 over the ranks of each worker, for a library that saves and loads whole tensors."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard, register_fsdp_forward_method
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.optim import Optimizer

from manyhands.learner.inspection.blocks import lists_of
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.steps.shards import fsdp_layers, reshard
from manyhands.utils.errors import UserError


def shard_model(
    model: nn.Module, optimizer: Optimizer | None, grid: RankGrid, device: torch.device, dtype: torch.dtype | None
) -> None:
    """Shard it block by block, and move it to the ``device``. ``dtype``: that of mixed precision, if any.

    An ``optimizer`` that exists already gets the new parameters. The model's ``load_state_dict`` takes whole tensors.
    """
    names = {parameter: name for name, parameter in model.named_parameters()}
    if scalars := [name for parameter, name in names.items() if not parameter.dim()]:
        raise UserError(f"FSDP2 cannot shard the scalar '{scalars[0]}': give it the shape [1], or leave `shard` out")
    if any(hasattr(layer, "running_mean") for layer in model.modules()):
        dtype = None  # batch norm needs weights of the same type as its statistics
    shape = grid.workers, grid.ranks_per_worker
    mesh = init_device_mesh(device.type, shape, mesh_dim_names=("workers", "shards"))["shards"]
    policy = MixedPrecisionPolicy(
        param_dtype=dtype, reduce_dtype=torch.float32 if dtype else None, cast_forward_inputs=False
    )
    for module in (*_blocks(model), model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    for group in optimizer.param_groups if optimizer else ():
        group["params"] = [model.get_parameter(names[old]) if old in names else old for old in group["params"]]
    if hasattr(model, "generate"):
        register_fsdp_forward_method(model, "generate")
    model.register_load_state_dict_pre_hook(_take_shards)  # type: ignore[no-untyped-call]


def _blocks(model: nn.Module) -> list[nn.Module]:
    """Those whose parameters the rest of the model does not share."""
    blocks = [model.get_submodule(name) for names in lists_of(model) for name in names]
    everywhere = _uses(model)
    return [block for block in blocks if (uses := _uses(block)) and uses.items() <= everywhere.items()]


def _uses(module: nn.Module) -> dict[Tensor, int]:
    return Counter(parameter for _, parameter in module.named_parameters(remove_duplicate=False))


def _take_shards(model: nn.Module, state: dict[str, Any], prefix: str, *_: object) -> None:
    for name, own in model.state_dict(prefix=prefix).items():
        if isinstance(own, DTensor) and name in state and not isinstance(state[name], DTensor):
            state[name] = distribute_tensor(state[name], own.device_mesh, own.placements, src_data_rank=None)


@contextmanager
def whole_weights(model: nn.Module, *, is_saving: bool) -> Iterator[None]:
    """In this block, the ``state_dict`` of the model and of its layers has whole tensors in the host's memory.

    All ranks of a worker must enter it. ``is_saving``: whether this rank needs them; the others only send their shards.
    """
    reshard(fsdp_layers(model))
    gathered = {}
    for parameter in _saved_parameters(model):
        with torch.no_grad():
            whole = parameter.full_tensor()
        if is_saving:
            gathered[parameter] = whole.cpu()

    def replace_shards(layer: nn.Module, state: dict[str, Any], prefix: str, _: object) -> None:
        for name, parameter in layer.named_parameters(recurse=False, remove_duplicate=False):
            if parameter in gathered:
                state[prefix + name] = gathered[parameter]

    with ExitStack() as hooks:
        for layer in model.modules():
            hooks.enter_context(layer.register_state_dict_post_hook(replace_shards))  # type: ignore[no-untyped-call]
        yield


def _saved_parameters(model: Any) -> list[Any]:
    """peft saves its adapters and perhaps the embeddings. The base model may be too large for the host's memory."""
    adapters = getattr(model, "peft_config", None)
    if not adapters or not hasattr(model, "get_input_embeddings"):
        return list(model.parameters())
    layers = filter(None, (model.get_input_embeddings(), model.get_output_embeddings()))
    embeddings = {parameter for layer in layers for parameter in layer.parameters()}
    return [
        parameter
        for name, parameter in model.named_parameters()
        if parameter.requires_grad or parameter in embeddings or not adapters.keys().isdisjoint(name.split("."))
    ]
