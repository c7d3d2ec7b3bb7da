"""A strategy in Lightning's Trainer."""

import threading
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from math import ceil, inf
from pathlib import Path
from typing import Any, Literal

import lightning
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import Checkpoint, ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DistributedSampler

from manyhands import strategies
from manyhands.integrations.library_run import GIVE_LOADERS, LibraryRun, read_strategy, refuse
from manyhands.integrations.lightning_files import STATES, LightningFiles
from manyhands.integrations.private_names import (
    BROADCAST_SIGTERM,
    CHECKPOINT_CONNECTOR,
    NOTE_SIGTERM,
    SIGNAL_CONNECTOR,
    STEPS_BETWEEN_SAVES,
)
from manyhands.integrations.versions import check_versions
from manyhands.scripts.distribute.checkpoints.origins import describe_optimizer
from manyhands.scripts.distribute.grace import EXIT_STATUS
from manyhands.scripts.distribute.hints import Hints
from manyhands.scripts.distribute.start.startup import RunOptions
from manyhands.utils.attributes import overriding
from manyhands.utils.errors import UserError
from manyhands.utils.processes import signals

__all__ = ["Strategy"]

check_versions(lightning)

OUTSIDE_RUN = "manyhands_outside_run"
"""marks a checkpoint from before or after a training, when workers have no states of their own"""
WORLD_SIZES = "manyhands_world_sizes"
"""in a checkpoint: with how many ranks the training has run so far"""
NESTED_TRAINING = (
    "manyhands cannot start a training within another one, as a learning rate finder does after `on_train_start`: let "
    "it search in `on_fit_start`, or between two calls of trainer.fit()"
)
HINTS = Hints(
    give_length="give Trainer `max_steps`",
    correct_length="give Trainer `max_steps` and `reload_dataloaders_every_n_epochs=1`",
    announce_forward="compute the loss in `training_step`",
    accumulate="accumulate with `accumulate_grad_batches`",
    complete_gradient="return a loss from `training_step` in the last batch of each step",
    start_again="unfreeze it between two calls of trainer.fit()",
    avoid_overflow="try a smaller learning rate in `configure_optimizers`",
    keep_changed_weights="load them in `on_train_batch_start`",
    choose_optimizer="use another optimizer in `configure_optimizers`",
    give_shares=GIVE_LOADERS,
    calls={
        "run.averaged()": "a validation or trainer.save_checkpoint()",
        "run.save()": "trainer.save_checkpoint()",
        "run.load()": "trainer.fit(ckpt_path=…)",
        "run.finish()": "trainer.fit()",
    },
)


class Strategy(DDPStrategy):  # type: ignore[misc]
    """For ``lightning.Trainer(strategy=…)``. It has the launcher and the samplers of DDP, but not its wrapper.

    Its arguments are those of `manyhands.distribute`. By default, the run folder is ``manyhands-run``
    in the trainer's ``default_root_dir``. Raises UserError for what cannot work.
    """

    def __init__(
        self,
        strategy: strategies.Strategy | str = "all-reduce",
        *,
        ranks_per_worker: int | Literal["host"] = 1,
        weight: float = 1.0,
        out: Path | str | None = None,
        timeout: float = 120.0,
        grace: float | None = None,
        offload: bool = False,
    ) -> None:
        super().__init__()
        self._options = RunOptions(
            strategy=read_strategy(strategy),
            ranks_per_worker=ranks_per_worker,
            weight=weight,
            out=out,
            timeout=timeout,
            grace=grace,
            offload=offload,
            hints=HINTS,
        )
        self._accumulates = False
        self._files = LightningFiles(self, self._options)
        self._mean, self._saver = _Mean(), _SaveAfterSigterm()
        self._until_resumed, self._until_teardown = ExitStack(), ExitStack()
        self._settings: dict[str, Any] = {}
        """of the optimizer, before it has loaded a checkpoint"""
        self._script_handler: Any = None
        """of SIGTERM, before Lightning has added its own"""
        self._last_read: Path | None = None
        self._world_sizes: set[int] = set()
        self._resumed: tuple[Path, int, int | None] | None = None
        """the folder of the workers' states, the step of their checkpoint, and their number"""

    @property
    def _run(self) -> LibraryRun | None:
        return self._mean.run

    # ---- the life of the run

    def setup_environment(self) -> None:
        """No public hook lets a rank resume if it has found no checkpoint, as with "last" on an empty disk."""
        super().setup_environment()
        connector = CHECKPOINT_CONNECTOR.of(self.lightning_module.trainer)
        folders = self._files.intended_folders()

        def resume_start(path: Path | str | None = None, *arguments: Any, **named: Any) -> None:
            self._until_resumed.close()
            connector.resume_start(self._files.prepare(path, folders), *arguments, **named)

        self._until_resumed.enter_context(overriding(connector, resume_start=resume_start))

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        # Lightning tells a strategy last. Callbacks, such as one that swaps in a moving average, must see the mean.
        others = [callback for callback in trainer.callbacks if callback not in (self._mean, self._saver)]
        others.insert(sum(not isinstance(callback, Checkpoint) for callback in others), self._saver)
        trainer.callbacks[:] = [self._mean, *others]
        self._script_handler = signals.termination_handler() if self._options.grace else None
        if self.optimizers and isinstance(self.optimizers[0], Optimizer) and self.optimizers[0].param_groups:
            self._settings = describe_optimizer(self.optimizers[0])
        self._keep_sigterm_local(trainer)

    def _keep_sigterm_local(self, trainer: Any) -> None:
        """Lightning broadcasts before every batch whether SIGTERM has come. Our ranks notice anyway if one ends."""
        connector, loop = SIGNAL_CONNECTOR.of(trainer), trainer.fit_loop.epoch_loop
        NOTE_SIGTERM.require(connector)
        BROADCAST_SIGTERM.require(loop)

        def note_sigterm(number: int, frame: object) -> None:
            if self.launcher and not connector.received_sigterm:
                self.launcher.kill(number)
            connector.received_sigterm = True

        self._until_teardown.close()
        self._until_teardown.enter_context(overriding(connector, **{NOTE_SIGTERM.name: note_sigterm}))
        self._until_teardown.enter_context(overriding(loop, **{BROADCAST_SIGTERM.name: lambda: None}))

    def teardown(self) -> None:
        self._until_teardown.close()
        super().teardown()

    def configure_ddp(self) -> None:
        """Leave the model as it is."""

    def on_train_start(self) -> None:
        """Only now are the optimizer, the length of the loader and the checkpoint all there."""
        module, trainer = self.lightning_module, self.lightning_module.trainer
        if self._run:
            self._mean.leave(error := UserError(NESTED_TRAINING))  # first, so that the finder can delete its checkpoint
            raise error
        refuse(
            {
                "manual optimization": not module.automatic_optimization,
                "a module that has no optimizer": not self.optimizers[0].param_groups,
            }
        )
        self._world_sizes.add(self.world_size)
        # Lightning's estimate assumes that all epochs have the same number of steps.
        may_grow = trainer.reload_dataloaders_every_n_epochs > 0 or len(self._world_sizes) > 1
        steps = trainer.max_steps if may_grow else trainer.estimated_stepping_batches
        if self._options.grace and threading.current_thread() is threading.main_thread():
            signals.handle_termination(self._end_after_grace)  # Lightning restores the script's at the end of fit()
        self._mean.run = run = LibraryRun(
            module,
            self.optimizers[0],
            self._options,
            self._files.store,
            steps=int(steps) if 0 < steps < inf else None,
            folder=trainer.default_root_dir,
            scaler=getattr(self.precision_plugin, "scaler", None),
            intervals=_intervals(trainer),
        )
        self._files.store.add_settings(self._settings)
        if isinstance(getattr(trainer.train_dataloader, "sampler", None), DistributedSampler):
            run.note_equal_batches("a DistributedSampler")
        for callback in filter(_averages_weights, trainer.callbacks):
            problem = f"{type(callback).__name__}, which keeps a second copy of the weights"
            run.require_equal_replicas(problem, "use other `callbacks`")
        resumed, self._resumed = self._resumed, None
        if resumed:
            run.load(*resumed)
            self._files.fetch_best()

    def _end_after_grace(self, number: int, frame: object) -> None:
        """In the place of Lightning's handler, which waits for the other ranks, and ends with the status 0."""
        if callable(self._script_handler):
            self._script_handler(number, frame)
        raise SIGTERMException(EXIT_STATUS)

    def _save_if_terminating(self) -> None:
        if self._run and self._run.is_terminating:
            self._files.save_last()
            self._run.worker.end_if_saved()

    def on_train_end(self) -> None:
        self._files.follow_first_rank()
        self._mean.finish()  # for LearningRateFinder, which trains without the callbacks
        if finished := self._mean.finished:
            finished.average_swapped_weights()
        self._mean.finished = None

    def on_exception(self, exception: BaseException) -> None:
        self._until_resumed.close()
        self._mean.leave(exception)
        super().on_exception(exception)

    # ---- steps

    def training_step(self, *arguments: Any, **named: Any) -> Any:
        if self._run:
            self._files.follow_first_rank()
            self._run.before_forward()
        return super().training_step(*arguments, **named)

    def block_backward_sync(self) -> AbstractContextManager[None]:
        return overriding(self, _accumulates=True)

    def backward(self, closure_loss: Tensor, *arguments: Any, **named: Any) -> Any:
        """In the place of `DDPStrategy.backward`, with the exchange before ``on_after_backward``."""
        assert self._run, "only fit() takes steps"
        precision, module = self.precision_plugin, self.lightning_module
        scaled = precision.pre_backward(closure_loss, module)
        with self._run.backward_pass(is_last=not self._accumulates) as note_loss:
            note_loss(closure_loss)
            precision.backward(scaled, module, *arguments, **named)
        return precision.post_backward(scaled, module)

    # ---- validation and checkpoints have the workers' mean

    def on_validation_end(self) -> None:
        if self._run:
            scores = self.lightning_module.trainer.callback_metrics
            self._run.log_scores(scores, loss="val_loss", accuracy="val_acc")
        self._mean.averaged.close()

    def lightning_module_state_dict(self) -> Any:
        if not self._run:
            return super().lightning_module_state_dict()
        with self._run.averaged_for_checkpoint():
            state = super().lightning_module_state_dict()
            # The tensors themselves get this worker's weights back at the end of this block.
            state.update({name: one.to("cpu", copy=True) for name, one in state.items() if isinstance(one, Tensor)})
        return state

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Path | str, storage_options: Any = None) -> None:
        run = self._run if "optimizer_states" in checkpoint else None
        if not self._run:
            checkpoint = checkpoint | {OUTSIDE_RUN: True}
        elif self._run.is_finished:  # a callback saves in on_exception, when the workers' states are gone
            return
        elif not self._run.is_terminating:
            self._run.require_mean(checkpoint.get("state_dict", {}), "checkpoint")
        if run:
            refuse({"checkpoints at a URL": "://" in str(filepath)})
            checkpoint = checkpoint | {WORLD_SIZES: sorted(self._world_sizes)}
        self._files.save(checkpoint, filepath, storage_options, run)

    def barrier(self, *arguments: Any, **named: Any) -> None:
        """One follows each save. If the run has failed, other ranks may never come."""
        if not (self._run and self._run.is_finished):
            super().barrier(*arguments, **named)

    def remove_checkpoint(self, filepath: Path | str) -> None:
        if not (self._run and self._run.is_finished):
            self._files.remove(filepath, is_training=bool(self._run))

    def load_checkpoint(self, checkpoint_path: Path | str, *arguments: Any, **named: Any) -> Any:
        self._last_read = self._files.store.at(Path(checkpoint_path).resolve()).ranks  # last.ckpt may be a link
        checkpoint = super().load_checkpoint(checkpoint_path, *arguments, **named)
        self._files.adapt_paths(checkpoint)
        return checkpoint

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Lightning calls this only if it resumes a training."""
        assert self._last_read
        self._world_sizes.update(checkpoint.get(WORLD_SIZES, ()))
        states = self._last_read, checkpoint["global_step"], checkpoint.get(STATES)
        self._resumed = None if checkpoint.get(OUTSIDE_RUN) else states
        super().load_optimizer_state_dict(checkpoint)


class _Mean(Callback):  # type: ignore[misc]
    """Holds the run, and gives the model the workers' mean when a validation begins and when the training ends."""

    def __init__(self) -> None:
        self.run: LibraryRun | None = None
        self.finished: LibraryRun | None = None
        self.averaged = ExitStack()

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        if self.run:
            self.averaged.enter_context(self.run.averaged())

    def on_validation_epoch_end(self, trainer: Any, module: Any) -> None:
        """By now, other callbacks have swapped their weights in, and not yet out."""
        if self.run:
            self.run.require_mean(dict(module.named_parameters()), "validation")

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self.finish()

    def finish(self) -> None:
        if self.run:
            self.run.finish()
            self.finished, self.run = self.run, None

    def leave(self, error: BaseException) -> None:
        run, self.run = self.run, None
        if run:
            self.averaged.__exit__(type(error), error, error.__traceback__)
            run.leave(error)


class _SaveAfterSigterm(Callback):  # type: ignore[misc]
    """Comes after the callbacks that change the training, and before those that save checkpoints."""

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        trainer.strategy._save_if_terminating()


def _intervals(trainer: Any) -> Iterator[int]:
    """The steps between validations, and between checkpoints. One that is not known counts as 0."""

    def steps_in(batches: float | None) -> int:
        return ceil(batches / trainer.accumulate_grad_batches) if batches and batches < inf else 0

    epoch = steps_in(trainer.num_training_batches)
    if trainer.enable_validation:
        between = steps_in(trainer.val_check_batch)
        yield between * (trainer.check_val_every_n_epoch or 1) if between == epoch else between
    for callback in trainer.checkpoint_callbacks:
        if isinstance(callback, ModelCheckpoint):
            yield STEPS_BETWEEN_SAVES.of(callback) or epoch * (callback.every_n_epochs or 0)


def _averages_weights(callback: Callback) -> bool:
    """By name, because older versions of Lightning lack ``WeightAveraging``."""
    return any(kind.__name__ in ("WeightAveraging", "StochasticWeightAveraging") for kind in type(callback).__mro__)
