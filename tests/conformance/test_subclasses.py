"""An empty subclass is its parent. So what watches your own code refuses nothing, and counts no time twice."""

from dataclasses import replace

import pytest
from table import Run, empty_subclass, specify, task_of
from toys import Normed

from manyhands import Node
from manyhands.studies.conformance import checks
from manyhands.studies.conformance.trials import VariantRuns

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("variant", ["gossip", "fedavg", "parameter-server:consistency=async"])
def test_an_empty_subclass_has_the_same_files_however_often_it_evaluates(variant, tmp_path):
    """``test_variants`` shows it for all others."""
    specification = specify(variant, workers=4)
    parent = specification.strategy
    trials = VariantRuns(
        replace(specification, strategy=empty_subclass(parent)), task_of(variant, Normed, 96), tmp_path
    )
    assert (
        Run(trials.reference.folder).files_without_census()
        == Run(trials.train(strategy=parent).folder).files_without_census()
    )
    verdict = checks.ignores_evaluations(trials)
    assert verdict.status != "failed", verdict.detail


def test_that_holds_too_if_the_program_has_a_cluster_with_a_gradient_of_its_own(tmp_path):
    class OwnNode(Node):
        async def gradient(self, batch):
            return await super().gradient(batch)

    test_an_empty_subclass_has_the_same_files_however_often_it_evaluates("all-reduce:compression=eden:2", tmp_path)
