"""One rank's part in the training of one model: its start, the workers' mean, and its end."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from math import fsum, isfinite, sqrt
from pathlib import Path
from statistics import fmean

from torch import Tensor, nn

from manyhands.clusters.processes.connections import Connections
from manyhands.clusters.processes.notices import inform
from manyhands.clusters.processes.peers import Ending
from manyhands.clusters.processes.wire import expecting
from manyhands.nodes.ledger import NodeAccount
from manyhands.nodes.trace import NodeTrace
from manyhands.own_loop.accounts import by_worker
from manyhands.own_loop.checks import ENDLESS
from manyhands.own_loop.choosing import StrategyChooser
from manyhands.own_loop.clock import RunClock
from manyhands.own_loop.job import ScriptJob
from manyhands.own_loop.loading import notice_loading, spread_loaded
from manyhands.own_loop.mean import WorkersMean
from manyhands.own_loop.overheads import Overheads, Purpose
from manyhands.own_loop.probes import watching_loads
from manyhands.own_loop.run_logger import RunLogger
from manyhands.own_loop.second_copies import SecondCopies, swaps_weights
from manyhands.own_loop.steps import ScriptSteps
from manyhands.own_loop.surroundings import Surroundings
from manyhands.trainer.callback import Row
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError


class Worker:
    """``settings``: what all ranks agree on. ``out``: the run folder, if any. ``logger``: writes it, at rank 0.

    ``batch_sizes``: of each rank; 0 where the script has not said it. ``intervals``: see `WorkersMean`.
    """

    def __init__(
        self,
        steps: ScriptSteps,
        settings: Json,
        out: Path | None,
        logger: RunLogger | None,
        batch_sizes: Sequence[int],
        intervals: Sequence[int],
    ) -> None:
        self.steps, self.job, self.node, self.weights = steps, steps.job, steps.node, steps.weights
        self.settings, self.out, self._logger = settings, out, logger
        self._all_samples_per_own = sum(batch_sizes) / max(1, batch_sizes[self.node.rank])
        self.has_started = self._traced = False
        self._ending: Ending | None = None
        self._own: list[Tensor] | None = None
        """this worker's weights, while the model has the mean"""
        self._scores: dict[str, float] = {}
        """what the script has logged meanwhile"""
        self._keeps_changes = False
        """whether what the script does to the parameters meanwhile lasts"""
        self.check_start: Callable[[bool], None] = lambda in_time: None
        """called before the first pass"""
        self.checkpoint_folders: set[Path] = set()
        self.may_end_early = False
        """whether fewer steps than planned are no sign of a mistake"""
        self.hooks = ExitStack()
        """on the script's objects, until the run finishes"""
        self._loaded_at: int | None = None
        """the step after which the script has last called ``load_state_dict``"""
        self.has_saved_in_grace = False
        self.hooks.enter_context(watching_loads(self.weights, self._before_loading))
        self._surroundings = Surroundings(steps, self.hooks)
        self.second_copies = SecondCopies(steps)
        self._mean, self.overheads = WorkersMean(steps, intervals), Overheads(self.job, self.node)
        self.chooser: StrategyChooser | None = None
        """if the strategy is ``auto``"""
        self.clock = RunClock(self.node)
        self.job.parts.append(self)

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Around all that may communicate. Raises RunError if the run has failed."""
        if self._ending:
            raise RunError(self._ending.text)
        with self.job.explaining():
            yield

    @property
    def is_running(self) -> bool:
        """Whether the run has neither finished nor failed."""
        return self in self.job.parts

    def give_way(self) -> None:
        """End the job, because the script begins a new run in the place of this one."""
        self.steps.warn.for_all(f"a new run ends the last one, which had not finished after {self.steps.done:,} steps")
        self.job.leave(None)

    def abandon(self, ending: Ending) -> None:
        self._ending = ending
        if self._logger:
            self._logger.close("stopped" if ending.interrupted else "failed", ending.text, self.steps.warn.shown)

    def release(self) -> Connections:
        self.hooks.close()
        self.steps.close()
        self._mean.forget()
        self.weights.release()
        return self.node.links

    # ---- steps

    @property
    def is_averaged(self) -> bool:
        """Whether the script is in `averaged`."""
        return self._own is not None

    @property
    def may_differ(self) -> bool:
        """Whether the workers may have different parameters by now."""
        return len(self.node.workers) > 1 and self.steps.done > 0 and not self.node.capabilities.keeps_replicas_equal

    def prepare_pass(self, *, in_time: bool) -> None:
        """Before a pass of the training. ``in_time``: before a forward pass."""
        if not self.is_averaged:
            self.end_if_saved()
        if self.steps.overflows.are_local and not self.is_averaged:
            with self.stepping():
                self.steps.settle_unstepped()
        has_loaded = bool(self.steps.probes and self.steps.probes.has_loaded)
        self._prepare(in_time=in_time, looks=has_loaded or not self.steps.may_notice_loading_late)

    def prepare_step(self) -> None:
        """Before the optimizer."""
        self._prepare(in_time=False, looks=True)

    def _prepare(self, *, in_time: bool, looks: bool) -> None:
        """``looks``: whether to see if the script has loaded weights."""
        if self.is_averaged:
            raise UserError("a step in `with run.averaged():` would be lost at its end: train after this block")
        self._mean.forget()
        with self.calling():
            if not self.has_started:
                self._start(in_time)
            if looks:
                notice_loading(self.steps)
            self.steps.start(in_time=in_time)

    @contextmanager
    def stepping(self) -> Iterator[None]:
        """Around each call of `steps` that may end a step."""
        before = self.steps.done
        with self.calling():
            yield
        if before < self.steps.done:
            if self.job.grace:
                self.job.grace.after_step()
            self._surroundings.after_step()
            if self.chooser:
                with self.calling():
                    self.chooser.after_step()
            if self.may_differ:
                self.second_copies.after_step()
            if self.steps.done == self.node.plan.steps:
                self.clock.stop()

    def _start(self, in_time: bool) -> None:
        self.check_start(in_time)
        if not self.steps.done:  # the script may have loaded weights in the meantime
            self.steps.rebase(self.weights.places())
            self.steps.accept_weights()
        if self._logger:
            self._logger.begin()
        self.overheads.book()
        self.has_started = True
        if self.steps.done < self.node.plan.steps:
            self.clock.start()

    # ---- the workers' mean, and rows of the history

    @contextmanager
    def together(self, call: str) -> Iterator[None]:
        """Wait for the other ranks, and then stop the clock."""
        self.settle()
        self.node.read_losses()
        timer, runs = self.node.timer, self.clock.is_running
        if runs:
            timer.lap("compute", "between steps")
        with self.calling():
            self.job.gather(call)
            if runs:
                timer.lap("waiting", "for all")
            with self.job.off_the_clock():
                with expecting():
                    timer.settle(self.node.links.groups[self.node.workers], len(self.node.workers))
                yield

    @contextmanager
    def averaged(self, *, is_hidden: bool = False) -> Iterator[None]:
        """``is_hidden``: whether a library has opened the block, so that the user's callbacks do not know of it."""
        if self._own is not None:
            yield
            return
        with self.together("run.averaged()"):
            self.steps.warn_if_bypassed()
            self._own, at_end = self.weights.copy(), None
            self._keeps_changes = not self.may_differ and (is_hidden or swaps_weights(self.steps.optimizer))
            try:
                distance, (mean, _) = self._average("means"), self.weights.checksums()
                yield
                at_end, _ = self.weights.checksums()
                if at_end != mean and not self._keeps_changes:
                    block = "an evaluation or a save" if is_hidden else "`with run.averaged():`"
                    self.steps.warn(
                        f"the script has changed weights in {block}, whose end undoes that: to train on with other "
                        f"weights, {self.node.entrance.keep_changed_weights}"
                    )
            finally:
                self._mean.take_from_model(self.own_weights(), at_end)
                self._own = None
            self._record(distance, traced=self.steps.done > 0 and not self._traced)
            if not (self.chooser and self.chooser.has_counted_means):
                self._mean.warn_if_expensive()

    def _average(self, purpose: Purpose) -> float:
        """Give the model the workers' mean; returns its squared distance from this rank's part of the weights."""
        with self.overheads.counting(purpose):
            if self.node.grid.world > 1:
                spread_loaded(self.steps, self.job.gather("run.averaged()", self._has_loaded()))
            return self._mean.put_into_model()

    def _before_loading(self) -> None:
        self._loaded_at = self.steps.done
        if self.steps.probes:
            self.steps.probes.before_loading()

    def _has_loaded(self) -> bool:
        """Whether the script has loaded weights since the last step."""
        return self.steps.probes.seem_replaced() if self.steps.probes else self._loaded_at == self.steps.done

    def log(self, scores: Mapping[str, float], others: Mapping[str, float]) -> None:
        """``scores``: columns of the history."""
        account = self.node.account
        self.node.log(**others)
        if self._own is not None:
            self._scores |= scores
        elif scores and self._logger and not self._ending:
            # Other ranks may not be here. If all do the same, they have sent as much as this one.
            self.node.read_losses()
            estimates = {"samples": round(account.samples * self._all_samples_per_own)}
            if self.node.strategy.symmetric or len(self.node.workers) == 1:
                estimates["bytes"] = self._estimate_bytes()
            self._logger.record(
                self.steps.done, self.clock.seconds, [account], finite_only(scores), estimates=estimates
            )
            account.begin_row()

    def _estimate_bytes(self) -> int:
        """What all ranks have sent. At the start, only the first worker has."""
        ledger, grid = self.node.account.ledger, self.node.grid
        at_start, _ = ledger.overheads.get("start", (0, 0.0))
        return at_start + (ledger.bytes_sent - at_start) * grid.world

    def _record(self, distance: float, *, traced: bool) -> None:
        """Write a row with the accounts and the scores of all ranks."""
        account = self.node.account
        self.overheads.book()
        self.node.timer.lap("evaluation")
        self.node.timer.catch_up()
        own = account.state(), account.trace.state() if traced else None, distance, self._scores
        self._scores, self._traced = {}, self._traced or traced
        account.begin_row()
        self.job.gather("the end of run.averaged()", may_take_long=True)
        states, traces, distances, scores = zip(own, *self.job.collect(own, is_counted=False), strict=True)
        if not self._logger:
            return
        accounts = list(map(NodeAccount.from_state, states))
        for one, trace in zip(accounts, traces, strict=True):
            one.trace = NodeTrace.from_state(trace) if trace else NodeTrace()
        names = dict.fromkeys(name for one in scores for name in one)
        row = {name: fmean(one[name] for one in scores if name in one) for name in names}
        accounts = by_worker(accounts, self.node.grid)
        row |= {
            "samples": sum(one.samples for one in accounts),
            "consensus": sqrt(fsum(distances) / len(accounts)),
            "bytes": sum(one.ledger.bytes_sent for one in accounts),
            "overhead_bytes": sum(one.ledger.overhead_bytes for one in accounts),
        }
        self._logger.record(self.steps.done, self.clock.seconds, accounts, finite_only(row))
        self._logger.record_accounts(self.clock.seconds, accounts, traced=traced)

    def finish(self) -> None:
        if self._own is not None:
            raise UserError("call run.finish() after `with run.averaged():`, not in it")
        self.end_if_saved()
        with self.together("run.finish()"):
            self.steps.warn_if_bypassed()
            self._record(self._average("end"), traced=True)
            if self.node.rank == 0 and not self.may_end_early and 0 < self.steps.done < self.node.plan.steps < ENDLESS:
                self.steps.warn(
                    f"the run has finished after {self.steps.done:,} of its {self.node.plan.steps:,} steps: unless you "
                    f"have stopped it early or skipped steps, correct {self.steps.length_options}"
                )
            if self._logger:
                self._logger.close("finished", None, self.steps.warn.shown)
            self.release().close()
        self.clock.close()
        self.job.parts.remove(self)
        self.job.close_if_idle()

    # ---- after SIGTERM

    @property
    def should_save(self) -> bool:
        return bool(self.job.grace and self.job.grace.is_due)

    def note_save(self) -> None:
        self.has_saved_in_grace = self.should_save

    def end_if_saved(self) -> None:
        """End the process if all runs with ``grace`` have saved. After its last step, a script may export its model."""
        if not self.has_saved_in_grace or self.steps.done >= self.node.plan.steps:
            return
        if all(worker.has_saved_in_grace for worker in workers_of(self.job) if worker.settings["grace"]):
            if self.job.place.local_rank == 0:
                inform(f"step {self.steps.done:,} is saved, so the script ends: start it again to continue")
            with self.calling():
                self.job.terminate()

    # ---- for checkpoints

    def own_weights(self) -> list[Tensor]:
        """The weights with which this worker trains on, as in `SharedWeights.saved`. Nothing is copied."""
        if self._own is None:
            return self.weights.saved()
        if not self._keeps_changes:
            return self._own
        count = len(self.weights.parameters)
        return self.weights.saved()[:count] + self._own[count:]

    def settle(self) -> None:
        """Before the ranks meet: take note of a step that the script has skipped."""
        if self.is_averaged:
            return
        with self.stepping():
            self.steps.settle_unstepped(will_meet=True)

    def notice_loading(self) -> None:
        if self.has_started and not self.is_averaged:
            with self.calling():
                notice_loading(self.steps)

    @contextmanager
    def restarting(self) -> Iterator[None]:
        """The block replaces the node's state and account. The next pass counts as the first again."""
        self.steps.take_back_start()
        self.node.timer.catch_up()
        self.node.timer.settle(None, 1)
        if not self.has_started or self.steps.done >= self.node.plan.steps:
            self.clock.start()
        self.has_started = False
        yield
        self.clock.set()

    @property
    def trained_models(self) -> list[nn.Module]:
        """Those of all runs in this process."""
        return [worker.weights.model for worker in workers_of(self.job)]


def workers_of(job: ScriptJob) -> list[Worker]:
    """One for each model that this process trains."""
    return [part for part in job.parts if isinstance(part, Worker)]


def finite_only(values: Mapping[str, float]) -> Row:
    """For JSON, which has no other numbers."""
    return {name: value if isfinite(value) else None for name, value in values.items()}
