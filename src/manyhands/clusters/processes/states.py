"""Sends the state of a node for a checkpoint, or from one. Neither side needs memory for a copy of it."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from manyhands.clusters.processes.wire import Kind, Wire
from manyhands.utils.pytorch.paging import WINDOW, Scratch, windows
from manyhands.utils.pytorch.spill import release_pages
from manyhands.utils.pytorch.tensors import same_bits

AT_ONCE = 2**22
"""bytes of tensors that travel in one message with the numbers; the others go before them, piece by piece"""


def send_state(wire: Wire, to: int, kind: Kind, numbers: Any, tensors: Mapping[str, Tensor]) -> None:
    """Send numbers for JSON, and tensors by name. If they are large, this waits for the receiver."""
    small, room = {}, AT_ONCE
    for name, tensor in tensors.items():
        if tensor.nbytes <= room:
            small[name], room = tensor, room - tensor.nbytes
            continue
        wire.send_state(to, kind, {"follows": tensor.shape}, {name: torch.empty(0, dtype=tensor.dtype, device="cpu")})
        for (piece,) in windows(tensor):
            wire.send(to, kind, piece.cpu())
            wire.flush()
    wire.send_state(to, kind, {"numbers": numbers}, small)


def receive_state(
    wire: Wire, source: int, kind: Kind, scratch: Scratch, own: Mapping[str, Tensor]
) -> tuple[Any, dict[str, Tensor]]:
    """Wait for what `send_state` has sent. For a large tensor that is identical with its ``own``, it returns that."""
    found: dict[str, Tensor] = {}
    while True:
        message, tensors = wire.expect_state(source, kind)
        if "numbers" in message:
            return message["numbers"], found | tensors
        ((name, empty),) = tensors.items()
        shape, twin = torch.Size(message["follows"]), own.get(name)
        is_alike = twin is not None and (twin.shape, twin.dtype) == (shape, empty.dtype) and twin.is_contiguous()
        tensor = own[name] if is_alike else scratch.zeros(shape, empty.dtype)
        for start in range(0, shape.numel(), WINDOW):
            (piece,) = wire.receive_tensors(wire.expect(source, kind))
            place = slice(start, start + WINDOW)
            if tensor is twin and not same_bits(tensor.view(-1)[place].cpu(), piece):
                tensor = scratch.copy(tensor) if start else scratch.zeros(shape, empty.dtype)
            if tensor is not twin:
                tensor.view(-1)[place] = piece
            release_pages()
        found[name] = tensor
