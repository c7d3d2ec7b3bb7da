"""The same command ends with the same bits, whatever has killed it before. ``benchmarks/kills.py`` tries everything."""

from pathlib import Path

import pytest
from killed import differences, small, train

from manyhands import lab
from manyhands.runs.folder import RunFolder
from manyhands.utils.pytorch.forks import why_no_fork

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_no_fork()), reason="processes cannot be copied here")]


@pytest.mark.usefixtures("examined_once")
@pytest.mark.parametrize(("variant", "earliest"), [("gossip", 1), ("fedavg:fraction=0.5", 8)])
def test_a_run_that_is_killed_again_and_again_ends_with_the_same_bits(
    variant: str, earliest: int, tmp_path: Path
) -> None:
    """Both write their files with the same code, so they take turns."""
    specification, task = small(variant)
    lab.train(specification, task=task, out=tmp_path / "first")  # or each copy would import and examine all anew
    operations = train(specification, task, tmp_path / "whole")
    assert operations
    assert operations > 30
    for first in range(earliest, operations + 1, 14):
        folder = tmp_path / str(first)
        assert train(specification, task, folder, first) is None
        train(specification, task, folder, first + 3)  # it may have had less to do
        assert train(specification, task, folder)
        assert RunFolder(folder).is_finished()
        assert not differences(tmp_path / "whole", folder)
