"""Turns a worker's state into the content of a checkpoint, and back. `CheckpointStore` keeps the files."""

from collections.abc import Collection, Iterator, Mapping, MutableMapping
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from manyhands.runs.migrations import migrated, stamped
from manyhands.scripts.distribute.checkpoints import checkpoint
from manyhands.scripts.distribute.checkpoints.generators import generators_in, global_generators
from manyhands.scripts.distribute.checkpoints.history import SharedHistory, share_totals
from manyhands.scripts.distribute.checkpoints.origins import describe_optimizer, describe_out
from manyhands.scripts.distribute.checkpoints.replicas import State, summarize_replicas, without_replicas
from manyhands.scripts.distribute.checkpoints.store import LOAD, SAVE, CheckpointStore, LoadedState, RankSnapshot
from manyhands.scripts.distribute.run_logger import RunLogger
from manyhands.scripts.distribute.start.checks import ENDLESS, check_alike, extra_entries, read_strategy
from manyhands.scripts.distribute.steps.shards import with_dtensors
from manyhands.scripts.distribute.watchers.second_copies import swaps_weights
from manyhands.scripts.distribute.worker import Worker, workers_of
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.notices import inform

ENDED = "; that training had already ended"
WHOLE_MODEL = {"ranks_per_worker": 1, "sharded": False}
"""the settings of a checkpoint that lacks them"""


class Checkpointer:
    """All ranks must make each call together. ``logger``: at rank 0, if any. ``store``: a library's, if any."""

    def __init__(self, worker: Worker, logger: RunLogger | None, store: CheckpointStore | None = None) -> None:
        self._worker, self._settings, self._logger = worker, worker.settings, logger
        self._job, self._node = worker.job, worker.node
        self._history = SharedHistory(logger)
        self.store = store or CheckpointStore(lambda: nullcontext(worker.job))
        if not store:
            out = worker.out and describe_out(worker.out)
            self.store.add_settings(describe_optimizer(self._worker.optimizer) | {"out": out})
        length = self._node.plan.steps if self._node.plan.steps < ENDLESS else None
        self.store.origin = replace(self.store.origin, world=self._job.place.world, length=length)

    # ---- saving

    def state(self) -> State:
        """Copy the state of this worker; at rank 0, those of all workers."""
        self._worker.own_weights_watcher.note_checkpoint()
        with self._worker.pausing_for_checkpoint("run.state_dict()"):
            self._worker.warn_of_model_copies()
            own = checkpoint.copied(self._own_state())
            others = [checkpoint.sharing(other, own) for other in self._job.collect(own)]
        return self._labelled([own, *others])

    def save(self, folder: Path, objects: Mapping[str, Any]) -> int:
        """Add a checkpoint to a folder, and return its number."""
        self._claim(folder)
        with self.snapshot(objects) as snapshot:
            return self.store.save(folder, snapshot)

    @contextmanager
    def snapshot(self, objects: Mapping[str, Any]) -> Iterator[RankSnapshot]:
        """Pause the training. The snapshot has the very tensors that it trains with, so save it within this block."""
        self._worker.own_weights_watcher.note_checkpoint()
        with self._worker.pausing_for_checkpoint(SAVE):
            state = {"run": self._labelled([self._own_state()]), "objects": checkpoint.states_of(objects)}
            grid = self._node.grid

            def content(summaries: list[Any]) -> State:
                news, replicas = zip(*summaries, strict=True)
                return without_replicas(state, replicas, grid) | {"history": self._history.update(news)}

            summary = self._history.news(self._node.account), summarize_replicas(state, grid)
            yield RankSnapshot(step=self._worker.done, summary=summary, content=content)

    def _own_state(self) -> State:
        state = checkpoint.state_of(self._worker)
        if self._worker.chooser:
            state["auto"] = self._worker.chooser.state_dict()
        return state

    def _labelled(self, states: list[State]) -> State:
        """``states``: of this worker, and perhaps the following ones."""
        state = {
            "run": self._logger.name if self._logger else "",
            "settings": {
                key: value for key, value in self._settings.items() if key not in ("epochs", "steps", "grace")
            },
            "workers": dict(enumerate(states, self._node.rank)),
        }
        return stamped(state)

    def _claim(self, folder: Path) -> None:
        if any(folder in other.checkpoint_folders for other in workers_of(self._job) if other is not self._worker):
            raise UserError(f"{folder} has the checkpoints of another model: give each run its own folder")
        self._worker.checkpoint_folders.add(folder)

    # ---- loading

    def load(
        self, folder: Path, objects: MutableMapping[str, Any], number: int | None = None, *, is_chosen: bool = False
    ) -> bool:
        """Continue from a checkpoint, and return whether the folder has one. See `CheckpointStore.loading`."""
        self._worker.prepare_loading(LOAD)
        self._worker.own_weights_watcher.note_checkpoint()
        self._claim(folder)
        ranks_per_worker, warn = self._node.grid.ranks_per_worker, self._worker.warn.for_all
        loading = self.store.loading(folder, ranks_per_worker, self._mismatch, warn, is_chosen=is_chosen, number=number)
        with ExitStack() as until_restored:
            with self._worker.calling(), self._job.off_the_clock(), self._worker.overheads.counting("checkpoints"):
                loaded = until_restored.enter_context(loading)
            if loaded:
                self._continue_from(loaded, folder, objects)
        return bool(loaded)

    def _continue_from(self, loaded: LoadedState, folder: Path, objects: MutableMapping[str, Any]) -> None:
        saved, file = loaded.content, loaded.assignment.files[self._node.rank]
        if mismatch := self._mismatch(saved["run"], folder / file.name):
            raise UserError(mismatch)
        if loaded.assignment.is_unchanged:
            checkpoint.restore_objects(objects, saved["objects"], self._worker.weights.model)
            self._restore(saved["run"]["workers"][file.rank], LOAD)
        else:
            self._regroup(loaded, objects)
        name, texts = saved["run"]["run"], saved.get("history", {}).get("texts", ())
        with self._worker.calling():
            has_ended = self._job.gather(LOAD, bool(self._logger and self._logger.has_finished(name, texts)))[0]
        if self._logger:
            self._logger.resume(name, self._worker.done, texts)
        if loaded.label and self._job.place.local_rank == 0:
            ending = ENDED if has_ended or loaded.label.is_at_end else ""
            inform(f"continuing from step {self._worker.done:,}, from {loaded.label.place}{ending}")

    def _mismatch(self, state: Mapping[str, Any], path: Path) -> str:
        """Say why this run cannot continue from the state in a file; empty if it can."""
        where = f"{path} on {self._job.host_of(self._node.rank)}"
        advice = f"use the same, or start a new training without {where} and the other ranks' files"
        try:
            self._check_fits(migrated("script state", dict(state), path), advice, may_differ=("workers",))
        except UserError as error:
            return str(error)
        return ""

    def _regroup(self, loaded: LoadedState, objects: MutableMapping[str, Any]) -> None:
        """Continue from a state that other workers have saved."""
        saved, assignment, rank = loaded.content, loaded.assignment, self._node.rank
        generators = global_generators(self._worker.weights.device)
        generators |= {f"state/{name}": generator for name, generator in generators_in(objects).items()}
        with self._worker.calling():
            checksums = self._job.gather(LOAD, {name: generator.checksum() for name, generator in generators.items()})
        checkpoint.restore_objects(objects, saved["objects"], self._worker.weights.model)
        own, owner = saved["run"]["workers"][assignment.files[rank].rank], assignment.owners[rank]
        self._restore(checkpoint.regrouped(self._worker, own, is_copy=owner != rank), LOAD, saved.get("history"))
        # A new rank draws the same numbers as another one only where the script has seeded both alike.
        for name, checksum in checksums[rank].items():
            if checksum != checksums[owner].get(name):
                generators[name].seed(seeds.entropy("new rank", checksum, self._worker.done) % 2**32)
        change = assignment.describe(self._node.grid.ranks_per_worker)
        self._worker.warn.for_all(f"the workers have changed after step {self._worker.done:,}: {change}")

    def load_state(self, state: Mapping[str, Any]) -> None:
        call = "run.load_state_dict()"
        if not isinstance(state, Mapping) or not {"format", "run", "settings", "workers"} <= state.keys():
            raise UserError("run.load_state_dict() takes what run.state_dict() has returned")
        self._worker.prepare_loading(call)
        state = migrated("script state", dict(state), "the checkpoint")
        self._check_fits(state, "use the same, or load only your model and optimizer")
        if (rank := self._node.rank) not in state["workers"]:
            raise UserError(f"the checkpoint lacks rank {rank}: load the state of rank 0, which has all ranks")
        self._restore(state["workers"][rank], call)
        if self._logger:
            self._logger.resume(state["run"], self._worker.done)
        if self._job.place.local_rank == 0:
            ending = ENDED if self._worker.done == self._node.last_step else ""
            inform(
                f"continuing from step {self._worker.done:,}, from a state loaded on {self._job.host_of(rank)}{ending}"
            )

    def _check_fits(self, state: Mapping[str, Any], advice: str, may_differ: Collection[str] = ()) -> None:
        """Raise UserError unless this run can continue from a state. ``may_differ``: the names of settings."""
        saved = {key: value for key, value in (WHOLE_MODEL | state["settings"]).items() if key not in may_differ}
        choice = next(iter(state["workers"].values())).get("auto", {}).get("choice")
        if choice and not self._worker.chooser:  # the script may have pasted it in the place of auto
            saved["strategy"] = str(read_strategy(choice["strategy"]))
        extras = extra_entries(self._worker.weights.model)  # checkpoints of 0.2.0 describe them
        saved["model"] = [tensor for tensor in saved["model"] if tensor.split("'")[1] not in extras]
        check_alike([saved, WHOLE_MODEL | self._settings], ["the checkpoint", "this run"], advice)

    def _restore(self, own: State, call: str, history: Mapping[str, Any] | None = None) -> None:
        """``history``: that of the checkpoint, if other ranks have saved it."""
        self._worker.await_messages(call)
        with self._worker.calling():
            steps = [{"steps": done} for done in self._job.gather(call, own["numbers"]["sampler"]["drawn"])]
            names = [f"the checkpoint of rank {rank}" for rank in range(self._job.place.world)]
            check_alike(steps, names, "load checkpoints of the same step")
            own = with_dtensors(own | {"optimizer": None}, self._worker.weights.model) | {"optimizer": own["optimizer"]}
            with self._worker.overheads.counting("checkpoints"), self._worker.restarting():
                if chooser := self._worker.chooser:
                    chooser.load_state_dict(own["auto"])
                checkpoint.restore(self._worker, own)
                if history:
                    share_totals(self._node.account, history, self._node.rank, self._job.place.world)
            self._worker.load_state_dict(own)
            if chooser:
                chooser.begin_trial()
        if not swaps_weights(self._worker.optimizer):
            self._guard_loaded_state()
        self._worker.own_weights_watcher.note_checkpoint()

    def _guard_loaded_state(self) -> None:
        """Scripts for DDP often load the weights and the optimizer of rank 0, which would replace this worker's."""
        loaded = {buffers: checkpoint.fingerprint(self._worker, buffers=buffers) for buffers in (False, True)}

        def check(is_forward: bool) -> None:
            if loaded[is_forward] != checkpoint.fingerprint(self._worker, buffers=is_forward):
                raise UserError(
                    f"rank {self._node.rank} has lost its own weights or optimizer since it loaded the run's state: "
                    "do that after you have loaded the model and the optimizer"
                )

        self._worker.check_start = check
