"""A strategy in the Trainer of transformers, and in trainers that derive from it, such as those of TRL."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, Literal

import accelerate
import torch
import transformers
from torch import Tensor, nn

from manyhands.integrations.checkpoints import introduce, open_store
from manyhands.integrations.library_run import agree_on_grid, check_processes, read_strategy, refuse
from manyhands.integrations.private_names import (
    MAKE_SAMPLER,
    MOVE_MODEL,
    OUTPUT_FOLDER,
    PUSH_CHECKPOINT,
    SAVE_CHECKPOINT,
)
from manyhands.integrations.trainer_batches import TrainerBatches
from manyhands.integrations.trainer_callbacks import PREFIX, STATE, FinishCallback, TrainingCallback, state_in
from manyhands.integrations.trl_metrics import TrlMetrics, gathers_only_metrics
from manyhands.integrations.versions import check_versions
from manyhands.scripts.distribute.checkpoints.store import LOAD, SAVE
from manyhands.scripts.distribute.hints import Hints
from manyhands.scripts.distribute.start.checks import flag, initial_rate_of
from manyhands.scripts.distribute.start.startup import RunOptions
from manyhands.scripts.distribute.steps.shards import fsdp_layers
from manyhands.strategies import Strategy
from manyhands.utils.attributes import overriding
from manyhands.utils.terminal.notices import notify

__all__ = ["Trainer", "TrainerMixin"]

check_versions(accelerate, transformers)

SETTINGS = ("weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon", "optim", "lr_scheduler_type", "seed")
"""the TrainingArguments that tell one experiment from another, apart from the learning rate"""
HINTS = Hints(
    give_length="give TrainingArguments `max_steps`",
    correct_length="call optimizer.step() only where Trainer does, or raise `max_steps`",
    announce_forward="compute the loss in `training_step` or `compute_loss`",
    accumulate="accumulate with `gradient_accumulation_steps`",
    complete_gradient="put TrainerMixin before the class that has your own `training_step`",
    start_again="unfreeze it between two calls of trainer.train()",
    avoid_overflow="try a smaller `learning_rate`",
    keep_changed_weights="load them in a callback's `on_step_begin`",
    choose_optimizer="use another `optim` or other `optimizers`",
    give_shares="give Trainer on each host its share as `weight`, and keep the TrainingArguments",
    calls={
        "run.averaged()": "trainer.evaluate() or save_model()",
        "run.save()": "the saving of a checkpoint",
        "run.load()": "`resume_from_checkpoint`",
        "run.finish()": "trainer.train()",
    },
)


class TrainerMixin:
    """Replaces DDP with a strategy. Put it first: ``class Mine(TrainerMixin, SFTTrainer)``.

    It takes the trainer's own arguments, and ``strategy``, ``ranks_per_worker``, ``weight``, ``out``, ``timeout``,
    ``grace`` and ``offload`` as in `manyhands.distribute`. The workers divide each step's samples by their ``weight``s.
    With ``shard``, FSDP2 shards the model over the ranks of each host, or over ``ranks_per_worker`` ranks.

    By default, the run folder is ``manyhands-run`` in ``output_dir``. Raises UserError for what cannot work.
    """

    args: Any
    accelerator: Any
    state: Any
    control: Any
    callback_handler: Any
    model: nn.Module
    optimizer: Any
    is_fsdp_enabled: bool
    is_deepspeed_enabled: bool

    def __init__(
        self,
        *arguments: Any,
        strategy: Strategy | str = "all-reduce",
        ranks_per_worker: int | Literal["host"] = 1,
        weight: float = 1.0,
        out: Path | str | None = None,
        timeout: float = 120.0,
        grace: float | None = None,
        offload: bool = False,
        shard: bool = False,
        **named: Any,
    ) -> None:
        options = RunOptions(
            strategy=read_strategy(strategy),
            ranks_per_worker="host" if shard and ranks_per_worker == 1 else ranks_per_worker,
            weight=weight,
            out=out,
            timeout=timeout,
            grace=grace,
            offload=offload,
            hints=HINTS,
        )
        # Our only attribute, because the user's subclass may have any names.
        self._training = TrainingCallback(options, TrainerBatches(self), shards=flag("shard", shard))
        for needed in (SAVE_CHECKPOINT, MOVE_MODEL, OUTPUT_FOLDER, PUSH_CHECKPOINT, MAKE_SAMPLER):
            needed.require(self._base)
        super().__init__(*arguments, **named)
        refuse(
            {
                "`fsdp`": self.is_fsdp_enabled,
                "`deepspeed`": self.is_deepspeed_enabled,
                "`parallelism_config`": self.accelerator.parallelism_config,
                "`torch_compile`": self.args.torch_compile,
                "`auto_find_batch_size`": self.args.auto_find_batch_size,
                "an `optim` that steps in the backward pass": any(map(self.args.optim.endswith, ("lomo", "layerwise"))),
                "DataParallel, which Trainer uses for several GPUs without torchrun": self.args.n_gpu > 1,
                "`save_only_model` if you give `grace`": grace and self.args.save_only_model,
                "a quantised model if you give `shard`": shard and getattr(self.model, "is_quantized", False),
                "Adafactor if you give `shard`": shard and self.args.optim == "adafactor",
            }
        )
        check_processes("Trainer", self.accelerator.num_processes, cpu_option="give TrainingArguments `use_cpu=True`")
        self._base.add_callback(self._training)
        self.callback_handler.callbacks.insert(0, FinishCallback(self._training))
        with suppress(OSError):  # for get_last_checkpoint(); Trainer makes it only at rank 0
            Path(self.args.output_dir).mkdir(parents=True, exist_ok=True)

    @property
    def _base(self) -> Any:
        """The trainer that this is mixed into."""
        return super()

    def set_initial_training_values(self, *arguments: Any, **named: Any) -> Any:
        """Trainer prepares the model after this call. If that is done already, it adds no DDP.

        Subclasses often replace ``create_optimizer``, and ``train`` comes before ``model_init``.
        """
        if self._training.shards and not fsdp_layers(self.model):
            self._shard_model()
        self.accelerator.prepare_model(self.model, evaluation_mode=True)
        epochs, *others, steps = self._base.set_initial_training_values(*arguments, **named)
        if self._training.resumed and state_in(self._training.resumed).global_step >= steps:
            epochs = 0  # within an epoch, Trainer would take one step too many
        return epochs, *others, steps

    def _shard_model(self) -> None:
        from manyhands.integrations.sharding import shard_model

        if self._training.grid.ranks_per_worker == 1:
            notify("`shard` has no effect, because this host has only one rank: start a process for each GPU")
            return
        dtype = {"bf16": torch.bfloat16, "fp16": torch.float16}.get(self.accelerator.mixed_precision)
        shard_model(self.model, self.optimizer, self._training.grid, self.args.device, dtype)

    def _move_model_to_device(self, *arguments: Any, **named: Any) -> None:
        """A model that will be sharded may be too large for one device."""
        if not self._training.shards:
            MOVE_MODEL.of(self._base)(*arguments, **named)

    def get_train_dataloader(self) -> Any:
        loader = self._base.get_train_dataloader()
        if type(self).get_train_dataloader is TrainerMixin.get_train_dataloader:  # otherwise the script divides
            makers = self._base.get_train_dataloader, MAKE_SAMPLER.of(self)
            self._training.batches.divide(loader, makers, defers_metrics=bool(self._training.metrics))
        return loader

    def get_total_train_batch_size(self, args: Any) -> int:
        shares = self._training.batches.shares
        return shares.total if shares else int(self._base.get_total_train_batch_size(args))

    def train(self, resume_from_checkpoint: str | bool | None = None, *arguments: Any, **named: Any) -> Any:
        training = self._training
        training.store = open_store(training.options, STATE)
        training.metrics = TrlMetrics(self) if gathers_only_metrics(self, self._base.compute_loss) else None
        training.scaler = self.accelerator.scaler
        training.folder, training.limit = Path(self.args.output_dir), self.args.save_total_limit
        counts_together = self.args.average_tokens_across_devices
        try:
            with training.store.meeting(LOAD) as disks, training.saving:
                length = max(0, self.args.max_steps) or None
                introduce(training.store, training.options, self.model, self._settings(), length)
                training.find_checkpoints(disks, resume_from_checkpoint)
                training.grid = agree_on_grid(disks.job, training.options, shard=training.shards)
                with training.batches.training(disks, training.grid, training.options.weight):
                    output = self._base.train(training.resumed and str(training.resumed), *arguments, **named)
        except BaseException as error:
            training.leave(error)
            raise
        finally:
            self.args.average_tokens_across_devices, self.args.save_total_limit = counts_together, training.limit
        training.average_swapped_weights()
        return output

    def _settings(self) -> dict[str, Any]:
        rate = initial_rate_of(self.optimizer) if self.optimizer else float(self.args.learning_rate)
        return {"lr": rate} | {name: str(getattr(self.args, name)) for name in SETTINGS}

    def training_step(self, model: nn.Module, *arguments: Any, **named: Any) -> Tensor:
        run, batches = self._training.run, self._training.batches
        assert run, "only train() takes steps"
        run.before_forward()
        with run.backward_pass(is_last=self.accelerator.sync_gradients) as note_loss, batches.watching_gathers():
            loss: Tensor = self._base.training_step(model, *arguments, **named)
            note_loss(loss)
        return loss

    def compute_loss(self, *arguments: Any, **named: Any) -> Any:
        metrics = self._training.metrics
        with metrics.deferring() if metrics and self.model.training else nullcontext():
            return self._base.compute_loss(*arguments, **named)

    def _averaged(self) -> AbstractContextManager[None]:
        return self._training.run.averaged() if self._training.run else nullcontext()

    def evaluate(self, *arguments: Any, **named: Any) -> Any:
        with self._averaged():
            scores = self._base.evaluate(*arguments, **named)
            self._training.log(scores)
        return scores

    def evaluation_loop(self, *arguments: Any, **named: Any) -> Any:
        """A subclass may call it from an ``evaluate`` of its own."""
        with self._averaged():
            output = self._base.evaluation_loop(*arguments, **named)
            if self._training.run:
                self._training.log(output.metrics or {})
        return output

    def predict(self, *arguments: Any, **named: Any) -> Any:
        with self._averaged():
            return self._base.predict(*arguments, **named)

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        training = self._training
        if not (training.run and _internal_call):
            with self._averaged(), self._whole_model():
                self._base.save_model(output_dir, _internal_call)
            return
        if self.control.should_save:  # on_save follows, and all callbacks must see the mean
            training.saving.enter_context(training.run.averaged_for_checkpoint())
            self._base.remove_callback(training)
            self._base.add_callback(training)
        limit = overriding(self.args, save_total_limit=training.limit)
        with training.run.averaged_for_checkpoint(), self._whole_model(), limit:
            self._base.save_model(output_dir, _internal_call)
        # Metrics may differ between ranks. Also, a failure must be known before the barrier that Trainer enters next.
        with training.store.meeting(SAVE) as disks:
            self.state.best_global_step = disks.gather(self.state.best_global_step)[0]

    def _whole_model(self) -> AbstractContextManager[None]:
        """In this block, a sharded model's ``state_dict`` has whole tensors at the ranks that save."""
        if not fsdp_layers(self.model):
            return nullcontext()
        from manyhands.integrations.sharding import whole_weights

        return whole_weights(self.model, is_saving=self.args.should_save)

    def _save_checkpoint(self, model: nn.Module, trial: Any, *arguments: Any, **named: Any) -> None:
        """No public hook surrounds the writing of a checkpoint."""
        training, step = self._training, self.state.global_step
        if not training.run:
            SAVE_CHECKPOINT.of(self._base)(model, trial, *arguments, **named)
            return
        training.folder = Path(OUTPUT_FOLDER.of(self._base)(trial))
        path = training.folder / f"{PREFIX}{step}"
        if training.has_just_saved(self.state):  # writing over it would risk what may be the only checkpoint
            return
        best, pushes = self.state.best_model_checkpoint, list[str]()
        snapshot = None if self.args.save_only_model else training.run.snapshot(step)
        with (
            training.store.saving(path, step, snapshot, in_place=True),
            self._writing_on_each_disk(),
            overriding(self, **{PUSH_CHECKPOINT.name: pushes.append}),
        ):
            SAVE_CHECKPOINT.of(self._base)(model, trial, *arguments, **named)
        for folder in pushes:  # only now is it complete
            PUSH_CHECKPOINT.of(self)(folder)
        new_best = self.state.best_model_checkpoint  # Trainer takes any folder that has the right name
        if new_best and not training.store.is_own(new_best):
            self.state.best_model_checkpoint = best
        training.prune(path, self.state.best_model_checkpoint)

    @contextmanager
    def _writing_on_each_disk(self) -> Iterator[None]:
        with ExitStack() as changes:
            changes.enter_context(overriding(self.args, save_on_each_node=self._training.store.is_writer))
            if fsdp_layers(self.model):  # each rank's own file has its part of the optimizer's state
                groups = self.optimizer.state_dict() | {"state": {}}
                changes.enter_context(overriding(self.optimizer, state_dict=lambda: groups))
            for module in self.model.modules():
                if isinstance(module, transformers.PreTrainedModel):  # despite that option, it would ask for rank 0
                    changes.enter_context(overriding(module, should_save_on_this_rank=bool))
            yield


class Trainer(TrainerMixin, transformers.Trainer):  # type: ignore[misc]
    """``transformers.Trainer`` with a ``strategy`` in the place of DDP. `TrainerMixin` has its other arguments."""
