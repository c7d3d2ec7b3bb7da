"""A dry run takes the same time and bytes as the run: to the nanosecond, and to the byte."""

from pathlib import Path

import pytest
from table import TYPICAL, assert_is_predicted, harsh, specify, task_of, train
from toys import Normed, toy

from manyhands import lab
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.errors import UserError


@pytest.mark.slow
@pytest.mark.parametrize("variant", TYPICAL)
def test_it_takes_what_the_run_takes(variant: str, tmp_path: Path) -> None:
    """``test_variants`` shows it for all others."""
    specification, task = harsh(variant, 3), task_of(variant, Normed, 120)
    assert_is_predicted(train(specification, task, tmp_path), specification, task)


def test_only_simulated_runs_can_have_a_dry_run() -> None:
    with pytest.raises(UserError, match="a dry run needs a simulated cluster, not processes"):
        lab.dry_run(specify("all-reduce", workers=2, cluster=Processes()), task=toy())
