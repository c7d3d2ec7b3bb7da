"""How hosts exchange the messages for a part of the gradient: in shared memory, over Gloo, or with NCCL."""

from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.channel import Channel
from manyhands.clusters.processes.exchanges import is_nccl, must_take_turns
from manyhands.clusters.processes.heartbeat import show_progress
from manyhands.clusters.processes.means.background_swap import copy_to_host
from manyhands.clusters.processes.means.spare_threads import SpareThreads
from manyhands.clusters.processes.shared.group import SharedGroup, shared_group
from manyhands.updates.codes.eden_coder import Part
from manyhands.updates.codes.eden_slices import SlicedPart
from manyhands.utils.pytorch.tensors import to_device

Arrival = Callable[[], Tensor]
"""waits for the last messages of all hosts, and returns them one after another"""


class HostGroups(NamedTuple):
    """The connections of the ranks that average their gradients. The last two are for hosts of several ranks."""

    everybody: dist.ProcessGroup | None
    own_host: dist.ProcessGroup | None = None
    first_ranks: dist.ProcessGroup | None = None

    @property
    def ranks_per_host(self) -> int:
        return self.own_host.size() if self.own_host else 1

    @property
    def between_hosts(self) -> dist.ProcessGroup | None:
        """None unless this is the first rank of its host."""
        if not self.own_host:
            return self.everybody
        return self.first_ranks if self.own_host.rank() == 0 else None


class CodeParcel(NamedTuple):
    """A part of this host's gradient, with all that its coding needs."""

    part: Part
    hosts: int
    vector: Tensor
    notes: Tensor
    seed: int
    seed_of_means: int
    on_arrival: Callable[[], None]

    @property
    def lengths(self) -> tuple[tuple[int, ...], ...]:
        """The bytes of the first message to each host; and with slices, those of the second one from each."""
        if isinstance(self.part, SlicedPart):
            return self.part.bytes_there, self.part.bytes_back
        return ((self.part.message_bytes,) * self.hosts,)

    @property
    def held_bytes(self) -> int:
        """About the memory for its messages. It is the same at all ranks."""
        return sum(map(sum, self.lengths))

    def empty(self, size: int) -> Tensor:
        return self.vector.new_empty(size, dtype=torch.uint8)

    def encode(self) -> Tensor:
        self.part.encode(self.vector, self.notes, self.seed, message := self.empty(self.part.message_bytes))
        return message

    def average(self, host: int, messages: Tensor) -> Tensor:
        """Return a host's answer to the messages for its slice, on their device."""
        assert isinstance(self.part, SlicedPart)
        answer = messages.new_empty(self.part.bytes_back[host])
        self.part.average(host, messages.view(self.hosts, self.part.bytes_there[host]), self.seed_of_means, answer)
        return answer

    def decode(self, messages: Tensor) -> None:
        if isinstance(self.part, SlicedPart):
            self.part.decode(messages, self.vector, self.notes)
        else:
            self.part.decode_mean(messages.view(self.hosts, -1), self.vector, self.notes)
        self.on_arrival()


class CodeExchange:
    """Exchanges the parcels of each backward pass. All ranks must start the same ones in the same order."""

    def __init__(self, groups: HostGroups, device: torch.device) -> None:
        self._own_host, self._between = groups.own_host, groups.between_hosts
        self._shared = shared_group(self._between)
        self.is_in_background = device.type == "cpu" and not groups.own_host and not self._shared
        """whether threads do all the work, so that any thread may complete it"""
        self._channels: list[tuple[object, list[Channel]]] = []
        """for each parcel of the last pass: the lengths of its messages, and a channel for each trip"""
        self._started = 0
        self._threads = SpareThreads()
        self._takes_turns = bool(groups.own_host and must_take_turns(groups.own_host))
        """whether the operations within the host and those between hosts may not overlap"""
        self._last_sum: dist.Work | None = None

    def average_on_host(self, tensor: Tensor) -> Callable[[], object]:
        """Begin to replace a tensor by its exact mean over the ranks of this host. Return what waits for that."""
        assert self._own_host
        summing = dist.all_reduce(tensor.div_(self._own_host.size()), group=self._own_host, async_op=True)
        self._last_sum = summing if self._takes_turns else None
        wait: Callable[[], object] = summing.wait
        return wait

    def start(self, parcel: CodeParcel) -> Callable[[], object]:
        """Begin to replace a part by its mean, without a wait for other ranks. Return what completes that."""
        if not (between := self._between):
            return partial(self._complete, parcel, partial(parcel.empty, sum(parcel.lengths[-1])))
        if self._shared:
            return partial(self._complete, parcel, partial(_share, self._shared, parcel, parcel.encode()))
        if not sends_directly(between, parcel.vector.device):
            return partial(self._complete, parcel, self._start_in_turn(between, parcel))
        travel = partial(_send_directly, between.rank(), self._channels_for(between, parcel), parcel)
        if self.is_in_background:
            return self._threads.submit(lambda: parcel.decode(travel(parcel.encode()))).result
        message, waits = copy_to_host(parcel.encode())

        def travel_from_device() -> Tensor:
            for wait in waits:
                wait()
            return travel(message)

        return partial(self._complete, parcel, self._threads.submit(travel_from_device).result)

    def _start_in_turn(self, group: dist.ProcessGroup, parcel: CodeParcel) -> Arrival:
        """Start the collectives between hosts. If groups must take turns, only the GPU's stream waits for that."""
        if self._last_sum:
            self._last_sum.wait()
        arrival = _start_collectives(group, parcel)
        if not self._takes_turns:
            return arrival
        messages = arrival()
        return lambda: messages

    def end_pass(self) -> None:
        del self._channels[self._started :]
        self._started, self._last_sum = 0, None

    def _channels_for(self, group: dist.ProcessGroup, parcel: CodeParcel) -> list[Channel]:
        """Those of the last pass have their receives posted. Other bits or buckets need new ones."""
        place, lengths = self._started, parcel.lengths
        self._started += 1
        if place == len(self._channels) or self._channels[place][0] != lengths:
            there, *back = lengths
            incoming = [[there[group.rank()]] * parcel.hosts, *back]
            self._channels[place : place + 1] = [(lengths, [Channel(group, trip) for trip in incoming])]
        return self._channels[place][1]

    def _complete(self, parcel: CodeParcel, arrival: Arrival) -> None:
        """This runs in autograd's thread, so all ranks make their collective operations in the same order."""
        messages = to_device(arrival(), parcel.vector.device)
        if own_host := self._own_host:
            dist.broadcast(messages, dist.get_global_rank(own_host, 0), own_host)
        parcel.decode(messages)


def sends_directly(group: dist.ProcessGroup, device: torch.device) -> bool:
    """Whether the messages for gradients on this device take the path for Gloo."""
    return device.type == "cpu" or dist.get_backend(group) == "gloo"


def _share(shared: SharedGroup, parcel: CodeParcel, message: Tensor) -> Tensor:
    """The path for shared memory, which waits for the other ranks."""
    if isinstance(parcel.part, SlicedPart):
        there = parcel.part.bytes_there
        parts, received = message.split_with_sizes(there), parcel.empty(parcel.hosts * there[shared.place])
        rows = received.view(parcel.hosts, there[shared.place])
        rows[shared.place] = parts[shared.place]
        shared.all_to_all(parts, rows.unbind())
        message = parcel.average(shared.place, received)
    arrived = parcel.empty(sum(parcel.lengths[-1]))
    messages = arrived.split_with_sizes(parcel.lengths[-1])
    messages[shared.place].copy_(message)
    shared.all_gather(messages)
    return arrived


def _send_directly(host: int, channels: list[Channel], parcel: CodeParcel, message: Tensor) -> Tensor:
    """The path for Gloo. Its collectives would need a round trip for each hop, and only two can run at once."""
    turns = [channel.begin_turn() for channel in channels]
    if isinstance(parcel.part, SlicedPart):
        turns[0].send(message.split_with_sizes(parcel.part.bytes_there))
        message = parcel.average(host, turns[0].result())
    turns[-1].send([message] * parcel.hosts)
    return turns[-1].result()


def _start_collectives(group: dist.ProcessGroup, parcel: CodeParcel) -> Arrival:
    """The path for NCCL. Only the GPU waits, and a stream of its own averages the slice, beside the backward pass."""
    message, arrived = parcel.encode(), parcel.empty(sum(parcel.lengths[-1]))
    if isinstance(parcel.part, SlicedPart):
        host, (there, back) = group.rank(), map(list, parcel.lengths)
        pieces = parcel.empty(parcel.hosts * there[host])
        scattering = dist.all_to_all_single(pieces, message, [there[host]] * parcel.hosts, there, group, async_op=True)
        with torch.cuda.stream(_side_stream(message.device)) if message.is_cuda else nullcontext():
            scattering.wait()  # type: ignore[union-attr]
            answers = parcel.average(host, pieces).repeat(parcel.hosts)
            work = dist.all_to_all_single(arrived, answers, back, [back[host]] * parcel.hosts, group, async_op=True)
    else:
        pieces = arrived.view(parcel.hosts, -1)
        work = dist.all_gather(list(pieces), message, group, async_op=True)
    if is_nccl(group):
        show_progress(work, group, parcel.held_bytes)  # type: ignore[arg-type]
    return partial(_after, work, arrived, [message, pieces])  # type: ignore[arg-type]


def _after(work: dist.Work, arrived: Tensor, in_use: list[Tensor]) -> Tensor:
    """Wait for an operation. Until then, other streams need the tensors that are ``in_use``."""
    work.wait()
    in_use.clear()
    return arrived


@cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
