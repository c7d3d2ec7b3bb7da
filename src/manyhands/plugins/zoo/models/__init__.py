"""Models by name. Listing them does not import torch.

It may import what `zoo` may.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from manyhands.tasks.names import whole_option
from manyhands.utils.config.values import read
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import nn

SIMPLE = ("logistic", "mlp", "cnn", "lenet5", "niid-cnn", "pfl-cnn")
FOR_TABLES = ("logistic", "mlp")
RESNETS: dict[str, tuple[str, tuple[int, ...]]] = {  # block and depths: He et al. 2016, table 1
    "resnet18": ("basic", (2, 2, 2, 2)),
    "resnet20": ("basic", (3, 3, 3)),  # their section 4.2, but with projections as shortcuts (option B)
    "resnet34": ("basic", (3, 4, 6, 3)),
    "resnet50": ("bottleneck", (3, 4, 6, 3)),
    "resnet101": ("bottleneck", (3, 4, 23, 3)),
    "resnet152": ("bottleneck", (3, 8, 36, 3)),
}
_TRANSFORMER = ("layers", "heads", "width")
TEXT: dict[str, tuple[str, ...]] = {
    "gpt": _TRANSFORMER,
    "lstm": ("layers", "width"),
    "llama": (*_TRANSFORMER, "kv_heads", "head_width", "hidden", "vocabulary", "theta", "gated", "tied"),
}
"""models of texts, and their options"""
_SWITCHES = ("gated", "tied")
_LARGEST = {"width": 99_999, "hidden": 999_999, "vocabulary": 9_999_999, "theta": 999_999_999, "context": 100_000}
"""of the options of language models that can have more than four digits"""
RESNET_OPTIONS = ("block", "depths", "width", "norm", "residual")
_OPTIONS = {**dict.fromkeys(RESNETS, RESNET_OPTIONS), "vgg11": ("norm",), "quicknet": ("width", "norm"), **TEXT}
MODEL_NAMES: tuple[str, ...] = (*SIMPLE, *RESNETS, "vgg11", "quicknet")


def build(name: str, input_shape: tuple[int, ...], classes: int, **options: str | int) -> nn.Sequential:
    """A new sequence of layers that maps inputs [b, *input_shape] to logits [b, classes], with random weights.

    Models of texts return [b, characters, classes]. Some models take options, also as text, such as
    ``depths="2-2-2-2"`` and ``width="32"``. The weights are float32, and come from torch's global random generator of
    the CPU. Raises UserError if the name, an option or the input shape is wrong.
    """
    if name not in (*MODEL_NAMES, *TEXT):
        raise UserError(f"unknown model '{name}': choose from {', '.join((*MODEL_NAMES, *TEXT))}")
    takes = _OPTIONS.get(name, ())
    for option in options:
        if option.replace("-", "_") not in takes:
            raise UserError(f"model '{name}' has no option '{option}'; it takes {', '.join(takes) or 'none'}")
    from manyhands.utils.pytorch.defaults import built_in_layers

    try:
        with built_in_layers():
            return _layers(name, input_shape, classes, options)
    except UserError as error:
        raise UserError(f"model '{name}': {error}") from None


def _layers(name: str, input_shape: tuple[int, ...], classes: int, options: dict[str, Any]) -> nn.Sequential:
    if name in RESNETS:
        from manyhands.plugins.zoo.models import resnet

        block, depths = RESNETS[name]
        chosen = {"block": block, "depths": depths, "width": 16 if name == "resnet20" else 64, **options}
        return resnet.resnet(input_shape, classes, **chosen)
    if name in ("vgg11", "quicknet"):
        from manyhands.plugins.zoo.models import quicknet, vgg

        return (vgg.vgg11 if name == "vgg11" else quicknet.quicknet)(input_shape, classes, **options)
    if name in TEXT:
        from manyhands.plugins.zoo.models import llama, text

        shape: dict[str, Any] = {key.replace("-", "_"): text_option(key, value) for key, value in options.items()}
        return (llama.llama if name == "llama" else text.BUILDERS[name])(input_shape[0], classes, **shape)
    from manyhands.plugins.zoo.models import simple

    return simple.BUILDERS[name](input_shape, classes)


def text_option(option: str, value: str | int) -> int:
    """The value of an option of a language model; raises UserError if it cannot have it."""
    if option in _SWITCHES:
        return bool(read(option, bool, str(value).lower()))
    return whole_option(option, value, _LARGEST.get(option, 9_999))
