"""Residual networks (He et al. 2016, https://arxiv.org/abs/1512.03385) for small images.

The first layer is a 3 × 3 convolution without pooling, as usual for CIFAR. The rest is the ImageNet architecture.
"""

from collections import OrderedDict
from collections.abc import Sequence
from math import gcd
from typing import Literal

import torch.nn.functional as F
from torch import Tensor, nn

from manyhands.plugins.zoo.models.simple import image_shape
from manyhands.tasks.names import whole_option
from manyhands.utils.config.values import read
from manyhands.utils.errors import UserError


class Basic(nn.Module):
    """Two 3 × 3 convolutions."""

    expansion = 1

    def __init__(self, inputs: int, channels: int, stride: int, norm: str) -> None:
        super().__init__()
        self.conv1 = convolution(inputs, channels, 3, stride)
        self.norm1 = normalisation(norm, channels)
        self.conv2 = convolution(channels, channels, 3)
        self.norm2 = normalisation(norm, channels)
        self.shortcut = projection(inputs, channels, stride, norm)

    def forward(self, x: Tensor) -> Tensor:
        out = F.relu(self.norm1(self.conv1(x)), inplace=True)
        out = self.norm2(self.conv2(out))
        return F.relu(out + self.shortcut(x), inplace=True)


class Bottleneck(nn.Module):
    """A 1 × 1 reduction, a 3 × 3 convolution with the stride, and a 1 × 1 expansion."""

    expansion = 4

    def __init__(self, inputs: int, channels: int, stride: int, norm: str) -> None:
        super().__init__()
        outputs = channels * self.expansion
        self.conv1 = convolution(inputs, channels, 1)
        self.norm1 = normalisation(norm, channels)
        self.conv2 = convolution(channels, channels, 3, stride)
        self.norm2 = normalisation(norm, channels)
        self.conv3 = convolution(channels, outputs, 1)
        self.norm3 = normalisation(norm, outputs)
        self.shortcut = projection(inputs, outputs, stride, norm)

    def forward(self, x: Tensor) -> Tensor:
        out = F.relu(self.norm1(self.conv1(x)), inplace=True)
        out = F.relu(self.norm2(self.conv2(out)), inplace=True)
        out = self.norm3(self.conv3(out))
        return F.relu(out + self.shortcut(x), inplace=True)


BLOCKS: dict[str, type[Basic] | type[Bottleneck]] = {"basic": Basic, "bottleneck": Bottleneck}


def resnet(
    input_shape: tuple[int, ...],
    classes: int,
    *,
    block: str,
    depths: str | Sequence[int],
    width: str | int = 64,
    norm: str = "batch",
    residual: str = "random",
) -> nn.Sequential:
    """Stages of residual blocks; each stage after the first halves the image and doubles the channels.

    ``block`` is basic or bottleneck, ``depths`` the number of blocks per stage, ``width`` the number of channels in the
    first stage and ``norm`` batch or group. With ``residual="zero"``, the last norm of each block starts with gain 0,
    so that the block starts as its shortcut (Goyal et al. 2017, https://arxiv.org/abs/1706.02677, section 5.1).

    Maps images [b, *input_shape] to logits [b, classes]. Raises UserError if a value is wrong.
    """
    make = BLOCKS[read("block", Literal["basic", "bottleneck"], block)]
    norm = read("norm", Literal["batch", "group"], norm)
    width = whole_option("width", width)
    inputs, _, _ = image_shape(input_shape)
    first = convolution(inputs, width, 3)
    blocks: list[nn.Module] = []
    inputs = width
    for stage, depth in enumerate(_depths(depths)):
        channels = width * 2**stage
        for index in range(depth):
            stride = 2 if stage > 0 and index == 0 else 1
            blocks.append(make(inputs, channels, stride, norm))
            inputs = channels * make.expansion
    if read("residual", Literal["random", "zero"], residual) == "zero":
        for one in blocks:
            nn.init.zeros_(one.get_parameter("norm2.weight" if make is Basic else "norm3.weight"))
    return nn.Sequential(
        OrderedDict(
            conv=first,
            norm=normalisation(norm, width),
            relu=nn.ReLU(inplace=True),
            blocks=nn.Sequential(*blocks),
            pool=nn.AdaptiveAvgPool2d(1),
            flatten=nn.Flatten(),
            output=nn.Linear(inputs, classes),
        )
    )


def convolution(inputs: int, outputs: int, kernel: int, stride: int = 1) -> nn.Conv2d:
    """A convolution that keeps the size at stride 1; no bias, because a norm follows; He et al. 2015 initialisation."""
    layer = nn.Conv2d(inputs, outputs, kernel, stride, padding=kernel // 2, bias=False)
    nn.init.kaiming_normal_(layer.weight, mode="fan_out", nonlinearity="relu")
    return layer


def normalisation(norm: str, channels: int) -> nn.Module:
    """Batch norm, or group norm with 32 groups (Wu & He 2018, https://arxiv.org/abs/1803.08494).

    If the number of channels is not a multiple of 32, there are as many groups as divide both.
    """
    return nn.BatchNorm2d(channels) if norm == "batch" else nn.GroupNorm(gcd(32, channels), channels)


def projection(inputs: int, outputs: int, stride: int, norm: str) -> nn.Module:
    """The shortcut: the identity if the shape stays the same, else a strided 1 × 1 convolution (option B)."""
    if inputs == outputs and stride == 1:
        return nn.Identity()
    return nn.Sequential(convolution(inputs, outputs, 1, stride), normalisation(norm, outputs))


def _depths(value: object) -> tuple[int, ...]:
    parts = value.split("-") if isinstance(value, str) else value
    if not isinstance(parts, list | tuple) or not parts:
        raise UserError(f"depths must be blocks per stage such as 2-2-2-2, not '{value}'")
    return tuple(whole_option("each of depths", part) for part in parts)
