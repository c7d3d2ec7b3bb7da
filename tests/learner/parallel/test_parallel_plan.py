import pytest
import torch
from torch import nn

from manyhands.learner.inspection.measurement import measure
from manyhands.learner.mesh import Mesh
from manyhands.learner.parallel.plan import ParallelPlan, divide
from manyhands.plugins.zoo.models.text import gpt
from manyhands.utils.errors import UserError

PARAMETERS, STATISTICS = 105, 12


def dense() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(4, 6), nn.ReLU(), nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Linear(6, 3))


def parallel_plan(mesh: Mesh, **options: int) -> ParallelPlan:
    model = dense()
    return ParallelPlan(model, measure(model, lambda: model(torch.zeros(2, 4)), 2), mesh, **options)


@pytest.mark.parametrize(
    ("costs", "parts", "lengths"),
    [([1, 1, 1, 1], 2, [2, 2]), ([5, 1, 1, 1], 2, [1, 3]), ([1, 1, 1, 3], 3, [1, 2, 1]), ([0, 0, 7], 3, [1, 1, 1])],
)
def test_the_most_expensive_part_is_as_cheap_as_possible(costs: list[float], parts: int, lengths: list[int]) -> None:
    assert [len(part) for part in divide(costs, parts)] == lengths


@pytest.mark.parametrize("mesh", [Mesh(data=1, pipeline=3), Mesh(data=2, tensor=2), Mesh(data=1, pipeline=2, tensor=1)])
def test_the_parts_of_all_workers_are_the_model(mesh: Mesh) -> None:
    """Also their mean, although some weights are at several workers."""
    parts, weights = parallel_plan(mesh), torch.randn(PARAMETERS + STATISTICS)
    ranks = range(mesh.copies * mesh.holders)
    assert parts.size == len(weights)
    whole = torch.stack([parts.contribution(rank, parts.places(rank).take(weights)) for rank in ranks]).sum(0)
    torch.testing.assert_close(whole, weights)
    assert sum(parts.squared_distance(rank, parts.places(rank).take(weights), weights) for rank in ranks) == 0


def test_workers_that_share_the_weights_have_equal_shares_of_each_block() -> None:
    positions = torch.arange(PARAMETERS + STATISTICS)
    shares = [parallel_plan(Mesh(data=3), shared_by=3).places(rank).take(positions)[:-STATISTICS] for rank in range(3)]
    assert sorted(torch.cat(shares).tolist()) == list(range(PARAMETERS))
    assert [len(share) for share in shares] == [PARAMETERS // 3] * 3


def test_shares_of_two_dense_layers_add_up_to_both() -> None:
    model, inputs = dense().eval(), torch.randn(5, 4)
    parts = parallel_plan(Mesh(data=1, tensor=3))
    outputs = []
    for rank in range(3):
        (first, last) = parts.part(model, rank)[0]
        assert first.share is not None
        assert last.share is None
        outputs.append(first.share(first.whole(inputs) if first.whole else inputs))
    torch.testing.assert_close(sum(outputs), model[:4](inputs))


def test_what_cannot_be_divided_is_refused() -> None:
    with pytest.raises(
        UserError, match="5 workers cannot form a pipeline, because the model has 4 blocks with weights"
    ):
        parallel_plan(Mesh(data=1, pipeline=5))
    text = gpt(4, 5, layers=1, width=8)
    forward = measure(text, lambda: text(torch.zeros(1, 4).long()), 1)
    with pytest.raises(UserError, match="4 attention heads cannot be divided equally among 3 workers"):
        ParallelPlan(text, forward, Mesh(data=1, tensor=3)).part(text, 0)
    with pytest.raises(UserError, match="a dense layer with 6 outputs cannot be shared by 7 workers"):
        parallel_plan(Mesh(data=1, tensor=7)).part(dense(), 0)
