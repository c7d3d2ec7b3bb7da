"""All private names of torch that `distribute` and the integrations use.

A new version of torch may change any of them. Each has a test in ``tests/scripts/distribute/test_torch_private.py``.
"""

import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import GradBucket as GradBucket
from torch._C._distributed_c10d import PrefixStore as PrefixStore
from torch._C._distributed_c10d import Store as Store
from torch.amp.grad_scaler import GradScaler
from torch.autograd import Variable
from torch.autograd.graph import Node
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves as tree_leaves
from torch.utils._pytree import tree_map as tree_map
from torch.utils._pytree import tree_map_only as tree_map_only

# ---- autograd


def at_end_of_pass(callback: Callable[[], None]) -> None:
    """Queue a callback for the end of the running backward pass. They run in order, and not if the pass fails."""
    Variable._execution_engine.queue_callback(callback)


def current_pass() -> int:
    """The number of the backward pass that is running, or -1. A pass within another one has its own."""
    return torch._C._current_graph_task_id()


def pass_reaches(node: Node) -> bool:
    """Whether the backward pass that is running includes this node of the graph."""
    return torch._C._will_engine_execute_node(node)


# ---- tensors


def version_of(tensor: Tensor) -> int:
    """A counter that grows with each change in place, also of a view, but not with changes through ``.data``."""
    return tensor._version


def shares_storage(tensor: Tensor) -> bool:
    """Whether another tensor uses its storage, apart from the one of which it is a view."""
    unshared = torch.empty(1, dtype=torch.float32, device="cpu")
    users, alone = (torch._C._storage_Use_Count(one.untyped_storage()._cdata) for one in (tensor, unshared))
    return users > alone + (tensor._base is not None)


def base_of(tensor: Tensor) -> Tensor | None:
    """The tensor of which it is a view."""
    return tensor._base


def count_gradient_hooks(tensor: Tensor) -> int:
    """The hooks that it has from ``register_hook``."""
    return len(tensor._backward_hooks or ())


def local(tensor: Any) -> Tensor:
    """This rank's shard of a DTensor, which shares its memory. Other tensors are returned as they are."""
    plain: Tensor = getattr(tensor, "_local_tensor", tensor)  # to_local() takes much longer
    return plain


def sparse_values(tensor: Tensor) -> Tensor:
    """The values of a sparse tensor, which need not be coalesced."""
    return tensor._values()


def norms(tensors: list[Tensor]) -> Sequence[Tensor]:
    """The norm of each tensor, with one kernel for all on a GPU."""
    return torch._foreach_norm(tensors)


def differences(tensors: Sequence[Tensor], others: Sequence[Tensor], most: int) -> list[bool]:
    """Whether each tensor differs from its counterpart, or is not finite. This waits for a GPU only once.

    It subtracts about ``most`` numbers at a time, or one larger tensor.
    """
    distances: list[Tensor] = []
    size = 0
    for end, tensor in enumerate(tensors, 1):
        size += tensor.numel()
        if size >= most or end == len(tensors):
            group = slice(len(distances), end)
            distances += torch._foreach_norm(torch._foreach_sub(list(tensors[group]), list(others[group])), 1)
            size = 0
    if not distances:
        return []
    return torch.stack([distance.to(distances[0].device) for distance in distances]).bool().tolist()


def copy_each(targets: list[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy tensors of one type, with one kernel for all on a GPU."""
    torch._foreach_copy_(targets, list(sources))


# ---- modules, optimizers and scalers

BatchNorm = _BatchNorm


def original_module(model: nn.Module) -> nn.Module:
    """The module that ``torch.compile`` has wrapped, or else the model itself."""
    return getattr(model, "_orig_mod", model)


def count_compilations() -> int:
    """The graphs that ``torch.compile`` has made in this process. This does not import the compiler, which is slow."""
    compiler = sys.modules.get("torch._dynamo.utils")
    return int(compiler.counters["stats"]["unique_graphs"]) if compiler else 0


def original_name(name: str) -> str:
    """The name that a tensor of a ``state_dict`` has without ``torch.compile``."""
    return name.replace("_orig_mod.", "")


def is_constructed(module: nn.Module) -> bool:
    """Whether ``nn.Module.__init__`` has run."""
    return hasattr(module, "_modules")


def is_persistent(layer: nn.Module, buffer: str) -> bool:
    """Whether the ``state_dict`` has the layer's buffer of this name."""
    return buffer not in layer._non_persistent_buffers_set


def compiles_ddp_itself() -> bool:
    """Whether the script has asked for DDP's reducer in Python, whose communication hooks get no buckets."""
    settings = sys.modules.get("torch._dynamo.config")
    return "python_reducer" in str(getattr(settings, "optimize_ddp", ""))


def is_ignored_by_ddp(model: nn.Module) -> bool:
    """Whether the script has told DDP to ignore some of the model's tensors."""
    return bool(getattr(model, "_ddp_params_and_buffers_to_ignore", None))


def has_step_hooks(optimizer: Optimizer) -> bool:
    """Whether it can take step hooks. A wrapper that has not called ``Optimizer.__init__`` cannot."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def has_scaled(scaler: GradScaler) -> bool:
    """Whether the scaler has scaled a loss."""
    return getattr(scaler, "_scale", None) is not None


# ---- the default process group


def default_store() -> Store:
    return dist.distributed_c10d._get_default_store()


def count_collectives() -> int:
    """Its collective operations so far; 0 if there is no group, or it does not count."""
    try:
        return int(dist.distributed_c10d._get_default_group()._get_sequence_number_for_group())  # type: ignore[attr-defined]
    except AttributeError, RuntimeError, ValueError:
        return 0


# ---- all process groups


def give_reducer(parallel: nn.Module, group: dist.ProcessGroup) -> None:
    """Let a DDP average its gradients over another group with the same ranks. Its ``process_group`` stays."""
    parallel.reducer._update_process_group(group)  # type: ignore[operator, union-attr]


def broadcast_coalesced(group: dist.ProcessGroup, tensors: list[Tensor], bucket_bytes: int, source: int) -> None:
    """Send tensors as DDP sends its buffers."""
    dist._broadcast_coalesced(group, tensors, bucket_bytes, source)  # type: ignore[attr-defined]


def work_of(future: "torch.futures.Future[list[Tensor]]") -> dist.Work:
    """What an operation of a process group returns."""
    work: dist.Work = torch._C._distributed_c10d._create_work_from_future(future)
    return work


def timeout_of(group: dist.ProcessGroup) -> float | None:
    """The seconds after which its operations on the processor fail; None if its backend does not tell."""
    try:
        return float(group._get_backend(torch.device("cpu")).options._timeout.total_seconds())
    except AttributeError, RuntimeError:
        return None


SYNC_BATCH_NORM = "torch.nn.modules._functions"
"""the module from which ``SyncBatchNorm`` communicates"""
_LIBRARIES: list[torch.library.Library] = []
"""Their kernels last only while they live."""


def wrap_functional_collectives(wrap: Callable[[str, Callable[..., Any]], Callable[..., Any]]) -> None:
    """Replace each collective operator by ``wrap(name, operator)``. Both take the group before the usual arguments.

    Compiled code and ``DTensor`` communicate through these operators.
    """
    library = torch.library.Library("_c10d_functional", "IMPL")  # type: ignore[no-untyped-call]
    _LIBRARIES.append(library)
    later_keys = torch._C._dispatch_keyset_full_after(torch._C.DispatchKey.BackendSelect)

    def replace(name: str, operator: Any, place_of_group: int) -> None:
        wrapped = wrap(name, lambda _, keys, *args, **kwargs: operator.redispatch(keys & later_keys, *args, **kwargs))

        def kernel(keys: Any, *args: Any, **kwargs: Any) -> Any:
            group = args[place_of_group]
            if isinstance(group, str):
                group = dist.distributed_c10d._resolve_process_group(group)  # type: ignore[arg-type, attr-defined]
            return wrapped(group, keys, *args, **kwargs)

        library.impl(name, kernel, "BackendSelect", with_keyset=True)  # type: ignore[no-untyped-call]

    for full_name in torch._C._dispatch_get_all_op_names():
        namespace, _, name = full_name.partition("::")
        if namespace == library.ns and "." not in name:
            operator = getattr(torch.ops._c10d_functional, name).default
            arguments = [argument.name for argument in operator._schema.arguments]
            if "group_name" in arguments:
                replace(name, operator, arguments.index("group_name"))
