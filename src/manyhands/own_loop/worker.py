"""One rank's part in the training of one model: its start, its clock, the workers' mean, and its checkpoints."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from math import isfinite, sqrt
from statistics import fmean
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from manyhands.clusters.processes.peers import Ending
from manyhands.clusters.processes.wire import add_up, expecting
from manyhands.learner.state import checksum
from manyhands.nodes.ledger import NodeAccount
from manyhands.nodes.trace import NodeTrace
from manyhands.own_loop import checkpoint, surroundings
from manyhands.own_loop.checks import check_alike
from manyhands.own_loop.run_logger import RunLogger
from manyhands.own_loop.steps import ScriptSteps
from manyhands.runs.format import FORMAT
from manyhands.trainer.callback import Row
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.system.tensors import to_float64

PIECE = 2**20
"""numbers that are averaged at a time, so that the mean needs little memory"""
uncompiled: Callable[[Callable[..., None]], Callable[..., None]] = torch.compiler.disable
"""for hooks, which a script may call from compiled code"""


class Worker:
    """``settings``: what all ranks agree on. ``logger``: at rank 0, if the run has a folder."""

    def __init__(self, steps: ScriptSteps, settings: Json, logger: RunLogger | None) -> None:
        self.steps, self.job, self.node, self.weights = steps, steps.job, steps.node, steps.weights
        self._settings, self._logger = settings, logger
        self._started = self._traced = self._has_sought_copies = False
        self._ending: Ending | None = None
        self._stops, self._pause = 0, ExitStack()
        self._own: list[Tensor] | None = None
        """this worker's weights, while the model has the mean"""
        self._scores: dict[str, float] = {}
        """what the script has logged meanwhile"""
        self._loaded: dict[bool, list[object]] = {}
        """the fingerprints of a checkpoint, with and without buffers"""
        self._moved_at: int | None = None
        """the last step after which the strategy has begun an epoch with something that cannot be repeated"""
        self._hooks = ExitStack()
        self._hooks.enter_context(steps.optimizer.register_step_pre_hook(uncompiled(self._before_step)))
        self._hooks.enter_context(steps.optimizer.register_step_post_hook(uncompiled(self._after_step)))
        self._refuse_ddp()
        self._set_clock()
        self.job.parts.append(self)

    @contextmanager
    def _call(self) -> Iterator[None]:
        if self._ending:
            raise RunError(self._ending.text)
        with self.job.explaining():
            yield

    def abandon(self, ending: Ending) -> None:
        self._ending = ending
        if self._logger:
            self._logger.close("stopped" if ending.interrupted else "failed", ending.text, self.steps.warnings)

    # ---- the clock runs from the first step to the last

    def _set_clock(self) -> None:
        ledger = self.node.account.ledger
        self.node.watch.start(ledger.wall - ledger.evaluation, ledger.wall)
        self.node.timer.start()
        self.stop_clock()

    def stop_clock(self) -> None:
        self._stops += 1
        if self._stops == 1:
            self.node.timer.lap("compute", "between steps")
            self._pause.enter_context(self.node.timer.paused())

    def start_clock(self) -> None:
        self._stops -= 1
        if not self._stops:
            self._pause.close()

    @property
    def _seconds(self) -> float:
        return self.node.watch.now() / 1e9 if self.steps.done else 0.0

    # ---- steps

    def before_forward(self) -> None:
        if self.node.request.kind == "epoch" and self._own is None:
            with self._call():
                self._begin_epoch(in_time=True)

    def backward(self, loss: Tensor, *, is_last: bool, retain_graph: bool) -> None:
        with self._stepping():
            self._prepare_step()
            self.steps.backward(loss, is_last=is_last, retain_graph=retain_graph)

    def _before_step(self, _: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        if any(map(callable, (*arguments[1:], named.get("closure")))):
            raise UserError("optimizer.step cannot take a closure here: call run.backward(loss), then optimizer.step()")
        if not self.steps.has_ended:
            with self._stepping():
                self._prepare_step()
                self.steps.before_step()

    def _after_step(self, *_: object) -> None:
        with self._stepping():
            self.steps.after_step()

    @contextmanager
    def _stepping(self) -> Iterator[None]:
        before = self.steps.done
        with self._call():
            yield
        if before < self.steps.done == 1:
            self._refuse_ddp()  # the script may have made one after the run
        if before < self.steps.done == self.node.plan.steps:
            self.stop_clock()

    def _refuse_ddp(self) -> None:
        if len(self.node.workers) > 1:
            surroundings.refuse_ddp(self.weights.parameters, self._hooks)

    def _prepare_step(self) -> None:
        if self._own is not None:
            raise UserError("a step in `with run.averaged():` would be lost at its end: train after this block")
        if self.node.request.kind == "epoch":
            self._begin_epoch(in_time=False)

    def _begin_epoch(self, *, in_time: bool) -> None:
        """``in_time``: before the forward pass."""
        if not self._started:
            self._start(in_time)
        ledger, kept = self.node.account.ledger, [(one, one._version) for one in self.node.state.values()]
        sent, changed = ledger.messages_sent, self.steps.begin_epoch()
        if changed and not in_time:
            raise UserError(f"{self.node.strategy.name} changes the weights before the forward pass: call run.model(…)")
        if changed or ledger.messages_sent > sent or any(one._version != version for one, version in kept):
            self._moved_at = self.steps.done

    def _start(self, in_time: bool) -> None:
        if self._loaded and self._loaded[in_time] != checkpoint.fingerprint(self.steps, buffers=in_time):
            raise UserError(
                f"rank {self.node.rank} has lost its own weights or optimizer since run.load_state_dict(): "
                "call it after you have loaded the model and the optimizer"
            )
        if not self.steps.done:  # the script may have loaded weights in the meantime
            self.weights.read()
            self.node.initial_weights[: self.node.layout.parameters] = self.node.parameters
        if self._logger:
            self._logger.begin()
        self._started = True
        self.start_clock()

    # ---- the workers' mean, and rows of the history

    @contextmanager
    def _together(self, call: str) -> Iterator[None]:
        """Wait for the other ranks, and then stop the clock."""
        self.steps.warn_if_bypassed()
        timer, runs = self.node.timer, not self._stops
        if runs:
            timer.lap("compute", "between steps")
        with self._call():
            self.job.gather(call)
            if runs:
                timer.lap("waiting", "for all")
            with self.job.off_the_clock():
                with expecting():
                    timer.settle(self.node.links.groups[self.node.workers], len(self.node.workers))
                yield

    @contextmanager
    def averaged(self) -> Iterator[None]:
        if self._own is not None:
            yield
            return
        with self._together("run.averaged()"):
            self._own = self.weights.copy()
            try:
                distance, mean = self._average(), checksum(self.node.parameters)
                yield
                self.weights.read()
                if checksum(self.node.parameters) != mean:
                    self.steps.warn(
                        "the script has changed weights in `with run.averaged():`, whose end undoes that: to train on "
                        "with other weights, load them after this block"
                    )
            finally:
                self.weights.put(self._own)
                self._own = None
            self._record(distance, traced=self.steps.done > 0 and not self._traced)

    def _average(self) -> float:
        """Give the model the workers' mean; returns its squared distance from this worker's weights."""
        node, distance = self.node, 0.0
        self.weights.read()
        if len(node.workers) == 1:
            return distance
        # Weights that all workers share need not travel, and must not be rounded.
        sums = self.job.gather("run.averaged()", str(checksum(node.parameters)))
        pieces = [] if len(set(sums)) == 1 else [(piece, False) for piece in torch.split(node.parameters, PIECE)]
        pieces += [(piece, True) for piece in torch.split(node.buffers, PIECE) if len(piece)]
        for piece, may_be_constant in pieces:
            mean = to_float64(piece) if may_be_constant else piece.clone()
            add_up(mean, node.links.group_for(node.workers, mean))
            mean = mean.div_(len(node.workers)).to(piece)
            distance += float((piece - mean).square_().sum())
            piece.copy_(mean)
        if pieces:
            self.weights.write()
        return distance

    def log(self, scores: Mapping[str, float], others: Mapping[str, float]) -> None:
        """``scores``: columns of the history."""
        account = self.node.account
        self.node.log(**others)
        if self._own is not None:
            self._scores |= scores
        elif scores and self._logger and not self._ending:
            # Other ranks may not be here. If all do the same, they have sent as much as this one.
            known = self.node.strategy.symmetric or len(self.node.workers) == 1
            sent = {"bytes": account.ledger.bytes_sent * len(self.node.workers)} if known else {}
            self._logger.record(self.steps.done, self._seconds, [account], finite_only(scores), estimates=sent)
            account.begin_row()

    def _record(self, distance: float, *, traced: bool) -> None:
        """Write a row with the accounts and the scores of all ranks."""
        account = self.node.account
        self.node.timer.lap("evaluation")
        self.node.timer.catch_up()
        own = account.state(), account.trace.state() if traced else None, distance, self._scores
        self._scores, self._traced = {}, self._traced or traced
        account.begin_row()
        self.job.gather("the end of run.averaged()", may_take_long=True)
        states, traces, distances, scores = zip(own, *self.job.collect(own), strict=True)
        if not self._logger:
            return
        accounts = list(map(NodeAccount.from_state, states))
        for one, trace in zip(accounts, traces, strict=True):
            one.trace = NodeTrace.from_state(trace) if trace else NodeTrace()
        names = dict.fromkeys(name for one in scores for name in one)
        row = {name: fmean(one[name] for one in scores if name in one) for name in names}
        row |= {"consensus": sqrt(fmean(distances)), "bytes": sum(one.ledger.bytes_sent for one in accounts)}
        self._logger.record(self.steps.done, self._seconds, accounts, finite_only(row))
        self._logger.record_accounts(self._seconds, accounts, traced=traced)

    def finish(self) -> None:
        if self._own is not None:
            raise UserError("call run.finish() after `with run.averaged():`, not in it")
        with self._together("run.finish()"):
            self._record(self._average(), traced=True)
            if self.node.rank == 0 and 0 < self.steps.done < self.node.plan.steps:
                self.steps.warn(
                    f"the run has finished after {self.steps.done:,} of its {self.node.plan.steps:,} steps: unless you "
                    "have stopped it early, correct `epochs` and `steps_per_epoch`"
                )
            if self._logger:
                self._logger.close("finished", None, self.steps.warnings)
            self._hooks.close()
            self.steps.close()
            self.node.links.close()
        self._pause.close()
        self.weights.release()
        self.job.parts.remove(self)
        self.job.close_if_idle()

    # ---- checkpoints

    def state(self) -> checkpoint.State:
        steps, per_epoch = self.steps, self.node.steps_per_epoch
        if steps.done % per_epoch or steps.under_way:
            raise UserError(
                f"run.state_dict() works at the end of an epoch, but rank {self.node.rank} has taken "
                f"{steps.done % per_epoch:,} of its {per_epoch:,} steps: call it later, or correct `steps_per_epoch`"
            )
        if self._moved_at == steps.done:
            raise UserError(
                "run.state_dict() is too late, because run.model(…) has begun the next epoch: evaluate under "
                "torch.no_grad(), and call the model itself in the loss of another model"
            )
        with self._together("run.state_dict()"):
            self._warn_of_copies()
            own = checkpoint.state_of(steps, self._own or self.weights.copy())
            others = [checkpoint.sharing(other, own) for other in self.job.collect(own)]
        return {
            "format": FORMAT,
            "run": self._logger.name if self._logger else "",
            "settings": {key: value for key, value in self._settings.items() if key != "epochs"},
            "workers": dict(enumerate([own, *others], self.node.rank)),
        }

    def _warn_of_copies(self) -> None:
        if self._has_sought_copies or not self.steps.done or len(self.node.workers) == 1:
            return
        self._has_sought_copies = True
        trained = [part.weights.model for part in self.job.parts if isinstance(part, Worker)]
        own = surroundings.checksums_of_copies(self.weights.model, trained)
        first, *others = self.job.gather("run.state_dict()", own)
        if self.node.rank == 0 and any(len(other) == len(first) and other != first for other in others):
            self.steps.warn(
                "a copy of the model, such as a moving average, differs between the ranks, and run.state_dict() lacks "
                "it: to resume exactly, save it at each rank"
            )

    def load(self, state: Mapping[str, Any]) -> None:
        if not isinstance(state, Mapping) or not {"format", "run", "settings", "workers"} <= state.keys():
            raise UserError("run.load_state_dict() takes what run.state_dict() has returned")
        if state["format"] > FORMAT:
            raise UserError("the checkpoint is from a newer version of manyhands: upgrade it")
        if self._started or self._own is not None:
            raise UserError("call run.load_state_dict() before the first step, and not in `with run.averaged():`")
        advice = "use the same, or load only your model and optimizer"
        check_alike([state["settings"], self._settings], ["the checkpoint", "this run"], advice)
        if not (own := state["workers"].get(self.node.rank)):
            raise UserError(
                f"the checkpoint lacks rank {self.node.rank}: load the state of rank 0, which has all ranks"
            )
        epochs = [{"completed": one} for one in self.job.gather("run.load_state_dict()", own["numbers"]["completed"])]
        names = [f"the checkpoint of rank {rank}" for rank in self.node.workers]
        check_alike(epochs, names, "load checkpoints of the same epoch")
        self.start_clock()
        checkpoint.restore(self.steps, own)
        self._set_clock()
        self._loaded = {buffers: checkpoint.fingerprint(self.steps, buffers=buffers) for buffers in (False, True)}
        if self._logger:
            self._logger.resume(state["run"], self.steps.done)


def finite_only(values: Mapping[str, float]) -> Row:
    """For JSON, which has no other numbers."""
    return {name: value if isfinite(value) else None for name, value in values.items()}
