"""Checks what a site's strategy has sent, before the server's strategy sees it. All checks raise BadMessageError."""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import islice

import torch
from torch import Tensor

from manyhands.nodes.layout import Layout
from manyhands.nodes.message import Message, Tensors
from manyhands.nodes.node import Node
from manyhands.plugins.sites.messages import BadMessageError, Packet
from manyhands.strategies import Strategy
from manyhands.strategies.federated import Federated
from manyhands.strategies.parameter_server import ParameterServer

MOST_NAMES = 100
"""of what a site counts and logs"""


def unpack(done: Packet, rank: int) -> tuple[list[Message], Tensors]:
    """The messages in the answer of a site, and its part in the operation for which it waits."""
    head, tensors = done.head, iter(done.tensors)
    brought = head["waits"] not in ("message", "lost")
    if sum(sent["tensors"] for sent in head["messages"]) + brought != len(done.tensors):
        raise BadMessageError("its answer has other tensors than it says")
    if max(len(head["figures"]), len(head["logged"])) > MOST_NAMES or any(len(n) != 2 for n in head["logged"].values()):
        raise BadMessageError("it logs more than a run can record")
    check_finite(done.tensors)
    messages = [Message(rank, tuple(islice(tensors, sent["tensors"])), sent["tag"]) for sent in head["messages"]]
    return messages, tuple(tensors)


def are_finite(tensors: Sequence[Tensor]) -> bool:
    """Whether they have neither NaN nor infinite numbers. This needs no memory."""
    ends = [end for tensor in tensors if tensor.is_floating_point() and tensor.numel() for end in tensor.aminmax()]
    return all(end.isfinite() for end in ends)


def check_finite(tensors: Sequence[Tensor]) -> None:
    if not are_finite(tensors):
        raise BadMessageError("a tensor has NaN or infinite numbers")


def only_replies(strategy: Strategy) -> bool:
    """Whether workers send exactly one message for each of the server, with tensors whose shapes are known."""
    return type(strategy).worker in (Federated.worker, ParameterServer.worker)


def check_replies(strategy: Strategy, server: Node, messages: Sequence[Message], tag: int) -> None:
    """The answer to one message with this tag."""
    if not only_replies(strategy):
        return
    layout = server.layout
    sizes: list[tuple[int, int | None]] = [(layout.parameters, None)]
    if isinstance(strategy, Federated):
        sizes = [(size, strategy.statistics_in(layout, size)) for size in strategy.reply_sizes(server)]
    if [message.tag for message in messages] != [tag]:
        raise BadMessageError("it has not sent exactly one reply to the server's last message")
    payloads = messages[0].tensors
    if isinstance(strategy, Federated) and not payloads:
        return  # it drops out of this round
    if isinstance(strategy, ParameterServer) and strategy.sends_weight(server) and payloads:
        check_vector(payloads[-1], 1)
        if payloads[-1] < 0:
            raise BadMessageError("the weight of its loss is negative")
        payloads = payloads[:-1]
    if isinstance(strategy, ParameterServer) and payloads:
        check_vector(payloads[-1], layout.buffers)
        payloads = payloads[:-1]
    if len(payloads) != len(sizes):
        raise BadMessageError(f"its reply has {len(payloads)} updates instead of {len(sizes)}")
    for payload, (size, statistics) in zip(payloads, sizes, strict=True):
        try:
            vector = server.decompress(payload.to(server.initial_weights.device), size, statistics=statistics)
        except Exception:  # a compression may fail in any way on bytes that it has not made
            raise BadMessageError(f"its reply is not an update that {strategy.compression} has made") from None
        check_vector(vector, size)
        if vector is not payload:
            check_finite([vector])


def check_vector(tensor: Tensor, size: int) -> None:
    if (tensor.dtype, tensor.shape) != (torch.float32, (size,)):
        kind = str(tensor.dtype).removeprefix("torch.")
        raise BadMessageError(f"a tensor has the wrong shape: {kind} {list(tensor.shape)} instead of float32 [{size}]")


def odd_ones(parts: Mapping[int, tuple[str, Tensor]], layout: Layout) -> list[int]:
    """The sites that bring something else to a collective operation than the others; ``parts``: its name and tensor.

    Only the strategy at the sites knows the right shape. It is the most common one, or in a tie one of the model.
    """
    kinds = {rank: (name, tensor.dtype, tensor.shape) for rank, (name, tensor) in parts.items()}
    counts = Counter(kinds.values())
    vectors = [(size,) for size in (layout.parameters, layout.buffers, layout.parameters + layout.buffers)]
    right = max(counts, key=lambda kind: (counts[kind], kind[1] == torch.float32 and kind[2] in vectors))
    return [rank for rank, kind in kinds.items() if kind != right]
