"""The processes of a script: they connect, wait for each other, and end with one line if something goes wrong."""

import atexit
import io
import os
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from types import TracebackType
from typing import Any, ClassVar, NamedTuple, NoReturn, Protocol, cast

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.backend import give_up
from manyhands.clusters.processes.connected_node import ConnectedNode
from manyhands.clusters.processes.connections import Connections
from manyhands.clusters.processes.exchanges import PeerLost, expecting
from manyhands.clusters.processes.heartbeat import FOREVER, NOTICE, beat_of, waiting
from manyhands.clusters.processes.peers import NAP, Ending, Peers
from manyhands.clusters.processes.start import interfaces
from manyhands.clusters.processes.start.rendezvous import meet
from manyhands.clusters.processes.start.worker_process import ProcessRank, describe_failure, form_group, is_loss
from manyhands.clusters.processes.wire import restoring_switch_interval
from manyhands.scripts.distribute.clock import RunClock
from manyhands.scripts.distribute.grace import Grace
from manyhands.scripts.distribute.hints import OWN_LOOP, in_script
from manyhands.scripts.distribute.torch_private import Store, default_store
from manyhands.scripts.distribute.watchdog import Watchdog, break_waits
from manyhands.scripts.job.place import SKIPS_CHECKS
from manyhands.utils.errors import OptionName, RunError, UserError, brief
from manyhands.utils.processes import launcher
from manyhands.utils.processes.threads import wait_for_gloo_at_exit
from manyhands.utils.pytorch.device import synchronize
from manyhands.utils.terminal.notices import notify

TERMINATED = Ending("stopped by SIGTERM", interrupted=True)
USUAL_SIZE = 2048
"""bytes of each rank that `ScriptJob.gather` exchanges at once; only larger values need a second round"""


class MismatchedCalls(UserError):
    """The ranks are not in the same call after the same step."""

    def __init__(self, problem: str, further_advice: str = "") -> None:
        super().__init__(problem)
        self.problem, self._further_advice = problem, further_advice

    def describe(self, spell: Callable[[OptionName], str]) -> str:
        advice = "all ranks must take the same number of steps, and make this call after the same one"
        return f"{self.problem}: {advice}{self._further_advice}"


class RankPosition(NamedTuple):
    """How far a rank has come. It only grows, and travels with the heartbeats."""

    gatherings: int = 0
    steps: int = 0
    """that have begun, of all models"""
    has_handed_over: int = 0
    """1 from the moment at which the strategy gets the gradient of that step"""


class ModelTraining(Protocol):
    """The training of one model, as far as the job knows it."""

    clock: RunClock

    @property
    def node(self) -> ConnectedNode: ...

    def abandon(self, ending: Ending) -> None:
        """Record that it will not finish. Any thread may call this."""

    def release(self) -> Connections:
        """Let go of the script's objects, without waiting for other ranks. Returns the connections, which stay open."""


class ScriptJob:
    """This process among the others. All models of a script share it, until the last has finished."""

    current: ClassVar["ScriptJob | None"] = None
    _failed: ClassVar[list["ScriptJob"]] = []
    """whose connections stay open until the ranks meet again, because a slower rank may still use them"""

    def __init__(self, timeout: float) -> None:
        """Join the script's process group, or form one with the processes of a launcher, or else be alone."""
        self.trainings: list[ModelTraining] = []
        self.store = Store()  # a single worker never uses it
        self._peers: Peers | None = None
        self._group: dist.ProcessGroup | None = None
        self._open = ExitStack()
        self._open.enter_context(restoring_switch_interval())
        self._leftovers: list[Connections] = []
        self.skips_checks = SKIPS_CHECKS in os.environ
        """whether any rank has been told to train on in spite of a failed check"""
        self.hints = OWN_LOOP
        """of the latest run"""
        self.has_said_condition = False
        """whether a line has said that a speedup needs the batch and the steps of one host"""
        self._timeout = timeout
        self._watchdog = Watchdog(lambda: self._peers.node if self._peers else 0, timeout, self._end_hang)
        self._interrupt: Callable[[Exception], None] | None = None
        self._hangs = 0
        self.grace: Grace | None = None
        self._hosts = [socket.gethostname()]
        self.hostnames = [socket.gethostname()]
        """by rank"""
        self._pace: tuple[int, ...] = ()
        self._gathered: dict[int, Sequence[int]] = {}
        """the `_progress` of each rank at the last `gather`, which may be newer than its last heartbeat"""
        self.why_left: Ending | None = None
        """see `leave`"""
        self._position = RankPosition()
        self._offers = Counter[tuple[int, ...]]()
        """the calls of `gather_if_all_come`, by position"""
        self._noticed: set[str] = set()
        self.sent, self.received = Counter[int](), Counter[int]()
        """bytes of weights and files outside of any strategy, by the other rank, until `Overheads` takes them"""
        self.in_backward = False
        """whether ``run.backward`` is running. It is for one model, and the others must not take it for theirs"""
        if dist.is_initialized():
            self.place = ProcessRank.on_hosts(dist.get_rank(), dist.get_world_size(), hosts=0)
        else:
            launcher.adopt_slurm()
            self.place = ProcessRank.of_torchrun() or ProcessRank(0, 1, 0, 1)
        if self.place.world > 1:
            with self.explaining():
                self._connect(timeout)
        elif launcher.is_torchrun() and not dist.is_initialized():  # a script may use it with any number of ranks
            interfaces.choose_before_meeting()
            dist.init_process_group("gloo")
            atexit.register(_destroy_group)

    def _connect(self, timeout: float) -> None:
        for job in self._failed:
            job._watchdog.stop()
        theirs = default_store() if dist.is_initialized() else None
        rendezvous = self._open.enter_context(meet(self.place, timeout, theirs))
        self.place, self.store = rendezvous.place, rendezvous.store
        self._hosts = [f"{one.host} (rank {rank}, {one.address})" for rank, one in enumerate(rendezvous.members)]
        self.hostnames = [member.host for member in rendezvous.members]
        self._peers = self._open.enter_context(Peers(rendezvous, timeout, self._start_watchdog, "`timeout`"))
        self._peers.position = self._progress
        while self._failed:
            self._failed.pop()._disconnect()
        if theirs is None:
            form_group(self.place, self.store)
            atexit.register(_destroy_group)  # until then, the script may use it too
        if self.skips_checks:
            self.store.add(SKIPS_CHECKS, 1)
        with waiting():  # no rank gets the group before all have asked
            self._group = cast(dist.ProcessGroup, dist.new_group(timeout=FOREVER, backend="gloo"))
        self.skips_checks = self.store.check([SKIPS_CHECKS])

    @classmethod
    def join(cls, timeout: float) -> "ScriptJob":
        """Return the job of this process. Start a new one if there is none, or if the last one has ended."""
        if cls.current and (ending := cls.current.why_left or cls.current.ending_elsewhere):
            cls.current.end(ending)
        cls.current = cls.current or cls(timeout)
        return cls.current

    def host_of(self, rank: int) -> str:
        """Return the name of a rank's host, for messages."""
        return f"host {self._hosts[rank]}"

    def catch_sigterm(self, seconds: float) -> None:
        """Catch SIGTERM until the job ends. All ranks must call this after the same step."""
        if not self.grace:
            self.grace = Grace(seconds, self._peers, self.place.world, lambda: self._abandon(TERMINATED))
            self._open.callback(self.grace.close)

    def terminate(self) -> NoReturn:
        """End the process as SIGTERM has asked, once all ranks are here and so have written their files."""
        assert self.grace
        self.gather("the end after SIGTERM", may_take_long=True)
        self._abandon(TERMINATED)  # first, because any further signal may kill the process afterwards
        self.end(TERMINATED, stops_others=False)
        self.grace.end_process()

    def close_if_idle(self) -> None:
        """Disconnect if no model is in training. All ranks must call this together."""
        if not self.trainings and not self.why_left and ScriptJob.current is self:
            ScriptJob.current = None
            self._open.close()
            self._watchdog.stop()
            self._disconnect()

    def _disconnect(self) -> None:
        group, self._group = self._group, None
        if group and dist.is_initialized():
            with suppress(ValueError):  # the script has destroyed all groups since
                dist.destroy_process_group(group)
                while self._leftovers:
                    self._leftovers.pop().drop()

    @contextmanager
    def off_the_clock(self) -> Iterator[None]:
        """The time in this block counts as evaluation, for all models."""
        with ExitStack() as stopped:
            for training in self.trainings:
                training.clock.stop()
                stopped.callback(training.clock.start)
            yield

    def watch(self, thread: threading.Thread, interrupt: Callable[[Exception], None] | None = None) -> None:
        """Say which thread works for this process now, so that the others learn what it waits for.

        ``interrupt``: if that is not the script's thread, a function that raises an error in the script.
        """
        self._interrupt = interrupt
        if self._peers and thread.ident:
            self._peers.node = thread.ident

    # ---- calls that all ranks make together

    def begin_step(self) -> None:
        """Count a step. Raises RunError if another rank has failed, so that a launcher need not wait for long."""
        gatherings, steps, _ = self._position
        if self._peers and (ending := self._peers.why_ended(0)) and steps >= ending.steps:
            self._raise_loss(f"rank {self.place.rank} has lost another one")
        self._position = RankPosition(gatherings, steps + 1)

    def hand_over_gradient(self) -> None:
        """Tell the others that this rank goes on with its step, in which its strategy may wait for them."""
        self._position = RankPosition(self._position.gatherings, self._position.steps, has_handed_over=1)

    @property
    def gatherings(self) -> int:
        """The calls of `gather` so far."""
        return self._position.gatherings

    def _progress(self) -> tuple[int, ...]:
        return *self._position, *self._pace

    def _other_positions(self) -> dict[int, tuple[int, ...]]:
        assert self._peers
        return {rank: tuple(told[: len(self._position)]) for rank, told in self._peers.positions.copy().items()}

    def tell_pace(self, pace: Sequence[int]) -> None:
        """Add these numbers to this rank's heartbeats and to its part of each `gather`."""
        self._pace = tuple(pace)

    def paces(self) -> list[Sequence[int]]:
        """What each rank has last told with `tell_pace`, as far as it has arrived. This waits for nothing."""
        heard = self._peers.positions.copy() if self._peers else {}
        heard[self.place.rank] = self._progress()
        newest = (max(heard.get(rank, ()), self._gathered.get(rank, ()), key=tuple) for rank in range(self.place.world))
        return [progress[len(self._position) :] for progress in newest]

    def gather(self, call: str, value: Any = None, *, may_take_long: bool = False) -> list[Any]:
        """Return a small value of each rank. Raises UserError unless all are in this ``call``, after the same step."""
        if not self._peers:
            return [value]
        call = self.hints.call(call)
        if not dist.is_initialized():
            advice = f"call destroy_process_group() after {self.hints.call('run.finish()')}"
            raise UserError(f"{call} needs the process group: {advice}")
        self._wait_for_all(call, may_take_long)
        own = _packed((call, self._position.steps, self._progress(), value))
        calls, steps, progress, values = zip(*map(_unpacked, self._all_gather_bytes(own)), strict=True)
        for rank in range(self.place.world):
            if (calls[rank], steps[rank]) != (calls[0], steps[0]):
                first, other = (f"rank {one} is in {calls[one]} after {steps[one]:,} steps" for one in (0, rank))
                advice = self.hints.after_unequal_steps if steps[rank] != steps[0] else ""
                raise MismatchedCalls(f"{first}, but {other}", advice)
        self._gathered = dict(enumerate(progress))
        return list(values)

    def _wait_for_all(self, call: str, may_take_long: bool) -> None:
        """Wait at a barrier in the store, because nothing could end one of Gloo's if a rank never comes."""
        assert self._peers
        self._position = self._position._replace(gatherings=self._position.gatherings + 1)
        start, here = time.monotonic(), f"rank {self.place.rank} waits in {call} after {self._position.steps:,} steps"
        self.store.add("arrivals", 1)
        with waiting(call=call):
            while self.store.add("arrivals", 0) < self._position.gatherings * self.place.world:
                if self._peers.gone or self._peers.why_ended(0):
                    self._raise_loss(here)
                for rank, (gatherings, steps, _) in self._other_positions().items():
                    if gatherings < self._position.gatherings and steps > self._position.steps:
                        raise MismatchedCalls(
                            f"{here}, but rank {rank} goes on training", self.hints.after_unequal_steps
                        )
                waited = time.monotonic() - start
                if waited > NOTICE and not may_take_long and call not in self._noticed:
                    self._noticed.add(call)
                    notify(f"{here}, until all ranks have made this call")
                time.sleep(min(waited / 10, NAP / 10))

    def gather_if_all_come(self, call: str, value: str) -> list[str] | None:
        """Like `gather`, for a call that other ranks may not make: None as soon as one has gone on without it."""
        if not self._peers:
            return [value]
        self.store.set(f"stay {self._round} {self.place.rank}", "")
        self._offers[self._position] += 1
        return self._offer(call, f"offer {self._round}", value)

    def gather_within(self, seconds: float, topic: str, value: str) -> list[str] | None:
        """Like `gather`, for a call that others may make much later. None at all ranks if one has stopped waiting.

        Use each ``topic`` only once.
        """
        if not self._peers:
            return [value]
        deadline = time.monotonic() + seconds
        keys = [f"{topic} {rank}" for rank in range(self.place.world)]
        self.store.set(keys[self.place.rank], value)
        while not (are_all_here := self.store.check(keys)) and time.monotonic() < deadline:
            if self.store.check([topic]):
                break
            time.sleep(NAP / 10)
        first_outcome = self.store.compare_set(topic, "", str(are_all_here))
        return [self.store.get(key).decode() for key in keys] if first_outcome == b"True" else None

    def all_skip_step(self) -> bool:
        """Wait until all ranks have called this. False as soon as one goes on with its step."""
        return self.gather_if_all_come("a skipped step", "") is not None

    def all_stay_in_step(self) -> bool:
        """Wait until all ranks have called this or `gather_if_all_come`. False as soon as one goes on with its step."""
        return not self._peers or self._offer("an unfinished step", f"stay {self._round}", "") is not None

    @property
    def _round(self) -> str:
        return f"{self._position} {self._offers[self._position]}"

    def _offer(self, call: str, topic: str, value: str) -> list[str] | None:
        assert self._peers
        position, keys = self._position, [f"{topic} {rank}" for rank in range(self.place.world)]
        self.store.set(keys[self.place.rank], value)
        with waiting(call=call):
            while True:
                # First the positions: a rank that has made the call goes on only after all keys are there.
                has_gone_on = any(other > position for other in self._other_positions().values())
                if self.store.check(keys):
                    return [self.store.get(key).decode() for key in keys]
                if has_gone_on:
                    return None
                if self._peers.gone or self._peers.why_ended(0):
                    self._raise_loss(f"rank {self.place.rank} waits in {call}")
                time.sleep(NAP / 10)

    def _all_gather_bytes(self, own: Tensor) -> list[Tensor]:
        """Return the uint8 [n] of each rank, each with its own length."""
        size = _number(len(own)).view(torch.uint8)
        firsts = self._all_gather(torch.cat([size, _resized(own, USUAL_SIZE)]))
        sizes = [int(first[: len(size)].view(torch.int64)) for first in firsts]
        if max(sizes) <= USUAL_SIZE:
            contents = [first[len(size) :] for first in firsts]
        else:
            contents = self._all_gather(_resized(own, max(sizes)))
        return [content[:length] for content, length in zip(contents, sizes, strict=True)]

    def _all_gather(self, own: Tensor) -> list[Tensor]:
        everybody = [torch.empty_like(own) for _ in range(self.place.world)]
        with expecting(), waiting(group=self._group):
            dist.all_gather(everybody, own, group=self._group)
        return everybody

    def collect(self, value: Any, *, is_counted: bool = True) -> Iterator[Any]:
        """Send a large value to rank 0. There, yield the values of the other ranks, one at a time."""
        transfer = self.transfer if is_counted else self._move
        if self.place.rank:
            content = _packed(value)
            self._move(_number(len(content)), self.place.rank, 0)
            transfer(content, self.place.rank, 0)
            return
        for rank in range(1, self.place.world):
            self._move(size := _number(0), rank, 0)
            transfer(content := torch.empty(int(size), dtype=torch.uint8, device="cpu"), rank, 0)
            yield _unpacked(content)

    def transfer(self, tensor: Tensor, source: int, target: int) -> None:
        """Give a contiguous tensor at one rank the values that it has at another. Other ranks do nothing."""
        self._move(tensor, source, target)
        self.count(tensor.nbytes, source, target)

    def count(self, size: int, source: int, target: int) -> None:
        """Note that so many bytes have travelled outside of a strategy."""
        if self.place.rank == source:
            self.sent[target] += size
        if self.place.rank == target:
            self.received[source] += size

    def _move(self, tensor: Tensor, source: int, target: int) -> None:
        if self.place.rank == source:
            with expecting(target), waiting(target, moves=True):
                dist.send(tensor, target, self._group)
        elif self.place.rank == target:
            with expecting(source), waiting(source, moves=True):
                dist.recv(tensor, source, self._group)

    # ---- failures

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """If a connection is lost in this block, raise RunError with the reason."""
        try:
            yield
        except RuntimeError as error:
            self.explain(error)
            raise

    def explain(self, error: RuntimeError) -> None:
        """If this error comes from a lost connection, end the job, and raise RunError with the reason."""
        if self._peers and is_loss(error):
            self._raise_loss(brief(error))

    @property
    def ending_elsewhere(self) -> Ending | None:
        """Why another rank has ended the job, if one has."""
        return self._peers.why_ended(0) if self._peers else None

    def reason_for(self, error: BaseException) -> Ending | None:
        """Why another rank has ended, if a collective operation of the script's own has failed for that."""
        return self._peers.why_ended() if self._peers and is_loss(error) else None

    def _raise_loss(self, symptom: str) -> NoReturn:
        assert self._peers
        ending = self._peers.why_ended()
        if not ending and self._peers.gone:
            finish = self.hints.call("run.finish()")
            remedy = f"call {finish}" if finish else "resume from the same snapshot"
            symptom = (
                f"rank {self._peers.gone[0]} has ended, but rank {self.place.rank} still needs it at step "
                f"{self._position.steps:,}: all ranks must take the same number of steps, and {remedy}"
            )
        self.end(ending := ending or Ending(symptom))
        raise RunError(ending.text) from None

    def leave(self, error: BaseException | None) -> None:
        """Give up all trainings, because the script has left its loop. ``error``: the reason, if it is known.

        The other ranks hear of it only when the script ends or trains again. If they ended now, their launcher would
        kill this process while it may be saving its work.
        """
        self.why_left = self.ending_for(error)
        self._release(self.why_left)
        if self.grace:
            self.grace.close()

    def ending_for(self, error: BaseException | None) -> Ending:
        if error is None:
            return Ending("a new run has begun before this one had finished", True, self._position.steps)
        if isinstance(error, KeyboardInterrupt | SystemExit):
            return Ending("interrupted", True, self._position.steps)
        text = in_script(error) if isinstance(error, UserError | RunError) else describe_failure(error, self.place.rank)
        return self.reason_for(error) or Ending(text, False, self._position.steps)

    def end(self, ending: Ending, *, stops_others: bool = True) -> None:
        """Give up all trainings, and leave the process to the script."""
        if ScriptJob.current is self:
            ScriptJob.current = None
        if self._peers:
            self._failed.append(self)
            if stops_others:
                self._peers.end(ending)
        self._open.close()
        if not self._hangs:  # otherwise the script's own clean-up may wait for the lost rank too
            self._watchdog.stop()
        self._release(ending)
        if self._peers:
            self._wait_for_gpus(ending)

    def _wait_for_gpus(self, ending: Ending) -> None:
        """End the process if a GPU stays in an operation of NCCL, which a lost rank will never join.

        Reading a tensor would hang, and so would the exit: torch frees a group only when its kernels have ended
        (``ProcessGroupNCCL::shutdown``, and ``commDestroySync`` in NCCL's ``src/init.cc``). Aborting the group is no
        remedy, because the script could then save weights that come from half a sum.
        """
        for device in {links.wire.device for links in self._leftovers if links.wire.device.type == "cuda"}:
            deadline = threading.Timer(self._timeout, self._give_up, [ending])
            try:
                with suppress(RuntimeError):  # the GPU has failed
                    deadline.start()
                    synchronize(device)
            finally:
                deadline.cancel()

    def _release(self, ending: Ending) -> None:
        self._abandon(ending)
        while self.trainings:
            self._leftovers.append(self.trainings.pop().release())

    def _abandon(self, ending: Ending) -> None:
        for training in self.trainings:
            with suppress(UserError, RunError):  # the disk may be the reason
                training.abandon(ending)

    def _start_watchdog(self, ending: Ending) -> None:
        if self.trainings:
            notify(f"the run cannot go on: {ending.text}")
        self._watchdog.start()

    def _end_hang(self) -> None:
        """In the watchdog's thread: raise an error in our wait, or in the script's own, or else end the process."""
        ending, interrupt = self.ending_elsewhere, self._interrupt
        assert self._peers
        assert ending
        self._hangs += 1
        if self._hangs > 2 or beat_of(self._peers.node).nccl:  # then the script could not even read its weights
            self._give_up(ending)
        elif interrupt:
            interrupt(PeerLost(None, ending.text))
        elif self._hangs == 1:
            groups = [group for training in self.trainings for group in training.node.links.groups.values()]
            for group in (self._group, *groups):
                break_waits(group)
        else:
            break_waits(dist.group.WORLD)

    def _give_up(self, ending: Ending) -> NoReturn:
        try:
            self._abandon(ending)
        finally:
            give_up(None, ending)


@cache
def watch_exit() -> None:
    """Let our errors end the script with one line, and tell the folders and the other ranks however it ends."""
    usual = sys.excepthook

    def report(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if ScriptJob.current and (reason := ScriptJob.current.reason_for(error)):
            error = RunError(reason.text)
        print_error(error, usual)
        if (job := ScriptJob.current) and not hasattr(sys, "ps1"):  # at Python's prompt, the program goes on
            job.end(job.ending_for(error)._replace(steps=0))

    sys.excepthook = report
    wait_for_gloo_at_exit()
    atexit.register(_end_unfinished)


def print_error(error: BaseException, usual: Callable[..., object]) -> None:
    """Print our errors as one line, and others with the ``usual`` hook, also if one of ours has followed them."""
    if not isinstance(error, UserError | RunError):
        usual(type(error), error, error.__traceback__)
        return
    if (first := error.__context__) and not error.__suppress_context__ and str(first) != str(error):
        print_error(first, usual)
    sys.stderr.write(f"manyhands: error: {in_script(error)}\n")


def _end_unfinished() -> None:
    """End a job that the script has not finished. The other ranks go on, because they may be saving a checkpoint."""
    if not (job := ScriptJob.current):
        return
    if job.grace and job.grace.is_due:  # the script has left by itself, perhaps with the status 0
        job.end(TERMINATED, stops_others=False)
        job.grace.end_process()
    if job.why_left:
        job.end(job.why_left)
        return
    text = f"the script has ended without {job.hints.call('run.finish()')}, so the model may not have the workers' mean"
    if job.trainings and job.place.rank == 0:
        notify(text)
    job.end(job.ending_elsewhere or Ending(text, interrupted=True), stops_others=False)


def _destroy_group() -> None:
    _end_unfinished()
    if dist.is_initialized():
        dist.destroy_process_group()


def _number(value: int) -> Tensor:
    """A number as Gloo can send it, int64 [1]."""
    return torch.tensor([value], dtype=torch.int64, device="cpu")


def _resized(content: Tensor, length: int) -> Tensor:
    """Cut off, or filled up with zeros."""
    return torch.nn.functional.pad(content, (0, length - len(content)))


def _packed(value: Any) -> Tensor:
    """Tensors and plain values as uint8 [n]."""
    torch.save(value, content := io.BytesIO())
    return torch.frombuffer(content.getbuffer(), dtype=torch.uint8)


def _unpacked(content: Tensor) -> Any:
    return torch.load(io.BytesIO(content.numpy().data), map_location="cpu", weights_only=True)
