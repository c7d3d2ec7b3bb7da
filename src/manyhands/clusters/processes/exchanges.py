"""Collective operations between processes: in shared memory if the group has it, or else with Gloo or NCCL."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, ClassVar, cast
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.heartbeat import NCCL_BYTES, show_progress, waiting
from manyhands.clusters.processes.memory import ReusedVectors
from manyhands.clusters.processes.shared.group import shared_group
from manyhands.learner.mesh import Ranks
from manyhands.updates.chunks import ranges
from manyhands.utils.errors import RunError, brief
from manyhands.utils.machine.network import nccl_orders_groups
from manyhands.utils.pytorch.device import to_host
from manyhands.utils.pytorch.tensors import to_device


class PeerLost(RunError):
    """A node waits for a peer that has ended.

    ``peer``: its rank; None if it is not known. ``at``: where in the strategy the node waits.
    """

    def __init__(self, peer: int | None, reason: object, at: str = "") -> None:
        self.peer = peer
        self.reason = re.sub(r"^\[\S+\] ", "", brief(reason))  # without the line of Gloo's source
        name = "the other nodes" if peer is None else f"node {peer}"
        super().__init__(f"node {dist.get_rank()} waits for {name}{at and f' at {at}'}: {self.reason}")


@contextmanager
def expecting(peer: int | None = None) -> Iterator[None]:
    """Raise PeerLost if torch.distributed fails in this block, which needs a ``peer``, or else all of them."""
    try:
        yield
    except RuntimeError as error:
        if type(error) is RuntimeError or isinstance(error, dist.DistError):  # what Gloo raises, and NCCL
            raise PeerLost(peer, error) from None
        raise  # such as running out of memory


def nccl_groups(
    device: torch.device, groups: Iterable[Ranks], timeout: timedelta | None
) -> dict[Ranks, dist.ProcessGroup]:
    """Connections over NCCL for groups of workers, if each worker has a GPU of its own; otherwise none.

    All processes must call this together, with the same groups. ``device``: that of this process.
    """
    groups = [ranks for ranks in groups if len(ranks) > 1]
    if device.type != "cuda" or not groups:
        return {}
    gpu = str(torch.cuda.get_device_properties(device).uuid) if dist.is_nccl_available() else ""
    own = torch.tensor([crc32(gpu.encode())], dtype=torch.int64, device="cpu")  # 0 without NCCL
    everybody = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    # A script's default group may only take tensors on GPUs.
    gloo = cast(dist.ProcessGroup, dist.new_group(timeout=timeout, backend="gloo"))
    dist.all_gather(everybody, own, group=gloo)
    members = {rank for ranks in groups for rank in ranks}
    if len({int(everybody[rank]) for rank in members} - {0}) < len(members):
        return {}
    made = {
        ranks: cast(dist.ProcessGroup, dist.new_group(list(ranks), timeout=timeout, backend="nccl")) for ranks in groups
    }
    for ranks, group in made.items():
        if dist.get_rank() in ranks:
            add_up(torch.zeros(1, dtype=torch.float32, device=device), group)  # connects them before the clock starts
    return made


def nccl_group(device: torch.device, workers: Ranks, timeout: timedelta | None) -> dist.ProcessGroup | None:
    """A connection over NCCL for one group of workers, if each has a GPU of its own; see `nccl_groups`."""
    return nccl_groups(device, [workers], timeout).get(workers)


def is_nccl(group: dist.ProcessGroup | None) -> bool:
    """Whether a group takes tensors on GPUs. Gloo gets copies in the processor's memory."""
    return bool(dist.get_backend(group) == "nccl")


def must_take_turns(group: dist.ProcessGroup) -> bool:
    """Whether an operation of this group must be waited for before one of another group begins.

    See "Using multiple NCCL communicators concurrently" in NCCL's manual. It can order them itself from version 2.26.
    """
    if not is_nccl(group):
        return False
    return not (nccl_orders_groups() and torch.cuda.nccl.version() >= (2, 26))  # type: ignore[no-untyped-call]


def cuts(length: int, width: int) -> list[slice]:
    """The places of a vector that each travel in one operation of NCCL. ``width``: its bytes for each number."""
    return ranges(length, max(NCCL_BYTES // width, 1))


def add_up(tensor: Tensor, group: dist.ProcessGroup | None, divisor: int = 1) -> None:
    """Add up a tensor over all nodes of a group, in place, and divide it by a number."""
    if tensor.is_cpu and (shared := shared_group(group)):
        _in_place(tensor.detach(), group, lambda piece: shared.add_up(piece, divisor))
        return
    _in_place(tensor, group, lambda piece: dist.all_reduce(piece, group=group))
    if divisor != 1:
        tensor.div_(divisor)


def broadcast(tensor: Tensor, source: int, group: dist.ProcessGroup | None) -> None:
    """Give a tensor of any type the values that it has at a rank of a group. Autograd does not notice it."""
    if tensor.is_cpu and (shared := shared_group(group)):
        _in_place(
            tensor.data, group, lambda piece: shared.broadcast(as_bytes(piece), shared.segment.ranks.index(source))
        )
    else:
        _in_place(tensor.data, group, lambda piece: dist.broadcast(as_bytes(piece), source, group=group))


def _in_place(tensor: Tensor, group: dist.ProcessGroup | None, operation: Callable[[Tensor], object]) -> None:
    """Call a collective operation that changes a vector; for a tensor on a GPU, piece by piece."""
    vector = tensor.contiguous().view(-1)
    pieces = [vector] if vector.is_cpu else [vector[place] for place in cuts(len(vector), vector.itemsize)]
    for piece in pieces:
        with expecting(), waiting(group=group, size=piece.nbytes):
            if piece.is_cpu or is_nccl(group):
                operation(piece)
            else:
                (host,) = to_host([piece])
                operation(host)
                piece.copy_(to_device(host, piece.device))
    if not tensor.is_contiguous():
        tensor.copy_(vector.view(tensor.shape))


class Exchange:
    """A collective operation that has started, and goes on in the backend's own threads. Its result is vectors."""

    runs_in_background: ClassVar[bool] = True
    """if not, `result` does all the work, and there is no `at_end`"""

    def at_end(self, note: Callable[[], object]) -> None:
        """Call a function when it ends, perhaps in another thread, and perhaps only after `result` has returned."""
        raise NotImplementedError

    def result(self) -> list[Tensor]:
        """Wait for the end."""
        raise NotImplementedError


@dataclass(frozen=True)
class WholeExchange(Exchange):
    works: Sequence[Any]
    group: dist.ProcessGroup | None
    vectors: Callable[[], list[Tensor]]
    size: int = 0
    """bytes, if NCCL may carry them"""

    def at_end(self, note: Callable[[], object]) -> None:
        (work,) = self.works
        work.get_future().add_done_callback(lambda _: note())

    def result(self) -> list[Tensor]:
        with expecting(), waiting(group=self.group, size=self.size):
            for work in self.works:
                work.wait()
        return self.vectors()


@dataclass(frozen=True)
class _SharedExchange(Exchange):
    """In shared memory, the nodes' own cores do all the work. So it waits for `result`, and hides nothing."""

    runs_in_background = False
    operation: Callable[[], None]
    group: dist.ProcessGroup | None
    vectors: list[Tensor]

    def result(self) -> list[Tensor]:
        with expecting(), waiting(group=self.group):
            self.operation()
        return self.vectors


@dataclass(frozen=True)
class _CutExchange(Exchange):
    """One operation for each of the `cuts` of some vectors. NCCL ends them in their order."""

    pieces: list[Exchange]

    def at_end(self, note: Callable[[], object]) -> None:
        self.pieces[-1].at_end(note)

    def result(self) -> list[Tensor]:
        results = [piece.result() for piece in self.pieces]
        self.pieces.clear()  # frees their memory
        return [torch.cat(pieces) for pieces in zip(*results, strict=True)]


def _sizes_at(place: slice, sizes: Sequence[int]) -> list[int]:
    """How many numbers vectors of these sizes have at a place."""
    return [len(range(size)[place]) for size in sizes]


def start_sum(vector: Tensor, group: dist.ProcessGroup | None) -> Exchange:
    """Add up a vector over a group, which may overwrite it. The result is one vector."""
    if vector.is_cpu and (shared := shared_group(group)):
        return _SharedExchange(partial(shared.add_up, vector), group, [vector])
    if is_nccl(group) and len(places := cuts(len(vector), vector.itemsize)) > 1:
        return _CutExchange([start_sum(vector[at], group) for at in places])
    (there,) = [vector] if vector.is_cpu or is_nccl(group) else to_host([vector])
    with expecting():
        work = dist.all_reduce(there, group=group, async_op=True)
    return WholeExchange([work], group, lambda: [to_device(there, vector.device)], there.nbytes)


def future_sum(vector: Tensor, group: dist.ProcessGroup | None) -> "torch.futures.Future[list[Tensor]]":
    """Start to add up a vector in place, for a hook of DistributedDataParallel, which waits for it by itself."""
    if vector.is_cpu and not vector.is_sparse and (shared := shared_group(group)):
        return torch_future(shared.start_sum(vector), [vector])
    if group is None or not is_nccl(group):
        work = dist.all_reduce(vector, group=group, async_op=True)
    else:
        for place in cuts(len(vector), vector.itemsize):  # NCCL ends them in their order
            work = dist.all_reduce(vector[place], group=group, async_op=True)
            assert work is not None
            show_progress(work, group, vector[place].nbytes)
    assert work is not None
    future: torch.futures.Future[list[Tensor]] = work.get_future()
    return future


def torch_future(pending: Future[None] | None, result: list[Tensor]) -> "torch.futures.Future[list[Tensor]]":
    """A future of torch for an operation of a `SharedGroup`, which has ended unless it is ``pending``."""
    future = torch.futures.Future[Any]()
    if pending is None:
        future.set_result(result)
        return future

    def conclude(done: Future[None]) -> None:
        if isinstance(error := done.exception(), Exception):
            future.set_exception(error)
        else:
            future.set_result(result)

    pending.add_done_callback(conclude)
    return future.then(lambda done: done.value())  # only so does an exception reach PyTorch as one


def start_rows(rows: Tensor, place: int, group: dist.ProcessGroup | None, reused: ReusedVectors) -> Exchange:
    """Give each node of a group its row of a matrix [nodes, m], and get one from each."""
    nodes, length = rows.shape
    if is_nccl(group) and len(places := cuts(length, nodes * rows.itemsize)) > 1:
        return _CutExchange([start_rows(rows[:, at], place, group, reused) for at in places])
    return start_all_to_all(rows.unbind(), [length] * nodes, place, group, reused)


def start_all_to_all(
    parts: Sequence[Tensor], sizes: Sequence[int], place: int, group: dist.ProcessGroup | None, reused: ReusedVectors
) -> Exchange:
    """Give each node of a group its part, a vector, and get one of these sizes from each; all have one type.

    The parts must not change until it has ended. The one at this node's ``place`` is not copied.
    """
    parts, sizes = [part.detach() for part in parts], list(sizes)
    own = parts[place]
    if own.is_cpu and (shared := shared_group(group)):
        arrived = [own if other == place else reused.empty(size, own) for other, size in enumerate(sizes)]
        return _SharedExchange(partial(shared.all_to_all, parts, arrived), group, arrived)
    parts[place], sizes[place] = own[:0], 0
    if len(parts) == 2:
        sent = parts[1 - place].contiguous()
    else:
        sent = torch.cat(parts, out=reused.empty(sum(map(len, parts)), own))
    (there,) = [sent] if sent.is_cpu or is_nccl(group) else to_host([sent])
    received, width = reused.empty(sum(sizes), there), there.element_size()
    lengths = [width * size for size in sizes], [width * len(part) for part in parts]
    with expecting():
        work = dist.all_to_all_single(as_bytes(received), as_bytes(there), *lengths, group=group, async_op=True)

    def result() -> list[Tensor]:
        arrived = list(torch.split(to_device(received, own.device), sizes))
        arrived[place] = own
        return arrived

    return WholeExchange([work], group, result, there.nbytes)


# NCCL carries out an all-to-all as one message to each peer, so that a part would cross the network once for each GPU
# of another host. Its all-gather and reduce-scatter are rings, which leave each host once. They need equal parts.


def start_all_gather(
    vector: Tensor, sizes: Sequence[int], place: int, group: dist.ProcessGroup | None, reused: ReusedVectors
) -> Exchange:
    """Give a vector to each node of a group, and get one of these sizes from each."""
    if vector.is_cpu and (shared := shared_group(group)):
        vectors = [
            vector.detach() if other == place else reused.empty(size, vector) for other, size in enumerate(sizes)
        ]
        return _SharedExchange(partial(shared.all_gather, vectors), group, vectors)
    if not is_nccl(group):
        return start_all_to_all([vector] * len(sizes), sizes, place, group, reused)
    if len(places := cuts(max(sizes), len(sizes) * vector.itemsize)) > 1:
        return _CutExchange([start_all_gather(vector[at], _sizes_at(at, sizes), place, group, reused) for at in places])
    rows = vector.new_empty(len(sizes), max(sizes))
    rows[place, : len(vector)] = vector.detach()
    with expecting():
        work = dist.all_gather_single(as_bytes(rows), as_bytes(rows[place]), group=group, async_op=True)
    vectors = [row[:size] for row, size in zip(rows, sizes, strict=True)]
    return WholeExchange([work], group, lambda: vectors, rows.nbytes)


def start_reduce_scatter(
    parts: Sequence[Tensor], place: int, group: dist.ProcessGroup | None, reused: ReusedVectors
) -> Exchange:
    """Give each node of a group its part. The result is the terms of the sum of this node's parts: one, or by rank."""
    size = len(parts[place])
    if not is_nccl(group):
        return start_all_to_all(parts, [size] * len(parts), place, group, reused)
    if len(places := cuts(max(map(len, parts)), len(parts) * parts[0].itemsize)) > 1:
        return _CutExchange([start_reduce_scatter([part[at] for part in parts], place, group, reused) for at in places])
    rows = torch.nn.utils.rnn.pad_sequence([part.detach() for part in parts], batch_first=True)
    total = torch.empty_like(rows[0])
    with expecting():
        work = dist.reduce_scatter_single(total, rows.view(-1), group=group, async_op=True)
    return WholeExchange([work], group, lambda: [total[:size]], rows.nbytes)


def as_bytes(tensor: Tensor) -> Tensor:
    """The bytes of a contiguous tensor, as a view: uint8 [n]."""
    return tensor.view(-1).view(torch.uint8)
