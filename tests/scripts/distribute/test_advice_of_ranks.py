"""The advice of errors that need several ranks. The cases that pytest has selected share one launch of four."""

import os
from pathlib import Path

import pytest
from torch.testing import assert_close

from shared_folders import shared_folder

from .advised_ranks import ADVICE
from .test_machines import launch, selected
from .test_ranks import variables_of_ranks

pytestmark = [pytest.mark.slow, pytest.mark.unix]


@pytest.fixture(scope="module")
def ranks(request, tmp_path_factory):
    paths = filter(None, [str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")])
    variables = variables_of_ranks() | {"MASTER_ADDR": "127.0.0.1", "PYTHONPATH": os.pathsep.join(paths)}
    folder, cases = shared_folder(tmp_path_factory, "advice"), selected(request, "ranks")
    return launch(folder, cases, lambda _: variables, ("-m", "scripts.distribute.advised_ranks"))


@pytest.mark.parametrize("case", ADVICE)
def test_the_advice_leads_to_a_right_run(case, ranks):
    refusal, first_outcomes = ranks[0][case]
    assert case in refusal
    for _, outcomes in (rank[case] for rank in ranks):
        for outcome, first in zip(outcomes, first_outcomes, strict=True):
            assert_close(outcome["weights"], first["weights"], atol=0, rtol=0)
            if "plain" in outcome:
                assert_close(outcome["weights"], outcome["plain"], atol=1e-6, rtol=0)
            else:
                assert outcome["fall"] > 0
