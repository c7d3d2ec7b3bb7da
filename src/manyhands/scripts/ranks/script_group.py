"""Compares a script's ``init_process_group`` with the job. After a contradiction, it would hang or train alone."""

import os
import time
from collections.abc import Callable, Iterator
from functools import cache, partial, wraps
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

import torch
from torch._C._distributed_c10d import PrefixStore, Store
from torch.distributed import distributed_c10d

from manyhands.scripts.job.addresses import endpoint
from manyhands.scripts.job.place import OWN_PROCESSES, PLACE, Place, StartsOwnProcesses
from manyhands.scripts.stalls.reporter import RankReporter
from manyhands.utils.processes import output
from manyhands.utils.processes.call_stack import FRAMEWORKS, calls_of
from manyhands.utils.terminal.notices import notify

if TYPE_CHECKING:  # torch may be only half imported
    from manyhands.scripts.launch.backend_check import BackendCheck

Rendezvous = Iterator[tuple[Store, int, int]]

OWN_MACHINE = ("localhost", "127.", "::1", "0.0.0.0")
WARNING_DELAY = 15.0
"""seconds until a warning about missing ranks"""
TAKE_STORE = "remove the lines that set MASTER_ADDR or MASTER_PORT, and give init_method='env://' or none"
TAKE_RANKS = "give rank=int(os.environ['RANK']) and world_size=int(os.environ['WORLD_SIZE'])"
TAKE_RANKS_IN_CHILD = (
    "in process i of the n that you spawn, give rank=n * int(os.environ['GROUP_RANK']) + i and "
    "world_size=n * int(os.environ['GROUP_WORLD_SIZE']), and keep i for the GPU"
)
_running_calls: "list[list[BackendCheck]]" = []
"""for a running call of our ``init_process_group``: the check that its rendezvous has begun, if any"""


class _Request(NamedTuple):
    """What the script asks for."""

    scheme: str
    address: str
    port: int
    rank: int
    world: int

    @classmethod
    def read(cls, url: str, rank: int, world: int) -> "_Request":
        """Raises KeyError or ValueError if it is incomplete."""
        parts = urlsplit(url)
        given = dict(parse_qsl(parts.query))
        address, port = parts.hostname or "", parts.port or 0
        if parts.scheme == "env":
            address, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
            given = {"rank": os.environ.get("RANK", ""), "world_size": os.environ.get("WORLD_SIZE", "")} | given
        if rank == -1:
            rank = int(given["rank"])
        if world == -1:
            world = int(given["world_size"])
        return cls(parts.scheme, address, port, rank, world)


@cache
def check_process_groups() -> None:
    """Check the first default group of this process. Once it is in the job, it and its children may do as they like."""
    names = vars(distributed_c10d)
    names["rendezvous"] = partial(_rendezvous, names["rendezvous"])
    names["init_process_group"] = torch.distributed.init_process_group = _with_check(names["init_process_group"])


def _with_check(usual: Callable[..., None]) -> Any:
    @wraps(usual)
    def init_process_group(*args: Any, **kwargs: Any) -> None:
        _running_calls.append([])
        try:
            usual(*args, **kwargs)
            for check in _running_calls[-1]:
                check.run()
        finally:
            for check in _running_calls.pop():
                check.cancel()

    return init_process_group


def _begin_check(place: Place, store: Store, request: _Request) -> None:
    from manyhands.scripts.launch.backend_check import BackendCheck

    is_our_call = bool(_running_calls)  # init_device_mesh has PyTorch's own function
    if is_our_call and request.world > 1:
        _running_calls[-1].append(BackendCheck(place, store, request.rank, request.world))


def _rendezvous(usual: Callable[..., Rendezvous], url: str, rank: int, world: int, **options: Any) -> Rendezvous:
    place = Place.read()
    try:
        request = _Request.read(url, rank, world)
    except KeyError, ValueError:  # PyTorch has the error for that
        place = None
    if not place:
        return usual(url, rank, world, **options)
    has_own_launcher = os.environ.get("TORCHELASTIC_RUN_ID", place.run_id) != place.run_id
    if has_own_launcher:
        request = request._replace(port=place.port)  # that launcher serves its own
    if place.world > 1 and (reason := _contradiction(request, place)):
        if request.scheme in ("env", "tcp") and _is_in_copy_that_spawns(place):
            place.stop_script(reason, StartsOwnProcesses)
        if request.scheme in ("env", "tcp"):
            place.stop_script(reason)
        notify(f"unless this group is a private one: the script {reason}")  # with a file, it needs no store of ours
        return usual(url, rank, world, **options)
    del os.environ[PLACE]
    RankReporter.of_process(place).note_rank(request.rank, request.world)
    if has_own_launcher:
        return usual(url, rank, world, **options)
    if request.world != place.world:
        per_host = request.world // place.hosts
        os.environ.update(LOCAL_RANK=str(request.rank % per_host), LOCAL_WORLD_SIZE=str(per_host))
    if request.scheme not in ("env", "tcp"):
        return usual(url, rank, world, **options)
    if place.world == 1 and request.port != place.port:
        os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "False"  # the script's rank 0 serves, as without launch
        return usual(url, rank, world, **options)
    url = f"tcp://{endpoint(place.address, place.port)}"
    with output.without_host_name_warning():
        store, rank, world = next(usual(url, request.rank, request.world, **options))
    store = _take_rank(store, request, place)
    _begin_check(place, store, request)
    return iter([(store, rank, world)])


def _contradiction(request: _Request, place: Place) -> str:
    """What is wrong in a job of several processes, and what to change; empty if nothing is known to be."""
    has_own_store, has_own_world = _has_own_store(request, place), request.world != place.world
    if _is_in_copy_that_spawns(place):
        if has_own_store or has_own_world or request.rank != place.rank:
            return OWN_PROCESSES
    elif place.is_inherited:
        has_own_world = request.world % place.hosts != 0
    problems, changes = [], []
    if has_own_store:
        problems.append(f"meets at {endpoint(request.address, request.port)} instead of the job's address and port")
        changes.append(TAKE_STORE)
    if has_own_world:
        problems.append(f"has a world size of {request.world} in a job of {place.world} processes")
    if has_own_world or (has_own_store and place.is_inherited):
        changes.append(_advice_on_ranks(place))
    return _describe(" and ".join(problems), "; ".join(changes)) if problems else ""


def _is_in_copy_that_spawns(place: Place) -> bool:
    """Whether the script has started this process, although it runs several times on its host."""
    return place.is_inherited and place.world > place.hosts


def _has_own_store(request: _Request, place: Place) -> bool:
    """An address in the network is the script's way to name the job, so the job's store stands in for it."""
    stays_on_machine = request.address.startswith(OWN_MACHINE) and not place.address.startswith(OWN_MACHINE)
    needs_agent = request.scheme == "env" and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    return stays_on_machine or (needs_agent and request.port != place.port)


def _advice_on_ranks(place: Place) -> str:
    return TAKE_RANKS_IN_CHILD if place.is_inherited else TAKE_RANKS


def _describe(problem: str, change: str) -> str:
    call = next(call for call in calls_of() if call.package not in FRAMEWORKS)
    return f"{problem}. For init_process_group in line {call.line} of {os.path.basename(call.file)}, {change}"


def _take_rank(store: Store, request: _Request, place: Place) -> Store:
    """Stop if another process has the same rank or another world size. Returns the store for the group."""
    if (turn := store.add(f"launch/turns/{place.rank}/{request.rank}/{request.world}", 1)) > 1 or place.world == 1:
        store = PrefixStore(f"{turn}/{request.world}", store)  # a script may spawn again, and Gloo leaves keys behind
    problem, owner = "", str(place.rank)
    if (world := int(store.compare_set("launch/world", "", str(request.world)))) != request.world:
        problem = f"has a world size of {request.world} in one process, and of {world} in another"
    elif store.compare_set(f"launch/ranks/{request.rank}", "", owner).decode() != owner:
        problem = f"gives rank {request.rank} to two processes"
    elif request.rank >= request.world:
        problem = f"has rank {request.rank} with a world size of {request.world}"
    if problem:
        place.stop_script(_describe(problem, _advice_on_ranks(place)))
    if request.world != place.world:
        _name_missing_ranks(store, request, place)
    return store


def _name_missing_ranks(store: Store, request: _Request, place: Place) -> None:
    """Only the script knows how many processes it will start, and they may be slow. So this is a warning."""
    deadline = time.monotonic() + WARNING_DELAY
    while missing := [rank for rank in range(request.world) if not store.check([f"launch/ranks/{rank}"])]:
        if time.monotonic() > deadline:
            problem = f"the script has a world size of {request.world}, but its rank {missing[0]} has not come yet"
            notify(_describe(problem, _advice_on_ranks(place)))
            return
        time.sleep(0.1)
