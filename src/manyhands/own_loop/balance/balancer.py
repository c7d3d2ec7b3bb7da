"""Agrees on the shares of each batch with the other ranks, and weights the gradients."""

import atexit
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.optim import Optimizer

from manyhands.clusters.processes.account import Timer, Timestamp
from manyhands.clusters.processes.notices import inform_on_host, notify_on_host
from manyhands.own_loop.balance.collectives import Collective, Collectives
from manyhands.own_loop.balance.epoch import Epoch, Part, Shares, Source, divide
from manyhands.own_loop.balance.loaders import LoaderCallbacks, Loaders
from manyhands.own_loop.balance.speeds import better_shares, usual_seconds
from manyhands.own_loop.balance.tracker import BatchTracker
from manyhands.own_loop.steps.hooks import uncompiled
from manyhands.own_loop.worker import Worker
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.system.tensors import trainable

BY_HAND = "divide the batches yourself, and give the shares as weight= to manyhands.distribute or an integration"
WARM_UP, FIRST_MEETING = 2, 6
"""steps. The meetings then become rarer, down to one in `LONGEST_PAUSE` seconds"""
LONGEST_PAUSE = 30.0
NOTABLE = 0.2
"""the change of a rank's batch that is worth another line"""


class _Report(NamedTuple):
    """What a rank tells the others at a meeting."""

    obstacle: str
    step_seconds: float
    sample_seconds: float | None = None
    order: tuple[int, ...] = ()
    claims: int | None = None
    """of its epoch; None if the next one has begun"""
    issued: int = 0
    read_ahead: int = 0
    shares: Shares = ()
    is_cut_again: bool = False
    rates: tuple[str, ...] = ()
    """of its optimizers"""


def _damage(reports: Sequence[_Report]) -> str:
    """What has gone wrong because of divided batches; empty if nothing is known to."""
    if len({report.rates for report in reports}) > 1:
        return "the ranks have different learning rates, perhaps because each counts its own samples"
    if any(report.is_cut_again for report in reports):
        return "the ranks cut their batches into different passes"
    if len({report.claims for report in reports}) == 1 < len({report.shares for report in reports}):
        return "only some ranks have divided this epoch, perhaps because the others began it in evaluation mode"
    return ""


class Balancer(LoaderCallbacks):
    """One for all DDP models of a process. ``stated``: the shares of the hosts or ranks; none to measure them."""

    def __init__(self, loaders: Loaders, collectives: Collectives, stated: Sequence[float]) -> None:
        self._loaders, world = loaders, dist.get_world_size()
        if stated and world % len(stated):
            raise UserError(f"--shares has {len(stated)} numbers for {world} ranks: give one for each host or rank")
        self._shares: Shares = tuple(share for share in stated for _ in range(world // len(stated)))
        self._is_stated = self._has_divided = bool(stated)
        self._is_off = False
        self._obstacle = ""
        self._accumulators = WeakKeyDictionary[nn.Module, list[Any]]()
        """autograd's nodes for each model, which keep their hooks only while they live"""
        self._workers: list[Worker] = []
        self._tracker = BatchTracker(loaders, self._is_in_training_mode)
        self.optimizers = WeakSet[Optimizer]()
        self._steps, self._next_meeting = 0, 1 if stated else FIRST_MEETING
        self._settled_at: int | None = None
        self._last_meeting = 0, time.monotonic()
        self._sample_seconds: list[float] = []
        self._busy = self._in_collectives = 0
        """nanoseconds, until the last step and until now"""
        self._shown: Sequence[int] = ()
        loaders.callbacks, collectives.around = self, self._around_collective
        atexit.register(self._explain_crash)

    @property
    def is_settling(self) -> bool:
        """Whether the first shares have yet to reach the model. It is the same at all ranks."""
        return not self._is_off and (self._settled_at is None or self._steps < self._settled_at)

    # ---- models

    def add_model(self, wrapper: nn.Module, worker: Worker | None) -> None:
        """``worker``: None if PyTorch trains this model without a run."""
        if dist.get_world_size() == 1:
            inform_on_host("--balance has nothing to divide, because there is only one rank")
            self._is_off = True
        elif not worker:
            self.give_up("no strategy can train its model")
        elif any(isinstance(layer, nn.SyncBatchNorm) for layer in wrapper.modules()):
            self.give_up("its SyncBatchNorm mixes the gradients of the ranks before they can be weighted")
        if worker:
            self._workers.append(worker)
        nodes = self._accumulators[wrapper] = [get_gradient_edge(parameter).node for parameter in trainable(wrapper)]
        for node in nodes:
            if earlier := node.metadata.get(__name__):  # the model has had another wrapper
                earlier.remove()
            node.metadata[__name__] = node.register_prehook(partial(self._weigh, worker))

    def _weigh(self, worker: Worker | None, gradients: tuple[Tensor | None]) -> tuple[Tensor] | None:
        factor = self._tracker.part.factor if self._tracker.part else 1.0
        if worker and worker.node.capabilities.has_shared_weights:  # the mean of the hosts has its own factor
            factor = factor / worker.node.weighting.factor if worker.node.grid.ranks_per_worker > 1 else 1.0
        return None if factor == 1 or gradients[0] is None else (gradients[0] * factor,)

    def give_up(self, reason: str) -> None:
        """Give all later epochs equal parts. All ranks must call this."""
        if not self._is_off:
            notify_on_host(f"--balance cannot help this script, because {reason}. It gets equal batches: {BY_HAND}")
        self._is_off, self._shares = True, ()

    def lose_run(self, reason: str) -> None:
        """Give up unless there are shares already, because nobody measures without a run."""
        if not self._shares:
            self.give_up(reason)

    # ---- epochs and passes

    def _is_in_training_mode(self) -> bool:
        return any(wrapper.get_submodule("module").training for wrapper in self._accumulators)

    def shares_for(self, source: Source) -> Shares:
        """Those of a new epoch. Stated ones may limit a device's memory, so they do not wait for its first pass."""
        return self._shares if self._tracker.is_for_training(source, in_doubt=self._is_stated) else ()

    @uncompiled
    def before_pass(self, inputs: object) -> None:
        """Call this before each forward pass with gradients."""
        self._tracker.before_pass(inputs)

    def after_epoch(self, epoch: Epoch) -> None:
        """Stop a rank that has skipped all its divided batches, and so would leave the others waiting."""
        if self._tracker.has_trained_divided or sum(bool(part.shares) for part in epoch.unclaimed) <= FIRST_MEETING:
            return
        advice = f"If it skips those of another size, use drop_last=True instead; or {BY_HAND}"
        if epoch.claims and all(part.shares for part in epoch.unclaimed):
            raise UserError(f"the script has not trained on the batches of --balance. {advice}") from None
        notify_on_host(f"the script has not yet trained on the batches of --balance. {advice}")

    @contextmanager
    def _around_collective(self, call: Collective) -> Iterator[None]:
        """Keep it from hanging, and its waits from counting as work."""
        timer = self._leader.node.timer if self._leader else None
        began = timer and timer.timestamp()
        if self._has_divided and call.has_unequal_sizes():
            raise UserError(f"with --balance, the script's {call.name} gets tensors of different sizes: {BY_HAND}")
        is_trial = not (self._has_divided or self._loaders.is_evaluating)
        if is_trial and self._tracker.part and call.follows_batch(self._tracker.part.size):
            self._obstacle = f"its {call.name} has a tensor of the batch's size"
        yield
        if timer and began:
            self.note_wait(timer, began)

    def note_wait(self, timer: Timer, began: Timestamp) -> None:
        """This rank has waited for others until now, although its ledger books that as computing."""
        timer.later(partial(self._book_collective, began, timer.timestamp()))

    def _book_collective(self, began: Timestamp, ended: Timestamp, now: Timestamp) -> None:
        self._in_collectives += ended.before(now) - began.before(now)

    def _explain_crash(self) -> None:
        error = getattr(sys, "last_value", None)
        is_early = self._settled_at is None or self._steps <= self._settled_at
        is_of_script = isinstance(error, Exception) and not isinstance(error, UserError | RunError)
        if self._has_divided and is_early and is_of_script:
            notify_on_host(
                "--balance had just changed the batch sizes. If that has filled the memory, give --shares. If the "
                f"script needs a fixed size, {BY_HAND}"
            )

    # ---- steps

    @property
    def _leader(self) -> Worker | None:
        """The run whose steps count: the first that has taken any."""
        running = [worker for worker in self._workers if worker.is_running]
        return next((worker for worker in running if worker.node.done), running[0] if running else None)

    def after_backward(self, worker: Worker) -> None:
        """Call this at all ranks after each backward pass outside of ``no_sync``."""
        self._tell_share(worker)
        if self._is_off or worker is not self._leader:
            return
        self._steps += 1
        self._tracker.after_step()
        timer = worker.node.timer
        timer.lap("compute", "gradient")
        timer.later(partial(self._book_step, worker, self._steps, self._tracker.part))
        if self._steps == self._next_meeting:
            timer.catch_up()
            with self._tracker.epoch.lock if self._tracker.epoch else nullcontext():
                told = worker.job.gather("the balancing of its batches", tuple(self._report()), may_take_long=True)
                self._decide([_Report(*report) for report in told])
            timer.lap("waiting", "for all")

    def _tell_share(self, worker: Worker) -> None:
        """Streaming SGD, ``auto`` and the status line need the share of this host."""
        node = worker.node
        node.weighting.factor = 1.0
        if self._tracker.epoch and self._tracker.part and (shares := self._tracker.part.shares):
            sizes = divide(len(shares) * self._tracker.epoch.batch_size, shares)
            node.weighting.factor = node.grid.workers * sum(sizes[rank] for rank in node.grid.row) / sum(sizes)

    def _book_step(self, leader: Worker, step: int, part: Part | None, _: Timestamp) -> None:
        """Note the seconds per sample, without the other models' exchanges, which the leader books as computing."""
        others = [worker.node.account.ledger for worker in self._workers if worker is not leader]
        waits = self._in_collectives + sum(ledger.exposed + ledger.waiting for ledger in others)
        before, self._busy = self._busy, leader.node.account.ledger.compute - waits
        if part and part.shares == self._shares and step > WARM_UP and self._busy > before:
            self._sample_seconds.append((self._busy - before) / 1e9 / part.size)

    # ---- meetings

    def _report(self) -> _Report:
        (steps, began), epoch = self._last_meeting, self._tracker.epoch
        self._last_meeting = self._steps, time.monotonic()
        step_seconds = (time.monotonic() - began) / (self._steps - steps)
        if not epoch:
            return _Report(self._loaders.why_none, step_seconds)
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        return _Report(
            obstacle=self._obstacle or self._tracker.obstacle(self._steps),
            step_seconds=step_seconds,
            sample_seconds=usual_seconds(self._sample_seconds),
            order=epoch.order,
            claims=None if epoch.has_successor else epoch.claims,
            issued=epoch.issued,
            shares=epoch.shares,
            is_cut_again=epoch.is_cut_again,
            rates=tuple(sorted({f"{float(group.get('lr') or 0):.4g}" for group in groups})),
            read_ahead=epoch.issued - epoch.delivered + len(epoch.unclaimed),
        )

    def _decide(self, reports: list[_Report]) -> None:
        """All ranks have the same reports, and so come to the same decision."""
        if self._has_divided and (damage := _damage(reports)):
            raise UserError(f"with --balance, {damage}: change that, or {BY_HAND}")
        pause = LONGEST_PAUSE / max(1e-4, *(report.step_seconds for report in reports))
        self._next_meeting += max(FIRST_MEETING, min(self._steps, int(pause)))
        if self._settled_at is None:
            self._settled_at = self._steps + max(report.read_ahead for report in reports) + 1
        if obstacle := next(filter(None, (report.obstacle for report in reports)), ""):
            self.give_up(obstacle)
        epoch, claims = self._tracker.epoch, {report.claims for report in reports}
        if not epoch or len(claims) > 1 or None in claims:  # they may not be in the same epoch
            return
        if len({report.order for report in reports}) > 1:
            self.give_up("the loaders of its ranks have different seeds, lengths or batch sizes")
        self._tracker.confirm(epoch.source)
        seconds = [report.sample_seconds for report in reports if report.sample_seconds]
        if len(seconds) == len(reports):
            self._sample_seconds = []
            if not (self._is_stated or self._is_off):
                self._shares = better_shares(self._shares, seconds, epoch.batch_size)
        if self._shares != epoch.shares:
            epoch.change(self._shares, max(report.issued for report in reports))
        self._has_divided |= bool(self._shares)
        if not self._is_off:
            self._show(epoch.batch_size, len(reports))

    def _show(self, batch_size: int, world: int) -> None:
        sizes = divide(world * batch_size, self._shares or (1,) * world)
        if self._shown and all(abs(new / old - 1) < NOTABLE for new, old in zip(sizes, self._shown, strict=True)):
            return
        self._shown = sizes
        inform_on_host(
            f"step {self._steps:,}: the ranks divide each batch of {sum(sizes)} as with --shares "
            f"{','.join(map(str, sizes))}"
        )
