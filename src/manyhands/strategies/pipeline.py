from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.learner.mesh import Mesh
from manyhands.strategies.base import DividedModel, register
from manyhands.strategies.pipeline_schedules import OneForwardOneBackward, PipelineSchedule
from manyhands.strategies.tensor_parallel import backward, forward
from manyhands.utils.bounds import Count
from manyhands.utils.config.keywords import OrText
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.learner.parallel.stage import Of
    from manyhands.nodes.node import Node
    from manyhands.tasks.sampler import Batch


@register("pipeline")
@dataclass(frozen=True, kw_only=True)
class Pipeline(DividedModel):
    """Each worker holds consecutive blocks of the model, and micro-batches pass through all workers and back.

    Several workers compute at the same time, each on a different micro-batch. The schedule sets the order, but does not
    change the result. Workers send only activations and their gradients, and once per step the gradients of
    tied weights.
    """

    schedule: OrText[PipelineSchedule] = OneForwardOneBackward()
    """the order in which each worker computes"""
    micro_batches: Count = 8
    """number of micro-batches in a batch"""

    axis = "pipeline"
    tagline = "Each worker holds some of the layers."
    paper = "Narayanan et al. 2021, Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM"
    url = "https://arxiv.org/abs/2104.04473"
    sends = "2/n · A per step"

    def usual_mesh(self, workers: int, blocks: int) -> Mesh:
        """One pipeline of all workers, or several equal ones if the model has too few blocks for one."""
        most = blocks // self.schedule.chunks
        stages = max(size for size in range(1, workers + 1) if workers % size == 0 and size <= max(1, most))
        if stages == 1 < workers:
            chunks = f" with {self.schedule.chunks} chunks per worker" if self.schedule.chunks > 1 else ""
            model = f"a model with {blocks} {'block' if blocks == 1 else 'blocks'}"
            if most > 1:
                raise UserError(f"{workers} workers cannot form pipelines{chunks} for {model}: use --workers {most}")
            raise UserError(
                f"{model} is too short for a pipeline{chunks}: "
                "it must be an nn.Sequential or have an nn.ModuleList with more blocks, which pass on one tensor"
            )
        return Mesh(data=workers // stages, pipeline=stages)

    async def gradient(self, node: "Node", batch: "Batch") -> "Tensor":
        model = node.model_part
        model.flat_gradient()
        parts, stages = model.micro_batches(batch, self.micro_batches), model.groups["pipeline"]
        stage = stages.index(node.rank)
        before, after = stages[stage - 1], stages[(stage + 1) % len(stages)]
        last = len(stages) * len(model.blocks) - 1
        of: Of = "inputs" if self.schedule.splits_backward else "all"
        mail = Mail(node, Counter())
        mail.coming[before] += len(parts) * (len(model.blocks) - (stage == 0))
        mail.coming[after] += len(parts) * (len(model.blocks) - (stage == len(stages) - 1))
        for source in {before, after} - {node.rank}:
            await mail.ask(source)
        for kind, number, block in self.schedule.moves(stage, len(stages), len(parts)):
            part, place = parts[number], block * len(stages) + stage
            if kind == "F":
                if place:
                    inputs = await mail.take(before, "F", number, place)
                else:
                    inputs, _ = await model.load(part)
                outputs = await forward(model, block, part, inputs)
                if place < last:
                    await mail.send(after, outputs, "F", number, place + 1)
                else:
                    _, targets = await model.load(part)
                    mail.keep(model.loss_gradient(part, outputs, targets), "B", number, place)
            elif kind == "B":
                gradient = await mail.take(after, "B", number, place)
                passed = await backward(model, block, part, gradient, of)
                if passed is not None:
                    await mail.send(before, passed, "B", number, place - 1)
            else:
                await backward(model, block, part, None, "weights")
        return await model.take_gradient()


class Mail:
    """Messages between the workers of a pipeline. They can arrive in a different order than they are needed.

    A worker asks for the next message before it waits for the current one, so that messages travel while it computes.

    coming: how many messages from each worker it has not asked for yet.
    """

    def __init__(self, node: "Node", coming: Counter[int]) -> None:
        self.node, self.coming = node, coming
        self.here: dict[int, Tensor] = {}

    async def ask(self, source: int) -> None:
        if self.coming[source]:
            self.coming[source] -= 1
            await self.node.ask([source])

    def keep(self, tensor: "Tensor", kind: str, number: int, place: int) -> None:
        self.here[tag(kind, number, place)] = tensor

    async def send(self, to: int, tensor: "Tensor", kind: str, number: int, place: int) -> None:
        """Send a worker what its chunk, at this place in the model, needs to compute a micro-batch.

        If the tensor is rounded for sending, an empty tensor tells the receiver the original dtype.
        """
        if to == self.node.rank:
            self.keep(tensor, kind, number, place)
        else:
            sent = self.node.model_part.rounded(tensor)
            own_type = () if sent is tensor else (tensor.new_empty(0),)
            await self.node.send(to, sent, *own_type, tag=tag(kind, number, place))

    async def take(self, source: int, kind: str, number: int, place: int) -> "Tensor":
        while tag(kind, number, place) not in self.here:
            await self.ask(source)
            message = await self.node.receive(source)
            self.here[message.tag] = message.tensors[0].to(message.tensors[-1].dtype)
        return self.here.pop(tag(kind, number, place))


def tag(kind: str, number: int, place: int) -> int:
    """A unique tag for the message that starts a pass of a micro-batch through a chunk."""
    return (number << 32) + (place << 1) + (kind == "B")
