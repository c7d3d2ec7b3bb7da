"""A task's own scheduler as a function of the run's progress, so that workers need no state for it."""

import threading
import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from manyhands.learner.optimizers.optimizer_state import Settings, settings_of, with_wrapped
from manyhands.optim.schedule import Tick
from manyhands.tasks.task import Task
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.user_code.own_code import blaming
from manyhands.utils.user_code.signatures import signature

SHORT = 1000
"""steps of a schedule up to which it matters how its phases are rounded"""


def as_list(made: Any) -> list[Any]:
    """The optimizers or schedulers that a task's function has returned."""
    return list(made) if isinstance(made, list | tuple) else [made]


def rate_of(settings: Settings) -> float:
    """The largest learning rate of the groups."""
    return max(float(group.get("lr") or 0) for group in settings)


class SchedulerValues:
    """The settings that a task's scheduler gives its optimizer at any time of a run.

    make: returns a new optimizer of the task.
    epochs: of the run, or its rounds.
    steps: the most that an optimizer takes in each. A client that takes fewer moves faster through the schedule.
    """

    def __init__(self, task: Task, make: Callable[[], Any], epochs: int, steps: int) -> None:
        self._task, self._make, self._epochs = task, make, epochs
        self.by_epoch = task.scheduler_interval == "epoch"
        """whether it steps after each epoch or round, instead of after each step"""
        self._table = _ScheduleTable(task, make(), epochs * (1 if self.by_epoch else steps))
        self.follows = self._table.follows
        """if it steps after each validation: min for the loss, or max for the first metric"""
        if not self.by_epoch and self._table.counts_epochs:
            self.by_epoch, self._table = True, _ScheduleTable(task, make(), epochs)
        self.steps = 1 if self.by_epoch else steps
        """of the scheduler in an epoch or round"""
        self.scores: list[float] = []
        """for ReduceLROnPlateau: the result of each validation so far"""
        self._shorter: dict[int, _ScheduleTable | None] = {}
        self._lock = threading.RLock()

    @property
    def has_scheduler(self) -> bool:
        """Whether the settings can change at all."""
        return bool(self._task.scheduler)

    def of_each_epoch(self) -> list[Settings]:
        """Return the settings at the start of each epoch or round, as far as they are known before the run."""
        known = self._epochs if self.has_scheduler and not self.follows else 1
        return [self.at(epoch * self.steps) for epoch in range(known)]

    def at(self, position: int) -> Settings:
        """After so many steps of the scheduler."""
        with self._lock:
            return self._table.at(len(self.scores) if self.follows else position, self.scores)

    def when(self, tick: Tick, taken: int = 0) -> Settings:
        """At a time of the run. ``taken``: the steps of the optimizer so far; a server's count shows the time too."""
        if tick.stated is not None:
            return self.at(tick.stated)
        position = tick.position(self.steps)
        if not (tick.steps or self.by_epoch):
            position = max(position, min(taken, (tick.epoch + 1) * self.steps - 1))
        is_shorter = 0 < tick.steps < self.steps and tick.steps * self._epochs <= SHORT
        if is_shorter and self._table.takes_total and not self.follows and (own := self._of_shorter(tick)):
            return own
        return self.at(min(position, self._epochs * self.steps - 1))

    def agrees_with(self, other: "SchedulerValues", epochs: int, scores: list[float]) -> bool:
        """Whether both have the same settings in the first epochs or rounds, which had these validation ``scores``."""
        if not self._task.scheduler:
            return self.at(0) == other.at(0)
        positions = range(len(scores) + 1 if self.follows else epochs * self.steps)
        if any(self._table.at(position, scores) != other._table.at(position, scores) for position in positions):
            return False
        small_clients = range(1, min(self.steps, SHORT // self._epochs + 1)) if self._table.takes_total else ()
        ticks = (Tick(epoch, 0.5, steps) for steps in small_clients for epoch in range(epochs))
        return all(self.when(tick) == other.when(tick) for tick in ticks)

    def _of_shorter(self, tick: Tick) -> Settings | None:
        """The settings of a scheduler that is made for the steps of a small client, as in that client's own loop.

        None if it fails with so few steps, or is over two steps off the run's schedule, as with a fixed warm-up.
        """
        with self._lock:
            table = self._shorter.get(tick.steps)
            is_new, self._shorter[tick.steps] = tick.steps not in self._shorter, None
            with suppress(UserError, RunError):
                if table := _ScheduleTable(self._task, self._make(), self._epochs * tick.steps) if is_new else table:
                    own = table.at(tick.position(tick.steps), [])
                    self._shorter[tick.steps] = table
                    now, reach = tick.position(self.steps), 2 * self.steps // tick.steps
                    near = range(max(0, now - reach), min(now + reach + 1, self._epochs * self.steps))
                    rates = [rate_of(self.at(position)) for position in near]
                    return own if 0.95 * min(rates) <= rate_of(own) <= 1.05 * max(rates) else None
        return None


class _ScheduleTable:
    """The settings after each step of a scheduler that steps ``total`` times."""

    def __init__(self, task: Task, made: Any, total: int) -> None:
        self._optimizers, self._schedulers, self.takes_total = as_list(made), [], False
        if make := task.scheduler:
            required = [one for one in signature(make).parameters.values() if one.default is one.empty]
            self.takes_total = len([one for one in required if one.kind == one.POSITIONAL_OR_KEYWORD]) > 1
            with blaming(f"scheduler= of {task.name} fails"):
                returned = make(made, total) if self.takes_total else make(made)
            self._schedulers = [one for one in as_list(returned) if not isinstance(one, int)]  # timm adds its epochs
        own = with_wrapped(self._optimizers)
        if not all(hasattr(one, "step") and getattr(one, "optimizer", own[0]) in own for one in self._schedulers):
            raise UserError("scheduler= must return a scheduler of torch or timm for the optimizer that it is given")
        timings = {(_follows(one), bool(getattr(one, "t_in_epochs", False))) for one in self._schedulers}
        if len(timings) > 1:
            raise UserError("the schedulers of scheduler= must all step at the same time, such as after each epoch")
        self.follows, self.counts_epochs = timings.pop() if timings else ("", False)
        self._settings = [settings_of(self._optimizers)]

    def at(self, position: int, scores: list[float]) -> Settings:
        if not self._schedulers:
            return self._settings[0]
        while (number := len(self._settings)) <= position:
            with blaming(f"the scheduler fails in its step {number}", RunError), warnings.catch_warnings():
                warnings.simplefilter("ignore", UserWarning)  # that the optimizer has not stepped
                score = scores[number - 1 : number] if self.follows else []
                for scheduler in self._schedulers:
                    if hasattr(scheduler, "step_update"):  # those of timm ignore one of these calls
                        scheduler.step_update(number)
                        scheduler.step(number, *score)
                    else:
                        scheduler.step(*score)
            self._settings.append(settings_of(self._optimizers))
        return self._settings[position]


def _follows(scheduler: Any) -> str:
    plateau = getattr(scheduler, "lr_scheduler", scheduler)  # timm wraps that of torch
    return plateau.mode if isinstance(plateau, ReduceLROnPlateau) else ""
