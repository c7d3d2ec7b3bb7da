"""From a batch to its loss. This is the only place that calls the user's model, loss and step for it.

A task can compute its loss in four ways. `TaskStep` takes the first that applies:

1. The task's ``update`` takes a whole training step, with its optimizer, and returns the loss.
2. The task's ``step`` gets the model and the batch, and returns the loss.
3. The task has no loss function, and the model returns a loss, as those of transformers do.
4. A loss function compares the model's outputs with the targets. This is the usual case.

A caller can ask to ``look``. Then the step watches the calls of torch's losses to learn what the loss is a mean over,
and what it has compared. That takes a little time.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from inspect import Parameter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands.learner import lightning
from manyhands.learner.loss import OwnLoss
from manyhands.learner.loss_calls import LossCalls, LossPair
from manyhands.learner.optimizers.torch_optimizer import optimizer_for
from manyhands.learner.precision import Precision
from manyhands.tasks.profile import Traits
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.batches import TARGETS, map_tensors, target_key, targets_of, tensors_in
from manyhands.tasks.samples.spelling import listed
from manyhands.tasks.task import Task
from manyhands.tasks.wrappers import inner_model
from manyhands.utils import seeds
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.pytorch.defaults import default_device
from manyhands.utils.pytorch.model_context import UNFUSED_ATTENTION, model_context
from manyhands.utils.pytorch.redirection import redirected
from manyhands.utils.pytorch.tensors import trainable
from manyhands.utils.user_code.own_code import in_one_line, is_own_fault
from manyhands.utils.user_code.signatures import signature


class StepOutput(NamedTuple):
    """What a step has computed."""

    loss: Tensor
    """a scalar"""
    outputs: Any = None
    """the model's outputs, or what a step of your own has compared with the targets; None if that is unknown"""
    targets: Any = None
    weight: float | None = None
    """what the loss is a mean over: the tokens that are not padding, or the sum of class weights; None: the samples"""
    summed: bool = False
    """whether the loss is a sum, and not a mean"""
    each: Tensor | None = None
    """the loss of each sample, float32 [b], if the task's loss gives it"""
    own: bool = False
    """whether the model or the task's step has computed the loss, and not a loss function"""
    over_classes: bool = False
    """whether the loss has a cross-entropy in it"""
    stated: bool = False
    """whether the task's step has returned the weight itself"""
    pairs: tuple[LossPair, ...] = ()
    """what torch's losses for classes have got, in the order of their calls"""


class TaskStep:
    """Computes the loss of a batch as a task wants it; ``loss`` is for models that return none."""

    def __init__(self, task: Task, loss: Callable[[Any, Any], Tensor]) -> None:
        self.task, self.loss = task, loss
        traits = task.traits
        self._input_type = traits.input_type if traits else torch.float32
        self._loss_is_sum = bool(traits and traits.sums)
        self._is_direct = bool(traits and traits.known and traits.direct)
        """whether a step is just ``loss(model(*inputs), targets)``, with standard layers"""
        self._named_devices = traits.devices if traits else frozenset()
        """the GPUs that the task's code names, as in ``x.to("cuda:0")``"""
        self._takes_logits = task.loss is None or is_of_torch(task.loss)

    def __call__(self, model: nn.Module, batch: Any, *, look: bool = True) -> StepOutput:
        """Compute the loss of a batch. Without ``look``, the other fields of the result may be missing."""
        with self._redirected_to(model.parameters()), UNFUSED_ATTENTION:
            return self._compute(model, batch, look)

    @property
    def _names_a_device(self) -> bool:
        """Whether the task's code names a GPU, also by having it as the default device."""
        return bool(self._named_devices) or default_device().type != "cpu"

    def _redirected_to(self, tensors: Iterable[Tensor]) -> AbstractContextManager[Any]:
        """The context in which the GPUs that the task names mean the device of these tensors."""
        devices = [tensor.device for tensor in tensors] if self._names_a_device else []
        if not devices:
            return nullcontext()
        # The layers of other workers may be on "meta", or on the processor.
        computing_device = max(devices, key=lambda device: (device.type != "meta", device.type != "cpu"))
        return redirected(computing_device, self._named_devices)

    def _compute(self, model: nn.Module, batch: Any, look: bool) -> StepOutput:
        if self.task.update and model.training:
            return self._try_update(model, batch, look)
        if self.task.step:
            for step in lightning.steps_of(model) if self.task.step is lightning.step else [self.task.step]:
                calls = LossCalls() if look else None  # only the calls of the step that gives the loss count
                with calls or nullcontext(), outputs_of(model, look) as outputs:
                    returned = step(model, batch)
                if returned is not None:
                    break
            return self._of_step(returned, calls, outputs)
        if self._is_direct:
            return self.compare(model(*batch[:-1]), batch[-1], look=look)
        return self._call_model(model, batch, look)

    def _call_model(self, model: nn.Module, batch: Any, look: bool) -> StepOutput:
        """Call any model on any batch. Take the loss that it returns, or else compare its outputs with the targets."""
        arguments, options, targets = self.arguments(model, batch)
        sees_targets = (
            targets is None
            or (bool(arguments) and targets_of(arguments[0]) is not None)
            or target_key(options) is not None
        )
        may_return_loss = self.task.loss is None
        calls = LossCalls() if look else None
        watching = calls if calls and sees_targets and may_return_loss else nullcontext()
        with watching:
            outputs = model(*arguments, **options)
        if may_return_loss and (loss := _loss_in(outputs, sees_targets)) is not None:
            return self._weighed(StepOutput(loss, outputs, targets, own=True), calls)
        return self.compare(outputs, targets, look=look)

    def _try_update(self, model: nn.Module, batch: Any, look: bool) -> StepOutput:
        """Run the task's update with a new optimizer, to profile it. The parameters keep their values."""
        update, parameters = self.task.update, trainable(model)
        assert update
        has_optimizer = callable(self.task.optimizer)
        optimizer = optimizer_for(self.task, model) if has_optimizer else torch.optim.SGD(parameters, lr=0.01)
        before = [(parameter.data, parameter.data.clone()) for parameter in parameters]
        outcome = self.of_update(lambda model, batch: update(model, optimizer, batch), model, batch, look=look)
        for parameter, (memory, values) in zip(parameters, before, strict=True):
            parameter.data, parameter.grad = memory.copy_(values), None
        return outcome

    def of_update(self, update: Callable[[Any, Any], Any], model: nn.Module, batch: Any, *, look: bool) -> StepOutput:
        """Call a function that takes a whole training step, and return its outcome. The loss has no gradient."""
        calls = LossCalls() if look else None
        needs_gradient = {parameter: parameter.requires_grad for parameter in model.parameters()}
        modes = {layer: layer.training for layer in model.modules()}
        with (
            self._redirected_to(needs_gradient.keys()),
            UNFUSED_ATTENTION,
            calls or nullcontext(),
            torch.enable_grad(),
        ):
            returned = update(model, batch)
        for layer, training in modes.items():  # the next step may be that of another worker
            layer.training = training
        for parameter, flag in needs_gradient.items():  # the loop of a GAN freezes each network in turn
            parameter.requires_grad_(flag)
        entries = returned if isinstance(returned, Mapping) else {"loss": returned}
        loss = entries.get("loss")
        if isinstance(loss, float | int):
            loss = torch.tensor(float(loss), dtype=torch.float32, device="cpu")
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            function = "update" if self.task.update else "local_step"
            raise UserError(
                f"{function} must return the loss of the batch, one number, not {_describe_wrong(loss, returned)}"
            )
        outcome = self._of_step({**entries, "loss": loss}, calls, [])
        return outcome._replace(loss=outcome.loss.detach().float())

    def _weighed(self, outcome: StepOutput, calls: LossCalls | None) -> StepOutput:
        """Add to an outcome what the calls of torch's losses show: its weight, and what kind of loss it has."""
        if calls is None:
            return outcome
        weight, summed = (None, True) if self._loss_is_sum else calls.weight(outcome.loss)
        summed = summed and self.task.reduction != "mean"
        return outcome._replace(weight=weight, summed=summed, over_classes=calls.over_classes, pairs=(*calls.pairs,))

    @property
    def _takes_weight(self) -> bool:
        """Whether the weight that a step returns counts. Summed losses of micro-batches add up without one."""
        return not self._loss_is_sum

    def _of_step(self, returned: Any, calls: LossCalls | None, model_outputs: list[Any]) -> StepOutput:
        """The outcome of a step that returns its loss, or a dict that may have ``outputs``, ``targets``, ``weight``.

        ``model_outputs``: what the model has returned each time that the step called it.
        """
        entries = returned if isinstance(returned, Mapping) else {"loss": getattr(returned, "loss", returned)}
        loss = entries.get("loss")
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            wrong = _describe_wrong(loss, returned)
            raise UserError(f"the step must return the loss of the batch, a tensor with one number, not {wrong}")
        outputs = targets = None
        if calls:
            outputs, targets = calls.compared(loss, _main_output(model_outputs))
        outcome = StepOutput(loss, entries.get("outputs", outputs), entries.get("targets", targets), own=True)
        outcome = self._weighed(outcome, calls)
        if calls and "weight" in entries and self._takes_weight:
            outcome = outcome._replace(weight=float(entries["weight"]), summed=False, stated=True)
        return outcome._replace(loss=loss.reshape(()))

    def compare(self, outputs: Any, targets: Any, *, look: bool = True) -> StepOutput:
        """Apply the loss function to the outputs of the model and the targets."""
        if targets is None:
            raise UserError(
                f"a batch of {self.task.name} has no targets, and the model returns no loss: make them the last part "
                f"of each item, call them {' or '.join(map(repr, TARGETS[:2]))}, or give the task step="
            )
        compared = logits_of(outputs) if self._takes_logits else outputs
        loss_function = self.loss.values if isinstance(self.loss, OwnLoss) else self.loss
        calls = LossCalls() if look else None
        with self._redirected_to(tensors_in(compared) if self._names_a_device else ()), calls or nullcontext():
            values = loss_function(compared, targets)
        if values.dim():
            return StepOutput(values.mean(), outputs, targets, each=values, pairs=(*calls.pairs,) if calls else ())
        return self._weighed(StepOutput(values, outputs, targets), calls)

    def arguments(self, model: nn.Module, batch: Any) -> tuple[tuple[Any, ...], dict[str, Any], Any]:
        """How to call the model for a batch: the arguments by position, those by name, and the targets or None."""
        targets, forward = targets_of(batch), _Forward.of(model)
        inputs = _inputs_in(batch)
        if len(inputs) == 1 and isinstance(inputs[0], Mapping):
            key_of_targets = target_key(batch) if inputs[0] is batch else None
            return *self._arguments_from_dict(forward, inputs[0], key_of_targets or "labels", targets), targets
        takes_labels = forward.is_transformer and targets is not None and self.task.loss is None
        return self._cast(inputs), {"labels": targets} if takes_labels else {}, targets

    def _arguments_from_dict(
        self, forward: "_Forward", inputs: Mapping[str, Any], key_of_targets: str, targets: Any
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """The arguments of the model, by position and by name, if its inputs are a dict."""
        offered = {name: value for name, value in inputs.items() if name != key_of_targets and not _is_text(value)}
        taken = {name: value for name, value in offered.items() if name in forward.names or forward.takes_any}
        if len(forward.required) == 1 and forward.required[0] not in (*taken, key_of_targets):
            if len(offered) == 1 and forward.required[0] not in ("batch", "data", "features"):
                return self._cast(tuple(offered.values())), {}  # {"image": …, "label": …} for forward(self, x)
            return self._cast((inputs,)), {}
        options = self._cast(taken)
        name = forward.name_of_targets(key_of_targets)
        if name and targets is not None and (self.task.loss is None or name in forward.required):
            return (), options | {name: targets}
        return (), options

    def dropped(self, model: nn.Module, batch: Any) -> list[str]:
        """The keys of the tensors that the model does not get, if the batch is a dict."""
        arguments, options, _ = self.arguments(model, batch)
        if self.task.step or arguments or not isinstance(batch, Mapping):
            return []
        used = (*options, target_key(batch))
        return [key for key, value in batch.items() if key not in used and isinstance(value, Tensor)]

    def _cast(self, inputs: Any) -> Any:
        """The inputs, with real numbers in the type that the model takes."""
        if self._input_type == torch.float32:
            return inputs
        return map_tensors(lambda tensor: tensor.to(self._input_type) if tensor.is_floating_point() else tensor, inputs)


class _Forward(NamedTuple):
    """The parameters of a model's forward pass."""

    names: tuple[str, ...]
    required: tuple[str, ...]
    """the names of those without a default"""
    takes_any: bool
    """whether it has ``**kwargs``"""
    is_transformer: bool
    """whether it computes its loss from ``labels``, as the models of Hugging Face do"""

    @staticmethod
    def of(model: nn.Module) -> "_Forward":
        model = inner_model(model)  # wrappers pass everything on
        if "base_model" in model._modules and hasattr(model, "get_base_model"):  # and so does peft
            model = model.get_base_model()  # type: ignore[operator]
        return _read_forward(type(model).forward, "config" in vars(model))

    def name_of_targets(self, key: str) -> str | None:
        """The parameter that takes the targets, if there is one. ``key`` is their name in the batch."""
        return next((name for name in (key, *TARGETS) if name in self.names), None)


@cache
def _read_forward(forward: Callable[..., Any], has_config: bool) -> _Forward:
    _, *parameters = signature(forward).parameters.values()
    by_name = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
    named = [parameter for parameter in parameters if parameter.kind in by_name]
    names = tuple(parameter.name for parameter in named)
    return _Forward(
        names=names,
        required=tuple(parameter.name for parameter in named if parameter.default is Parameter.empty),
        takes_any=any(parameter.kind == Parameter.VAR_KEYWORD for parameter in parameters),
        is_transformer=has_config and "labels" in names,
    )


def _inputs_in(batch: Any) -> tuple[Any, ...]:
    """The parts of a batch that are for the model: of a tuple or a list with several parts, all but the last."""
    if not isinstance(batch, tuple | list):
        return (batch,)
    return tuple(batch[:-1] if len(batch) > 1 else batch)


def _describe_wrong(loss: Any, returned: Any) -> str:
    """For an error message: what a function has returned instead of a loss with one number."""
    return f"shape {list(loss.shape)}" if isinstance(loss, Tensor) else type(returned).__name__


def _main_output(model_outputs: list[Any]) -> Any:
    """The logits, if a model was called once and has returned a tuple or a list of several tensors; otherwise None."""
    if len(model_outputs) == 1 and isinstance(model_outputs[0], tuple | list) and len(tensors_in(model_outputs)) > 1:
        return logits_of(model_outputs[0])
    return None


def _is_text(value: Any) -> bool:
    return isinstance(value, list | tuple) and bool(value) and isinstance(value[0], str)


def is_of_torch(function: Any) -> bool:
    """Whether a loss is one of torch's own, which take a tensor."""
    return str(getattr(getattr(function, "func", function), "__module__", "")).startswith("torch.")


def logits_of(outputs: Any) -> Any:
    """The main tensor among a model's outputs: ``logits``, ``out``, or the first of a tuple."""
    if isinstance(outputs, Tensor):
        return outputs
    for name in ("logits", "out"):
        if (logits := _entry(outputs, name)) is not None:
            return logits
    if isinstance(outputs, tuple | list):
        return next((part for part in outputs if isinstance(part, Tensor) and part.dim()), outputs)
    return outputs


def _entry(value: Any, name: str) -> Any:
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)


def _loss_in(outputs: Any, sees_targets: bool) -> Tensor | None:
    """The loss among the outputs of a model, if there is one.

    ``sees_targets``: whether the model has got the targets, or there are none. If it has not, a scalar next to its
    logits is only a term of a loss.
    """
    if not isinstance(outputs, Tensor) and isinstance(loss := _entry(outputs, "loss"), Tensor):
        if not sees_targets and isinstance(logits_of(outputs), Tensor):
            return None
        return loss.mean() if loss.dim() else loss
    if not sees_targets:
        return None
    parts = outputs if isinstance(outputs, tuple | list) else [outputs]
    return next((part for part in parts if isinstance(part, Tensor) and not part.dim()), None)


@contextmanager
def outputs_of(model: nn.Module, look: bool) -> Iterator[list[Any]]:
    """A list that collects what the model returns inside the ``with`` block. It stays empty without ``look``."""
    outputs: list[Any] = []
    if not look:
        yield outputs
        return
    with model.register_forward_hook(lambda _, __, returned: outputs.append(returned)):
        yield outputs


class Stepping(nn.Module):
    """A model whose forward pass is a whole step, for DistributedDataParallel to wrap."""

    def __init__(self, model: nn.Module, step: TaskStep) -> None:
        super().__init__()
        self.model, self.step = model, step

    def forward(self, batch: Any, look: bool) -> tuple[Tensor, float | None, bool]:
        """The loss, its weight and whether it is a sum, as in `StepOutput`.

        It returns no other tensors, because DistributedDataParallel would expect gradients for them.
        """
        outcome = self.step(self.model, batch, look=look)
        return outcome.loss, outcome.weight, outcome.summed


@contextmanager
def naming_faults(batch: Batch, rank: int) -> Iterator[None]:
    """Turn an error in the user's code into one line that says where it happened."""
    try:
        yield
    except UserError, RunError, torch.OutOfMemoryError, torch.distributed.DistError:
        raise
    except Exception as error:
        if not is_own_fault(error):
            raise
        samples = listed(map(str, batch.indices), 8)
        raise RunError(
            f"worker {rank} fails in its step {batch.number}, with the training samples {samples}: {in_one_line(error)}"
        ) from error


@contextmanager
def inference_context(traits: Traits, precision: Precision, device: torch.device) -> Iterator[None]:
    """The context for calling a model outside a step, with the device and the precision of training.

    Switch to evaluation mode only inside it, because another thread may be training with a layer of the same model.
    """
    turn = seeds.GLOBAL if traits.draws_in_evaluation else nullcontext()
    with turn, model_context(device, traits.devices), precision.autocast(device):
        yield
