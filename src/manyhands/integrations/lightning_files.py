"""Lightning's checkpoints on each host. Lightning itself assumes one disk, which only rank 0 writes to."""

import os
import shutil
from pathlib import Path, PurePath
from typing import Any

from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import TorchCheckpointIO
from torch import Tensor
from torch.optim import Optimizer

from manyhands.integrations.checkpoints import introduce, open_store
from manyhands.integrations.library_run import LibraryRun
from manyhands.scripts.distribute.checkpoints.disks import Disks, portable
from manyhands.scripts.distribute.checkpoints.origins import describe_optimizer
from manyhands.scripts.distribute.checkpoints.store import LOAD, SAVE
from manyhands.scripts.distribute.start.startup import RunOptions
from manyhands.scripts.distribute.torch_private import tree_leaves, tree_map_only
from manyhands.utils.files.files import link_if_possible
from manyhands.utils.terminal.notices import inform

STATES = "manyhands_states"
"""in a checkpoint: the number of the workers' states. A job that is killed as it replaces the file leaves later ones"""
WORKING_FOLDER = "manyhands_working_folder"
"""in a checkpoint: that of rank 0, whose absolute paths are in the states of the callbacks"""
PLAIN = (Tensor, str, int, float, bool, type(None))


class LightningFiles:
    """The names are those of rank 0, because they may contain metrics that differ between ranks."""

    def __init__(self, strategy: Any, options: RunOptions) -> None:
        self._strategy, self._options = strategy, options
        self.store = open_store(options, None)
        self._folders: dict[str, Path] = {}
        """this rank's folder for each of those in which rank 0 has saved"""
        self._first_working_folder = os.getcwd()
        self._removed: list[Path] = []
        self._has_saved = False
        """since `follow_first_rank`"""

    @property
    def _trainer(self) -> Any:
        return self._strategy.lightning_module.trainer

    @property
    def _callbacks(self) -> list[Any]:
        return [callback for callback in self._trainer.callbacks if isinstance(callback, ModelCheckpoint)]

    @property
    def _home(self) -> Path:
        return Path(self._callbacks[0].dirpath if self._callbacks else f"{self._trainer.default_root_dir}/checkpoints")

    def _is_plain_file(self, path: Path | str) -> bool:
        """Other plug-ins may write later, elsewhere, or more than one file."""
        return "://" not in str(path) and type(self._strategy.checkpoint_io) is TorchCheckpointIO

    # ---- loading

    def intended_folders(self) -> list[Path]:
        """Below which each ModelCheckpoint would save, before Lightning gives it the absolute path of rank 0."""
        return [Path(callback.dirpath or self._trainer.default_root_dir).absolute() for callback in self._callbacks]

    def prepare(self, given: Path | str | None, intended: list[Path]) -> Path | str | None:
        """The checkpoint to load, which each host has afterwards. All ranks must call this."""
        is_fit = self._trainer.state.fn == "fit"
        with self.store.meeting(LOAD) as disks:
            self._use_own_folders(disks, intended)
            if is_fit:
                introduce(self.store, self._options, self._strategy.lightning_module, {})
            paths = [Path(given).resolve()] if given and "://" not in str(given) else []
            if not (named := [Path(path) for told in disks.gather(list(map(portable, paths))) for path in told]):
                return given
            if is_fit:
                path = self.store.resume(paths, self._home, self._optimizer_settings)
            else:
                path = paths[0].with_name(named[0].name) if paths else named[0]
                self.store.fetch(path, of_any_run=True)
        return str(path) if path and path not in paths else given or named[0]

    def _use_own_folders(self, disks: Disks, intended: list[Path]) -> None:
        """Hosts may have the project in different places."""
        folders = [portable(callback.dirpath) for callback in self._callbacks]
        self._first_working_folder, folders = disks.gather((os.getcwd(), folders))[0]
        for callback, own, folder in zip(self._callbacks, intended, map(os.path.abspath, folders), strict=False):
            if Path(folder).is_relative_to(own) and not Path(callback.dirpath).absolute().is_relative_to(own):
                callback.dirpath = folder

    def _optimizer_settings(self) -> dict[str, Any]:
        """Lightning makes the optimizer only after it has loaded the checkpoint."""
        configured = tree_leaves(self._strategy.lightning_module.configure_optimizers())
        return next((describe_optimizer(part) for part in configured if isinstance(part, Optimizer)), {})

    def fetch_best(self) -> None:
        """Give each host the best checkpoints of a resumed training. All ranks must call this."""
        with self.store.meeting(LOAD) as disks:
            for callback in self._callbacks:
                if all(disks.gather(bool(callback.best_model_path))):
                    self.store.fetch(Path(callback.best_model_path))

    def adapt_paths(self, checkpoint: dict[str, Any]) -> None:
        """Let the callbacks' states name this host's folders."""
        for callback in self._callbacks if self._strategy.lightning_module else ():
            state = checkpoint.get("callbacks", {}).get(callback.state_key, {})
            saved, base = state.get("dirpath"), checkpoint.get(WORKING_FOLDER, self._first_working_folder)
            if saved and Path(saved).is_relative_to(base):
                here = Path(saved).relative_to(base).absolute()
                if here == Path(callback.dirpath):
                    state.update(_moved(state, str(saved), str(here)))

    # ---- saving

    def save(self, checkpoint: dict[str, Any], filepath: Path | str, options: Any, run: LibraryRun | None) -> None:
        """``run``: whose states go with it, if any. All ranks must call this."""
        write, step = self._strategy.checkpoint_io.save_checkpoint, checkpoint.get("global_step", 0)
        if not self._is_plain_file(filepath):
            if run:
                checkpoint = checkpoint | {STATES: run.save(self.store.at(filepath).ranks, step)}
            if self._strategy.is_global_zero:
                write(checkpoint, filepath, storage_options=options)
            return
        path, states = Path(filepath).absolute(), checkpoint.get("callbacks", {})
        with self.store.meeting(SAVE) as disks:
            first = Path(disks.job.gather(SAVE, str(path))[0])
            keys = states.keys() & {callback.state_key for callback in self._callbacks}
            first_states = disks.gather({key: _plain_part(states[key]) for key in keys})[0]
            if states:
                checkpoint = checkpoint | {
                    "callbacks": states | {key: states.get(key, {}) | state for key, state in first_states.items()},
                    WORKING_FOLDER: self._first_working_folder,
                }
            snapshot = run.snapshot(step) if run else None
            with self.store.saving(path.with_name(first.name), step, snapshot) as draft:
                if self.store.is_writer:
                    write(checkpoint, str(draft), storage_options=options)
        self._folders[str(first.parent)], self._has_saved = path.parent, True
        self._removed = [removed for removed in self._removed if removed != path]

    def save_last(self) -> None:
        """Save where ``ckpt_path="last"`` looks."""
        path = str(self._home / "last.ckpt")
        for callback in self._callbacks[:1]:
            path = callback.last_model_path or callback.format_checkpoint_name({}, callback.CHECKPOINT_NAME_LAST)
            callback.last_model_path = path
        self._trainer.save_checkpoint(path, weights_only=False)
        inform(f"saved step {self._trainer.global_step:,} in {path}")

    def remove(self, filepath: Path | str, *, is_training: bool) -> None:
        if not self._is_plain_file(filepath):
            if self._strategy.local_rank == 0:
                shutil.rmtree(self.store.at(filepath).ranks, ignore_errors=True)  # hosts may share a disk
            if self._strategy.is_global_zero:
                self._strategy.checkpoint_io.remove_checkpoint(filepath)
        elif is_training:
            self._removed.append(Path(filepath).absolute())
        else:
            self.store.remove(Path(filepath))

    def follow_first_rank(self) -> None:
        """After a save, make the links that rank 0 has made, and remove what it wants to. All ranks must call this.

        Until now, ``last.ckpt`` may have been a link to a checkpoint that is removed, or have named it as the best.
        """
        if not self._has_saved:
            return
        lasts = [os.path.abspath(callback.last_model_path) for callback in self._callbacks if callback.last_model_path]
        links = {path: os.readlink(path) for path in lasts if os.path.islink(path)}
        with self.store.meeting(SAVE) as disks:
            links, removed = disks.gather((links, list(map(str, self._removed))))[0]
        self._removed, self._has_saved = [], False
        for link, target in links.items() if self.store.is_writer else ():
            path = self._local(link)
            self.store.make_way(path)
            shutil.rmtree(self.store.at(path).ranks, ignore_errors=True)
            if not self._strategy.is_global_zero:
                path.unlink(missing_ok=True)
                link_if_possible(path, target)
        for name in removed:
            self.store.remove(self._local(name))

    def _local(self, of_first_rank: str) -> Path:
        path = Path(of_first_rank)
        return self._folders.get(str(path.parent), path.parent) / path.name


def _plain_part(state: dict[str, Any]) -> dict[str, Any]:
    """Return the entries of a callback's state that another rank can read without unpickling an object."""
    state = tree_map_only(PurePath, str, state)
    return {name: value for name, value in state.items() if all(type(leaf) in PLAIN for leaf in tree_leaves(value))}


def _moved(value: Any, old: str, new: str) -> Any:
    """A callback's state, with another folder in its paths."""
    if isinstance(value, dict):
        return {_moved(key, old, new): _moved(entry, old, new) for key, entry in value.items()}
    return new + value.removeprefix(old) if isinstance(value, str) and value.startswith(old) else value
