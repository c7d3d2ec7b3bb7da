"""Clients with natural groups are tested on these groups."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from manyhands import Task, lab
from manyhands.strategies.fedavg import FedAvg
from manyhands.tasks.partition import Groups
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError

DATA = torch.zeros(9, 2), torch.arange(9) % 2
TASK = Task(
    model=partial(torch.nn.Linear, 2, 2), train=DATA, test=DATA, groups=[*"dddcccbbb"], test_groups=[*"cdcdbcbda"]
)


@pytest.mark.parametrize(("samples", "tests", "parts"), [(9, 6, [[4], [0, 2, 5], [1, 3]]), (6, 4, [[1, 3], [0, 2]])])
def test_each_client_has_the_test_samples_of_its_group(samples: int, tests: int, parts: list[list[int]]) -> None:
    run = Specification(strategy=FedAvg(), workers=len(parts), partition=Groups(), samples=samples, test_samples=tests)
    assert [part.tolist() for part in lab.prepare(run, TASK).split.test] == parts


def test_groups_without_training_samples_are_still_tested() -> None:
    run = Specification(strategy=FedAvg(), workers=3, partition=Groups())
    assert sum(map(len, lab.prepare(run, TASK).split.test)) == 9


def test_each_test_sample_needs_a_group() -> None:
    with pytest.raises(UserError, match="each of the 9 test samples"):
        replace(TASK, test_groups=[0])
