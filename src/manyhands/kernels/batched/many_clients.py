"""Local steps of many clients at once on a GPU, which has little to do if it computes one small client after another.

The clients' weights are the rows of a matrix, and `torch.func.vmap` computes the gradients of all rows together. So a
step of a hundred clients needs about as many calls as a step of one. The results are those of `Learner.train` for each
client, up to rounding. Before any result is used, a step of the first clients has to pass the gate.
"""

from collections.abc import Sequence
from functools import cached_property
from itertools import zip_longest
from typing import ClassVar

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap

from manyhands.kernels.cuda_graph import CudaGraph
from manyhands.kernels.gate import Request, admit
from manyhands.kernels.learners import GraphLearner
from manyhands.learner.fallback import Unsupported, fall_back, trying
from manyhands.learner.learner import ClientSteps, Learner
from manyhands.learner.loss import CrossEntropy, Objective
from manyhands.learner.state import names_of_tensors
from manyhands.optim.optimizers import SGD, Optimizer
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.profile import Feature
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Samples, Task
from manyhands.utils.pytorch.model_context import UNFUSED_ATTENTION
from manyhands.utils.pytorch.tensors import cut, statistics_buffers, to_device, trainable

CHECKED = 3
"""clients that are compared with eager PyTorch: the first, the last and one in between"""


def check_clients(task: Task, loss: object, optimizer: Optimizer) -> None:
    """Raise Unsupported if it is known before the training that clients cannot be computed together."""
    if type(loss) is not CrossEntropy:
        raise Unsupported("the task has a loss of its own")
    if not optimizer.elementwise:
        raise Unsupported(f"{optimizer} needs the whole gradient of a client")
    if task.augmentation:
        raise Unsupported("the images are augmented")
    if not isinstance(task.train, Samples) or task.train.targets.dim() != 1:
        raise Unsupported("the samples are not tensors in memory with one class each")


class ManyClients:
    """Computes clients together with the model of a learner, as many as fit into the GPU's memory."""

    supports: ClassVar = frozenset({Feature.ADAPTERS, Feature.CUSTOM_BACKWARD, Feature.SEEDED_DROPOUT})

    def __init__(self, learner: Learner) -> None:
        assert isinstance(learner.loss, CrossEntropy)
        self._learner, module, self._smoothing = learner, learner.module, learner.loss.label_smoothing
        self._parameters, self._statistics = trainable(module), statistics_buffers(module)
        self._counters = [one for name, one in module.named_buffers() if name.endswith("num_batches_tracked")]
        self._buffers = len(self._statistics) + len(self._counters)
        names = names_of_tensors(module)
        self._names = [names[tensor] for tensor in (*self._parameters, *self._statistics, *self._counters)]
        self._dropouts = [layer for layer in module.modules() if isinstance(layer, Dropout) and layer.rate]
        compute = vmap(grad_and_value(self._loss))
        self._recorded = CudaGraph(compute, changes=slice(1, 1 + self._buffers), fallbacks=learner.fallbacks)
        self._gradients = self._recorded if isinstance(learner, GraphLearner) else compute
        """computes the gradients and losses of clients"""
        self._most = 2**30
        """clients that fit into the memory, as far as is known"""
        self._checked = 0
        """the most clients that were compared with eager PyTorch at one time"""
        self.failed = False
        """whether vmap has met an operation of the model that it does not know, or has failed the check"""

    @cached_property
    def _shapes(self) -> list[torch.Size]:
        return _shapes(self._learner, self._dropouts)

    def train_many(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        """Take the local steps of clients together, or else one after another; returns the losses of each."""
        if not self.failed and self.takes(clients):
            try:
                with trying():
                    return self.train(clients, optimizer, mask)
            except Unsupported as error:
                self._learner.fallbacks.executor = fall_back("clients are computed one after another", error)
                self.failed = True
        return self._learner.train_many(clients, optimizer, mask)

    def takes(self, clients: Sequence[ClientSteps]) -> bool:
        """Whether `train` can compute these clients, whose batches it does not split: batch norm and dropout would."""
        batches = [batch for client in clients for batch in client.batches]
        most = self._learner.loader.micro_batch if self._statistics or self._dropouts else None
        return (
            all(batch.tensors is None and (most is None or len(batch) <= most) for batch in batches)
            and not any(client.contrast for client in clients)
            and len(clients) > 1
        )

    def train(self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None) -> list[list[float]]:
        """Take the local steps of clients, which changes their weights; returns the losses of each.

        Raises RuntimeError, before anything has changed, if vmap does not know an operation, or fails the check.
        """
        losses: dict[ClientSteps, list[float]] = {client: [] for client in clients}
        found: list[tuple[list[ClientSteps], Tensor]] = []
        kinds: dict[object, list[ClientSteps]] = {}
        for client in sorted(filter(lambda client: client.batches, clients), key=lambda client: -len(client.batches)):
            kinds.setdefault(self._kind(client), []).append(client)
        for alike in kinds.values():
            while alike:
                part = alike[: self._most]
                try:
                    if self._checked < min(len(part), CHECKED):
                        self._check(part)
                    weights, own = self._train(part, optimizer, mask)
                except torch.OutOfMemoryError:
                    self._recorded.clear()
                    torch.cuda.empty_cache()
                    if len(part) == 1:
                        raise Unsupported("vmap needs more memory than the GPU has") from None
                    self._most = len(part) // 2
                else:
                    found.append((part, weights))
                    losses |= zip(part, own, strict=True)
                    alike = alike[len(part) :]
        for part, weights in found:
            for client, row in zip(part, weights, strict=True):
                client.weights.copy_(row)
        return [losses[client] for client in clients]

    def _check(self, clients: Sequence[ClientSteps]) -> None:
        """Take one step with clients of one kind, without changing them; raises Unsupported if eager PyTorch disagrees.

        Those that are compared get different weights, because all clients of a round often start with the same.
        """
        requests = [(client.weights, client.batches[0], client.rank) for client in clients]
        checked = sorted({number * (len(clients) - 1) // (CHECKED - 1) for number in range(CHECKED)})
        for number, index in enumerate(checked):
            requests[index] = clients[index].weights * (1 - 0.05 * number), *requests[index][1:]
        admit(self, self._learner, requests, checked)
        self._checked = len(checked)

    def gradients(self, requests: Sequence[Request]) -> list[tuple[Tensor, Tensor]]:
        """The gradient and the loss for each request, found by a local step with the learning rate 1."""
        count = self._learner.parameters
        clients = [ClientSteps(rank, weights, [batch], lr=1.0) for weights, batch, rank in requests]
        found = []
        for client, weights, losses in zip(clients, *self._train(clients, SGD(), None), strict=True):
            client.weights[count:] = weights[count:]
            found.append((client.weights[:count] - weights[:count], weights.new_tensor(losses[0])))
        return found

    def _kind(self, client: ClientSteps) -> tuple[object, ...]:
        """Clients of equal kinds can be computed together."""
        objective = client.objective
        own = client.lr, objective.pull, objective.anchor is None, objective.offset is None, objective.fixed
        # Batch norm would see the samples that fill up short batches.
        return (*own, *(len(batch) for batch in client.batches)) if self._statistics else own

    def _train(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> tuple[Tensor, list[list[float]]]:
        """The weights [k, P] and losses of clients of one kind after their steps.

        Those with the most steps come first: they are the first rows of all matrices.
        """
        learner, count = self._learner, self._learner.parameters
        weights = torch.stack([client.weights for client in clients])
        parameters = weights[:, :count].contiguous()
        # vmap updates statistics in place, but only if they are contiguous.
        statistics = [part.contiguous() for part in _cut(weights[:, count:], self._statistics)]
        buffers = [*statistics, *(torch.stack([counter] * len(clients)) for counter in self._counters)]
        objective, state = _stack([client.objective for client in clients]), optimizer.init(parameters)
        before = parameters.clone() if objective.fixed else parameters
        steps = [[batch for batch in given if batch] for given in zip_longest(*[client.batches for client in clients])]
        tables = _tables(steps, learner.device)
        losses: list[Tensor] = []
        for number, (given, (indices, shares)) in enumerate(zip(steps, tables, strict=True), 1):
            active = len(given)
            own = parameters[:active]
            *inputs, targets = (
                one.view(*shares.shape, *one.shape[1:]) for one in learner.loader.fetch(indices.flatten())
            )
            masks = self._masks(given, clients)
            changing = [part[:active] for part in buffers]
            gradient, loss = self._gradients(own, *changing, *masks, shares, targets, *inputs)
            losses.append(loss.clone())
            for client, row in zip(clients, gradient, strict=False):
                client.objective.note_gradient(row, number)
            _first(objective, active).add_gradient(gradient, own)
            own_state = {name: value[:active] if value.dim() else value for name, value in state.items()}
            optimizer.step(own, gradient, own_state, clients[0].lr, mask)
            objective.restore(own, before[:active])
        found = torch.cat([parameters, *(part.flatten(1) for part in statistics)], dim=1)
        together = torch.cat(losses).cpu()  # only here, the processor waits for the GPU
        read = together.split_with_sizes([len(step) for step in losses])
        return found, [[float(step[place]) for step in read if place < len(step)] for place in range(len(clients))]

    def _loss(self, parameters: Tensor, *others: Tensor) -> Tensor:
        """The loss of one client, from its row of everything; updates its batch statistics and counters in place."""
        buffers, others = others[: self._buffers], others[self._buffers :]
        masks, (shares, targets, *inputs) = others[: len(self._dropouts)], others[len(self._dropouts) :]
        for dropout, mask in zip(self._dropouts, masks, strict=True):
            dropout.drawn = mask
        pieces = *(part for _, part in cut(parameters, self._parameters)), *buffers
        try:
            with UNFUSED_ATTENTION, self._learner.precision.autocast(self._learner.device):
                state = dict(zip(self._names, pieces, strict=True))
                outputs = functional_call(self._learner.module, state, tuple(inputs))
        finally:  # after an error, the learner goes on with these layers
            for dropout in self._dropouts:
                dropout.drawn = None
        each = F.cross_entropy(outputs.float(), targets, reduction="none", label_smoothing=self._smoothing)
        return (each * shares).sum()

    def _masks(self, given: Sequence[Batch], clients: Sequence[ClientSteps]) -> list[Tensor]:
        """For each dropout, the factors that `Learner.train` would draw, [k, b, …]."""
        masks, longest = [], max(map(len, given))
        for place, (dropout, shape) in enumerate(zip(self._dropouts, self._shapes, strict=True)):
            mask = torch.ones(len(given), longest, *shape, dtype=torch.float32, device=self._learner.device)
            for row, batch, client in zip(mask, given, clients, strict=False):
                dropout.seed = batch.seed(self._learner.seed, client.rank, f"dropout {place}")
                row[: len(batch)] = dropout.mask(torch.empty_like(row[: len(batch)]))
            masks.append(mask)
        return masks


def _shapes(learner: Learner, layers: Sequence[nn.Module]) -> list[torch.Size]:
    """The shape of what each layer gets for one sample."""
    found: list[torch.Size] = []
    hooks = [layer.register_forward_pre_hook(lambda _, given: found.append(given[0].shape[1:])) for layer in layers]
    if layers:
        *inputs, _ = learner.loader.fetch(torch.zeros(1, dtype=torch.int64, device=learner.device))
        learner.outputs(learner.initial_weights.clone(), *inputs)
    for hook in hooks:
        hook.remove()
    return found


def _cut(vectors: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Vectors [k, P] in pieces [k, …] with the shapes of these tensors: views."""
    parts = vectors.split_with_sizes([tensor.numel() for tensor in like], dim=1)
    return [part.reshape(len(vectors), *tensor.shape) for part, tensor in zip(parts, like, strict=True)]


def _stack(objectives: Sequence[Objective]) -> Objective:
    """The terms of clients of one kind, with vectors [k, T]."""
    anchors = [objective.anchor for objective in objectives if objective.anchor is not None]
    offsets = [objective.offset for objective in objectives if objective.offset is not None]
    anchor, offset = (torch.stack(vectors) if vectors else None for vectors in (anchors, offsets))
    return Objective(objectives[0].pull, anchor, offset, objectives[0].fixed)


def _first(objective: Objective, count: int) -> Objective:
    """The terms of the first clients."""
    anchor, offset = (None if one is None else one[:count] for one in (objective.anchor, objective.offset))
    return Objective(objective.pull, anchor, offset, objective.fixed)


def _tables(steps: Sequence[Sequence[Batch]], device: torch.device) -> list[tuple[Tensor, Tensor]]:
    """For each step, the samples of the clients, int64 [k, b], and their weights in the mean, float32 [k, b].

    Short batches are filled up with their first sample, at weight 0. All tables travel to the device together.
    """
    longest = max(len(batch) for given in steps for batch in given)
    batches = [batch for given in steps for batch in given]
    indices = np.stack([np.append(own.indices, own.indices[:1].repeat(longest - len(own))) for own in batches])
    sizes = np.array([[len(batch)] for batch in batches])
    shares = ((np.arange(longest) < sizes) / sizes).astype(np.float32)
    counts = [len(given) for given in steps]
    tables = (torch.split(to_device(torch.from_numpy(table), device), counts) for table in (indices, shares))
    widths = [max(len(batch) for batch in given) for given in steps]
    return [(index[:, :width], share[:, :width]) for index, share, width in zip(*tables, widths, strict=True)]
