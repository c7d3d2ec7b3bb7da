"""Finds the habits of a DDP script that do not suit the two sets of weights of ``streaming-sgd``."""

from collections.abc import Callable, Set

from torch import Tensor, nn

from manyhands.scripts.distribute.steps.hooks import with_gradients
from manyhands.scripts.distribute.watchers.mistakes import WATCHED
from manyhands.scripts.drop_in.choosing import TWO_BITS
from manyhands.utils.pytorch.tensors import graph_of

REMEDY = f"use the strategy {TWO_BITS}"
IN_A_ROW = 5
"""updates with a pass without gradients. An evaluation is rarer"""
WITHOUT_GRADIENTS = (
    "the script calls the model without gradients in every step. Such a pass has older weights than a training pass, "
    f"which can ruin the training if the loss uses its outputs: {REMEDY}"
)
WITHOUT_BACKWARD = (
    "a pass with gradients had no backward pass. It has used this host's own weights, so the ranks get different "
    f"outputs: evaluate under torch.no_grad(), or {REMEDY}"
)
BEFORE_THE_WRAPPER = (
    "the script computes with a parameter outside of the wrapper. It has older values there, which can ruin the "
    f"training: use it only in forward(), or {REMEDY}"
)


class PassWatcher:
    """Sees all passes through the model. ``warn`` must show each text only once."""

    def __init__(self, parameters: Set[Tensor], warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._only_inside = set(parameters)
        """the parameters that have the host's own values only within the wrapper"""
        self._steps = self._passes = 0
        self._awaiting_backward: set[int] = set()
        """the numbers of such training passes"""
        self._overdue: set[int] = set()
        """those that were waiting at the end of the last step"""
        self._updates = self._updated_at = 0
        """of the weights, each of which may follow many backward passes; and the step of the last one"""
        self._last_other_pass = self._last_plain_update = 0

    def before_training_pass(self, inputs: object) -> None:
        if not 0 < self._steps < WATCHED or self._awaiting_backward:  # the inputs may be the outputs of an earlier pass
            return
        leaves = (getattr(node, "variable", None) for node in graph_of(*with_gradients(inputs)))
        if not self._only_inside.isdisjoint(leaves):
            self._warn(BEFORE_THE_WRAPPER)

    def after_training_pass(self, outputs: list[Tensor]) -> None:
        self._passes += 1
        number = self._passes
        for output in outputs if self._steps else ():  # a script may try its model before it trains
            self._awaiting_backward.add(number)
            output.register_hook(lambda _: self._awaiting_backward.discard(number))  # type: ignore[no-untyped-call]

    def note_layer_outside(self, layer: nn.Module) -> None:
        """Note that the script trains a layer outside of the wrapper."""
        self._only_inside.difference_update(layer.parameters())

    def note_other_pass(self) -> None:
        """Note a pass that is not for training."""
        self._last_other_pass = self._updates

    def after_update(self) -> None:
        if self._updated_at == self._steps:  # a further optimizer
            return
        if self._last_other_pass < self._updates:
            self._last_plain_update = self._updates
        elif self._updates - self._last_plain_update >= IN_A_ROW:
            self._warn(WITHOUT_GRADIENTS)
        self._updates += 1
        self._updated_at = self._steps

    def after_step(self, *, is_within_forward: bool) -> None:
        """``is_within_forward``: whether the model has made its backward pass itself, as Lightning's may."""
        if is_within_forward:
            self._awaiting_backward.clear()
        if self._overdue & self._awaiting_backward:  # a script may make two passes, and then two backward passes
            self._warn(WITHOUT_BACKWARD)
        self._awaiting_backward -= self._overdue
        self._overdue = set(self._awaiting_backward)
        self._steps += 1
