"""Google Drive keeps deleted files in a bin that counts towards the quota."""

import shutil

import pytest

from manyhands import Specification, lab
from manyhands.runs.folder import TENSORS


@pytest.mark.slow
@pytest.mark.parametrize("place", ["MyDrive", "disk"])
def test_only_there_an_old_checkpoint_is_emptied_first(place, tmp_path, monkeypatch):
    sizes, remove = [], shutil.rmtree

    def rmtree(path, **options):
        sizes.extend(file.stat().st_size for file in type(tmp_path)(path).glob(TENSORS))
        remove(path, **options)

    monkeypatch.setattr(shutil, "rmtree", rmtree)
    options = Specification(task="mnist-mini/logistic", strategy="single", epochs=5, samples=64)
    lab.train(options, out=tmp_path / place / "run")
    assert set(map(bool, sizes)) == {place == "disk"}
