"""The values of options that several strategies refuse, each for a reason of its own."""

from manyhands.updates.dp_sgd import RecordPrivacy
from manyhands.utils.config.refusals import Refusal


def inaccurate_compression(reason: str) -> Refusal:
    """Refuse a compression that loses more than the strategy can correct with error feedback."""
    return Refusal(
        "compression",
        reason,
        when=lambda compression: not compression.accurate,
        values="anything coarser than bf16, int8 or qsgd:255",
        advice="use bf16, int8 or qsgd:255",
    )


def layerwise_compression(reason: str) -> Refusal:
    """Refuse a compression that needs whole layers."""
    return Refusal(
        "compression",
        reason,
        when=lambda compression: compression.layerwise,
        values="powersgd and block-top-k",
        advice="use one that needs no whole layers, such as top-k:0.01",
    )


def record_privacy(reason: str) -> Refusal:
    """Refuse DP-SGD, whose bound holds only if a client uses each batch for one gradient."""
    return Refusal(
        "privacy",
        reason,
        when=lambda privacy: isinstance(privacy, RecordPrivacy),
        values="dp-sgd",
        advice="use dp, or another strategy such as fedavg",
    )
