"""VGG (Simonyan & Zisserman 2015, https://arxiv.org/abs/1409.1556) for small images."""

from typing import Literal

from torch import nn

from manyhands.plugins.zoo.models.resnet import convolution, normalisation
from manyhands.plugins.zoo.models.simple import image_shape
from manyhands.utils.config.values import read

_STAGES = ((64,), (128,), (256, 256), (512, 512), (512, 512))


def vgg11(input_shape: tuple[int, ...], classes: int, *, norm: str = "batch") -> nn.Sequential:
    """The paper's configuration A as usual for CIFAR: with a norm after each convolution, and only one dense layer.

    9,228,362 parameters for 32 × 32 × 3. Each stage halves the image, unless a side has only one pixel left. Raises
    UserError if ``norm`` is not batch or group.
    """
    norm = read("norm", Literal["batch", "group"], norm)
    inputs, rows, columns = image_shape(input_shape)
    layers: list[nn.Module] = []
    for stage in _STAGES:
        for outputs in stage:
            layers += [convolution(inputs, outputs, 3), normalisation(norm, outputs), nn.ReLU(inplace=True)]
            inputs = outputs
        if min(rows, columns) > 1:
            layers.append(nn.MaxPool2d(2))
            rows, columns = rows // 2, columns // 2
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(inputs * rows * columns, classes))
