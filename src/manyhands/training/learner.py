"""One worker's computing: gradients, local steps and evaluations of a task's model, at any vector of weights."""

import warnings
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from math import isfinite, prod
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands import seeds
from manyhands.config.own_code import in_one_line
from manyhands.errors import UserError
from manyhands.optim.optimizers import Optimizer, shapes_of
from manyhands.system.tensors import dense_layers, evaluation_mode, to_device
from manyhands.tasks.batches import check_classes, map_tensors, on_device, targets_of, tensors_in
from manyhands.tasks.models.simple import Dropout
from manyhands.tasks.sampler import Batch, micro_sizes
from manyhands.tasks.sources import Samples, Source
from manyhands.tasks.task import Task
from manyhands.training.cuda_graph import CudaGraph
from manyhands.training.evaluation import Evaluation, evaluate
from manyhands.training.kernels import NativeGradient
from manyhands.training.lightning import trainer_of
from manyhands.training.loss import PLAIN, Contrast, Objective, inputs_of
from manyhands.training.many_clients import ClientSteps, ManyClients
from manyhands.training.precision import Precision
from manyhands.training.reader import Reader
from manyhands.training.state import Constants, ModelState, counts_batches
from manyhands.training.step import Step, Stepping, naming_faults
from manyhands.training.traits import traits_of_layers

if TYPE_CHECKING:
    from manyhands.tasks.acting.actor import Actor

FETCHED = 2**20
"""the most numbers in the inputs of several batches that are fetched at once: they stay in the processor's cache"""


class Learner:
    """One instance of a task's model, which computes with any node's weights.

    Weights are float32 [P], as `manyhands.training.state` defines them. Gradients are float32 [T].
    """

    def __init__(
        self,
        task: Task,
        *,
        loss: Callable[[Any, Tensor], Tensor],
        precision: Precision,
        device: torch.device,
        seed: int,
        micro_batch: int | None = None,
        kernels: str = "torch",
    ) -> None:
        self.task, self.loss, self.precision, self.device, self.seed = task, loss, precision, device, seed
        self.micro_batch = micro_batch
        """most samples in one computation; larger batches are split, and their gradients added up"""
        self.prepared: Tensor | None = None
        """all training inputs as the model takes them; None prepares each batch when it is needed"""
        self.reader: Reader | None = None
        """reads batches ahead; None reads each when it is needed"""
        with seeds.seeded(seeds.of_weights(seed)):
            self.module = task.model().to(device).train()
        self.traits = task.traits or traits_of_layers(self.module)
        self.state = ModelState(self.module, own_gradients=self.traits.touches_gradients)
        self._trainer = trainer_of(self.module)
        self.step = Step(task, loss)
        self.stepping = Stepping(self.module, self.step)
        """the module and its step as one module"""
        self._constants = None if self.traits.known else Constants(self.module)
        self._counters = {
            f"{path}.{name}".lstrip("."): buffer.clone()
            for path, layer in self.module.named_modules(remove_duplicate=False)
            for name, buffer in layer.named_buffers(recurse=False)
            if counts_batches(layer, name)
        }
        self.shapes = shapes_of(self.module)
        """shapes of the trainable tensors, in their order in the vector"""
        self.initial_weights = self.state.read()
        self.parameters = self.state.trained
        """T, the number of trainable parameters"""
        self.buffers = len(self.initial_weights) - self.parameters
        """P − T, the number of values in statistics"""
        self.stochastic = self.traits.draws
        """whether a step may use the global random generators"""
        self._dropouts = [m for m in self.module.modules() if isinstance(m, Dropout)]
        self.native = NativeGradient(self.module, task, loss) if kernels == "native" else None
        """computes gradients instead of PyTorch; None if PyTorch does"""
        self._recorded = CudaGraph(self._compute, changes=slice(1)) if kernels == "cuda-graph" else None
        self.many_clients: ManyClients | None = None
        """computes several clients at once; None if they are computed one after another"""
        self._reads = not isinstance(task.train, Samples)
        self._on_gpu = device.type != "cpu"

    def bind(self, weights: Tensor) -> None:
        """Let the module compute with ``weights``, float32 [P]."""
        self.state.bind(weights)

    def collect(self, gradient: Tensor) -> None:
        """Let backward passes add to ``gradient``, float32 [T]."""
        self.state.collect(gradient)

    def clear(self, gradient: Tensor) -> Tensor:
        """Make a gradient zero, such that `tensors.without_gradient` finds the tensors that a step does not use."""
        return gradient.fill_(0.0 if self.traits.known else -0.0)

    # ---- the data of a batch

    def inputs(self, batch: Batch, rank: int) -> Any:
        """The data of a batch on the device, as the step takes them: often the inputs [b, …], and last the targets.

        If the worker makes them itself, it acts with the weights that are bound now.
        """
        batch = self.with_data(batch)
        if batch.tensors is not None:
            return self._assembled(batch.tensors)
        generator = self._generator(rank, "augmentation", batch) if self.task.augmentation else None
        if not isinstance(self.task.train, Samples) or self.task.step:
            return self._read(batch, rank, generator)
        indices = torch.from_numpy(batch.indices)
        return self.fetch(to_device(indices, self.device) if self._on_gpu else indices, generator)

    def tensors(self, batch: Batch, rank: int) -> tuple[Tensor, ...]:
        """The tensors in the data of a batch, for a message. Another node can use them as ``Batch.tensors``."""
        return tuple(tensors_in(self.inputs(batch, rank)))

    def _assembled(self, tensors: tuple[Tensor, ...]) -> Any:
        """The data that have these `tensors`."""
        if isinstance(self.task.train, Samples):
            return tensors
        rest = iter(tensors)
        return map_tensors(lambda _: next(rest), self.task.example(2))

    def _read(self, batch: Batch, rank: int, generator: torch.Generator | None) -> Any:
        data = (self.reader or self.task.train).read(batch.indices, batch.seed(self.seed, rank, "data"))
        data = self.task.unpack(data, generator)
        if self.task.classes and self.task.loss is None and not self.traits.own_loss:
            check_classes(targets_of(data), len(self.task.classes), "training", batch.indices)
        if self.native and data[0].shape[1:] != self.native.input_shape:
            raise UserError(
                f"training sample {batch.indices[0]} has another shape than the first ones: use --kernels torch"
            )
        if self._on_gpu:
            data = on_device(data, self.device)
        return (*map(self.precision.layout, data[:-1]), data[-1]) if self.traits.direct else data

    def _check_numbers(self, batch: Batch, rank: int) -> None:
        """Raise UserError if a sample has NaN: the training would seem to diverge."""
        for tensor in tensors_in(self.inputs(batch, rank)) if batch.tensors is None else ():
            if tensor.shape[:1] == (len(batch),) and len(found := tensor.isnan().nonzero()):
                raise UserError(f"training sample {batch.indices[int(found[0, 0])]} has a value that is NaN: remove it")

    def _read_ahead(self, parts: Sequence[Batch], rank: int) -> None:
        """Tell the reader of these micro-batches, and of those that follow."""
        if self.reader and parts[0].tensors is None:
            upcoming = parts[0].upcoming
            for part in (*parts, *(self.micro_batches(upcoming) if upcoming else ())):
                self.reader.expect(part.indices, part.seed(self.seed, rank, "data"))

    def fetch(self, indices: Tensor, generator: torch.Generator | None = None) -> tuple[Tensor, ...]:
        """As `inputs`, for the training samples at ``indices`` int64 [b]; augmented only with a ``generator``."""
        train = self.task.train
        assert isinstance(train, Samples)
        if self.prepared is None:
            inputs = train.inputs.index_select(0, indices)
            if generator and self.task.augmentation:
                inputs = self.task.augmentation(inputs, generator)
            inputs = self.task.prepare(inputs)
        else:
            inputs = self.prepared.index_select(0, indices)
        extra = (each.index_select(0, indices) for each in train.extra)
        return *map(self.precision.layout, (inputs, *extra)), train.targets.index_select(0, indices)

    def _generator(self, rank: int, purpose: str, batch: Batch) -> torch.Generator:
        return torch.Generator().manual_seed(batch.seed(self.seed, rank, purpose))

    def micro_batches(self, batch: Batch) -> list[Batch]:
        """The batch in parts of at most ``micro_batch`` samples, each with its own random numbers."""
        batch = self.with_data(batch)
        sizes = micro_sizes(len(batch), self.micro_batch)
        if len(sizes) == 1:
            return [batch]
        if batch.tensors is not None:
            parts = zip(*(torch.split(tensor, sizes) for tensor in batch.tensors), strict=True)
            return [replace(batch, tensors=tensors, part=part) for part, tensors in enumerate(parts)]
        pieces = np.split(batch.indices, np.cumsum(sizes)[:-1])
        return [replace(batch, indices=indices, part=part) for part, indices in enumerate(pieces)]

    def with_data(self, batch: Batch) -> Batch:
        """The batch with its data if the worker makes them by acting; otherwise the batch itself."""
        if batch.actor is None or batch.tensors is not None:
            return batch
        with self.precision.autocast(self.device):  # as in training, so that the probabilities are the same
            return replace(batch, tensors=batch.actor.data(self.module, batch))

    def act(self, actor: "Actor", number: int, pieces: Iterable[int]) -> int:
        """Act with the weights that are bound now, as `Actor.act` does."""
        with self.precision.autocast(self.device):
            return actor.act(self.module, number, pieces)

    # ---- gradients

    def batch_loss(self, batch: Batch, rank: int) -> Tensor:
        """The loss of a batch, not split, ready for the backward pass."""
        data = self.inputs(batch, rank)
        with self._seeded(batch, rank), self.precision.autocast(self.device):
            return self.step(self.module, data, look=False).loss

    def _seeded(self, batch: Batch, rank: int) -> AbstractContextManager[None]:
        """The context in which a batch has random numbers of its own."""
        self._seed_dropouts(batch, rank)
        return seeds.seeded(batch.seed(self.seed, rank, "dropout"), self.device) if self.stochastic else nullcontext()

    def _seed_dropouts(self, batch: Batch, rank: int) -> None:
        for place, dropout in enumerate(self._dropouts):
            dropout.seed = batch.seed(self.seed, rank, f"dropout {place}")

    def backward(
        self,
        batch: Batch,
        rank: int,
        module: nn.parallel.DistributedDataParallel | None = None,
        contrast: Contrast | None = None,
    ) -> Tensor:
        """Compute the gradient of a batch in the collected one, which is zero (`collect`, `clear`); return the loss.

        The loss is a mean, also if the task's is a sum. It is a scalar on the device, because reading it would wait for
        the device. Micro-batches are computed one after another, and batch norm sees each by itself. Each counts with
        what its loss is a mean over, such as its tokens. If a ``module`` wraps ``stepping``, it synchronises in the
        last one. A ``contrast`` adds to the gradient, but not to the loss that is returned.
        """
        if self.native and module is None and contrast is None:
            assert self.state.weights is not None
            return self._native_backward(self.native, self.state.weights, self.state.gradient, batch, rank)
        if self._recorded and module is None and contrast is None:
            return self._recorded_backward(self._recorded, batch, rank)
        parts = self.micro_batches(batch)
        self._read_ahead(parts, rank)
        look = len(parts) > 1 and not self.traits.per_sample
        losses: list[Tensor] = []
        whole, weighed = float(len(batch)), 0.0
        for place, part in enumerate(parts, 1):
            last, data = place == len(parts), self.inputs(part, rank)
            self.state.refresh()
            if self._trainer:
                self._trainer.move_to(batch)
            if self.traits.touches_gradients:
                self.module.zero_grad()  # an evaluation may have left some
            with nullcontext() if last or module is None else module.no_sync(), self._seeded(part, rank):
                with naming_faults(batch, rank):
                    (loss, weight, summed), term = self._forward(module, data, look, contrast)
                    weight = len(part) if weight is None else weight
                    weighed += weight
                    if last and look and not summed and 0 < weighed != whole:  # only now is the whole known
                        self.state.gradient.mul_(whole / weighed)
                        losses, whole = [each * (whole / weighed) for each in losses], weighed
                    share = 1.0 if summed else weight / whole
                    if weight or (last and module):  # a mean over nothing is NaN, but its gradient is zero
                        (loss * share if term is None else (loss + term) * share).backward()  # type: ignore[no-untyped-call]
                losses.append((loss.detach() if weight else loss.detach().nan_to_num()) * share)
            if self._reads and loss.is_cpu and weight and not loss.isfinite():
                self._check_numbers(part, rank)
            if self._constants:
                self.state.gather()
                self.state.store()
                self._constants.check()
        return _total(losses) / len(batch) if self.traits.sums else _total(losses)

    def _forward(
        self, module: nn.Module | None, data: Any, look: bool, contrast: Contrast | None
    ) -> tuple[tuple[Tensor, float | None, bool], Tensor | None]:
        """What `Stepping` returns, and the contrastive term if there is one."""
        if contrast is None:
            with self.precision.autocast(self.device):
                return (module or self.stepping.forward)(data, look), None
        like, unlike = (self.representation(weights, data) for weights in (contrast.like, contrast.unlike))
        with inputs_of(dense_layers(self.module)[-1]) as own, self.precision.autocast(self.device):
            found = self.stepping.forward(data, look)
        return found, contrast.term(own[-1], like, unlike)

    def _native_backward(
        self, native: NativeGradient, weights: Tensor, gradient: Tensor, batch: Batch, rank: int
    ) -> Tensor:
        """As `backward`, but at ``weights``, and adding to ``gradient``."""
        losses, parts = [], self.micro_batches(batch)
        self._read_ahead(parts, rank)
        for part in parts:
            inputs, targets = self.inputs(part, rank)
            self._seed_dropouts(part, rank)
            losses.append(native.add(gradient, weights[: self.parameters], inputs, targets, len(batch)))
        return _total(losses)

    def _recorded_backward(self, recorded: CudaGraph, batch: Batch, rank: int) -> Tensor:
        """As `backward`, but a GPU gets all its work in one call."""
        weights, total = self.state.weights, self.state.gradient
        assert weights is not None
        losses = []
        for part in self.micro_batches(batch):
            share = len(part) / len(batch)
            gradient, loss = recorded(weights, *self.inputs(part, rank))
            total.add_(gradient, alpha=share)
            losses.append(loss * share)
            self.bind(weights)  # a recording has its own
        return _total(losses)

    def _compute(self, weights: Tensor, *data: Tensor) -> tuple[Tensor, Tensor]:
        """The gradient, float32 [T], and the loss of samples on the device; changes batch statistics in ``weights``."""
        self.bind(weights)
        with self.precision.autocast(self.device):
            loss = self.loss(self.module(*data[:-1]), data[-1])
        pieces = torch.autograd.grad(loss, self.state.parameters, materialize_grads=True)
        return torch.cat([piece.flatten() for piece in pieces]), loss.detach()

    def representation(self, weights: Tensor, data: Any) -> Tensor:
        """The inputs of the last linear layer [b, …] with these weights, in evaluation mode; training can go on."""
        bound = self.state.weights
        assert bound is not None
        self.bind(weights)
        with (
            torch.set_grad_enabled(self.traits.differentiates),
            evaluation_mode(self.module),
            self.precision.autocast(self.device),
            inputs_of(dense_layers(self.module)[-1]) as found,
        ):
            self.step(self.module, data, look=False)
        self.bind(bound)
        return found[-1].detach()

    def outputs(self, weights: Tensor, *inputs: Tensor) -> Tensor:
        """What the model returns for inputs [b, …] with these weights, in evaluation mode."""
        self.bind(weights)
        with torch.no_grad(), evaluation_mode(self.module), self.precision.autocast(self.device):
            found: Tensor = self.module(*inputs)
        return found

    def gradient(self, weights: Tensor, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        """The gradient of a batch at ``weights``, float32 [T], and its loss, a scalar; updates the batch statistics."""
        gradient = self.clear(torch.empty(self.parameters, device=self.device))
        if self.native:
            return gradient, self._native_backward(self.native, weights, gradient, batch, rank)
        self.bind(weights)
        self.collect(gradient)
        return gradient, self.backward(batch, rank)

    def leaves_unused(self, batch: Batch, rank: int) -> bool:
        """Whether the loss does not depend on some trainable parameters; updates batch statistics."""
        loss = self.batch_loss(self.micro_batches(batch)[0], rank)
        gradients = torch.autograd.grad(loss, self.state.parameters, allow_unused=True)
        return any(gradient is None for gradient in gradients)

    # ---- local steps

    def train(
        self,
        weights: Tensor,
        batches: Iterable[Batch],
        rank: int,
        optimizer: Optimizer,
        lr: float,
        mask: Tensor | None,
        objective: Objective = PLAIN,
        contrast: Contrast | None = None,
    ) -> list[float]:
        """Make one step per batch with a new optimizer, change ``weights`` in place and return the losses.

        They end with the first loss that is not finite. The processor stops there; a GPU takes all steps, because its
        losses are read only at the end.
        """
        parameters = weights[: self.parameters]
        state = optimizer.init(parameters)
        if self.native and contrast is None and not objective.fixed and self.native.takes(optimizer):
            return self._native_steps(self.native, parameters, batches, rank, optimizer, state, lr, objective)
        self.bind(weights)
        gradient = torch.zeros(self.parameters, device=self.device)
        self.collect(gradient)
        before = parameters.clone() if objective.fixed else parameters
        step = optimizer.step if self.traits.known else optimizer.step_used
        losses: list[Tensor] = []
        for batch in batches:
            self.clear(gradient)
            losses.append(self.backward(batch, rank, contrast=contrast))
            if not self._on_gpu and not isfinite(losses[-1]):
                break
            objective.add_gradient(gradient, parameters)
            optimizer.seek(state, batch.position)
            step(parameters, gradient, state, lr, mask, self.shapes)
            objective.restore(parameters, before)
        read = torch.stack(losses).tolist() if losses else []
        return read[: 1 + next((place for place, loss in enumerate(read) if not isfinite(loss)), len(read))]

    def train_many(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        """As `train`, for several clients; returns the losses of each."""
        if self.many_clients and self.many_clients.takes(clients):
            try:
                return self.many_clients.train(clients, optimizer, mask)
            except RuntimeError as error:
                if isinstance(error, torch.OutOfMemoryError):
                    raise
                self.many_clients = None
                warnings.warn(f"clients are computed one after another: {in_one_line(error)}", stacklevel=2)
        return [
            self.train(
                *(client.weights, client.batches, client.rank, optimizer, client.lr, mask),
                *(client.objective, client.contrast),
            )
            for client in clients
        ]

    def _native_steps(
        self,
        native: NativeGradient,
        parameters: Tensor,
        batches: Iterable[Batch],
        rank: int,
        optimizer: Optimizer,
        state: dict[str, Tensor],
        lr: float,
        objective: Objective,
    ) -> list[float]:
        """As `train`, with many steps in each call of the kernels."""
        batches, losses = list(batches), list[float]()
        most = max(1, FETCHED // max(1, len(batches[0]) * prod(self.task.input_shape))) if batches else 1
        for start in range(0, len(batches), most):
            some = batches[start : start + most]
            inputs, targets = self._joined(some, rank)
            sizes = [len(batch) for batch in some]
            losses += native.train(parameters, inputs, targets, sizes, optimizer, state, lr, objective)
            if not isfinite(losses[-1]):
                break
        return losses

    def _joined(self, batches: Sequence[Batch], rank: int) -> tuple[Tensor, Tensor]:
        """The inputs and targets of several batches, one after another."""
        in_memory = isinstance(self.task.train, Samples)
        if self.task.augmentation or not in_memory or any(batch.tensors is not None for batch in batches):
            parts = []
            for batch in batches:
                self._read_ahead(own := self.micro_batches(batch), rank)
                parts += [self.inputs(part, rank) for part in own]
            inputs, targets = (torch.cat(tensors) for tensors in zip(*parts, strict=True))
        else:
            inputs, targets = self.fetch(torch.from_numpy(np.concatenate([batch.indices for batch in batches])))
        return inputs, targets

    # ---- evaluating and saving

    def evaluate(
        self,
        weights: Tensor,
        samples: Source,
        owners: np.ndarray | None = None,
        clients: int = 0,
        first: int | None = None,
        measured: bool = True,
    ) -> Evaluation:
        """Evaluate the model with these weights on the samples, as `training.evaluation.evaluate` does."""
        self.state.bind(weights, protect=not self.traits.known and self.buffers > 0)
        if self._trainer:
            self._trainer.move_to(None)
        seed = seeds.entropy(self.seed, "test", first or 0) % 2**63
        with seeds.seeded(seed, self.device) if self.stochastic and not self.traits.known else nullcontext():
            return evaluate(
                self.module,
                self.task,
                samples,
                self.precision,
                batch=self.traits.evaluation_batch,
                owners=owners,
                clients=clients,
                first=first,
                measured=measured,
            )

    def state_dict(self, weights: Tensor) -> dict[str, Tensor]:
        """Contiguous copies of the module's named tensors on the CPU, with these weights and the initial counters."""
        self.bind(weights)
        state = {name: self._counters.get(name, tensor) for name, tensor in self.module.state_dict().items()}
        return {name: tensor.detach().cpu().clone().contiguous() for name, tensor in state.items()}

    def flatten(self, state: dict[str, Tensor]) -> Tensor:
        """The vector of weights from named tensors; raises KeyError or RuntimeError if they do not fit the module."""
        self.bind(self.initial_weights.clone())
        self.module.load_state_dict(state)
        return self.state.read()


def _total(losses: Sequence[Tensor]) -> Tensor:
    """The sum of the losses of the parts of a batch."""
    if len(losses) == 1:
        return losses[0]
    if losses[0].is_cpu:  # MPS has no float64
        losses = [loss.double() for loss in losses]
    return sum(losses[1:], losses[0])
