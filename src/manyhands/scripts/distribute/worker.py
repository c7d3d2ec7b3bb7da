"""One rank's part in the training of one model: all that happens between its steps, from the start to the end."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from math import fsum, isfinite, sqrt
from pathlib import Path
from statistics import fmean
from typing import Any

from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from manyhands.clusters.processes.connections import Connections
from manyhands.clusters.processes.exchanges import expecting
from manyhands.clusters.processes.peers import Ending
from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.nodes.accounts.trace import NodeTrace
from manyhands.scripts.distribute.accounts import Overheads, Purpose, by_worker
from manyhands.scripts.distribute.auto.choosing import StrategyChooser
from manyhands.scripts.distribute.clock import RunClock
from manyhands.scripts.distribute.equal_weights import ReplicaGuard
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.mean import WorkersMean
from manyhands.scripts.distribute.run_logger import RunLogger
from manyhands.scripts.distribute.safety import is_coded
from manyhands.scripts.distribute.start.checks import ENDLESS, not_optimized
from manyhands.scripts.distribute.steps import rewind
from manyhands.scripts.distribute.steps.ddp import GradientMean
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.overflows import Overflows
from manyhands.scripts.distribute.steps.states import StepEvent
from manyhands.scripts.distribute.steps.step import LoopStep
from manyhands.scripts.distribute.watchers.coded_gradients import EdenWatcher
from manyhands.scripts.distribute.watchers.mean_advice import MeanAdvice
from manyhands.scripts.distribute.watchers.mistakes import CollectivesWatcher, DdpWatcher, ReplicaWatcher
from manyhands.scripts.distribute.watchers.optimizer_kind import OptimizerKind
from manyhands.scripts.distribute.watchers.own_weights import OwnWeightsWatcher
from manyhands.scripts.distribute.watchers.probes import LoadWatcher
from manyhands.scripts.distribute.watchers.second_copies import (
    OptimizerCopyWatcher,
    swaps_weights,
    warn_of_model_copies,
)
from manyhands.scripts.distribute.watchers.step_times import StepTimer
from manyhands.scripts.distribute.watchers.watcher import RunWarnings, StepWatcher
from manyhands.strategies.helpers.subclasses import is_symmetric
from manyhands.trainer.callback import Row
from manyhands.updates.compression import Uncompressed
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.terminal.notices import inform


class Worker:
    """Owns the `step`, and pauses it for the workers' mean and for checkpoints.

    ``settings``: what all ranks agree on. ``out``: the run folder, if any. ``logger``: writes it, at rank 0.
    ``batch_sizes``: of each rank; 0 where the script has not said it. ``intervals``: see `WorkersMean`.
    """

    chooser_class = StrategyChooser
    load_watcher_class = LoadWatcher

    def __init__(
        self,
        job: ScriptJob,
        node: ScriptNode,
        optimizer: Optimizer,
        *,
        scaler: GradScaler | None,
        settings: Json,
        out: Path | None,
        logger: RunLogger | None,
        timer: StepTimer | None,
        batch_sizes: Sequence[int],
        intervals: tuple[int, ...],
    ) -> None:
        self.job, self.node, self.weights, self.optimizer = job, node, node.shared, optimizer
        self.settings, self.out, self._logger = settings, out, logger
        self._all_samples_per_own = sum(batch_sizes) / max(1, batch_sizes[node.rank])
        self.is_paused = True
        """whether `unpause` must come before the next pass or step"""
        self.is_averaged = False
        """whether the script is in `averaged`"""
        self.has_started = self.has_saved_in_grace = self._has_traced = self._has_sought_copies = False
        self._ending: Ending | None = None
        self._own: list[Tensor] = []
        """this worker's weights, while the model has the mean"""
        self._scores: dict[str, float] = {}
        """what the script has logged meanwhile"""
        self._keeps_changes = False
        """whether what the script does to the parameters meanwhile lasts"""
        self.check_start: Callable[[bool], None] = lambda is_forward: None
        """called before the first pass"""
        self.give_way: Callable[[], None] | None = None
        """ends a run that the script has not asked for, if a new one needs its parameters or its folder"""
        self.checkpoint_folders: set[Path] = set()
        self.may_end_early = False
        """whether fewer steps than planned are no sign of a mistake"""
        self.chooser: StrategyChooser | None = None
        """if the strategy is ``auto``"""
        self.hooks = ExitStack()
        """on the script's objects, until the run finishes"""

        self.warn = warn = RunWarnings(node.rank, skips_checks=job.skips_checks)
        overflows = Overflows(node, optimizer, scaler, warn)
        self.scaler = overflows.scaler
        self._loads = self.load_watcher_class(node, optimizer, job.gather_if_all_come, warn, self.hooks)
        self.own_weights_watcher = OwnWeightsWatcher(node, self._loads.seems_loaded, warn, self.hooks)
        self.replica_watcher = ReplicaWatcher(job, node, optimizer, warn, self.hooks, may_skip=bool(self.scaler))
        watchers: list[StepWatcher] = [
            self.own_weights_watcher,
            self.replica_watcher,
            *self._watchers_of_wrappers(),
            EdenWatcher(job, node, warn),
            CollectivesWatcher(node, warn),
            OptimizerCopyWatcher(node, optimizer, warn),
        ]
        self._step_timer = timer
        if timer:
            watchers.insert(0, timer)
            self.hooks.callback(timer.close)
        self.step = self._step_class(
            node,
            job,
            optimizer,
            mean=GradientMean(node),
            overflows=overflows,
            loads=self._loads,
            watchers=watchers,
            on_end=self._after_step,
        )
        self.step.rebase([slice(0, len(node.part))])
        self._mean, self.overheads = WorkersMean(job, node, warn, intervals), Overheads(job, node)
        self.guard = ReplicaGuard(job, node, warn)
        self.guard.optimizers_at_start = [optimizer]
        self._stays_exact = False
        """whether the run has given up eden for good"""
        self._mean_advice, self._planned_steps = MeanAdvice(node, warn, intervals), node.plan.steps
        self.clock = RunClock(node)
        node.on_extension = self._restart_clock
        job.trainings.append(self)

    @property
    def _step_class(self) -> type[LoopStep]:
        return LoopStep

    def _watchers_of_wrappers(self) -> list[StepWatcher]:
        return [DdpWatcher(self.job, self.node, self.hooks)] if len(self.node.workers) > 1 else []

    def doubts_about_optimizer(self) -> Iterator[str]:
        if lacking := not_optimized(self.weights.model, self.optimizer):
            yield f"the optimizer lacks the trainable parameter '{lacking[0]}': {self.node.hints.train_all_parameters}"

    def add_chooser(self, shares: Sequence[float]) -> None:
        """Let the first steps choose the strategy. See `StrategyChooser`."""
        self.replica_watcher.compares_weights = True  # it may choose one under which the guard does not look
        with self.calling(), self.job.off_the_clock():
            self.chooser = self.chooser_class(
                self.job,
                self.step,
                self._mean,
                self.overheads,
                self._logger,
                shares,
                OptimizerKind(self.optimizer, self.hooks),
            )

    def stay_exact(self, reason: str) -> None:
        """Give up eden and the choices of ``auto``. All ranks must call this together."""
        self._stays_exact = True
        if self.chooser:
            self.chooser.stay_exact(reason)
        else:
            self.node.compressor.compression = Uncompressed()

    @property
    def done(self) -> int:
        """The steps so far, also those that a scaler has skipped."""
        return self.node.done

    @property
    def is_running(self) -> bool:
        """Whether the run has neither finished nor failed."""
        return self in self.job.trainings

    @property
    def may_differ(self) -> bool:
        """Whether the workers may have different parameters by now."""
        return len(self.node.workers) > 1 and self.done > 0 and not self.node.capabilities.keeps_replicas_equal

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Raise RunError if the run has failed, or if the block loses a connection. Use it for all communication."""
        if self._ending:
            raise RunError(self._ending.text)
        with self.job.explaining():
            yield

    def supersede(self) -> None:
        """End the job, because the script begins a new run in the place of this one."""
        self.warn.for_all(f"a new run ends the last one, which had not finished after {self.done:,} steps")
        self.job.leave(None)

    def abandon(self, ending: Ending) -> None:
        self._ending, self.is_paused = ending, True
        if self._logger:
            self._logger.close("stopped" if ending.interrupted else "failed", ending.text, self.warn.shown)

    def release(self) -> Connections:
        self.hooks.close()
        self.step.close()
        self._mean.forget()
        self.weights.release()
        return self.node.links

    # ---- before and after steps

    def unpause_before_pass(self, *, is_forward: bool) -> None:
        """Like `unpause`, but end the process instead if it has saved after SIGTERM."""
        if not self.is_averaged:
            self.end_if_saved()
        self.unpause(is_forward=is_forward)

    def unpause(self, *, is_forward: bool) -> None:
        """Go on training after the start, a mean or a checkpoint. ``is_forward``: whether a forward pass follows."""
        if self.is_averaged:
            raise UserError("a step in `with run.averaged():` would be lost at its end: train after this block")
        self._mean.forget()
        with self.calling():
            if not self.has_started:
                self._start(is_forward)
        self.is_paused = self.has_saved_in_grace

    def _start(self, is_forward: bool) -> None:
        self.check_start(is_forward)
        if not self.done:  # the script may have loaded weights in the meantime
            self.step.rebase(self.weights.places())
        if self._logger:
            self._logger.begin()
        self.overheads.book()
        self.has_started = True
        if self.done < self.node.last_step:
            self.clock.start()

    def _restart_clock(self) -> None:
        if self.has_started:  # otherwise `_start` will do it
            self.clock.start()

    def _after_step(self) -> None:
        if self.job.grace:
            self.job.grace.after_step()
        if self.done == 1:
            with self.job.off_the_clock():
                self.step.overflows.warn_of_untold_scaler()
        if is_coded(self.node) and self.node.compressor.is_exact and not self._stays_exact:
            self.warn.shown.append(f"a coded mean was wrong, so the means are exact from step {self.done:,} on")
            self.stay_exact("a coded mean was wrong")
        self.guard.after_step()
        if self.chooser:
            if self._step_timer and self.chooser.is_in_trial:
                self._step_timer.restart_pace()
            self.chooser.after_step()
        if self.node.done == self.node.last_step:
            self.clock.stop()
        elif self.node.done == self._planned_steps + 1:
            remedy = self.node.hints.correct_length.format(self.node.length_options)
            self.warn.for_all(f"the training goes on beyond its {self._planned_steps:,} planned steps: {remedy}")

    # ---- meetings of all ranks

    def _settle_step(self) -> None:
        """Let the step take note of a meeting, before which the script may have skipped it."""
        self.is_paused = True
        if not self.is_averaged:
            with self.calling():
                self.step.handle(StepEvent.MEETING)

    def _meet(self, call: str, value: Any) -> list[Any]:
        """Wait for the other ranks, and return the ``value`` of each. The wait counts as training time."""
        self.node.meter.read_losses()
        with self.node.waiting_for_all() if self.clock.is_running else nullcontext():
            return self.job.gather(call, value)

    @contextmanager
    def _off_the_clock(self) -> Iterator[None]:
        """Stop the clock after a meeting, and book the collective operations up to it."""
        with self.job.off_the_clock():
            with expecting():
                self.node.timer.settle(self.node.links.groups[self.node.workers], len(self.node.workers))
            yield

    # ---- the workers' mean, and rows of the history

    @contextmanager
    def _meeting_for_mean(self, call: str) -> Iterator[list[bool]]:
        """Meet the other ranks, and stop the clock. Yields for each rank whether it has just loaded weights."""
        self._settle_step()
        with self.calling():
            has_loaded = self._meet(call, self.node.grid.world > 1 and self._loads.seems_loaded())
            with self._off_the_clock():
                if not self.done and self.step.has_gradient:
                    self.warn.for_all(
                        "the model has had gradients, but the optimizer has taken no step, so workers have not "
                        "exchanged weights: give distribute the optimizer whose step() changes them"
                    )
                yield has_loaded

    @contextmanager
    def averaged(self, *, is_hidden: bool = False) -> Iterator[None]:
        """Give the model the workers' mean in this block.

        ``is_hidden``: whether a library has opened the block, so that the user's callbacks do not know of it.
        """
        if self.is_averaged:
            yield
            return
        if not is_hidden:
            self.own_weights_watcher.note_averaging()
        with self._meeting_for_mean("run.averaged()") as has_loaded, self.own_weights_watcher.ignoring():
            self._own, self.is_averaged, at_end = self.weights.copy(), True, None
            self._keeps_changes = not self.may_differ and (is_hidden or swaps_weights(self.optimizer))
            try:
                distance, (mean, _) = self._average("means", has_loaded), self.weights.checksums()
                yield
                at_end, _ = self.weights.checksums()
                if at_end != mean and not self._keeps_changes:
                    block = "an evaluation or a save" if is_hidden else "`with run.averaged():`"
                    self.warn(
                        f"the script has changed weights in {block}, whose end undoes that: to train on with other "
                        f"weights, {self.node.hints.keep_changed_weights}"
                    )
            finally:
                self._mean.take_from_model(self.own_weights(), at_end)
                self._own, self.is_averaged = [], False
            self._record(distance, traced=self.done > 0 and not self._has_traced)
            if not (self.chooser and self.chooser.has_counted_means):
                self._mean_advice.after_mean(is_auto=bool(self.chooser))

    def _average(self, purpose: Purpose, has_loaded: Sequence[bool]) -> float:
        """Give the model the workers' mean; returns its squared distance from this rank's part of the weights."""
        with self.overheads.counting(purpose):
            self._mean.spread_loaded(has_loaded)
            if any(has_loaded) or not self.done:  # shared weights would be from before the loading
                return self._mean.put_into_model()
            return self._mean.put_into_model("update" if purpose == "end" else "use")

    def log(self, scores: Mapping[str, float], others: Mapping[str, float]) -> None:
        """Record the script's numbers. The ``scores`` become columns of the history; the ``others`` are averaged."""
        account = self.node.account
        self.node.log(**others)
        if self.is_averaged:
            self._scores |= scores
        elif scores and self._logger and not self._ending:
            # Other ranks may not be here. If all do the same, they have sent as much as this one.
            self.node.meter.read_losses()
            estimates = {"samples": round(account.samples * self._all_samples_per_own)}
            if is_symmetric(self.node.strategy) or len(self.node.workers) == 1:
                estimates["bytes"] = self.estimate_bytes()
            self._logger.record(self.done, self._seconds, [account], finite_only(scores), estimates=estimates)
            account.begin_row()

    @property
    def _seconds(self) -> float:
        """The training time so far."""
        return self.node.watch.now() / 1e9 if self.done else 0.0

    def estimate_bytes(self) -> int:
        """Estimate what all ranks have sent. At the start, only the first worker has."""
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
        self._scores, self._has_traced = {}, self._has_traced or traced
        account.begin_row()
        self.job.gather(f"the end of {self.node.hints.call('run.averaged()')}", may_take_long=True)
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
        self._logger.record(self.done, self._seconds, accounts, finite_only(row))
        self._logger.record_accounts(self._seconds, accounts, traced=traced)

    def finish(self) -> None:
        """Give the model the workers' mean for good, complete the folder, and release the script's objects."""
        if self.is_averaged:
            raise UserError("call run.finish() after `with run.averaged():`, not in it")
        self.end_if_saved()
        self.own_weights_watcher.warn_if_noticed()
        with self._meeting_for_mean("run.finish()") as has_loaded:
            if self.node.storage.posted:
                self.node.await_mean()
            self._record(self._average("end", has_loaded), traced=True)
            if self.node.rank == 0 and not self.may_end_early and 0 < self.done < self._planned_steps < ENDLESS:
                self.warn(
                    f"the run has finished after {self.done:,} of its {self._planned_steps:,} steps: unless you "
                    f"have stopped it early or skipped steps, correct {self.node.length_options}; if the script has "
                    f"resumed from a file of its own, {self.node.hints.resume}"
                )
            if self._logger:
                self._logger.close("finished", None, self.warn.shown)
            self.release().close()
        self.clock.close()
        self.guard.remind()
        self.job.trainings.remove(self)
        self.job.close_if_idle()

    # ---- after SIGTERM

    @property
    def should_save(self) -> bool:
        return bool(self.job.grace and self.job.grace.is_due)

    def end_if_saved(self) -> None:
        """End the process if all runs with ``grace`` have saved. After its last step, a script may export its model."""
        if not self.has_saved_in_grace or self.done >= self.node.last_step:
            return
        if all(worker.has_saved_in_grace for worker in workers_of(self.job) if worker.settings["grace"]):
            if self.job.place.local_rank == 0:
                inform(f"step {self.done:,} is saved, so the script ends: start it again to continue")
            with self.calling():
                self.job.terminate()

    # ---- for checkpoints

    def own_weights(self) -> list[Tensor]:
        """The weights with which this worker trains on, as in `SharedWeights.saved`. Nothing is copied."""
        if not self.is_averaged:
            return self.weights.saved()
        if not self._keeps_changes:
            return self._own
        count = len(self.weights.parameters)
        return self.weights.saved()[:count] + self._own[count:]

    @contextmanager
    def pausing_for_checkpoint(self, call: str) -> Iterator[None]:
        """Meet the other ranks once, and stop the clock. In the block, no message is on its way.

        Raises UserError at all ranks if one cannot be saved now.
        """
        self._settle_step()
        with self.calling():
            if self.has_started and not self.is_averaged:
                self.step.notice_loading()
            self.overheads.book()
            self._await_messages(self._meet(call, (self.step.obstacle_to_saving(), self.node.has_sent)), call)
            with self._off_the_clock(), self.overheads.counting("checkpoints"), self.own_weights_watcher.ignoring():
                yield
        self.has_saved_in_grace = self.should_save

    def _await_messages(self, told: Sequence[tuple[str, bool]], call: str) -> None:
        """Wait for a mean that is on its way. ``told``: each rank's obstacle, and whether it has sent something."""
        obstacles, have_sent = zip(*told, strict=True)
        if any(obstacles):
            raise UserError(next(filter(None, obstacles)))
        if len(set(have_sent)) > 1:
            raise UserError(
                f"only some ranks have begun the next step before {call}, by calling run.model(…): "
                "evaluate under torch.no_grad()"
            )
        self.node.await_mean()

    def warn_of_model_copies(self) -> None:
        """Warn of a moving average or the like that a single file would lack. All ranks must call this together."""
        if self.may_differ and not self._has_sought_copies:
            self._has_sought_copies = True
            trained = [worker.weights.model for worker in workers_of(self.job)]
            warn_of_model_copies(self.job, self.node, trained, self.warn)

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint has of the strategy and of an unfinished step. Nothing is copied."""
        return rewind.state_before_step(self.node) | {
            "accumulated": self.step.saved_gradient(),
            "usual changes": self._loads.probes.usual if self._loads.probes else None,
            "scaler": self.scaler.state_dict() if self.scaler else None,
        }

    def prepare_loading(self, call: str) -> None:
        """Settle the current step before the ranks look for a checkpoint."""
        if self.is_averaged:
            raise UserError(f"call {call} after `with run.averaged():`, not in it")
        self._settle_step()

    def await_messages(self, call: str) -> None:
        """Meet the other ranks, and wait until no message is on its way."""
        with self.calling():
            self._await_messages(self.job.gather(call, ("", self.node.has_sent)), call)

    @contextmanager
    def restarting(self) -> Iterator[None]:
        """Let the block replace the node's state and account. The next pass counts as the first again."""
        rewind.take_back_start(self.node)
        self.node.timer.catch_up()
        self.node.timer.settle(None, 1)
        if not self.has_started or self.done >= self.node.last_step:
            self.clock.start()
        self.has_started, self.is_paused = False, True
        yield
        self.clock.set()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a `state_dict`, once the node and the weights are restored."""
        if self._loads.probes and state.get("usual changes") is not None:
            self._loads.probes.usual = state["usual changes"].to("cpu", copy=True)
        if self.scaler:
            self.scaler.load_state_dict(state["scaler"])
        if start := state.get("start"):
            rewind.start_again(self.node, start)
        self.step.restore_gradient(state.get("accumulated"))


def workers_of(job: ScriptJob) -> list[Worker]:
    """Return the worker of each model that this process trains."""
    return [training for training in job.trainings if isinstance(training, Worker)]


def finite_only(values: Mapping[str, float]) -> Row:
    """Replace numbers that are not finite by None, because JSON has none."""
    return {name: value if isfinite(value) else None for name, value in values.items()}
