"""Finds the blocks of any model in one forward pass without values."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

import torch
from torch import Tensor, nn

from manyhands import lab, seeds
from manyhands.clusters.simulated.outline import Outline
from manyhands.errors import UserError
from manyhands.experiment.checks import check_strategy
from manyhands.experiment.specification import Specification
from manyhands.optim.optimizers import AdamW
from manyhands.predict.plan.model import LOSS_KEEPS, Block, Model
from manyhands.strategies.zero import Zero
from manyhands.system.tensors import evaluation_mode, trainable
from manyhands.tasks.models.shapes import blocks_of
from manyhands.tasks.models.vocabulary import Head, TokenEmbedding
from manyhands.tasks.sources import Samples
from manyhands.tasks.task import Task
from manyhands.training.blocks import lists_of
from manyhands.training.flops import Count, counting_flops, tensors_in
from manyhands.training.memory import counting
from manyhands.training.specimen import EXAMPLES, Specimen
from manyhands.training.splitting import Shareable
from manyhands.training.trial import device_of
from manyhands.training.work import ForwardWork, loss_work


def model_of_task(task: Task) -> Model:
    """Raises UserError if the task cannot be trained, or if its workers act in an environment."""
    if task.acting:
        raise UserError(
            f"the workers of {task.name} need the whole model to choose their actions, so it cannot be divided"
        )
    outline = lab.outline(Specification(task=task.name, workers=1, batch_size=2, epochs=1), task)
    architecture, task = outline.architecture, outline.task
    module = architecture.skeleton
    specimen = Specimen.of(task, 1 if isinstance(task.train, Samples) else EXAMPLES)
    inputs = [tensor.to(device_of(module)) for tensor in specimen.batch[:-1]]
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
    model = trace(task.name, module, lambda: specimen.wrap(module)(*inputs), len(inputs[0]), check)
    return replace(model, tokens=tokens, task=task.name, why_whole=_why_whole(outline))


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
    kept: int
    """bytes"""
    outputs: int
    exchanges: int


class _Recorder:
    """Cuts the counts of a pass into sections. A section without parameters goes with the one before it."""

    def __init__(self, count: Count, kept: Mapping[int, int], sizes: Mapping[int, int]) -> None:
        self.count, self.kept, self.sizes = count, kept, sizes
        self.sections: list[_Section] = []
        self._flops = self._used = self._bytes = 0

    def cut(self, passed_on: object, exchanges: int = 0) -> None:
        count, tensors, kept = self.count, tensors_in(passed_on), sum(self.kept.values())
        parameters = sum(self.sizes[key] for key in islice(count.before, self._used, None))
        outputs = tensors[0].numel() if tensors else 0
        new = _Section(count.work, count.total - self._flops, parameters, kept - self._bytes, outputs, exchanges)
        count.work, self._flops, self._used, self._bytes = ForwardWork(), count.total, len(count.before), kept
        if self.sections and not (parameters and self.sections[-1].parameters) and not (exchanges and new.flops):
            old = self.sections.pop()
            sums = old.work + new.work, old.flops + new.flops, old.parameters + parameters, old.kept + new.kept
            new = _Section(*sums, outputs or old.outputs, old.exchanges + exchanges)
        self.sections.append(new)


def trace(
    name: str, module: nn.Module, call: Callable[[], object], samples: int, check: Callable[[int, int], None]
) -> Model:
    """The model that computes so many samples in a call. ``check``: as in `Model`."""
    sizes = {id(parameter): parameter.numel() for parameter in trainable(module)}
    count = Count(watched=sizes)
    listed = [module.get_submodule(path) for paths in lists_of(module) for path in paths]
    with seeds.seeded(0), torch.enable_grad(), evaluation_mode(module), counting(module) as kept, counting_flops(count):
        recorder, hooks = _Recorder(count, kept, sizes), []
        for block in dict.fromkeys(chain if len(chain := blocks_of(module)) > 1 else listed):
            hooks.append(block.register_forward_pre_hook(lambda _, inputs: recorder.cut(inputs)))
            hooks.append(block.register_forward_hook(lambda own, _, outputs: recorder.cut(outputs, _exchanges(own))))
        try:
            recorder.cut(call())
        finally:
            for hook in hooks:
                hook.remove()
    first, *_ = parameters = list(module.parameters())
    uses = sum(parameter is first for _, parameter in module.named_parameters(remove_duplicate=False))
    return Model(
        name=name,
        blocks=_blocks(recorder.sections, samples, first),
        tokens=None,
        task="",
        check=check,
        tied=first.numel() if uses > 1 and first.requires_grad else 0,
        frozen=sum(map(Tensor.numel, parameters)) - sum(section.parameters for section in recorder.sections),
        backward=count.backward / count.total if count.total else 1.0,
        sequence_parallel=any(isinstance(each, TokenEmbedding) for each in module.modules()),
    )


def _exchanges(block: nn.Module) -> int:
    """A split layer gathers its inputs, and scatters the sum of its outputs. The ends of a model do one of the two."""
    if isinstance(block, TokenEmbedding | Head):
        return 1
    return 2 * sum(isinstance(each, Shareable) for each in block.modules())


def _blocks(sections: Sequence[_Section], samples: int, like: Tensor) -> list[Block]:
    """``like``: has the type in which the model has computed."""
    blocks: list[Block] = []
    for section in sections:
        outputs = section.outputs / samples
        block = Block(
            work=section.work.per_sample(samples),
            flops=section.flops / samples,
            parameters=section.parameters,
            kept=section.kept / samples / like.element_size(),
            outputs=outputs,
            exchanged=blocks[-1].outputs if blocks else outputs,
            exchanges=section.exchanges,
        )
        blocks.append(block)
    last = blocks[-1]
    blocks[-1] = replace(last, work=last.work + loss_work(last.outputs), kept=last.kept + LOSS_KEEPS * last.outputs)
    return blocks
