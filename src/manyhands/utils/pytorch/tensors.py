"""Small helpers for tensors: which of a model's make up its weights, how vectors are cut, and what GPUs need."""

from contextlib import contextmanager
from itertools import accumulate, compress, pairwise
from math import prod
from typing import TYPE_CHECKING, Any

from manyhands.utils.machine.machine_memory import same_memory

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import torch
    from torch import Tensor, nn


def to_device(tensor: "Tensor", device: "torch.device") -> "Tensor":
    """The tensor on a device. A copy to CUDA does not make the processor wait for what the device does.

    Such a copy needs page-locked memory. On MPS, copies that are not waited for can go wrong:
    https://github.com/pytorch/pytorch/issues/189690.
    """
    if device.type == "cuda" and tensor.device.type == "cpu":
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)


def tensor_of(value: Any) -> "Tensor":
    """``torch.as_tensor`` without a script's defaults: tensors stay as they are, and Python's floats become float32."""
    import torch

    if isinstance(value, torch.Tensor):
        return value
    tensor = torch.as_tensor(value, dtype=None, device="cpu")
    first = value
    while isinstance(first, list | tuple) and first:
        first = first[0]
    has_default_type = tensor.dtype == torch.get_default_dtype() and not hasattr(first, "dtype")
    if has_default_type and tensor.dtype != torch.float32:
        return torch.as_tensor(value, dtype=torch.float32, device="cpu")
    return tensor


def to_float64(tensor: "Tensor") -> "Tensor":
    """The tensor in float64, on its own device; on the processor if that device is MPS, which has no float64."""
    return (tensor.cpu() if tensor.device.type == "mps" else tensor).double()


def exact_norm(*parts: "Tensor") -> "Tensor":
    """The Euclidean norm, float64 [...], of vectors [..., n] whose parts are joined along their last dimension.

    In float32, the norm of 66 million numbers comes out 0.5 % too small. Only a million are converted at a time.
    """
    import torch

    norms = [to_float64(piece).norm(dim=-1) for part in parts for piece in torch.split(part, 2**20, dim=-1)]
    norm: Tensor = torch.stack(norms).norm(dim=0)
    return norm


def shard(size: int, place: int, shards: int) -> slice:
    """One of ``shards`` parts of a vector of this size, as in `Tensor.tensor_split`."""
    length, longer = divmod(size, shards)
    start = place * length + min(place, longer)
    return slice(start, start + length + (place < longer))


def trainable(module: "nn.Module") -> "list[nn.Parameter]":
    """The parameters that are trained, in the order of the weights."""
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


ACTS_AS = "_manyhands_acts_as"
"""attribute of a layer: the class of torch that it stands for"""
MARKS = "_manyhands_statistics"
"""attribute of a layer: for each of its own tensors whose name is in it, whether the model changes it itself"""


def count_parameters(module: "nn.Module") -> int:
    """The numbers in all its parameters, trained or not. A lazy layer has none yet."""
    from torch.nn.parameter import is_lazy

    return sum(parameter.numel() for parameter in module.parameters() if not is_lazy(parameter))


def statistics_of(module: "nn.Module") -> "Iterator[tuple[nn.Module, str, Tensor]]":
    """The buffers that a model changes itself, such as batch statistics, each with its layer and its name in it.

    The profiling before a run finds them, and leaves `MARKS`. Without a mark, they are the buffers of real numbers.
    """
    seen = set()
    for layer in module.modules():
        marks = vars(layer).get(MARKS, {})
        frozen = {name: one for name, one in layer._parameters.items() if marks.get(name)}
        for name, tensor in (*layer._buffers.items(), *frozen.items()):
            if tensor is not None and id(tensor) not in seen and marks.get(name, tensor.is_floating_point()):
                seen.add(id(tensor))
                yield layer, name, tensor


def statistics_buffers(module: "nn.Module") -> "list[Tensor]":
    """The buffers that `statistics_of` finds. They belong to the weights, in this order, after the parameters."""
    return [tensor for _, _, tensor in statistics_of(module)]


def without_gradient(gradient: "Tensor", shapes: "Sequence[Sequence[int]]") -> list[bool]:
    """For each tensor in a gradient [T], whether the loss did not depend on it.

    Gradients start as -0.0, and adding 0.0 makes that 0.0. Means of workers keep the sign too, so nothing else has to
    be sent to say that no worker has used a tensor.
    """
    bounds = list(pairwise(accumulate(map(prod, shapes), initial=0)))
    firsts = [start for start, end in bounds if start < end]
    suspects = set(compress(firsts, _is_negative_zero(gradient[firsts]).tolist()))
    return [
        start < end and start in suspects and bool(_is_negative_zero(gradient[start:end]).all())
        for start, end in bounds
    ]


def mark_unused(gradient: "Tensor") -> "Tensor":
    """Fill a gradient with -0.0, so that `without_gradient` finds the tensors to which nothing is added afterwards.

    ``fill_(-0.0)`` has lost the sign on MPS: https://github.com/pytorch/pytorch/pull/176101.
    """
    import torch

    if type(gradient) is torch.Tensor and gradient.dtype == torch.float32:  # one pass over the memory, and not two
        gradient.view(torch.int32).fill_(-(2**31))
        return gradient
    return gradient.zero_().neg_()


def _is_negative_zero(numbers: "Tensor") -> "Tensor":
    return (numbers == 0) & numbers.signbit()


def depends_on_all(loss: "Tensor", parameters: "Sequence[Tensor]") -> bool:
    """Whether a loss's backward pass reaches all these parameters. Unlike `without_gradient`, it reads no values."""
    return {getattr(node, "variable", None) for node in graph_of(loss)}.issuperset(parameters)


def graph_of(*outputs: "Tensor") -> "Iterator[Any]":
    """The nodes of the backward pass of some tensors."""
    seen, left = set(), [one.grad_fn for one in outputs]
    while left:
        if (node := left.pop()) is not None and node not in seen:
            seen.add(node)
            left += [following for following, _ in node.next_functions]
            yield node


CALLED = "_manyhands_called"
"""attribute of one of the `last_layers_of` a model: its place among them, unless the model's last dense one is last"""


def acts_as(layer: "nn.Module", kinds: type | tuple[type, ...]) -> bool:
    """Whether a layer is of one of these kinds, or has the weights of such a layer of another library."""
    return issubclass(vars(layer).get(ACTS_AS, type(layer)), kinds)


def dense_layers(module: "nn.Module") -> "list[nn.Module]":
    """The dense layers of a model, the one that computes last at the end."""
    from torch import nn

    layers = [layer for layer in module.modules() if acts_as(layer, nn.Linear)]
    return sorted(layers, key=lambda layer: vars(layer).get(CALLED, 0))


def final_convolutions(module: "nn.Module") -> "list[nn.Module]":
    """The trained convolutions that a trial has seen compute after all dense layers of a model, in that order."""
    from torch import nn

    layers = [layer for layer in module.modules() if CALLED in vars(layer) and not acts_as(layer, nn.Linear)]
    return sorted(layers, key=lambda layer: vars(layer)[CALLED])


def last_layers_of(module: "nn.Module") -> "list[nn.Module]":
    """The layers that can be the head of a model, the one that computes last at the end."""
    return [*dense_layers(module), *final_convolutions(module)]


def bytes_of(tensor: "Tensor") -> "Tensor":
    """The content of a tensor of any type, uint8 [n]."""
    import torch

    dense = tensor.detach() if tensor.layout == torch.strided else tensor.detach().to_dense()
    if not dense.numel():
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return dense.contiguous().flatten().view(torch.uint8)


def same_bits(one: "Tensor", other: "Tensor") -> bool:
    """Whether two tensors are identical. Unlike with ``equal``, NaN is NaN, and -0.0 is not 0.0."""
    import torch

    if (one.dtype, one.shape) != (other.dtype, other.shape):
        return False
    if _is_one_block(one) and _is_one_block(other) and one.stride() == other.stride():
        return same_memory(one.data_ptr(), other.data_ptr(), one.nbytes)  # many times as fast as torch
    if one.dtype == torch.float32:  # four times as fast
        return one.view(torch.int32).equal(other.view(torch.int32))
    return bytes_of(one).equal(bytes_of(other))


def _is_one_block(tensor: "Tensor") -> bool:
    """Whether a tensor's numbers fill a stretch of the processor's memory."""
    import torch

    if not (type(tensor) is torch.Tensor and tensor.is_cpu and tensor.layout == torch.strided):
        return False
    return tensor.is_contiguous() or tensor.is_contiguous(memory_format=torch.channels_last)


def cut(vector: "Tensor", like: "Sequence[Tensor]") -> "Iterator[tuple[Tensor, Tensor]]":
    """Each of some tensors, with its part of a vector in its own shape: a view."""
    parts = vector.split_with_sizes([tensor.numel() for tensor in like])
    for tensor, part in zip(like, parts, strict=True):
        yield tensor, part if tensor.dim() == 1 else part.view(tensor.shape)


def is_compiled(layer: "nn.Module") -> bool:
    """Whether ``torch.compile`` computes a layer."""
    return hasattr(layer, "_orig_mod") or bool(layer._compiled_call_impl)


def training_mode(module: "nn.Module") -> "nn.Module":
    """The model in training mode. If it is so already, the frozen parts that it has in evaluation mode stay there."""
    kept = [layer for part in left_evaluating(module) for layer in part.modules() if not layer.training]
    module.train()  # an override may return nothing
    for layer in kept:
        layer.training = False
    return module


def left_evaluating(module: "nn.Module") -> "Iterator[nn.Module]":
    """A part that is still trained is in evaluation mode by accident: libraries return pretrained models like that."""
    parts = list(module.children()) if module.training else []
    learning = [part for part in parts if not part.training and trainable(part) and not hasattr(part, "running_mean")]
    for part in parts:
        if part.training:
            yield from left_evaluating(part)
        elif _is_frozen(part) or not learning:  # a norm or dropout beside such a part has come with it
            yield part
        else:
            yield from (one for one in part.modules() if hasattr(one, "running_mean") and _is_frozen(one))


def _is_frozen(layer: "nn.Module") -> bool:
    return {one.requires_grad for one in layer.parameters()} == {False}


@contextmanager
def evaluation_mode(module: "nn.Module") -> "Iterator[None]":
    """Evaluation mode inside the ``with`` block; afterwards, each submodule gets its own mode back."""
    modes = {part: part.training for part in module.modules()}
    module.eval()
    try:
        yield
    finally:
        for part, training in modes.items():
            part.training = training
