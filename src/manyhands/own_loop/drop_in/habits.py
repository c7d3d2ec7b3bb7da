"""Warns of the habits of a DDP script that do not suit the two sets of weights of ``streaming-sgd``."""

from collections.abc import Callable, Set

from torch import Tensor

from manyhands.own_loop.steps.hooks import with_gradients
from manyhands.own_loop.watchers.mistakes import WATCHED
from manyhands.utils.system.tensors import graph_of

REMEDY = "use the strategy all-reduce:compression=eden:2"
IN_A_ROW = 5
"""steps with a pass without gradients. An evaluation is rarer"""
WITHOUT_GRADIENTS = (
    "the script calls the model without gradients in every step. Such a pass has older weights than a training pass, "
    f"which can ruin the training if the loss uses its outputs: {REMEDY}"
)
WITHOUT_BACKWARD = (
    "a pass with gradients had no backward pass. It has used this host's own weights, so the ranks get different "
    f"outputs: evaluate under torch.no_grad(), or {REMEDY}"
)
BEFORE_THE_WRAPPER = (
    "the script calls a layer outside of the wrapper. It has older weights there, which can ruin the training: "
    f"call it in forward(), or {REMEDY}"
)


class PassWatcher:
    """Sees the passes through the wrapper. ``warn`` must show each text only once."""

    def __init__(self, parameters: Set[Tensor], warn: Callable[[str], None]) -> None:
        self._parameters, self._warn = parameters, warn
        self._steps = self._passes = 0
        self._awaiting_backward: set[int] = set()
        """the numbers of such training passes"""
        self._overdue: set[int] = set()
        """those that were waiting at the end of the last step"""
        self._last_without_gradients = -1
        self._last_plain_step = -1

    def before_training_pass(self, inputs: object) -> None:
        if self._steps >= WATCHED or self._awaiting_backward:  # the inputs may be the outputs of an earlier pass
            return
        leaves = (getattr(node, "variable", None) for node in graph_of(*with_gradients(inputs)))
        if not self._parameters.isdisjoint(leaves):
            self._warn(BEFORE_THE_WRAPPER)

    def after_training_pass(self, outputs: list[Tensor]) -> None:
        self._passes += 1
        number = self._passes
        for output in outputs:
            self._awaiting_backward.add(number)
            output.register_hook(lambda _: self._awaiting_backward.discard(number))  # type: ignore[no-untyped-call]

    def note_pass_without_gradients(self) -> None:
        self._last_without_gradients = self._steps

    def after_step(self, *, is_within_forward: bool) -> None:
        """``is_within_forward``: whether the model has made its backward pass itself, as Lightning's may."""
        if is_within_forward:
            self._awaiting_backward.clear()
        if self._last_without_gradients < self._steps:
            self._last_plain_step = self._steps
        elif self._steps - self._last_plain_step == IN_A_ROW:
            self._warn(WITHOUT_GRADIENTS)
        if self._overdue & self._awaiting_backward:  # a script may make two passes, and then two backward passes
            self._warn(WITHOUT_BACKWARD)
        self._awaiting_backward -= self._overdue
        self._overdue = set(self._awaiting_backward)
        self._steps += 1
