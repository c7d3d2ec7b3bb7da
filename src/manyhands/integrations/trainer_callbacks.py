"""The callbacks with which a run begins, resumes and ends in the Trainer of transformers."""

from collections.abc import Iterator, Sized
from contextlib import ExitStack, suppress
from math import ceil
from pathlib import Path
from typing import Any

import transformers

from manyhands.integrations.checkpoints import numbered, open_store
from manyhands.integrations.library_run import LibraryRun
from manyhands.integrations.trainer_batches import TrainerBatches
from manyhands.integrations.trl_metrics import TrlMetrics
from manyhands.scripts.distribute.checkpoints.disks import Disks
from manyhands.scripts.distribute.checkpoints.store import SAVE
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.start.startup import RunOptions
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.notices import notify

PREFIX = "checkpoint-"
STATE = "trainer_state.json"


class TrainingCallback(transformers.TrainerCallback):  # type: ignore[misc]
    """Begins the run when Trainer has made and loaded everything. It comes after the other callbacks."""

    def __init__(self, options: RunOptions, batches: TrainerBatches, *, shards: bool) -> None:
        self.options, self.batches, self.shards = options, batches, shards
        self.grid = RankGrid(rank=0, world=1)
        """the workers of the current training"""
        self.store = open_store(options, STATE)
        self.folder = Path()
        """of the checkpoints"""
        self.limit: int | None = None
        """``save_total_limit``. Trainer would delete other runs' checkpoints, and ours before the next is complete"""
        self.resumed: Path | None = None
        self._best: Path | None = None
        """the best checkpoint up to the resumed one"""
        self._last_saved: object = None
        self.scaler: Any = None
        self.metrics: TrlMetrics | None = None
        self._counts_together = False
        """whether ``average_tokens_across_devices`` may stay on while all workers have the same weights"""
        self.run: LibraryRun | None = None
        self.saving = ExitStack()
        """keeps the mean in the model from the start of a checkpoint to the end of ``on_save``"""
        self._finished: LibraryRun | None = None
        """the last run, until it has its final score"""

    def find_checkpoints(self, disks: Disks, given: str | bool | None) -> None:
        """Give each host the checkpoint to resume from, and the best one. ``given`` may differ between ranks."""
        saved = numbered(self.folder, PREFIX)
        named = [Path(given)] if given and given is not True else []
        if named and saved and named[0].resolve() == saved[-1].resolve():
            named = []  # as from get_last_checkpoint(), which knows only this host, and takes unfinished ones too
        wishes = disks.gather({"resume": bool(given), "named": bool(named), "required": given is True})
        resumes, is_named, is_required = (any(wish[key] for wish in wishes) for key in ("resume", "named", "required"))
        self.resumed = self.store.resume(named if is_named else saved, self.folder) if resumes else None
        if self.resumed:
            if given and given is not True and Path(given).name != self.resumed.name:
                notify(f"all hosts resume from this run's newest checkpoint {self.resumed}, and not from {given}")
            self._best = self._fetch_best(disks, self.resumed)
        elif is_named or is_required:
            raise UserError(
                f"no host has a complete checkpoint in {named[0] if named else self.folder}: correct "
                "`resume_from_checkpoint`, or leave it out to start a new training"
            )
        elif given:
            notify(f"{given} is unfinished, and no host has another checkpoint, so the training starts again")

    def _fetch_best(self, disks: Disks, resumed: Path) -> Path | None:
        recorded = state_in(resumed).best_model_checkpoint
        if not (best := next(filter(None, disks.gather(recorded)), None)):
            return None
        for path in (resumed.parent / Path(best).name, Path(recorded or best)):
            if self.store.fetch(path):
                return path
        notify(f"no host has {best}, the best checkpoint so far, so only a better one can be loaded at the end")
        return None

    def has_just_saved(self, state: Any) -> bool:
        """Whether the last call was for the same step, with the same best one. All ranks must call this."""
        with self.store.meeting(SAVE) as disks:
            before, self._last_saved = self._last_saved, disks.gather((state.global_step, state.best_global_step))[0]
        return bool(before == self._last_saved)

    def prune(self, *keep: Path | str | None) -> None:
        self.store.prune(numbered(self.folder, PREFIX), self.limit, {Path(path).name for path in keep if path})

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self.run = LibraryRun(
            objects["model"],
            objects["optimizer"],
            self.batches.describe(self.options),
            self.store,
            steps=state.max_steps,
            folder=args.output_dir,
            scaler=self.scaler,
            intervals=_intervals(args, state, objects["train_dataloader"]),
        )
        would_weigh_twice = self.batches.is_weighted
        self._counts_together = args.average_tokens_across_devices and not would_weigh_twice
        args.save_total_limit = self._last_saved = None
        if self.resumed:
            self.run.load(self.store.at(self.resumed).ranks, state.global_step)
            state.best_model_checkpoint = self._best and str(self._best)
        self._choose_token_count(args)

    def _choose_token_count(self, args: Any) -> None:
        """Counting them together would let the workers wait in every step. ``auto`` changes its strategy on the way."""
        assert self.run
        takes_local_steps = self.run.worker.node.capabilities.keeps_replicas_equal is False
        args.average_tokens_across_devices = self._counts_together and not takes_local_steps

    def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if not self.run:
            return
        self._choose_token_count(args)
        if self.run.is_terminating:
            control.should_save, control.should_evaluate = True, False
        if self.metrics:
            self.metrics.after_step(state.global_step, are_needed=_may_log(control))

    def on_epoch_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self.metrics and _may_log(control):  # otherwise, ranks with loaders of their own may be at other steps
            self.metrics.publish()

    def on_save(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self.saving.close()
        if self.run:
            self.run.worker.end_if_saved()

    def finish(self, args: Any, state: Any) -> None:
        assert self.run
        self._finished, self.run, self.metrics = self.run, None, None
        self._finished.finish()
        args.save_total_limit = self.limit
        if self.limit == 1 and state.best_model_checkpoint:
            self.prune(state.best_model_checkpoint)

    def average_swapped_weights(self) -> None:
        if self._finished:
            self._finished.average_swapped_weights()

    def leave(self, error: BaseException) -> None:
        if self.run:
            self.run.leave(error)
        self.run = self._finished = self.metrics = None

    def log(self, scores: dict[str, float]) -> None:
        """Record an evaluation. The first one after the training gives the run its final score."""
        if run := self.run or self._finished:
            run.log_scores(scores, loss="eval_loss", accuracy="eval_accuracy")
        self._finished = None


class FinishCallback(transformers.TrainerCallback):  # type: ignore[misc]
    """Finishes the run before other callbacks see the final model. Trainer has loaded the best one by then."""

    def __init__(self, training: TrainingCallback) -> None:
        self._training = training

    def on_train_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._training.finish(args, state)


def state_in(checkpoint: Path) -> Any:
    return transformers.TrainerState.load_from_json(str(checkpoint / STATE))


def _may_log(control: Any) -> bool:
    return bool(control.should_log or control.should_evaluate or control.should_training_stop)


def _intervals(args: Any, state: Any, loader: Sized) -> Iterator[int]:
    """The steps between evaluations, and between saves."""
    for strategy, steps in ((args.eval_strategy, state.eval_steps), (args.save_strategy, state.save_steps)):
        if strategy == "steps":
            yield int(steps)
        elif strategy == "epoch":
            with suppress(TypeError):  # an iterable dataset has no length
                yield ceil(len(loader) / args.gradient_accumulation_steps)
