"""The store on one disk, with a library that writes a few texts. A save is killed at each of its file operations."""

import os
import shutil
from contextlib import nullcontext, suppress
from itertools import count

import pytest

from manyhands.scripts.distribute.checkpoints.store import CheckpointStore, RankSnapshot
from manyhands.scripts.distribute.job import ScriptJob

pytestmark = pytest.mark.usefixtures("nothing_stays")


class Killed(BaseException):
    """No ``except Exception`` can tidy up after it."""


class Library:
    """It writes a folder of two files, or a single file."""

    def __init__(self, folder, last_file):
        self.path, self.last_file = folder / "checkpoint", last_file
        self.store = CheckpointStore(lambda: nullcontext(ScriptJob.join(60)), last_file)

    def files(self, path):
        return [path / "weights", path / self.last_file] if self.last_file else [path]

    def save(self, step):
        with self.store.saving(self.path, step, nullcontext(RankSnapshot(step, None, lambda _: {}))) as draft:
            for file in self.files(draft):
                file.write_text(str(step))

    def resume(self):
        """The steps of the library's files, and of the rank files."""
        assert self.store.resume([self.path], self.path.parent) == self.path
        ranks = [int(file.name.partition("-")[0]) for file in self.store.at(self.path).ranks.glob("*.pt")]
        return [int(file.read_text()) for file in self.files(self.path)], ranks


def kill_at(operation, monkeypatch):
    calls = count()

    def counting(usual):
        def call(*arguments, **named):
            if next(calls) == operation:
                raise Killed
            return usual(*arguments, **named)

        return call

    for module, name in ((os, "replace"), (os, "fsync"), (shutil, "rmtree")):
        monkeypatch.setattr(module, name, counting(getattr(module, name)))


@pytest.mark.slow
@pytest.mark.parametrize("is_same_run", [True, False], ids=["own", "of another run"])
@pytest.mark.parametrize("last_file", ["state", None], ids=["folder", "file"])
def test_a_killed_save_leaves_the_old_checkpoint_or_the_new_one(last_file, is_same_run, tmp_path, monkeypatch):
    resumed = []
    for operation in count():
        folder, has_ended = tmp_path / str(operation), False
        (library := Library(folder, last_file)).save(1)
        with monkeypatch.context() as patch, suppress(Killed):
            kill_at(operation, patch)
            (library if is_same_run else Library(folder, last_file)).save(2)
            has_ended = True
        steps, ranks = (library := Library(folder, last_file)).resume()
        assert {*steps} == {*ranks}, operation
        resumed += ranks
        if not is_same_run:
            old = [file for file in folder.rglob("*") if file.is_file() and file.read_bytes() == b"1"]
            assert len(old) == len(steps), operation
        library.save(3)
        assert not list(folder.rglob("*.partial"))
        if has_ended:
            break
    assert resumed == sorted(resumed)
    assert (resumed[0], resumed[-2]) == (1, 2)
