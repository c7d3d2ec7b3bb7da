import pytest

from manyhands.learner.mesh import Mesh
from manyhands.utils.config.values import read
from manyhands.utils.errors import UserError


def test_neighbours_on_the_tensor_axis_have_consecutive_ranks() -> None:
    mesh = Mesh(pipeline=2, tensor=2).of(8)
    assert (mesh, mesh.holders, mesh.copies) == (Mesh(data=2, pipeline=2, tensor=2), 4, 2)
    places = {axis: list(ranks) for axis, ranks in mesh.groups_of(5).items()}
    assert places == {"data": [1, 5], "model": [4, 5, 6, 7], "pipeline": [5, 7], "tensor": [4, 5]}


def test_groups_are_all_that_average_or_add_up() -> None:
    groups = Mesh(data=2, tensor=2).groups()
    assert sorted(map(list, groups)) == [[0, 1], [0, 2], [1, 3], [2, 3]]


def test_a_mesh_is_written_as_it_is_read() -> None:
    mesh = read("mesh", Mesh, "data=2,tensor=4")
    assert mesh == Mesh(data=2, tensor=4)
    assert read("mesh", Mesh, str(mesh)) == mesh


@pytest.mark.parametrize(
    ("mesh", "message"),
    [
        (Mesh(data=2, pipeline=2), "--mesh data=2,pipeline=2 needs 4 workers, not 6"),
        (Mesh(tensor=4), "--mesh tensor=4 needs a multiple of 4 workers, not 6"),
    ],
)
def test_all_workers_have_a_place(mesh: Mesh, message: str) -> None:
    with pytest.raises(UserError, match=message):
        mesh.of(6)
