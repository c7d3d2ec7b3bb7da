"""The blocks of any model, from the forward passes in its profile."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands import lab
from manyhands.advice.plan.model import EAGER, Block, PlannedModel, check_blocks
from manyhands.clusters.simulated.outline import Outline
from manyhands.learner.inspection.blocks import lists_of
from manyhands.learner.inspection.models import SMALL
from manyhands.learner.inspection.profiling import passes_of
from manyhands.learner.lora import Lora
from manyhands.learner.optimizers.scheduler import as_list
from manyhands.learner.optimizers.torch_optimizer import optimizer_for
from manyhands.optim.optimizers import AdamW, FromTask
from manyhands.strategies.zero import Zero
from manyhands.tasks.cost import ForwardWork
from manyhands.tasks.layers.protocols import Shareable
from manyhands.tasks.layers.vocabulary import Head, TokenEmbedding
from manyhands.tasks.profile import ForwardPass, ForwardPasses, ForwardProgress
from manyhands.tasks.samples.batches import tensors_in
from manyhands.tasks.shapes import blocks_of, copy_of, without_weights
from manyhands.tasks.task import Task
from manyhands.trainer.checks.checks import check_strategy
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import count_parameters, trainable
from manyhands.utils.terminal import terminal


def model_of_task(task: Task, lora: Lora | None = None) -> PlannedModel:
    """Raises UserError if the task cannot be trained, or if its workers act in an environment."""
    if task.acting:
        raise UserError(
            f"the workers of {task.name} need the whole model to choose their actions, so it cannot be divided"
        )
    module = without_weights(task.model)
    blocks = sum(any(True for _ in block.parameters()) for block in _blocks_in(module))
    check_blocks(task.name, blocks)  # a pass through so many would take minutes
    if count_parameters(module) > SMALL:
        with suppress(Exception):  # not every model works without weights, so only a failure with them counts
            return _traced(replace(task, model=partial(copy_of, module)), lora)
    return _traced(task, lora)


def _traced(task: Task, lora: Lora | None) -> PlannedModel:
    outline = lab.outline(Specification(task=task.name, workers=1, batch_size=2, epochs=1, lora=lora), task)
    architecture, task = outline.architecture, outline.task
    module, passes = architecture.meta_module, architecture.passes()
    if passes.typical.drops_attention or any(isinstance(layer, nn.Dropout) and layer.p for layer in module.modules()):
        with _NarrowMasks():
            passes = passes_of(task, as_on_gpu=True)
    if passes.typical.uncounted:
        terminal.warn([f"the times are too low, because some operations cannot be counted: {passes.typical.uncounted}"])
    shareable = {type(each): each for each in module.modules() if isinstance(each, Shareable)}

    def check(tensor: int, pipeline: int) -> None:
        if tensor > 1 and (architecture.no_chain or not shareable):
            raise UserError(architecture.no_chain or "the model has no attention or other layers that GPUs can split")
        for layer in shareable.values() if tensor > 1 else ():
            layer.share(0, tensor)
        if pipeline > 1 and architecture.no_chain:
            architecture.tracer.check_pipeline()

    example = tensors_in(task.example(1))[0]
    tokens = example.shape[1] if example.dim() == 2 and example.dtype == torch.int64 else None
    model = model_of(task.name, module, passes, check)
    if tokens and (head := getattr(module, "get_output_embeddings", lambda: None)()) is not None:
        model = _with_plain_loss(model, tokens * len(head.weight))
    if max(module.parameters(), key=Tensor.numel).element_size() == 2:
        model = replace(model, in_train=replace(model.in_train, weights="bf16"))
    if callable(task.optimizer):
        model = replace(model, optimizer=FromTask(), moments=_moments(task))
    else:
        model = replace(model, optimizer=task.optimizer)
    return replace(
        model, tokens=tokens, task=task.name, why_whole=_why_whole(outline), lora=lora, has_own_update=bool(task.update)
    )


class _NarrowMasks(TorchFunctionMode):
    """Lets dropout save what it saves on a GPU: a byte for each number, which is half as much as in mixed precision.

    A processor saves a whole number.
    """

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        options = options or {}
        if function is not F.dropout or not (options["training"] and options["p"]):
            return function(*arguments, **options)
        (inputs,) = arguments
        return inputs * torch.ones_like(inputs, dtype=torch.int16 if inputs.element_size() == 4 else torch.int8)


def _with_plain_loss(model: PlannedModel, logits: int) -> PlannedModel:
    """A language model of transformers computes its loss itself, so its pass has saved one copy of the logits."""
    *body, last = model.blocks
    blocks = [*body, replace(last, kept=max(0.0, last.kept - logits))]
    fused = [block.fused() for block in blocks]
    return replace(model, blocks=blocks, fused=fused, logits=logits, in_train=replace(EAGER, loss="plain"))


def _moments(task: Task) -> float:
    """The numbers that the task's optimizer of torch keeps for each parameter, after a step without values."""
    module = without_weights(task.model)
    for parameter in trainable(module):
        parameter.grad = torch.zeros_like(parameter)
    try:
        optimizers = as_list(optimizer_for(task, module))
        for optimizer in optimizers:
            optimizer.step()
    except Exception:  # it needs values or a real device, as with fused=True
        return PlannedModel.moments
    kept = tensors_in([list(optimizer.state.values()) for optimizer in optimizers])
    return round(sum(map(Tensor.numel, kept)) / sum(map(Tensor.numel, trainable(module))), 1)


def _why_whole(outline: Outline) -> str:
    try:
        run = replace(outline.specification, strategy=Zero(), workers=2, optimizer=AdamW())
        check_strategy(outline.divided_as(run))
    except UserError as error:
        return str(error)
    return ""


class _Section(NamedTuple):
    """What a pass did between two moments at which a block began or ended."""

    work: ForwardWork
    flops: int
    parameters: int
    """that it was the first to use"""
    saved: int
    """bytes"""
    outputs: int
    exchanges: int

    @property
    def has_weights(self) -> bool:
        return bool(self.parameters or self.work.frozen_weights)


def _sections(forward: ForwardPass, exchanges: Mapping[str, int]) -> list[_Section]:
    """A pass, cut where these blocks begin and end. A section without parameters goes with the one before it."""
    cuts = [cut for call in forward.calls(exchanges) for cut in ((call.start, 0), (call.end, exchanges[call.name]))]
    sections: list[_Section] = []
    for (start, _), (end, exchanged) in pairwise([(ForwardProgress(), 0), *cuts, (forward.outputs, 0)]):
        parameters, saved = end.parameters - start.parameters, forward.saved_until(end) - forward.saved_until(start)
        new = _Section(end.work - start.work, end.flops - start.flops, parameters, saved, end.passed, exchanged)
        if sections and not (new.has_weights and sections[-1].has_weights) and not (exchanged and new.flops):
            old = sections.pop()
            sums = old.work + new.work, old.flops + new.flops, old.parameters + parameters, old.saved + saved
            new = _Section(*sums, end.passed or old.outputs, old.exchanges + exchanged)
        sections.append(new)
    return sections


def model_of(name: str, module: nn.Module, passes: ForwardPasses, check: Callable[[int, int], None]) -> PlannedModel:
    """The model that has these passes. ``check``: as in `PlannedModel`."""
    chosen = _blocks_in(module)
    exchanges = {path: _exchanges(block) for path, block in module.named_modules() if block in chosen}
    sections, few, more = (_sections(one, exchanges) for one in (passes.typical, passes.few, passes.more))
    saved = [section.saved / passes.typical.samples for section in sections]
    if passes.few is not passes.more and len(few) == len(more) == len(sections):  # as a run counts them
        saved = [passes.scaled(one.saved, other.saved)[0] for one, other in zip(few, more, strict=True)]
    first, *_ = parameters = list(module.parameters())
    uses = sum(parameter is first for _, parameter in module.named_parameters(remove_duplicate=False))
    blocks = _blocks(sections, passes.typical.samples, [size / first.element_size() for size in saved])
    frozen = sum(map(Tensor.numel, parameters)) - passes.typical.outputs.parameters
    blocks = _with_frozen(blocks, frozen, tied=first.numel() if uses > 1 and not first.requires_grad else 0)
    return PlannedModel(
        name=name,
        blocks=blocks,
        fused=[block.fused() for block in blocks],
        logits=blocks[-1].outputs,
        tokens=None,
        task="",
        check=check,
        tied=first.numel() if uses > 1 and first.requires_grad else 0,
        has_experts=any("experts" in path for path, _ in module.named_parameters()),
        backward=passes.typical.cost.backward,
        sequence_parallel=any(isinstance(each, TokenEmbedding) for each in module.modules()),
    )


def _blocks_in(module: nn.Module) -> set[nn.Module]:
    """The layers of a sequence, or else the members of the model's outermost lists."""
    if len(chain := blocks_of(module)) > 1:
        return set(chain)
    return {module.get_submodule(path) for paths in lists_of(module) for path in paths}


def _exchanges(block: nn.Module) -> int:
    """A split layer gathers its inputs, and scatters the sum of its outputs. The ends of a model do one of the two."""
    if isinstance(block, TokenEmbedding | Head):
        return 1
    return 2 * sum(isinstance(each, Shareable) for each in block.modules())


def _blocks(sections: Sequence[_Section], samples: int, saved: Sequence[float]) -> list[Block]:
    """``saved``: the numbers that each section saves for a sample."""
    blocks: list[Block] = []
    for section, kept in zip(sections, saved, strict=True):
        outputs = section.outputs / samples
        block = Block(
            work=section.work.per_sample(samples),
            flops=section.flops / samples,
            parameters=section.parameters,
            kept=kept,
            outputs=outputs,
            exchanged=blocks[-1].outputs if blocks else outputs,
            exchanges=section.exchanges,
        )
        blocks.append(block)
    return blocks


def _with_frozen(blocks: Sequence[Block], frozen: int, tied: int) -> list[Block]:
    """Each block gets the share of the frozen parameters that it reads. The last one reads the ``tied`` ones again."""
    read = [block.work.frozen_weights for block in blocks]
    read[-1] = max(0.0, read[-1] - tied)
    shares = [own / sum(read) if any(read) else 1 / len(read) for own in read]
    return [replace(block, frozen=share * frozen) for block, share in zip(blocks, shares, strict=True)]
