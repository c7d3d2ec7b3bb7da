"""A training step as a function that changes nothing, which torch can trace, compile or compute for many workers."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value

from manyhands.config.own_code import in_one_line
from manyhands.errors import RunError
from manyhands.system.tensors import cut, floating, trainable
from manyhands.tasks.models.simple import Dropout
from manyhands.tasks.sampler import Batch
from manyhands.tasks.sources import Samples
from manyhands.tasks.task import Task
from manyhands.training.fallback import Mismatch
from manyhands.training.learner import Learner
from manyhands.training.precision import Precision
from manyhands.training.state import counts_batches
from manyhands.training.traits import attributes_of, hooks_of, irregularity, traits_of_layers

Request = tuple[Tensor, Batch, int]
"""for a gradient: the weights, float32 [P], the batch, and the rank of the worker"""
Results = tuple[Tensor, Tensor, Tensor]
"""the gradient, float32 [T], the loss, and the statistics after the step, float32 [P − T]"""

TOLERANCE = 0.02
"""the relative difference from eager PyTorch that needs no explanation: rounding can switch a ReLU"""


def impurity(module: nn.Module, task: Task, precision: Precision) -> str:
    """Why the step of a task is not a function of its weights and of a batch of one shape; empty if it seems to be."""
    traits = task.traits or traits_of_layers(module)
    if reason := irregularity(task):
        return reason
    seeded = any(isinstance(layer, Dropout) and layer.rate for layer in module.modules())
    if seeded or (traits.known and traits.draws):  # other models are irregular if they draw
        return "a model with dropout draws other random numbers in each step"
    if precision.name != "fp32":
        return f"the run computes in {precision.name}"
    if task.acting:
        return "the workers make their own data"
    if traits.sums:
        return "its loss is a sum over the samples"
    if getattr(task.train, "collate", None):
        return "collate may make batches of different shapes"
    if any(map(hooks_of, [*module.modules(), *module.parameters()])):
        return "the model has hooks"
    return ""


class PureStep:
    """The step of a learner whose task has no `impurity`, for batches of its full size."""

    def __init__(self, learner: Learner) -> None:
        self._learner, stepping = learner, learner.stepping
        self._parameters, self._statistics = trainable(stepping), floating(stepping)
        names = {tensor: name for name, tensor in (*stepping.named_parameters(), *stepping.named_buffers())}
        changing = [*self._parameters, *self._statistics]
        self._names = [names.pop(tensor) for tensor in changing] + list(names.values())
        self.constants = [tensor.detach() for tensor in names]
        """the tensors of the model that are not in the vector of weights"""
        buffers = [(layer, *one) for layer in stepping.modules() for one in layer.named_buffers(recurse=False)]
        self._counters = {names.get(tensor) for layer, name, tensor in buffers if counts_batches(layer, name)}
        assert learner.loader.micro_batch
        self.samples = learner.loader.micro_batch
        self.shapes = shapes_of(learner.task.example(self.samples))

    def takes(self, data: Sequence[Tensor]) -> bool:
        """Whether these are the tensors of a full batch."""
        return shapes_of(data) == self.shapes

    def __call__(self, weights: Tensor, constants: Sequence[Tensor], data: Sequence[Tensor]) -> Results:
        """The results for ``weights``, float32 [P], and the tensors of a batch."""
        parts = [part for _, part in cut(weights, [*self._parameters, *self._statistics])]
        count = len(self._parameters)
        compute = grad_and_value(self._loss, has_aux=True)
        gradients, (loss, statistics) = compute(parts[:count], parts[count:], constants, data)
        flat = [torch.cat([weights[:0], *(one.flatten() for one in tensors)]) for tensors in (gradients, statistics)]
        return flat[0], loss, flat[1]

    def _loss(
        self, parameters: list[Tensor], statistics: list[Tensor], constants: Sequence[Tensor], data: Sequence[Tensor]
    ) -> tuple[Tensor, list[Tensor]]:
        statistics = [one.clone() for one in statistics]
        state = dict(zip(self._names, (*parameters, *statistics, *constants), strict=True))
        state |= {name: one.clone() for name, one in state.items() if name in self._counters}
        loss, _, _ = functional_call(self._learner.stepping, state, (tuple(data), False))
        return loss, statistics

    @contextmanager
    def naming_faults(self, requests: Sequence[Request]) -> Iterator[None]:
        """If a transformed step fails, such as for a token that does not exist, let eager PyTorch say why."""
        try:
            yield
        except Exception as error:
            for weights, batch, rank in requests:
                self._learner.bind(weights.clone())
                self._learner.collect(torch.zeros(self._learner.parameters))
                self._learner.autograd(batch, rank)
            raise RunError(
                f"a step fails that eager PyTorch can compute ({in_one_line(error)}): use --kernels torch and "
                "--cluster.executor auto"
            ) from error

    def check_numbers(self, loss: Tensor, batch: Batch, rank: int) -> None:
        """Raise UserError if the loss is not finite because a Dataset has NaN."""
        if not isinstance(self._learner.task.train, Samples) and not loss.isfinite():
            self._learner.loader.check_numbers(batch, rank)

    # ---- checks before a run

    def probe(self, number: int) -> tuple[Tensor, list[Tensor]]:
        """Weights and the tensors of a batch to try the step with. Both are different for each number."""
        learner, weights = self._learner, self._learner.initial_weights.clone()
        noise = torch.randn(learner.parameters, generator=torch.Generator().manual_seed(number))
        weights[: learner.parameters] += 0.01 * noise
        return weights, [tensor[number:] for tensor in learner.task.example(self.samples + number)]

    def check_memoryless(self) -> None:
        """Raise Mismatch if the model or the loss remembers something from each step, such as their number."""
        owners, losses, remembered = [*self._learner.module.modules(), self._learner.task.loss], [], []
        for number in (0, 1, 0):  # the first may fill a cache
            losses.append(self._eagerly(*self.probe(number))[1])
            remembered.append(attributes_of(owners))
        if remembered[1] != remembered[2]:
            raise Mismatch("the model or its loss changes its own attributes, so it may do something else later")
        if not losses[0].allclose(losses[2], rtol=0, atol=0, equal_nan=True):
            raise Mismatch("the same weights and samples give another loss in a later step")

    def check(self, found: Results, weights: Tensor, data: Sequence[Tensor]) -> None:
        """Raise Mismatch unless eager PyTorch has these results."""
        gradient, loss, statistics = right = self._eagerly(weights, data)
        sizes = {"gradients": gradient, "losses": loss, "statistics": statistics - weights[len(gradient) :]}
        for (what, size), one, other in zip(sizes.items(), found, right, strict=True):
            if not (one - other).norm() <= TOLERANCE * size.norm():
                raise Mismatch(f"it would get other {what} than with eager PyTorch")

    def _eagerly(self, weights: Tensor, data: Sequence[Tensor]) -> Results:
        learner = self._learner
        learner.bind(own := weights.clone())
        learner.collect(gradient := torch.zeros(learner.parameters))
        loss, _, _ = learner.stepping(tuple(data), False)
        loss.backward()
        learner.bind(learner.initial_weights.clone())
        return gradient, loss.detach(), own[learner.parameters :]


def shapes_of(tensors: Sequence[Tensor]) -> tuple[tuple[torch.Size, torch.dtype], ...]:
    """With their types."""
    return tuple([(tensor.shape, tensor.dtype) for tensor in tensors])


def reason_of(error: Exception) -> str:
    """Why torch could not transform a step, as a clause."""
    if isinstance(error, Mismatch):
        return str(error)
    if "data-dependent" in str(error) or ".item()" in str(error):
        return "the code of the model or its loss depends on the values in tensors"
    return in_one_line(error)
