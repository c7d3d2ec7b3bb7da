"""Lets the CPU code the vectors of a device. This needs only copies from that device."""

from collections.abc import Sequence

from torch import Tensor

from manyhands.updates.codes import eden_codes, signs
from manyhands.updates.codes.eden_layout import CodeLayout
from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode
from manyhands.updates.compiled import compiled


def encode(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> None:
    numbers = _copy(numbers)
    code = numbers.new_empty(message.shape, dtype=message.dtype)
    if not compiled().encode_eden(numbers, layout, seed, code):
        eden_codes.encode_in_pytorch(numbers, layout, seed, code)
    message.copy_(code)


def decode(messages: Tensor, layout: CodeLayout, mean: Tensor) -> None:
    messages = _copy(messages)
    numbers = messages.new_empty(mean.shape, dtype=mean.dtype)
    if not compiled().decode_eden(messages, layout, numbers):
        eden_codes.decode_in_pytorch(messages, layout, numbers)
    for tensor in layout.tensors:
        mean[tensor.numbers].copy_(numbers[tensor.numbers])


def exchange_progress(
    weights: Tensor, shared: Tensor, arrived: ArrivedCodes | None, leaving: LeavingCode | None
) -> None:
    own_copy, shared_copy = _copy(weights), _copy(shared)
    arrived = arrived and ArrivedCodes(_copy(arrived.sent), _copies(arrived.codes), arrived.shares)
    leaving_copy = leaving and LeavingCode(_copy(leaving.out), _copies(leaving.unmerged), leaving.rate)
    signs.exchange_progress([own_copy], shared_copy, arrived, leaving_copy)
    weights.copy_(own_copy)
    shared.copy_(shared_copy)
    if leaving and leaving_copy:
        leaving.out.copy_(leaving_copy.out)


def _copy(tensor: Tensor) -> Tensor:
    return tensor.cpu().contiguous()


def _copies(tensors: Sequence[Tensor]) -> list[Tensor]:
    return list(map(_copy, tensors))
