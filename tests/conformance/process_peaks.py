"""Measures the tensors of a real worker process with PyTorch's profiler, which sees each allocation."""

from itertools import accumulate
from typing import Any

from torch.autograd import profiler

from manyhands.nodes.node import Node

_state: dict[str, Any] = {}


def begin(_: object) -> None:
    """In a process of a pool, before its run."""
    next_batch = _state["next_batch"] = Node.next_batch

    def marked(*arguments: Any) -> Any:
        with profiler.record_function("next step"):
            return next_batch(*arguments)

    Node.next_batch = marked
    _state["profile"] = profiler.profile(profile_memory=True, use_kineto=True).__enter__()


def peak_of_second_step(_: object) -> int:
    """After a run of three steps: the most bytes in tensors during the second one, with all older tensors."""
    Node.next_batch = _state.pop("next_batch")
    profile = _state.pop("profile")
    profile.__exit__(None, None, None)
    events = sorted(profile.kineto_results.events(), key=lambda event: event.start_ns())
    _, start, end = [event.start_ns() for event in events if event.name() == "next step"]
    changes = [event for event in events if event.name() == "[memory]"]
    totals = accumulate(event.nbytes() for event in changes)
    return max(total for event, total in zip(changes, totals, strict=True) if start < event.start_ns() < end)
