"""Computes one worker's chunks of a model by running the model's own code, and stopping it at the calls of its blocks.

With ZeRO, one forward and one backward pass go through all chunks, and pause between them. In a pipeline, each chunk
runs the forward pass from its start, because that makes what the blocks need besides the hidden state, such as masks.
It skips the blocks of earlier stages, takes the hidden state that they have sent, and stops after its last block.
"""

import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain
from math import hypot
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge
from torch.utils._pytree import tree_unflatten

from manyhands.learner.inspection.activations import storage_of
from manyhands.learner.inspection.blocks import BlockCall, Gates, backward, mark
from manyhands.learner.parallel.pausing import Pausing
from manyhands.learner.parallel.recomputation import recomputed_flops
from manyhands.learner.parallel.route import Storages
from manyhands.learner.parallel.stage import LayerCost, Stage
from manyhands.learner.parallel.traced_plan import Cut, Piece, TracedParallelPlan
from manyhands.learner.precision import FP32
from manyhands.learner.state import Constants, ModelState, names_of_tensors, tensors_in_vector
from manyhands.learner.step import StepOutput, TaskStep
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.profile import FEW, Traits
from manyhands.tasks.sampler import Batch
from manyhands.utils import seeds
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.pytorch.paging import windows
from manyhands.utils.pytorch.tensors import cut, graph_of, statistics_buffers, statistics_of, trainable
from manyhands.utils.user_code.own_code import in_one_line

TOLERANCE = 1e-3
"""relative error that the trial of a pipeline allows; sums in another order give 1e-6, or 4e-3 in bfloat16"""


def cut_of(layer: nn.Module) -> Cut:
    """Which part of the forward pass a layer of a `TracedParallelPlan` is."""
    return cast(Piece, layer).cut


class _Kept(dict[int, int]):
    """Bytes that a forward pass keeps for the backward pass, by storage, without the model's weights."""

    def __init__(self, model: nn.Module) -> None:
        self.weights = set(map(storage_of, chain(model.parameters(), model.buffers())))

    def counting(self) -> AbstractContextManager[None]:
        storages = Storages()

        def keep(tensor: Tensor) -> Tensor:
            if tensor.layout == torch.strided and (storage := storages.of(tensor)) not in self.weights:
                self[storage] = tensor.untyped_storage().nbytes()
            return tensor.detach()

        return torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor)


class TracedStage(Stage):
    """A stage whose layers are `Piece`s. ``load`` returns the data of a micro-batch, as the step takes them."""

    def __init__(
        self, *arguments: Any, load: Callable[[Batch], Any], traits: Traits, late: bool = False, **options: Any
    ) -> None:
        super().__init__(*arguments, traits=replace(traits, known=False), **options)
        self._load, first = load, cut_of(self._first)
        self._model, self._route = first.model, first.tracer.route
        self._constants = Constants(self._model, set(chain(*self.frozen.matrices)) | self._elsewhere())
        self._own_dropouts = [layer for layer in self._model.modules() if isinstance(layer, Dropout)]
        if late:
            self._delay_dense(self._model)
        self._gates = Gates(self._model, self._route.blocks)
        self._nothing = torch.empty(0, dtype=torch.float32, device=self.device)
        self._outcome: StepOutput | None = None
        """of the forward pass that has just reached the loss"""

    def _elsewhere(self) -> set[nn.Parameter]:
        """The parameters of other stages."""
        return {*self._model.parameters()} - {*self.modules.parameters()}

    def _lends(self, first: set[nn.Parameter]) -> bool:
        return cut_of(self._first).outer

    def data(self, part: Batch) -> tuple[Tensor, Tensor]:
        return self._nothing, self._nothing

    def cost(self, layer: nn.Module) -> LayerCost:
        return cut_of(layer).cost

    def _recomputed_flops(self, layer: nn.Module) -> int:
        return sum(recomputed_flops(self._model.get_submodule(name)) for name in cut_of(layer).blocks)

    def _statistics_of(self, layer: nn.Module) -> Iterator[tuple[nn.Module, str, Tensor]]:
        own = set(statistics_buffers(layer))
        return (found for found in statistics_of(self._model) if found[2] in own)

    def _begin(self, part: Batch, seed: Callable[[str], int]) -> Callable[[], StepOutput]:
        """The forward pass of the whole model for a micro-batch."""
        for place, dropout in enumerate(self._own_dropouts):
            dropout.seed = seed(f"dropout {place}")
        autocast = self.precision.autocast(self.device)
        return partial(_step, self.step, self._model, self._load(part), autocast, self.weighs)

    def compare(
        self, outputs: Tensor, targets: Tensor, seed: Callable[[str], int]
    ) -> tuple[StepOutput | None, Callable[[float], Tensor]]:
        outcome, self._outcome = self._outcome, None
        assert outcome is not None
        return outcome, partial(torch.tensor, dtype=outcome.loss.dtype)


def _step(step: TaskStep, model: nn.Module, data: Any, autocast: AbstractContextManager[Any], look: bool) -> StepOutput:
    with autocast:
        return step(model, data, look=look)._replace(outputs=None, targets=None)


def _uses_if_nan(outputs: Tensor) -> Iterator[tuple[Any, Tensor]]:
    """If the outputs have a NaN: each node of their graph that uses a parameter, with that parameter.

    The weights that a worker lacks are NaN, so this may be no divergence. A GPU is not asked, because it would wait.
    """
    if outputs.is_cpu and outputs.isnan().any():
        for node in graph_of(outputs):
            for following, _ in node.next_functions:
                if isinstance(parameter := getattr(following, "variable", None), nn.Parameter):
                    yield node, parameter


def _counts(share: Tensor | None) -> bool:
    """Whether a micro-batch counts in the loss. If it does not, its loss is a mean over nothing, which is NaN."""
    return share is not None and bool(share)


# ---- pipelines


class _Arrived(BaseException):
    """Ends a forward pass at the first block of the next stage."""

    def __init__(self, hidden: Tensor | None) -> None:
        self.hidden = hidden


class PipelineStage(TracedStage):
    """Chunks of a pipeline, or the whole model as one."""

    def forward(
        self, layer: nn.Module, part: Batch, inputs: Tensor, seed: Callable[[str], int], *more: Tensor
    ) -> Tensor:
        sections, skipped = cut_of(layer).sections, cut_of(layer).tracer.body
        inputs, started = inputs.detach().requires_grad_(sections.start > 0), sections.start == 0

        def handle(call: BlockCall) -> Any:
            nonlocal started
            if call.section == sections.stop and started:
                raise _Arrived(call.hidden)
            if call.section == sections.start and not started:
                started = True
                kept.clear()
                stack.enter_context(seeds.seeded(seed(f"block {call.section}"), self.device))
                return _given(call, inputs).run()
            return self._skip(call) if call.section in skipped and not started else call.run()

        self._refresh()
        step, last = self._begin(part, seed), sections.stop == len(self._route.sections)
        with ExitStack() as stack:
            stack.enter_context(self._with_statistics(layer))
            stack.enter_context(seeds.seeded(seed("dropout"), self.device))  # all stages prepare the batch alike
            kept, self._gates.handle = _Kept(self._model), handle
            try:
                with kept.counting():
                    self._outcome = step()
                outputs = self._outcome.loss if started and last else None
            except _Arrived as arrived:
                outputs = arrived.hidden
            finally:
                self._gates.handle = BlockCall.run
        if outputs is None:
            missed = self._route.blocks[(sections.stop if started else sections.start) - 1]
            raise RunError(
                f"the model has skipped its block '{missed}', where a stage of the pipeline starts: use zero"
            )
        for _, parameter in _uses_if_nan(outputs):
            if parameter in self._elsewhere():
                name = names_of_tensors(self._model)[parameter]
                raise RunError(
                    f"the model has used '{name}' in another stage than in its first step: use zero with "
                    "--strategy.stage 1"
                )
        self._keep(layer, part.part, inputs, outputs, sum(kept.values()))
        return outputs.detach()

    def _skip(self, call: BlockCall) -> Any:
        """Something in the form of a block's outputs. If the loss depends on it, it is NaN."""
        hidden, returns = call.hidden, self._route.sections[call.section].returns
        if hidden is None or returns is None:
            return call.run()
        form, are_tensors = returns
        unknown = torch.full_like(hidden, torch.nan) if hidden.is_floating_point() else hidden.clone()
        return tree_unflatten([unknown if is_tensor else None for is_tensor in are_tensors], form)

    def _differentiate(self, layer: nn.Module, edge: GradientEdge | None, gradient: Tensor | None) -> None:
        if cut_of(layer).sections.stop < len(self._route.sections):
            super()._differentiate(layer, edge, gradient)
        elif gradient is not None and _counts(gradient):
            super()._differentiate(layer, edge, gradient.to(self.device))


def _given(call: BlockCall, hidden: Tensor) -> BlockCall:
    """The call of a block with the hidden state that the stage before has sent.

    If possible, it goes into the tensor that the model has, which may use it again, as in ``x = x + block(x)``.
    """
    own = call.hidden
    if own is None or own._base is not None or (own.shape, own.dtype) != (hidden.shape, hidden.dtype):
        return call.with_hidden(hidden.clone())  # the block may change it in place
    own.detach_().copy_(hidden)
    return call


def try_pipeline(parallel_plan: TracedParallelPlan, traits: Traits) -> None:
    """Raise UserError unless the stages of a pipeline give the loss, gradient and statistics of the whole model."""
    tracer, part = parallel_plan.tracer, Batch(np.arange(FEW), 0)
    seed, task = partial(part.seed, 0, 0), tracer.step.task
    with seeds.seeded(0):
        state = ModelState(task.model(), traits)
    weights, stages, vectors = state.read(), [], []
    for rank in range(parallel_plan.mesh.holders):
        chunks = parallel_plan.part(state.module, rank)
        stage = PipelineStage(
            chunks, FP32, CPU, step=tracer.step, traits=traits, model=state.module, load=lambda _: task.example(FEW)
        )
        own = parallel_plan.places_of_part(rank).take(weights)
        *parts, statistics = torch.split(own, [*stage.sizes, len(own) - sum(stage.sizes)])
        gradient = torch.zeros(sum(stage.sizes), dtype=torch.float32, device="cpu")
        for number, (values, collected) in enumerate(zip(parts, torch.split(gradient, stage.sizes), strict=True)):
            stage.bind(number, values)
            stage.collect(number, collected)
        stage.bind_buffers(statistics)
        stages.append(stage)
        vectors.append((gradient, statistics))
    order = [(stage, stage.modules[number]) for number in range(parallel_plan.chunks) for stage in stages]
    problem = f"the model of {task.name} cannot form a pipeline"
    try:
        values = torch.empty(0, dtype=torch.float32, device="cpu")
        for stage, layer in order:
            values = stage.forward(layer, part, values, seed)
        passed: Tensor | None = torch.ones_like(values)
        for stage, layer in reversed(order):
            passed = stage.backward(layer, 0, passed, "all")
    except RunError as error:
        raise UserError(str(error)) from error
    except Exception as error:
        raise UserError(f"{problem}, only zero can divide it: {in_one_line(error)}") from error
    found = torch.zeros(len(weights), dtype=torch.float32, device="cpu")
    for rank, vector in enumerate(vectors):
        for own, total, _ in parallel_plan.places_of_part(rank).pairs(torch.cat(vector), found):
            total += own
    loss, wanted = _whole_step(
        state, weights, parallel_plan, [cut_of(layer).sections.start for _, layer in order], seed
    )
    tensors, names = tensors_in_vector(state.module), names_of_tensors(state.module)
    tolerance = TOLERANCE if all(one.dtype == torch.float32 for one in trainable(state.module)) else 30 * TOLERANCE
    length = hypot(*(float(piece.nan_to_num().norm()) for (piece,) in windows(wanted[: state.trained])))
    noise = 1e-3 * length  # some gradients are 0 but for rounding
    compared = {"the loss": (values, loss)} | {
        f"'{names[tensor]}'": (ours, right)
        for (tensor, ours), (_, right) in zip(cut(found, tensors), cut(wanted, tensors), strict=True)
    }
    for what, (ours, right) in compared.items():
        distance, size = (one.where(right.isfinite(), 0).norm() for one in (ours - right, right))
        if not distance <= tolerance * (size + noise):
            raise UserError(
                f"{problem}, because its blocks pass on more than their first input, which changes {what}: use zero"
            )


def _whole_step(
    state: ModelState,
    weights: Tensor,
    parallel_plan: TracedParallelPlan,
    starts: Sequence[int],
    seed: Callable[[str], int],
) -> tuple[Tensor, Tensor]:
    """The loss of the model that is not cut, with the random numbers of the stages; its gradient and statistics [P]."""

    def handle(call: BlockCall) -> Any:
        if call.section in starts:
            stack.enter_context(seeds.seeded(seed(f"block {call.section}")))
        return call.run()

    model, step = state.module, parallel_plan.tracer.step
    gradient = torch.zeros(state.trained, dtype=torch.float32, device="cpu")
    state.bind(weights)
    state.collect(gradient)
    for place, dropout in enumerate(layer for layer in model.modules() if isinstance(layer, Dropout)):
        dropout.seed = seed(f"dropout {place}")
    gates = Gates(model, parallel_plan.tracer.blocks)
    with ExitStack() as stack:
        stack.enter_context(seeds.seeded(seed("dropout")))
        gates.handle = handle
        loss = step(model, step.task.example(FEW), look=False).loss
        gates.handle = BlockCall.run
        backward(loss, [])
    state.gather()
    state.store()
    return loss.detach(), torch.cat([gradient, weights[state.trained :]])


# ---- ZeRO


class _MicroBatchPasses:
    """The passes of one micro-batch through all chunks, which begin with these sections.

    It does not refer to its stage, so that a paused pass cannot keep the stage alive after a run has stopped.
    """

    def __init__(self, starts: Sequence[int], thread: Pausing, gates: Gates, kept: _Kept) -> None:
        self.starts, self.thread, self.gates, self.kept = starts, thread, gates, kept
        self.chunk = 0
        self.earlier: list[int] = []
        """the chunks whose blocks were called after a later one"""
        self.marks: list[Tensor] = []
        self.outcome: StepOutput | None = None

    def forward(self, step: Callable[[], StepOutput], rounding: AbstractContextManager[None]) -> None:
        self.gates.handle = self._handle
        with self.kept.counting(), rounding:
            self.outcome = step()
        self.gates.handle = BlockCall.run
        self._go_to(len(self.starts) - 1)

    def _handle(self, call: BlockCall) -> Any:
        chunk = bisect_right(self.starts, call.section) - 1
        if chunk < self.chunk and call.section == self.starts[chunk]:
            self.earlier.append(chunk)
        self._go_to(chunk)
        return call.run()

    def _go_to(self, chunk: int) -> None:
        """Pause before each chunk, also before those that this batch skips: the other workers wait for this one."""
        while self.chunk < chunk:
            self.thread.pause()
            self.chunk += 1
            self.marks.append(mark(self.thread.pause))

    def chunk_of(self, node: Any) -> int:
        """The chunk during which the forward pass has made a node of its graph."""
        return sum(node._sequence_nr() > begun.grad_fn._sequence_nr() for begun in self.marks if begun.grad_fn)

    def backward(self, share: Tensor | None) -> None:
        assert self.outcome is not None
        loss, self.outcome = self.outcome.loss, None
        backward(loss * float(share) if share is not None and _counts(share) else loss.detach(), self.marks)


class ZeroStage(TracedStage):
    """All chunks of a model. Each micro-batch goes forward through all of them, and back, before the next one."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._starts = [cut_of(layer).sections.start for layer in self.modules]
        self._last = self.modules[-1]
        self._thread = Pausing(self.device)
        self._walk: _MicroBatchPasses | None = None
        weakref.finalize(self, self._thread.close)

    def _with_statistics(self, layer: nn.Module) -> AbstractContextManager[Any]:
        return nullcontext()  # the first chunk has them all, for the passes of all chunks

    def forward(
        self, layer: nn.Module, part: Batch, inputs: Tensor, seed: Callable[[str], int], *more: Tensor
    ) -> Tensor:
        if self._walk is None:
            self._load_statistics(self._first)
            self._walk = _MicroBatchPasses(self._starts, self._thread, self._gates, _Kept(self._model))
            self._thread.seed(seed("dropout"))
            self._thread.start(partial(self._walk.forward, self._begin(part, seed), self._rounding()))
        else:
            self._walk.kept.weights |= set(map(storage_of, layer.parameters()))
            self._thread.go_on()
        for chunk in self._walk.earlier:
            if not self.has_weights(chunk):
                raise self._out_of_order(f"has called its block '{self._route.blocks[self._starts[chunk] - 1]}'")
        self._walk.earlier.clear()
        self._keep(layer, part.part, self._nothing, None, sum(self._walk.kept.values()) - self.held)
        if layer is self._last:
            self._outcome = self._walk.outcome
            self._check_uses(self._walk)
        return self._nothing

    def _check_uses(self, walk: _MicroBatchPasses) -> None:
        """Raise RunError if the loss is NaN because the model has used the weights of a chunk during another one."""
        assert walk.outcome is not None
        for node, parameter in _uses_if_nan(walk.outcome.loss):
            owner = next(
                (number for number in self._in_turns if any(own is parameter for own in self._own[number])), None
            )
            if self.gathers and owner not in (None, walk.chunk_of(node)):
                raise self._out_of_order(f"has used '{names_of_tensors(self._model)[parameter]}'")

    def forget(self) -> None:
        super().forget()
        self._walk = None

    def _differentiate(self, layer: nn.Module, edge: GradientEdge | None, gradient: Tensor | None) -> None:
        assert self._walk is not None
        if layer is self._last:
            self._thread.start(partial(self._walk.backward, gradient))
        else:
            self._thread.go_on()
        if layer is not self._first:
            return
        self._walk = None
        self._store_statistics(layer)
        for number in set(range(len(self.chunks))) - self._gradients.keys():
            for name, parameter in self.modules[number].named_parameters():
                if parameter.grad is not None:
                    raise self._out_of_order(f"has used '{name.replace('/', '.')}'")

    def _out_of_order(self, what: str) -> RunError:
        return RunError(f"the model {what} at another point than in its first step: use --strategy.stage 1")
