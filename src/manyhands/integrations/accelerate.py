"""A strategy in a loop that uses Accelerate."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Literal

import accelerate
from torch import Tensor, nn

from manyhands.integrations.checkpoints import introduce, numbered, open_store
from manyhands.integrations.library_run import (
    GIVE_LOADERS,
    LibraryRun,
    check_processes,
    read_strategy,
    refuse,
)
from manyhands.integrations.versions import check_versions
from manyhands.scripts.distribute.checkpoints.origins import describe_optimizer
from manyhands.scripts.distribute.checkpoints.store import LOAD
from manyhands.scripts.distribute.hints import Hints
from manyhands.scripts.distribute.job import MismatchedCalls
from manyhands.scripts.distribute.run import DistributedRun
from manyhands.scripts.distribute.start.checks import parameters_of, read_intervals
from manyhands.scripts.distribute.start.startup import RunOptions
from manyhands.strategies import Strategy
from manyhands.utils.attributes import overriding
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.notices import notify

__all__ = ["Accelerator"]

check_versions(accelerate)

PREFIX = "checkpoint_"
"""of the names that Accelerate gives"""
LAST_FILE = "optimizer.bin"
WITHOUT_SHARDING = ("NO", "MULTI_")
"""how the names of Accelerate's distributed types begin if each process has the whole model"""
ALL_MUST_LOAD = "all ranks must load it, so look for the checkpoint with accelerator.last_checkpoint()"
HINTS = Hints(
    give_length="give Accelerator `steps`",
    correct_length="correct the `steps` of Accelerator, or call accelerator.run.finish() before",
    announce_forward="compute each loss in `with accelerator.accumulate(model):`",
    accumulate="put all backward passes of a step but the last into `with accelerator.no_sync(model):`",
    complete_gradient="call accelerator.backward(loss), the last time outside of accelerator.no_sync()",
    start_again="call accelerator.run.finish(), and then accelerator.prepare() with a new optimizer",
    avoid_overflow="leave the loss scaling to `mixed_precision='fp16'`, or try a smaller learning rate",
    keep_changed_weights="load them after this block",
    choose_optimizer="give accelerator.prepare() another optimizer",
    use_mean="evaluate and export the model in `with accelerator.run.averaged():`, which all ranks must enter",
    give_shares=GIVE_LOADERS,
    calls={
        "run.averaged()": "accelerator.run.averaged()",
        "run.save()": "accelerator.save_state()",
        "run.load()": "accelerator.load_state()",
        "run.finish()": "accelerator.run.finish()",
    },
)


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """``accelerate.Accelerator`` with a ``strategy`` in the place of DDP. The run begins in ``prepare``.

    It takes Accelerate's own arguments, and ``strategy``, ``steps``, ``ranks_per_worker``, ``weight``, ``out``,
    ``timeout``, ``grace``, ``offload`` and ``intervals`` as in `manyhands.distribute`. By default, the run folder is
    ``manyhands-run`` in ``project_dir``, or else in the current folder. Raises UserError for what cannot work.
    """

    def __init__(
        self,
        *arguments: Any,
        strategy: Strategy | str = "all-reduce",
        steps: int | None = None,
        ranks_per_worker: int | Literal["host"] = 1,
        weight: float = 1.0,
        out: Path | str | None = None,
        timeout: float = 120.0,
        grace: float | None = None,
        offload: bool = False,
        intervals: int | Sequence[int] = (),
        **named: Any,
    ) -> None:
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
        self._steps, self._intervals = steps, read_intervals(intervals)
        self._store = open_store(self._options, LAST_FILE)
        self._searched: Path | None = None
        """the folder in which the script has looked for its last checkpoint"""
        self._run: LibraryRun | None = None
        self._modules: list[nn.Module] = []
        self._optimizer: Any = None
        self._retired = ExitStack()
        """a hook that stops the optimizer of a run that has given way"""
        self._accumulates = False
        super().__init__(*arguments, **named)
        kind = self.distributed_type.value
        refuse({kind: not kind.startswith(WITHOUT_SHARDING), "`parallelism_config`": self.parallelism_config})
        check_processes("Accelerate", self.num_processes, cpu_option="give Accelerator `cpu=True`")

    @property
    def run(self) -> DistributedRun:
        """Evaluate in ``with accelerator.run.averaged():``, and call ``accelerator.run.finish()`` at the end."""
        return self._begun.run

    @property
    def _begun(self) -> LibraryRun:
        if not self._run:
            raise UserError("give accelerator.prepare() the optimizer and all models that it trains first")
        return self._run

    @property
    def _unfinished(self) -> LibraryRun | None:
        return self._run if self._run and not self._run.is_finished else None

    # ---- the life of the run

    def prepare_model(self, model: nn.Module, device_placement: Any = None, evaluation_mode: bool = False) -> Any:
        """With the device, autocast and compilation, but without DDP."""
        prepared = super().prepare_model(model, device_placement, evaluation_mode=True)
        if not evaluation_mode and prepared not in self._modules:
            self._modules.append(prepared)
            self._begin_if_ready()
        return prepared

    def prepare_optimizer(self, optimizer: Any, device_placement: Any = None) -> Any:
        prepared = super().prepare_optimizer(optimizer, device_placement)
        if prepared is not self._optimizer:
            self._retired.close()
            if (run := self._unfinished) and run.worker.has_started:  # an exception may have ended its loop
                run.worker.supersede()
                self._retire(self._optimizer.optimizer, prepared.optimizer)
            refuse({"a second optimizer": self._unfinished or (self._optimizer and not self._run)})
            self._optimizer, self._run = prepared, None
            self._begin_if_ready()
        return prepared

    def _retire(self, old: Any, new: Any) -> None:
        """If the script went on with the old optimizer too, nothing would exchange its weights."""
        if old is not new:
            self._retired.enter_context(old.register_step_pre_hook(lambda *_: refuse({"a second optimizer": True})))

    def _begin_if_ready(self) -> None:
        if self._run or not self._optimizer:
            return
        trained = {parameter for parameter in parameters_of(self._optimizer) if parameter.requires_grad}
        models = [model for model in self._modules if not trained.isdisjoint(model.parameters())]
        if models and trained <= {parameter for model in models for parameter in model.parameters()}:
            self._store = open_store(self._options, LAST_FILE)
            self._run = LibraryRun(
                models[0] if len(models) == 1 else nn.ModuleList(models),
                self._optimizer,
                self._options,
                self._store,
                steps=self._steps,
                folder=self.project_dir or ".",
                scaler=self.scaler,
                intervals=self._intervals,
            )
            settings = describe_optimizer(self._optimizer.optimizer)
            introduce(self._store, self._options, nn.ModuleList(models), settings, self._store.origin.length)

    def end_training(self) -> None:
        if run := self._unfinished:
            run.run.finish()
        super().end_training()

    # ---- steps

    @contextmanager
    def accumulate(self, *models: nn.Module) -> Iterator[None]:
        if run := self._unfinished:
            self._save_if_terminating(run)
            run.before_forward()
        with super().accumulate(*models):
            yield

    @contextmanager
    def no_sync(self, model: nn.Module) -> Iterator[None]:
        before, self._accumulates = self._accumulates, True
        try:
            yield
        finally:
            self._accumulates = before

    def backward(self, loss: Tensor, **options: Any) -> None:
        if self._begun.is_finished:
            raise UserError("accelerator.backward() must come before accelerator.run.finish()")
        self._save_if_terminating(self._begun)
        if self.gradient_state.in_dataloader:
            self._begun.note_equal_batches("a loader from accelerator.prepare()")
        with self._begun.backward_pass(is_last=self._is_last_pass()) as note_loss:
            note_loss(loss / self.gradient_accumulation_steps)
            super().backward(loss, **options)

    def _is_last_pass(self) -> bool:
        """With ``sync_each_batch``, Accelerate skips `no_sync`, but each compressed pass would add traffic."""
        if self._accumulates or not self.run.model.require_backward_grad_sync:
            return False
        return self.sync_gradients or self._begun.worker.step.can_sync_every_pass

    def join_uneven_inputs(self, *arguments: Any, **named: Any) -> None:
        refuse({"`join_uneven_inputs`": True})

    # ---- evaluations and saved models need the workers' mean

    def _averaged(self) -> AbstractContextManager[None]:
        return self._run.averaged() if self._run else nullcontext()

    def gather_for_metrics(self, *arguments: Any, **named: Any) -> Any:
        run = self._unfinished
        if run and not any(model.training for model in self._modules):
            run.worker.own_weights_watcher.note_evaluation()
        return super().gather_for_metrics(*arguments, **named)

    def save_model(self, *arguments: Any, **named: Any) -> None:
        """All ranks must call it."""
        with self._averaged():
            super().save_model(*arguments, **named)

    # ---- checkpoints

    @property
    def _usual_folder(self) -> Path:
        return Path(self.project_dir or ".", "checkpoints")

    @property
    def completed_steps(self) -> int:
        """The steps that the optimizer has taken, including those before the checkpoint that was loaded."""
        return self._begun.worker.done

    def last_checkpoint(self, folder: Path | str | None = None) -> str | None:
        """The newest checkpoint that any host has in a folder, or None. Hosts that lack it get a copy.

        All ranks must call it, after ``prepare``. By default, the folder is ``checkpoints`` in ``project_dir``. Raises
        UserError if it is unclear which run's checkpoints are meant.
        """
        if not self._run:
            raise UserError("call accelerator.last_checkpoint() after accelerator.prepare() has got the optimizer")
        self._searched = Path(folder or self._usual_folder).expanduser()
        path = self._store.resume(sorted(self._searched.glob("*")), self._searched)
        self._fetch_named(self._searched)
        return str(path) if path else None

    def _fetch_named(self, folder: Path) -> None:
        """Give each host the checkpoints that have a name instead of a number, such as ``best``."""
        with self._store.meeting(LOAD) as disks:
            names = [path.name for path in folder.glob("*[!0-9]") if self._store.is_own(path)]
            for name in sorted(set().union(*disks.gather(names))):
                self._store.fetch(folder / Path(name).name)

    def save_state(self, output_dir: Path | str | None = None, *arguments: Any, **named: Any) -> Any:
        """All ranks must call it."""
        project = self.project_configuration
        if project.automatic_checkpoint_naming:
            output_dir = self._usual_folder / f"{PREFIX}{self.save_iteration}"
        if output_dir is None:
            raise UserError("give accelerator.save_state() a folder, or switch on `automatic_checkpoint_naming`")
        # Accelerate's own naming would delete the previous checkpoint before it writes the next.
        with self._saving(path := Path(output_dir)) as written:
            writes = self._store.is_writer or (project.save_on_each_node and not self._unfinished)
            with overriding(project, automatic_checkpoint_naming=False, save_on_each_node=writes):
                super().save_state(str(written), *arguments, **named)
        if project.automatic_checkpoint_naming:
            self._store.prune(numbered(self._usual_folder, PREFIX), project.total_limit, {path.name})
        return path

    @contextmanager
    def _saving(self, path: Path) -> Iterator[Path]:
        if run := self._unfinished:
            saving = self._store.saving(path, run.worker.done, run.snapshot(self.step))
            with saving as draft, run.averaged_for_checkpoint():
                yield draft
            return
        # Outside of a run, a script may save only at rank 0.
        self._store.is_writer |= self.is_main_process
        if self._store.at(path).ranks.exists():
            self._store.make_way(path)
        yield path

    def _save_if_terminating(self, run: LibraryRun) -> None:
        if run.is_terminating:
            run.worker.end_if_saved()  # by the script
            self.save_state((self._searched or self._usual_folder) / f"step_{run.worker.done}")
            run.worker.end_if_saved()

    def load_state(self, input_dir: Path | str | None = None, *arguments: Any, **named: Any) -> None:
        """All ranks must call it."""
        project, run = self.project_configuration, self._unfinished
        paths = [Path(input_dir).expanduser()] if input_dir else []
        if not paths and project.automatic_checkpoint_naming:
            paths = numbered(self._usual_folder, PREFIX)
        if not run:
            paths = list(filter(self._store.is_own, paths)) or paths
            super().load_state(str(paths[-1]) if paths else None, *arguments, **named)
            return
        try:
            path = self._store.resume(paths, self._usual_folder)
        except MismatchedCalls as error:
            raise UserError(f"{error.problem}: {ALL_MUST_LOAD}") from None
        if not path:
            raise UserError(
                f"no host has a complete checkpoint in {input_dir or self._usual_folder}: call load_state() only if "
                "accelerator.last_checkpoint() finds one"
            )
        if input_dir and path not in paths:
            notify(f"the ranks have named different checkpoints, so all load {path}, and not {input_dir}")
        super().load_state(str(path), *arguments, **named)
        self.step = run.load(self._store.at(path).ranks)  # Accelerate does not restore it at a new rank
        if (number := path.name.removeprefix(PREFIX)).isdecimal():
            project.iteration = max(project.iteration, int(number) + 1)
