import pytest
import torch

from manyhands.plugins.zoo.models import build
from manyhands.plugins.zoo.models.quicknet import whitening
from manyhands.utils.errors import UserError


@pytest.mark.parametrize(("channels", "filters"), [(1, 16), (3, 24), (4, 24)])
def test_the_fixed_filters_are_orthogonal_and_have_both_signs(channels: int, filters: int) -> None:
    weight = whitening(channels).weight
    assert not weight.requires_grad
    assert torch.equal(weight, whitening(channels).weight)
    assert torch.equal(weight[0::2], -weight[1::2])
    directions = torch.nn.functional.normalize(weight[0::2].flatten(1))
    torch.testing.assert_close(directions @ directions.T, torch.eye(filters))


@pytest.mark.parametrize("name", ["quicknet", "vgg11"])
@pytest.mark.parametrize("shape", [(1, 8, 8), (3, 15, 47), (4, 64, 64)])
def test_other_images_and_group_norm(name: str, shape: tuple[int, ...]) -> None:
    with torch.device("meta"):
        model = build(name, shape, 100, norm="group")
        assert model(torch.empty(2, *shape)).shape == (2, 100)
    assert not list(model.buffers())


@pytest.mark.parametrize(
    ("side", "options", "words"), [(7, {}, "at least 8 × 8"), (8, {"width": "0"}, "width"), (8, {"norm": "x"}, "norm")]
)
def test_wrong_input(side: int, options: dict[str, str], words: str) -> None:
    with pytest.raises(UserError, match=words):
        build("quicknet", (3, side, side), 10, **options)
