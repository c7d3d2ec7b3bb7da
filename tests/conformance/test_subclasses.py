"""An empty subclass is its parent. So what watches your own code refuses nothing, and counts no time twice."""

from dataclasses import fields, replace

import pytest
from table import VARIANTS, Run, specify, task_of
from toys import Normed

from manyhands import Node
from manyhands.studies.conformance import checks
from manyhands.studies.conformance.trials import VariantRuns

pytestmark = pytest.mark.slow
MORE = [
    "fedavg:aggregation=krum:0",
    "fedavg:aggregation=median,bucket=2",
    "fedavg:aggregation=uniform,secure=true",
    "fedavg:cohort=weighted,fraction=0.5,over_selection=0.5",
    "fedavg:aggregation=median,deadline=1us",
    "fedbuff:aggregation=median,buffer=6",
    "parameter-server:aggregation=median,bucket=2",
]


@pytest.mark.parametrize("variant", [*VARIANTS, *MORE])
def test_an_empty_subclass_has_the_same_files_however_often_it_evaluates(variant, tmp_path):
    specification = specify(variant, workers=4)
    parent = specification.strategy
    kind = type("Subclass", (type(parent),), {"__module__": __name__})
    subclass = kind(**{option.name: getattr(parent, option.name) for option in fields(parent)})
    trials = VariantRuns(replace(specification, strategy=subclass), task_of(variant, Normed, 96), tmp_path)
    assert Run(trials.reference.folder).files() == Run(trials.train(strategy=parent).folder).files()
    verdict = checks.ignores_evaluations(trials)
    assert verdict.status != "failed", verdict.detail


def test_that_holds_too_if_the_program_has_a_cluster_with_a_gradient_of_its_own(tmp_path):
    class OwnNode(Node):
        async def gradient(self, batch):
            return await super().gradient(batch)

    test_an_empty_subclass_has_the_same_files_however_often_it_evaluates("all-reduce:compression=eden:2", tmp_path)
