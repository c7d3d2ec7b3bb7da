"""PyTorch's losses: the outputs and the targets that each takes, and its lowest value."""

from collections.abc import Callable
from enum import Enum
from typing import Any, NamedTuple

import torch.nn.functional as F


class Values(Enum):
    """What a loss takes as outputs or as targets, in the words of messages."""

    ANY = "any numbers"
    LOGITS = "logits"
    PROBABILITIES = "numbers from 0 to 1"
    LOG_PROBABILITIES = "log-probabilities"
    CLASSES = "class numbers or their probabilities"
    SIGNS = "-1 and 1"
    COUNTS = "numbers from 0"


class TorchLoss(NamedTuple):
    """A row of the table."""

    name: str
    """the name of its module in ``torch.nn``"""
    outputs: Values
    targets: Values
    lowest: float | None = 0.0
    """its lowest value for such outputs and targets; None if it has no simple one"""
    decides: str = ""
    """``class`` if the highest output is the predicted class, ``yes or no`` if each output is a decision"""
    is_weighed: bool = False
    """whether `LossCalls` knows what it is a mean over"""


_ANY, _LOGITS, _PROBABILITIES, _LOGS = Values.ANY, Values.LOGITS, Values.PROBABILITIES, Values.LOG_PROBABILITIES
CLASS, YES_OR_NO = "class", "yes or no"

TORCH_LOSSES: dict[Callable[..., Any], TorchLoss] = {
    F.cross_entropy: TorchLoss("CrossEntropyLoss", _LOGITS, Values.CLASSES, decides=CLASS, is_weighed=True),
    F.nll_loss: TorchLoss("NLLLoss", _LOGS, Values.CLASSES, decides=CLASS, is_weighed=True),
    F.kl_div: TorchLoss("KLDivLoss", _LOGS, _PROBABILITIES, lowest=None, decides=CLASS),
    F.multi_margin_loss: TorchLoss("MultiMarginLoss", _ANY, Values.CLASSES, decides=CLASS),
    F.binary_cross_entropy: TorchLoss("BCELoss", _PROBABILITIES, _PROBABILITIES, decides=YES_OR_NO, is_weighed=True),
    F.binary_cross_entropy_with_logits: TorchLoss(
        "BCEWithLogitsLoss", _LOGITS, _PROBABILITIES, decides=YES_OR_NO, is_weighed=True
    ),
    F.multilabel_soft_margin_loss: TorchLoss("MultiLabelSoftMarginLoss", _LOGITS, _PROBABILITIES, decides=YES_OR_NO),
    F.soft_margin_loss: TorchLoss("SoftMarginLoss", _LOGITS, Values.SIGNS, decides=YES_OR_NO),
    F.mse_loss: TorchLoss("MSELoss", _ANY, _ANY, is_weighed=True),
    F.l1_loss: TorchLoss("L1Loss", _ANY, _ANY, is_weighed=True),
    F.smooth_l1_loss: TorchLoss("SmoothL1Loss", _ANY, _ANY, is_weighed=True),
    F.huber_loss: TorchLoss("HuberLoss", _ANY, _ANY, is_weighed=True),
    F.poisson_nll_loss: TorchLoss("PoissonNLLLoss", _ANY, Values.COUNTS, lowest=None),
    F.gaussian_nll_loss: TorchLoss("GaussianNLLLoss", _ANY, _ANY, lowest=None),
    F.ctc_loss: TorchLoss("CTCLoss", _LOGS, _ANY),
    F.multilabel_margin_loss: TorchLoss("MultiLabelMarginLoss", _ANY, _ANY),
    F.hinge_embedding_loss: TorchLoss("HingeEmbeddingLoss", Values.COUNTS, Values.SIGNS),
    F.margin_ranking_loss: TorchLoss("MarginRankingLoss", _ANY, _ANY),
    F.cosine_embedding_loss: TorchLoss("CosineEmbeddingLoss", _ANY, Values.SIGNS),
    F.triplet_margin_loss: TorchLoss("TripletMarginLoss", _ANY, _ANY),
    F.triplet_margin_with_distance_loss: TorchLoss("TripletMarginWithDistanceLoss", _ANY, _ANY),
}
OF_PAIRS: set[Callable[..., Any]] = {F.margin_ranking_loss, F.cosine_embedding_loss}
"""the losses that take two tensors before their targets"""
if linear_cross_entropy := getattr(F, "linear_cross_entropy", None):  # earlier versions of PyTorch lack it
    TORCH_LOSSES[linear_cross_entropy] = TorchLoss("LinearCrossEntropyLoss", _ANY, Values.CLASSES)
    OF_PAIRS.add(linear_cross_entropy)
