"""The calls of a node that a cluster may leave out.

A strategy says which of them it needs (`Strategy.needs`), and a cluster which it offers (`Backend.offers`). So a run is
refused before it starts, and does not fail in the middle.
"""

from typing import Literal

from manyhands.utils.errors import RunError

Call = Literal["poll", "halt", "next_number", "forward", "outputs", "act", "crash"]

CALLS: dict[Call, str] = {
    "poll": "look for a message without waiting, or wait only until a deadline",
    "halt": "halt the local steps of a worker",
    "next_number": "let workers share the steps of an epoch",
    "forward": "compute a part of a model",
    "outputs": "compute the outputs of a model without a gradient",
    "act": "let workers act in environments",
    "crash": "let workers crash and return",
}
"""what a cluster can do if it offers each"""


def missing(call: Call) -> RunError:
    """The error if a strategy makes such a call without having said so."""
    return RunError(f"this cluster cannot {CALLS[call]}: choose another --cluster")
