"""Small models: logistic regression, dense and convolutional networks."""

from collections import OrderedDict
from collections.abc import Callable
from math import prod

from torch import nn

from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.layers.pooling import MaxPool2x2
from manyhands.utils.errors import UserError


def logistic(input_shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Multinomial logistic regression on the flattened input: 7,850 parameters for MNIST."""
    return nn.Sequential(nn.Flatten(), nn.Linear(prod(input_shape), classes))


def mlp(input_shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """The 2NN of McMahan et al. 2017 (https://arxiv.org/abs/1602.05629): 199,210 parameters for MNIST."""
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(prod(input_shape), 200),
        nn.ReLU(),
        nn.Linear(200, 200),
        nn.ReLU(),
        nn.Linear(200, classes),
    )


def cnn(input_shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """The CNN of McMahan et al. 2017 (https://arxiv.org/abs/1602.05629): 1,663,370 parameters for MNIST."""
    channels, height, width = image_shape(input_shape, least=4)
    return nn.Sequential(
        OrderedDict(
            conv1=nn.Conv2d(channels, 32, 5, padding=2),
            pool1=MaxPool2x2(),
            relu1=nn.ReLU(),
            conv2=nn.Conv2d(32, 64, 5, padding=2),
            pool2=MaxPool2x2(),
            relu2=nn.ReLU(),
            flatten=nn.Flatten(),
            dense=nn.Linear(64 * (height // 4) * (width // 4), 512),
            relu3=nn.ReLU(),
            output=nn.Linear(512, classes),
        )
    )


def lenet5(input_shape: tuple[int, ...], classes: int, *, padded: bool = True) -> nn.Sequential:
    """LeNet-5 (LeCun et al. 1998, https://doi.org/10.1109/5.726791) with ReLU, max pooling and a linear output.

    61,706 parameters for 28 × 28 × 1. Images smaller than the paper's 32 × 32 are padded by two pixels on each side, so
    that both sizes end as 16 maps of 5 × 5. ``padded=False`` does not pad.
    """
    channels, height, width = image_shape(input_shape, least=12 if padded else 16)
    padding = 2 if padded and min(height, width) < 32 else 0
    rows, columns = (((side + 2 * padding - 4) // 2 - 4) // 2 for side in (height, width))
    return nn.Sequential(
        OrderedDict(
            conv1=nn.Conv2d(channels, 6, 5, padding=padding),
            pool1=MaxPool2x2(),
            relu1=nn.ReLU(),
            conv2=nn.Conv2d(6, 16, 5),
            pool2=MaxPool2x2(),
            relu2=nn.ReLU(),
            flatten=nn.Flatten(),
            dense1=nn.Linear(16 * rows * columns, 120),
            relu3=nn.ReLU(),
            dense2=nn.Linear(120, 84),
            relu4=nn.ReLU(),
            output=nn.Linear(84, classes),
        )
    )


def niid_cnn(input_shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """The ``simple-cnn`` of NIID-Bench, Li et al. 2022 (https://arxiv.org/abs/2102.02079): LeNet-5 without padding.

    44,426 parameters for 28 × 28 × 1, where the last maps are 4 × 4, and 62,006 for 32 × 32 × 3.
    """
    return lenet5(input_shape, classes, padded=False)


def pfl_cnn(input_shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """The ``simple_cnn`` of pfl-research, Granqvist et al. 2024 (https://arxiv.org/abs/2404.06430), with its dropout.

    1,626,442 parameters for 32 × 32 × 3. The initial weights are uniform (Glorot and Bengio 2010), as in the original
    code (https://github.com/apple/pfl-research, benchmarks/model/pytorch/cnn.py); the biases are torch's.
    """
    channels, height, width = image_shape(input_shape, least=6)
    model = nn.Sequential(
        OrderedDict(
            conv1=nn.Conv2d(channels, 32, 3),
            relu1=nn.ReLU(),
            conv2=nn.Conv2d(32, 64, 3),
            pool=MaxPool2x2(),
            relu2=nn.ReLU(),
            dropout1=Dropout(0.25),
            flatten=nn.Flatten(),
            dense=nn.Linear(64 * ((height - 4) // 2) * ((width - 4) // 2), 128),
            relu3=nn.ReLU(),
            dropout2=Dropout(0.5),
            output=nn.Linear(128, classes),
        )
    )
    for parameter in model.parameters():
        if parameter.dim() > 1:
            nn.init.xavier_uniform_(parameter)
    return model


BUILDERS: dict[str, Callable[[tuple[int, ...], int], nn.Sequential]] = {
    "logistic": logistic,
    "mlp": mlp,
    "cnn": cnn,
    "lenet5": lenet5,
    "niid-cnn": niid_cnn,
    "pfl-cnn": pfl_cnn,
}


def image_shape(input_shape: tuple[int, ...], *, least: int = 1) -> tuple[int, int, int]:
    """The shape as (channels, height, width); raises UserError if it is another one or a side is below ``least``."""
    match input_shape:
        case (channels, height, width) if min(height, width) >= least:
            return channels, height, width
    size = f" of at least {least} × {least} pixels" if least > 1 else ""
    raise UserError(f"takes images [channels, height, width]{size}, not inputs of shape {list(input_shape)}")
