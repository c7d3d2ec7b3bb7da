"""A training step as a function that changes nothing, which torch can trace, compile or compute for many workers."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.func import functional_call, grad_and_value

from manyhands.kernels.gate import Request
from manyhands.learner.learner import Learner
from manyhands.learner.state import counts_batches, names_of_tensors, tensors_in_vector
from manyhands.tasks.profile import FEW, Feature
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.sources import Samples
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.tensors import cut
from manyhands.utils.user_code.own_code import in_one_line

Results = tuple[Tensor, Tensor, Tensor]
"""the gradient, float32 [T], the loss, and the statistics after the step, float32 [P − T]"""

SUPPORTED = frozenset({Feature.CUSTOM_BACKWARD})
"""what such a function can do: torch.func keeps a custom backward pass, or refuses it"""


class PureStep:
    """The step of a learner for batches of its full size."""

    def __init__(self, learner: Learner) -> None:
        self._learner, stepping = learner, learner.stepping
        self._changing, names = tensors_in_vector(stepping), names_of_tensors(stepping)
        self._names = [names.pop(tensor) for tensor in self._changing] + list(names.values())
        self.constants = [tensor.detach() for tensor in names]
        """the tensors of the model that are not in the vector of weights"""
        buffers = [(layer, *one) for layer in stepping.modules() for one in layer.named_buffers(recurse=False)]
        self._counters = {names.get(tensor) for layer, name, tensor in buffers if counts_batches(layer, name)}
        assert learner.loader.micro_batch
        self.samples = learner.loader.micro_batch
        self.shapes = tuple(
            (torch.Size([self.samples, *shape[1:]]), kind) for shape, kind in shapes_of(learner.task.example(FEW))
        )

    def takes(self, data: Sequence[Tensor]) -> bool:
        """Whether these are the tensors of a full batch."""
        return shapes_of(data) == self.shapes

    def __call__(self, weights: Tensor, constants: Sequence[Tensor], data: Sequence[Tensor]) -> Results:
        """The results for ``weights``, float32 [P], and the tensors of a batch."""
        parts = [part for _, part in cut(weights, self._changing)]
        count = len(self._learner.shapes)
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
                self._learner.collect(weights.new_zeros(self._learner.parameters))
                self._learner.autograd(batch, rank)
            raise RunError(
                f"a step fails that eager PyTorch can compute ({in_one_line(error)}): use --kernels torch and "
                "--cluster.executor auto"
            ) from error

    def check_numbers(self, loss: Tensor, batch: Batch, rank: int) -> None:
        """Raise UserError if the loss is not finite because a Dataset has NaN."""
        if not isinstance(self._learner.task.train, Samples) and not loss.isfinite():
            self._learner.loader.check_numbers(batch, rank)


def shapes_of(tensors: Sequence[Tensor]) -> tuple[tuple[torch.Size, torch.dtype], ...]:
    """With their types."""
    return tuple([(tensor.shape, tensor.dtype) for tensor in tensors])
