"""Divides the batches while every rank can account for its passes, and weights the gradients."""

import atexit
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.optim import Optimizer

from manyhands.scripts.distribute.start.checks import parameters_of
from manyhands.scripts.distribute.steps.hooks import uncompiled
from manyhands.scripts.distribute.torch_private import BatchNorm
from manyhands.scripts.distribute.watchers.watcher import OVERRULE
from manyhands.scripts.distribute.worker import Worker
from manyhands.scripts.drop_in.balance.account import BatchAccount
from manyhands.scripts.drop_in.balance.collectives import CollectiveCall, Collectives
from manyhands.scripts.drop_in.balance.epoch import LOCK, Epoch, Shares, Sizes
from manyhands.scripts.drop_in.balance.loaders import LoaderCallbacks, LoaderPatch
from manyhands.scripts.drop_in.balance.reduction import Measured, is_summed
from manyhands.scripts.drop_in.balance.script_line import script_line
from manyhands.scripts.drop_in.balance.skips import SkipCheck
from manyhands.scripts.drop_in.balance.speeds import Measurement, ShareSearch
from manyhands.scripts.drop_in.balance.sums import stop_following
from manyhands.scripts.drop_in.balance.timing import StepClock
from manyhands.scripts.drop_in.balance.votes import Votes
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.pytorch.tensors import trainable
from manyhands.utils.terminal.notices import inform_on_host, notify_on_host

BY_HAND = "divide the batches yourself, and give the shares as weight= to manyhands.distribute or an integration"
WARM_UP, FIRST_MEETING = 2, 6
"""steps. The meetings then become rarer, down to one in `LONGEST_PAUSE` seconds"""
LONGEST_PAUSE = 30.0
STREAMING_VOTES = 16
"""steps between two votes of hosts that do not wait for each other in each step"""
LEAST_FOR_BATCH_NORM = 16
NOTABLE = 0.2
"""the change of a rank's batch that is worth another line"""
COUNTS_SAMPLES = f"--balance has given them unequal batches, on whose size their updates seem to depend: {BY_HAND}"


class _Report(NamedTuple):
    """What a rank tells the others at a meeting."""

    objection: str
    mean_seconds: float
    """of a step since the last meeting"""
    times: tuple[float, float] | None = None
    """from `StepClock.read`"""
    order: tuple[int, ...] = ()
    issued: int | None = None
    """batches of its epoch; None if the next one has begun"""
    in_loader: int = 0
    """batches that are issued, but not delivered"""
    rates: tuple[str, ...] = ()
    """of its optimizers"""
    proven_size: int = 0
    """of the smallest batch that it has trained on, if it reads ahead"""
    output_gradients: Sequence[Measured] = ()


class Balancer(LoaderCallbacks):
    """One for all DDP models of a process. ``stated``: the shares of the hosts or ranks; none to measure them.

    The ranks change their shares only at a meeting. While they have shares, any rank can call one in a step's vote.
    """

    def __init__(self, loaders: LoaderPatch, stated: Sequence[float]) -> None:
        self._loaders, world = loaders, dist.get_world_size()
        if stated and world % len(stated):
            raise UserError(f"--shares has {len(stated)} numbers for {world} ranks: give one for each host or rank")
        self._shares: Shares = tuple(share for share in stated for _ in range(world // len(stated)))
        self._is_stated = self._has_divided = self._needs_votes = bool(stated)
        self._insists = False
        """whether stated shares hold although the script breaks a rule"""
        self._is_off = self._has_batch_norm = self._has_told_limit = False
        self._objection = ""
        """that the other ranks have yet to hear"""
        self._told: set[str] = set()
        self._accumulators = WeakKeyDictionary[nn.Module, list[Any]]()
        """autograd's nodes for each model, which keep their hooks only while they live"""
        self._workers: list[Worker] = []
        self.optimizers = WeakSet[Optimizer]()
        self.clock, self._search, self._votes = StepClock(), ShareSearch(world), Votes()
        self._account = BatchAccount(loaders, self._object_to)
        self._skips = SkipCheck(self._votes, self.give_up)
        self._training_modes: list[bool] = []
        """of the models in the last step"""
        self._steps, self._next_meeting = 0, 1 if stated else FIRST_MEETING
        self._last_meeting = 0, time.monotonic()
        self._last_new_batch = 0, 0
        """the step, and the account's number"""
        self._settled_at: int | None = None
        self._shown: Sizes = ()
        loaders.callbacks, Collectives.around = self, self._around_collective
        Collectives.patch()
        atexit.register(self._at_exit)

    @property
    def is_settling(self) -> bool:
        """Whether the first measured shares have yet to reach the model. It is the same at all ranks."""
        return not (self._is_off or self._is_stated) and (self._settled_at is None or self._steps < self._settled_at)

    # ---- models

    def add_model(self, wrapper: nn.Module, worker: Worker | None) -> None:
        """``worker``: None if PyTorch trains this model without a run."""
        if dist.get_world_size() == 1:
            inform_on_host("--balance has nothing to divide, because there is only one rank")
            self._is_off, self._shares = True, ()
        elif not worker:
            self.give_up("no strategy can train its model")
        if worker:
            self._workers.append(worker)
            self._insists = self._is_stated and worker.job.skips_checks
            if self._has_divided:
                worker.guard.doubt(COUNTS_SAMPLES)
        norms = [layer for layer in wrapper.modules() if isinstance(layer, BatchNorm)]
        self._has_batch_norm |= not all(isinstance(layer, nn.SyncBatchNorm) for layer in norms)
        nodes = self._accumulators[wrapper] = [get_gradient_edge(parameter).node for parameter in trainable(wrapper)]
        for node in nodes:
            if earlier := node.metadata.get(__name__):  # the model has had another wrapper
                earlier.remove()
            node.metadata[__name__] = node.register_prehook(partial(self._weigh, worker))

    def _modes(self) -> list[bool]:
        return [wrapper.get_submodule("module").training for wrapper in self._accumulators]

    # ---- stepping aside

    def _object_to(self, reason: str) -> None:
        """Note what this rank cannot account for. It may have taken its last step, so it does not wait to say so."""
        stop_following()
        if self._is_off or self._objection or reason in self._told:
            return
        self._objection = reason
        if self._has_divided:
            self._tell(reason, keeps_shares=self._insists)

    def _tell(self, reason: str, *, keeps_shares: bool) -> None:
        if keeps_shares and reason not in self._told:
            notify_on_host(f"--shares may change the result of this script, because {reason}. To be sure, {BY_HAND}")
        elif not keeps_shares and (self._insists or not self._told):
            notify_on_host(f"--balance cannot help this script, because {reason}. It gets equal batches: {BY_HAND}")
        self._told.add(reason)

    def give_up(self, reason: str) -> None:
        """Give all later epochs equal parts. All ranks must call this."""
        if not self._is_off:
            self._tell(reason, keeps_shares=False)
        self._is_off, self._shares = True, ()
        self._skips.expect(())
        stop_following()

    def lose_run(self, reason: str) -> None:
        """Give up, because the ranks can neither meet nor check each other without a run."""
        if not self._insists:
            self.give_up(reason)

    def _at_exit(self) -> None:
        error = getattr(sys, "last_value", None)
        is_early = self._search.is_in_trial or self._settled_at is None or self._steps <= self._settled_at
        is_of_script = isinstance(error, Exception) and not isinstance(error, UserError | RunError)
        if error is None:
            self._skips.at_exit()
        elif self._has_divided and is_early and is_of_script:
            notify_on_host(
                "--balance had just changed the batch sizes. If that has filled the memory, give --shares. If the "
                f"script needs a fixed size, {BY_HAND}"
            )

    # ---- loaders

    def before_epoch(self, epoch: Epoch) -> None:
        """Divide an epoch that begins like the training. Any other waits for a meeting after its first passes."""
        has_training_modes = self._modes() == self._training_modes
        if has_training_modes:
            self._skips.before_epoch(epoch)
        if epoch.source.is_for_training:
            if has_training_modes:
                self._apply_shares(epoch, 0)
        elif self._is_stated and self._shares and any(self._modes()):  # they may limit a device's memory
            latest = self._account.epoch
            if not latest or latest.source.sampler.shuffle == epoch.source.sampler.shuffle:
                self._apply_shares(epoch, 0)
        if self._is_stated and epoch.shares:
            self._skips.note_stated_epoch(epoch)

    def _apply_shares(self, epoch: Epoch, first_batch: int) -> None:
        if not self._skips.new_sizes:
            epoch.change(self._shares, first_batch)
        elif max(1, first_batch) < epoch.full_batches:  # a script may skip a short batch, or only look at the first
            epoch.change(self._shares, max(1, first_batch))

    def before_request(self, epoch: Epoch | None) -> None:
        self._account.note_request(epoch)
        self._skips.before_request(epoch)
        if not (epoch and epoch.shares):
            return
        if epoch.is_complete:
            if self._is_stated:
                self._skips.note_stated_epoch(epoch)
        elif self._account.is_skipping(epoch) and any(batch.is_divided for batch in epoch.unclaimed()):
            self._object_to(f"its loop{epoch.line} does not train on all its batches")
            if not epoch.claimed:  # an evaluation, which no meeting will interrupt
                epoch.change((), len(epoch.issued))

    def before_delivery(self, epoch: Epoch) -> None:
        if epoch is self._account.epoch:
            self._skips.before_delivery(epoch.issued[epoch.delivered - 1])

    # ---- passes

    @uncompiled
    def before_forward(self, wrapper: nn.Module, inputs: object) -> None:
        """Call this before each forward pass with gradients."""
        self._account.before_forward(wrapper, inputs)
        self._skips.before_forward(self._account.forward.batch)

    @uncompiled
    def after_forward(self, outputs: object) -> None:
        self._account.after_forward(outputs)

    def _weigh(self, worker: Worker | None, gradients: tuple[Tensor | None]) -> tuple[Tensor] | None:
        self._account.note_gradient()
        factor = self._account.factor
        if worker and worker.node.capabilities.has_shared_weights:  # the mean of the hosts has its own factor
            factor = factor / worker.node.weighting.factor if worker.node.grid.ranks_per_worker > 1 else 1.0
        return None if factor == 1 or gradients[0] is None else (gradients[0] * factor,)

    @contextmanager
    def _around_collective(self, call: CollectiveCall) -> Iterator[None]:
        """Account for a call of the script. Keep it from hanging, and its waits from counting as work."""
        self._skips.before_collective()
        timer = self._leader.node.timer if self._leader else None
        began = timer and timer.timestamp()
        if call.is_of_batch_norm:
            with call.weighted(self._account.factor):
                yield
        else:
            if call.tensors:
                self._check_talk(call)
            yield
        if timer and began:
            self.clock.note_wait(timer, began)

    def _check_talk(self, call: CollectiveCall) -> None:
        if not self._is_off:
            self._account.note_talk(call)
        batch = self._account.forward.batch
        if self._has_divided and call.would_fail(batch.size if batch and batch.is_divided else None):
            raise UserError(
                f"with --balance, the script's {call.name}{script_line()} gets tensors of different sizes: {BY_HAND}"
            )

    # ---- steps

    @property
    def _leader(self) -> Worker | None:
        """The run whose steps count: the first that has taken any."""
        running = [worker for worker in self._workers if worker.is_running]
        return next((worker for worker in running if worker.node.done), running[0] if running else None)

    def after_backward(self, worker: Worker) -> None:
        """Call this at all ranks after each backward pass outside of ``no_sync``."""
        node, batch = worker.node, self._account.batch
        if batch and batch.is_full:  # streaming SGD, auto and the status line need the share of this host
            host_size = sum(batch.sizes[rank] for rank in node.grid.row)
            node.weighting.factor = node.grid.workers * host_size / sum(batch.sizes)
        if self._is_off or worker is not self._leader:
            return
        self._steps, self._training_modes = self._steps + 1, self._modes()
        has_shares = batch is not None and batch.sizes == batch.epoch.full_sizes(self._shares)
        self.clock.end_step(worker, self._workers, counts=has_shares and self._steps > WARM_UP)
        if batch and has_shares and (batch.is_divided or self._settled_at):
            self._show(batch.sizes)
        if self._account.new_batches > self._last_new_batch[1]:
            self._last_new_batch = self._steps, self._account.new_batches
        self._vote(worker)

    def _vote(self, leader: Worker) -> None:
        """Read the last step's votes, meet if they or the schedule call for it, and vote again."""
        node = leader.node
        self._votes.connect()
        is_vote = self._steps % (STREAMING_VOTES if node.capabilities.has_shared_weights else 1) == 0
        votes = self._votes.collect() if is_vote else []
        is_consistent = len({checksum for _, checksum in votes}) <= 1
        if self._steps == self._next_meeting or not is_consistent or any(calls for calls, _ in votes):
            self._meet(leader, is_consistent=is_consistent)
        if is_vote and self._needs_votes and not self._is_off:
            self._votes.cast([self._calls_meeting(), self._account.take_checksum()])
        node.timer.lap("waiting", "for all")

    def _calls_meeting(self) -> bool:
        epoch = self._account.epoch
        lacks_shares = epoch and epoch.shares != self._shares and len(epoch.issued) < epoch.full_batches
        return bool(self._objection or lacks_shares)

    def _show(self, sizes: Sizes) -> None:
        if self._shown and all(abs(new / old - 1) < NOTABLE for new, old in zip(sizes, self._shown, strict=True)):
            return
        self._shown, shares = sizes, ",".join(map(str, sizes))
        inform_on_host(f"step {self._steps:,}: the ranks divide each batch of {sum(sizes)} as with --shares {shares}")

    # ---- meetings

    def _meet(self, leader: Worker, *, is_consistent: bool) -> None:
        """All ranks have the same reports, and so come to the same decision."""
        leader.node.timer.catch_up()
        had_shares = bool(self._shares)  # their batches may still be on the way
        with LOCK:
            told = leader.job.gather("the balancing of its batches", tuple(self._report()), may_take_long=True)
            reports = [_Report(*report) for report in told]
            if self._settled_at is None:
                self._settled_at = self._steps + max(report.in_loader for report in reports) + 1
            issued = [report.issued for report in reports if report.issued is not None]
            epoch, are_in_same_epoch = self._account.epoch, len(issued) == len(reports)
            self._heed(reports, is_consistent=is_consistent, can_change=are_in_same_epoch)
            if epoch and are_in_same_epoch:
                epoch.source.is_for_training = True
                self._choose_shares(epoch, reports)
                if self._shares != epoch.shares:
                    self._apply_shares(epoch, max(issued))
        self._needs_votes = had_shares or bool(self._shares)
        pause = min(self._steps, int(LONGEST_PAUSE / max(1e-4, *(report.mean_seconds for report in reports))))
        self._next_meeting = self._steps + (FIRST_MEETING if self._search.is_in_trial else max(FIRST_MEETING, pause))

    def _report(self) -> _Report:
        (steps, began), epoch = self._last_meeting, self._account.epoch
        self._last_meeting = self._steps, time.monotonic()
        mean_seconds = (time.monotonic() - began) / (self._steps - steps)
        if not epoch:
            return _Report(self._loaders.why_none, mean_seconds)
        if self._steps - self._last_new_batch[0] >= FIRST_MEETING:
            self._object_to(f"it trains on batches that it has kept, and not on new ones from its loader{epoch.line}")
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        if any(map(self._has_unweighted_parameters, self.optimizers)):
            self._object_to(f"its loop{epoch.line} also trains parameters outside of DDP")
        return _Report(
            objection=self._objection,
            mean_seconds=mean_seconds,
            times=self.clock.read(),
            order=epoch.order,
            issued=None if epoch.has_successor else len(epoch.issued),
            in_loader=len(epoch.issued) - epoch.delivered,
            rates=tuple(sorted({f"{float(group.get('lr') or 0):.4g}" for group in groups})),
            proven_size=min(self._account.trained_sizes) if self._account.reads_ahead else 0,
            output_gradients=self._account.output_gradients.read(),
        )

    def _has_unweighted_parameters(self, optimizer: Optimizer) -> bool:
        wrapped = {parameter for wrapper in self._accumulators for parameter in wrapper.parameters()}
        trained = {parameter for parameter in parameters_of(optimizer) if parameter.requires_grad}
        return bool(trained & wrapped and trained - wrapped)

    def _heed(self, reports: list[_Report], *, is_consistent: bool, can_change: bool) -> None:
        """Warn, give up or stop, if any rank has an objection or the ranks differ."""
        objection = next((report.objection for report in reports if report.objection), "")
        if not all(report.order for report in reports):
            if self._steps >= FIRST_MEETING:  # the first steps may be a warm-up
                self.give_up(objection)
            return
        if len({report.rates for report in reports}) > 1:
            objection = "its ranks have different learning rates"
        elif not objection and is_summed([report.output_gradients for report in reports]):
            objection = "its loss grows with the size of the batch, like a sum and unlike a mean"
            if not self._workers[0].job.skips_checks:  # equal batches could not take back the wrong steps
                option = "--shares" if self._is_stated else "--balance"
                raise UserError(f"{option} would change the result, because {objection}: make it a mean. {OVERRULE}")
        if can_change and len({report.order for report in reports}) > 1:
            self.give_up("the loaders of its ranks have different seeds, lengths or batch sizes")
        elif not is_consistent:
            line = self._account.epoch.line if self._account.epoch else ""
            objection = objection or f"the passes of its ranks do not match the same batches of its loop{line}"
            if self._is_stated:
                raise UserError(f"--shares cannot weight the batches of this script, because {objection}: {BY_HAND}")
            self._account.allows_repeats = False
        if objection and self._insists:
            self._objection = ""
            self._tell(objection, keeps_shares=True)
        elif objection and (can_change or not self._has_divided):
            self.give_up(objection)
        else:
            self._objection = objection  # for the next meeting

    def _choose_shares(self, epoch: Epoch, reports: list[_Report]) -> None:
        sizes, times = epoch.full_sizes(self._shares), [report.times for report in reports if report.times]
        least = 2 if epoch.batch_size > 2 else 1
        if self._has_batch_norm:
            least = min(LEAST_FOR_BATCH_NORM, epoch.batch_size)
        if self._is_stated and self._has_batch_norm and min(sizes) < least:
            self._object_to(f"its batch norm gets only {min(sizes)} samples at one rank")
        elif not self._is_stated and least == epoch.batch_size:
            needer = "its batch norm" if self._has_batch_norm else "a pass"
            self.give_up(f"{needer} needs each rank's whole batch of {least}")
        elif not self._is_stated and epoch.full_batches < 2:
            self.give_up(f"its loader{epoch.line} has fewer than two full batches")
        if not (self._is_off or self._is_stated) and len(times) == len(reports):
            self.clock.restart()
            busy_seconds, step_seconds = zip(*times, strict=True)
            proven_size = min(epoch.batch_size, max(report.proven_size for report in reports))
            self._try_shares(Measurement(sizes, busy_seconds, max(step_seconds)), least, proven_size, epoch.line)

    def _try_shares(self, now: Measurement, least: int, proven_size: int, line: str) -> None:
        """A script that reads ahead would skip a batch too late to mend that, so it gets no less than it has taken."""
        sizes = self._search.next_sizes(now, max(least, proven_size))
        if self._search.has_undone:
            inform_on_host(f"step {self._steps:,}: --balance undoes its last change, which has saved no time")
        if sizes != now.sizes:
            self._shares, self._has_divided = sizes if min(sizes) < max(sizes) else (), True
            self._skips.expect(() if proven_size else sizes)
            for worker in self._workers:
                worker.guard.doubt(COUNTS_SAMPLES)
        elif proven_size and not self._has_told_limit and (best := self._search.better_sizes(now, least)) != sizes:
            self._has_told_limit = True
            inform_on_host(
                f"--balance gives no rank fewer than {proven_size} samples until the script has trained on a shorter "
                f"batch, because its loop{line} reads ahead or skips batches. If it takes any size, give --shares: "
                f"{','.join(map(str, best))} would suit"
            )
