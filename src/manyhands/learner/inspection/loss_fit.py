"""Checks what the losses of torch get in a trial step against the table of what they take."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.graph import Node
from torch.overrides import TorchFunctionMode

from manyhands.learner.counting import uncompiled
from manyhands.learner.loss import are_probabilities, by_class
from manyhands.learner.step import StepOutput, is_of_torch, logits_of
from manyhands.learner.torch_losses import CLASS, OF_PAIRS, TORCH_LOSSES, YES_OR_NO, TorchLoss, Values
from manyhands.tasks.profile import LossFit
from manyhands.tasks.samples.labels import has_one_number
from manyhands.tasks.task import Task
from manyhands.utils.errors import UserError

NO_SECOND_SOFTMAX = "the model returns probabilities, so the cross-entropy uses them without a second softmax"
SECOND_SOFTMAX = (
    "the model returns probabilities, and your loss applies a second softmax to them, which slows the learning: "
    "remove the model's last softmax"
)
SECOND_SIGMOID = (
    "the model returns probabilities, and your loss applies a second sigmoid to them, which slows the learning: "
    "remove the model's last sigmoid"
)
_REMEDIES = {
    Values.LOG_PROBABILITIES: "end the model with nn.LogSoftmax, over the dimension of the classes",
    Values.PROBABILITIES: "end the model with nn.Sigmoid(), or use BCEWithLogitsLoss",
    Values.COUNTS: "give it distances",
}
_LOG_SOFTMAX = (F.log_softmax, torch.log_softmax, Tensor.log_softmax)
_RESHAPING = ("View", "UnsafeView", "Reshape", "Squeeze", "Unsqueeze", "Select", "Permute", "Transpose", "T", "ToCopy")
_LINEAR = ("Addmm", "Mm", "Convolution")
_ROUNDING, _NOISE = 1e-3, 0.5
"""how far a number may be outside its range: without a word, and without a refusal, as noisy labels of 1.2 are"""


class LossCall(NamedTuple):
    """A call of one of torch's losses."""

    loss: TorchLoss
    outputs: Tensor
    targets: Tensor | None
    """None if they are not in the form that the table describes"""
    result: Tensor

    def is_all_of(self, loss: Tensor) -> bool:
        """Whether the loss of the step is just the result of this call, or its mean."""
        if loss.is_meta or not loss.numel():
            return False
        return bool(torch.isclose(loss.detach().float(), self.result.detach().float().mean(), equal_nan=True))


class LossWatch(TorchFunctionMode):
    """Notes the calls of torch's losses. Raises UserError, instead of torch's error, if BCELoss gets other numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[LossCall] = []
        self.repeats_softmax = False
        self.normalises = False
        """whether the step has a logsumexp. NLLLoss may then serve only to pick the target's logit"""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        options = options or {}
        self.normalises |= function in (torch.logsumexp, Tensor.logsumexp)
        takes_logits = function is F.cross_entropy or function in _LOG_SOFTMAX
        if takes_logits and arguments and arguments[0].requires_grad and arguments[0].dim() > 1:
            self.repeats_softmax |= any(are_probabilities(arguments[0], axis) for axis in (1, -1))
        if function not in TORCH_LOSSES or len(arguments) < 2:
            return function(*arguments, **options)

        loss, outputs = TORCH_LOSSES[function], arguments[0]
        targets = None if options.get("log_target") else arguments[2 if function in OF_PAIRS else 1]
        if loss.decides == YES_OR_NO and targets is not None and isinstance(options.get("weight"), Tensor):
            targets = torch.where(options["weight"] == 0, 0, targets)  # a mask for unknown labels
        if function is F.binary_cross_entropy:
            if _outside(Values.PROBABILITIES, outputs) is not None:
                raise UserError(_about_outputs(loss, "other numbers"))
            if problem := _about_targets(loss, targets):
                raise UserError(problem)
        result = function(*arguments, **options)
        self.calls.append(LossCall(loss, outputs, targets, result))
        return result


@contextmanager
def watching_losses(task: Task) -> Iterator[LossWatch]:
    """Watch a training step, if its loss is the user's."""
    watch = LossWatch()
    is_users = not task.acting and (task.loss is not None or task.step is not None or task.update is not None)
    with uncompiled() if is_users else nullcontext(), watch if is_users else nullcontext():
        yield watch


def loss_fit(task: Task, watch: LossWatch, outcome: StepOutput) -> LossFit:
    """Judge the calls of a watched step."""
    whole = next((call for call in watch.calls if call.is_all_of(outcome.loss)), None)
    fit = LossFit(misfit=SECOND_SOFTMAX if watch.repeats_softmax else "")
    if whole and whole.loss.lowest is not None:
        loss = whole.loss
        rule = f"{loss.name} needs {loss.outputs.value} as outputs, and {loss.targets.value} as targets"
        fit = fit._replace(lowest=loss.lowest, rule=rule)
    for call in watch.calls:
        is_whole = call is whole
        if call.outputs.is_meta or not call.outputs.requires_grad:
            continue
        if not is_whole and (watch.normalises or call.result.dim()):  # your code goes on to correct or mask it
            continue
        if problem := _cannot_work(task, call, is_whole=is_whole):
            return fit._replace(misfit=problem, is_hopeless=is_whole)
        if is_whole and (problem := _works_badly(call)):
            return fit._replace(misfit=problem)
    return fit


def _cannot_work(task: Task, call: LossCall, *, is_whole: bool) -> str:
    """Say why a loss has no minimum, or is the same for all weights; empty if it has no such fault."""
    loss, outputs = call.loss, call.outputs
    needs_last_layer = loss.outputs in (Values.LOG_PROBABILITIES, Values.PROBABILITIES)
    if needs_last_layer and _is_from_linear_layer(outputs):
        return _about_outputs(loss, "logits")
    is_plain = is_whole and is_of_torch(task.loss)
    if is_plain and loss.decides == CLASS and outputs.shape[1:] == (1,):
        return f"{loss.name} needs an output for each class, but the model has one: use BCEWithLogitsLoss"
    is_masked = getattr(task.loss, "weight", None) is not None
    parts = (task.train, task.test) if is_plain and call.targets is not None and not is_masked else ()
    all_targets = (call.targets, *(part.all_targets() for part in parts))
    if loss.targets == Values.PROBABILITIES and loss.decides == YES_OR_NO:
        return next(filter(None, (_about_targets(loss, targets, _NOISE) for targets in all_targets)), "")
    return ""


def _works_badly(call: LossCall) -> str:
    """Say what is wrong with a loss with which a model may still learn; empty if nothing is."""
    loss, outputs = call.loss, call.outputs
    if loss.outputs == Values.LOGITS and loss.decides == YES_OR_NO and is_from_sigmoid(outputs):
        return SECOND_SIGMOID
    if loss.outputs in _REMEDIES and _outside(loss.outputs, outputs) is not None:
        are_shares = outputs.dim() > 1 and are_probabilities(outputs)
        return _about_outputs(loss, "probabilities" if are_shares else "other numbers")
    return _about_targets(loss, call.targets)


def _about_outputs(loss: TorchLoss, found: str) -> str:
    remedy = _REMEDIES[loss.outputs]
    if loss.name == "NLLLoss" and found == "logits":
        remedy = "end the model with nn.LogSoftmax(1), or use CrossEntropyLoss"
    return f"{loss.name} needs {loss.outputs.value}, but the model gives it {found}: {remedy}"


def _about_targets(loss: TorchLoss, targets: Tensor | None, slack: float = _ROUNDING) -> str:
    if not isinstance(targets, Tensor) or (wrong := _outside(loss.targets, targets, slack)) is None:
        return ""
    return f"{loss.name} needs {loss.targets.value} as targets, but one is {wrong:g}: convert the targets"


def _outside(kind: Values, tensor: Tensor, slack: float = _ROUNDING) -> float | None:
    """Return a number of the tensor that is not of this kind; None if there is none. NaN has checks of its own."""
    if tensor.is_meta:
        return None
    values = tensor.detach()
    if kind == Values.PROBABILITIES:
        is_wrong = (values < -slack) | (values > 1 + slack)
    elif kind == Values.LOG_PROBABILITIES:
        is_wrong = values > slack
    elif kind == Values.SIGNS:
        is_wrong = (values != 1) & (values != -1) & (values == values)
    elif kind == Values.COUNTS or (
        kind == Values.CLASSES and not has_one_number(values) and values.is_floating_point()
    ):
        is_wrong = values < -slack
    else:
        return None
    return float(values[is_wrong][0]) if is_wrong.any() else None


def is_from_sigmoid(tensor: Tensor) -> bool:
    """Whether a sigmoid has computed a tensor's values, which may have been clamped since."""
    node = _before_reshaping(tensor.grad_fn)
    if node is not None and _name(node).startswith("Clamp"):
        node = _before_reshaping(node.next_functions[0][0])
    return _name(node) in ("Sigmoid", "Hardsigmoid")


def _is_from_linear_layer(tensor: Tensor) -> bool:
    """Whether a product with trained weights has computed a tensor. One with a fixed matrix may mix probabilities."""
    node = _before_reshaping(tensor.grad_fn)
    if node is None or _name(node) not in _LINEAR:
        return False
    return any(hasattr(_before_reshaping(operand), "variable") for operand, _ in node.next_functions)


def _before_reshaping(node: Node | None) -> Node | None:
    while node is not None and _name(node) in _RESHAPING:
        node = node.next_functions[0][0]
    return node


def _name(node: Node | None) -> str:
    return "" if node is None else node.name().partition("Backward")[0]


def gives_probabilities(task: Task, outcome: StepOutput) -> bool:
    """Whether the default loss has got probabilities in a step."""
    if task.loss is not None or outcome.own:
        return False
    scores, _ = by_class(logits_of(outcome.outputs), outcome.targets)
    return are_probabilities(scores)
