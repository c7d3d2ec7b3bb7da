"""The addresses of tensors for the kernels, which cannot see a type, a size or a stride, and would corrupt memory."""

import ctypes
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor


class TensorForm(NamedTuple):
    """What a kernel expects at an address: so many numbers of this type, in the CPU's memory and without gaps."""

    size: int
    dtype: torch.dtype = torch.float32
    by_pixel: bool = False
    """whether images [b, c, h, w] are stored pixel by pixel. All other tensors are contiguous"""


class Arguments(ctypes.Structure):
    """The arguments of a kernel: its sizes, and the addresses of its tensors."""

    def forms(self) -> Mapping[str, TensorForm]:
        """What these sizes imply for each field that takes an address. A step asks hundreds of times."""
        return {}

    def set_addresses(self, tensors: Mapping[str, Tensor | None]) -> None:
        """Write each tensor's `address` into the field with its name."""
        forms = self.forms()
        for name, tensor in tensors.items():
            if tensor is None:
                setattr(self, name, None)
            elif has_form(tensor, forms[name]):
                setattr(self, name, tensor.data_ptr())
            else:
                raise _wrong_form(tensor, forms[name])


def fields(kind: Any, names: str) -> list[tuple[str, Any]]:
    """Fields of a C structure that have the same type."""
    return [(name, kind) for name in names.split()]


def has_form(tensor: Tensor, form: TensorForm) -> bool:
    """Whether a kernel that expects this form can take the tensor."""
    if form.by_pixel and tensor.dim() == 4:
        has_no_gaps = tensor.is_contiguous(memory_format=torch.channels_last)
    else:
        has_no_gaps = tensor.is_contiguous()
    return has_no_gaps and tensor.numel() == form.size and tensor.dtype is form.dtype and tensor.is_cpu


def address(tensor: Tensor, form: TensorForm) -> int:
    """Raises RuntimeError if the tensor has another form, as PyTorch would."""
    if not has_form(tensor, form):
        raise _wrong_form(tensor, form)
    return tensor.data_ptr()


def vector_address(vector: Tensor, size: int, dtype: torch.dtype = torch.float32) -> int:
    """The `address` of a tensor that must have only one dimension."""
    if vector.dim() != 1:
        raise _refusal(vector, f"a contiguous {dtype} [{size}]")
    return address(vector, TensorForm(size, dtype))


def optional_address(tensor: Tensor | None, form: TensorForm) -> int | None:
    """The `address` of a tensor, or the null pointer."""
    return None if tensor is None else address(tensor, form)


def strided_address(tensor: Tensor, shape: tuple[int, ...]) -> int:
    """The address of float32 numbers, for a kernel that gets their strides. Raises RuntimeError for other tensors."""
    if tensor.shape != shape or tensor.dtype != torch.float32 or not tensor.is_cpu:
        raise _refusal(tensor, f"a torch.float32 {list(shape)}")
    return tensor.data_ptr()


def _wrong_form(tensor: Tensor, form: TensorForm) -> RuntimeError:
    layout = "channels-last" if form.by_pixel else "contiguous"
    return _refusal(tensor, f"a {layout} {form.dtype} [{form.size}]")


def _refusal(tensor: Tensor, expected: str) -> RuntimeError:
    given = f"{tensor.dtype} {list(tensor.shape)} with the strides {list(tensor.stride())} on {tensor.device}"
    return RuntimeError(f"a native kernel expected {expected} on the CPU, but got {given}")
