"""Two ways in which hosts swap a message. Each begins the swap, and returns a function that completes it."""

from collections.abc import Callable
from concurrent.futures import Future
from itertools import count
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.heartbeat import show_progress
from manyhands.clusters.processes.wire import in_thread, is_nccl

FIRST_TAG, TAGS = 2**30, 2**16
"""of messages in a script's group, far from those that a script would use"""
_tags: "WeakKeyDictionary[dist.ProcessGroup, count[int]]" = WeakKeyDictionary()
"""for all models in a group, because their messages can be under way together"""
Coding = Callable[[Tensor], None]
"""writes this host's message, or reads those of all hosts"""


class HostGroups(NamedTuple):
    """The connections of the ranks that average their gradients. The last two are for hosts of several ranks."""

    everybody: dist.ProcessGroup | None
    own_host: dist.ProcessGroup | None = None
    first_ranks: dist.ProcessGroup | None = None

    @property
    def ranks_per_host(self) -> int:
        return self.own_host.size() if self.own_host else 1


def swap_collectively(groups: HostGroups, messages: Tensor, encode: Coding, decode: Coding) -> Callable[[], None]:
    """Let the first rank of each host fill its row of the messages, uint8 [hosts, bytes], and gather the others.

    It waits and decodes in autograd's thread, and not in callbacks. So all ranks make their collective operations in
    the same order, and with NCCL only the GPU waits.
    """
    own_host, between, gathering = groups.own_host, groups.first_ranks if groups.own_host else groups.everybody, None
    if between and (not own_host or own_host.rank() == 0):
        encode(own := messages[between.rank()])
        gathering = dist.all_gather(list(messages), own, between, async_op=True)
        if is_nccl(between):
            show_progress(gathering, between, messages.nbytes)

    def complete() -> None:
        if gathering:
            gathering.wait()
        if own_host:
            dist.broadcast(messages, dist.get_global_rank(own_host, 0), own_host)
        decode(messages)

    return complete


def swap_in_background(groups: HostGroups, messages: Tensor, encode: Coding, decode: Coding) -> Callable[[], None]:
    """For hosts with one rank on the CPU: let a thread code the message, and send it directly to all others.

    Gloo's all-gather would go round a ring with a round trip at each host, and only two can run at once.
    """
    group = groups.everybody
    assert group
    future, tag, own = Future[None](), FIRST_TAG + next(_tags.setdefault(group, count())) % TAGS, group.rank()
    others = [(own + distance) % len(messages) for distance in range(1, len(messages))]

    def run() -> None:
        try:
            transfers = [group.recv([messages[host]], host, tag) for host in others]
            encode(messages[own])
            transfers += [group.send([messages[own]], host, tag) for host in others]
            for transfer in transfers:
                transfer.wait()
            decode(messages)
            future.set_result(None)
        except BaseException as error:  # whoever completes the swap gets it
            future.set_exception(error)

    in_thread(run)
    return future.result
