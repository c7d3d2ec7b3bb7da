"""An experiment without values: sizes in place of samples, and shapes in place of weights. Dry runs use it."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from math import lcm
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.clusters.simulated.meta_tensors import as_meta
from manyhands.learner.inspection.models import skeleton
from manyhands.learner.learner import Learner
from manyhands.learner.optimizers.torch_optimizer import FlatOptimizer
from manyhands.learner.parallel.passes import try_pass
from manyhands.learner.parallel.plan import ParallelPlan
from manyhands.learner.parallel.recomputation import BlockCost, Recomputation
from manyhands.learner.parallel.stage import Of, Stage
from manyhands.learner.parallel.traced_plan import TracedParallelPlan
from manyhands.learner.parallel.traced_stage import cut_of
from manyhands.learner.precision import Precision
from manyhands.learner.state import device_of
from manyhands.learner.step import StepOutput
from manyhands.nodes.layout import Layout
from manyhands.nodes.node import Node
from manyhands.optim.schedule import TrainingPlan
from manyhands.tasks.partition import Iid
from manyhands.tasks.sampler import Batch, Sampler
from manyhands.trainer.choices.hardware import PLAIN_CPU
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.placement import Architecture
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.split import DataSplit, split_data
from manyhands.utils.errors import UserError


@dataclass(frozen=True, eq=False)
class Outline(Experiment):
    """An experiment that knows how many samples each worker has, but not which ones. That is quick to find out."""

    precision: Precision = PLAIN_CPU.precision
    """in which the memory for activations is counted"""
    steps: int | None = None
    """steps per epoch; default: as many as the samples need"""
    alike: bool = False
    """whether one worker stands for all with the same part of the model, which do the same at the same time; `dry_run`
    finds out if it may"""
    numbers: torch.dtype = torch.float32
    """the type of the weights and gradients that nodes hold and send"""
    counts_activations: bool = True
    """whether the ledgers have the memory for activations, which takes a while to find out"""
    in_hosts: bool = False
    """whether the racks of its cluster are from `manyhands.studies.networks.in_hosts`"""

    @property
    def racks_are_machines(self) -> bool:
        return self.in_hosts

    def stand_in(self, rank: int) -> int:
        return rank % self.mesh.holders // self.mesh.tensor * self.mesh.tensor if self.alike else rank

    @cached_property
    def split(self) -> DataSplit:
        """For each worker, an array as long as its number of samples."""
        spec, samples, holders = self.specification, len(self.task.train), self.mesh.holders
        has_sampler = self.task.loader and self.task.loader.digest
        pools_data = traits_of(spec.strategy).pools_data
        if has_sampler or pools_data or self.total_batch or not isinstance(spec.partition, Iid) or spec.size > samples:
            return split_data(spec, self.task, self.mesh)
        each, longer = divmod(samples, spec.size // holders)
        sizes = [each + (rank // holders < longer) for rank in range(spec.size)]
        return DataSplit(spec, self.task, [np.broadcast_to(np.int64(0), size) for size in sizes])

    @cached_property
    def architecture(self) -> Architecture:
        return Architecture(self.task, self.loss, dry=True, precision=self.precision)

    @cached_property
    def plan(self) -> TrainingPlan:
        plan: TrainingPlan = super().plan
        return replace(plan, steps_per_epoch=self.steps) if self.steps else plan

    @property
    def cycle(self) -> int:
        """After how many steps the nodes do the same again. Workers that make their own data act only in some steps."""
        steps = traits_of(self.specification.strategy).cycle(self.specification.size)
        return lcm(steps, self.task.acting.algorithm.batches) if self.task.acting else steps

    @cached_property
    def activations(self) -> int:
        """See `Runtime.activations`."""
        if self.placement.divided or not self.counts_activations:
            return 0
        return self.activation_bytes(self.precision)

    @cached_property
    def stages(self) -> "dict[int, _DryStage]":
        """What computes each part of a copy of the model, as far as it was needed."""
        return {}

    def _flat_optimizer(self, steps: int) -> FlatOptimizer:
        """A large model stays without weights, unless the optimizer looks at their values."""
        with suppress(UserError):
            return FlatOptimizer(self.task, self.with_plan(skeleton(self.task, own=True)), self.plan.total, steps)
        return super()._flat_optimizer(steps)

    # ---- similar outlines, which share what takes a while to find out

    def shortened(self, steps: int) -> "Outline":
        """A copy with this many steps per epoch."""
        return self.inform(replace(self, steps=steps))

    def inform(self, other: "Outline") -> "Outline":
        """Another outline of the same experiment, which knows all that this one has found out."""
        return self._share(other, "architecture", "placement", "split", "stages", "activations", "optimizer")

    def divided_as(self, specification: Specification) -> "Outline":
        """The outline of a run that divides the same model in another way, in which one worker stands for many.

        It shows memory and what is possible. Its times are too short where the missing workers would share links.
        """
        return self._share(replace(self, specification=specification, alike=True), "architecture")

    def use_optimizer_of(self, experiment: Experiment) -> None:
        """Reuse the optimizer of an experiment with the same task. A dry run takes no step with it."""
        vars(self)["optimizer"] = experiment.optimizer

    def _share(self, other: "Outline", *cached: str) -> "Outline":
        vars(other).update({name: getattr(self, name) for name in cached})
        return other


@dataclass(frozen=True, eq=False)
class DryRuntime(Runtime):
    """Makes the nodes of an outline."""

    experiment: Outline

    @property
    def activations(self) -> int:
        return self.experiment.activations

    @property
    def recomputation(self) -> Recomputation | None:
        return self.experiment.placement.recomputation()

    def make_learner(self) -> Learner:
        """A learner whose model has shapes, but no weights if it is large."""
        outline = self.experiment
        module = skeleton(outline.task)
        return Learner(
            replace(outline.task, model=lambda: module),
            loss=outline.loss,
            precision=outline.precision,
            device=device_of(module),
            seed=outline.specification.seed,
        )

    def _part(self, node: Node, learner: Learner, parallel_plan: ParallelPlan) -> tuple[Stage, Tensor]:
        place = node.rank % parallel_plan.mesh.holders
        known = self.experiment.stages.get(place)
        kind: Callable[..., _DryStage] = _DryStage
        if isinstance(parallel_plan, TracedParallelPlan):
            kind = partial(_DryTracedStage, recomputed=self.recomputation.blocks if self.recomputation else {})
        stage = kind(
            known.chunks if known else parallel_plan.part(parallel_plan.skeleton, node.rank),
            self.experiment.precision,
            device_of(parallel_plan.skeleton),
            step=learner.step,
            traits=replace(learner.traits, known=True),  # nothing will change that needs to be watched
            model=parallel_plan.skeleton,
            place=node.setup.groups["pipeline"].index(node.rank),
            sharing=(node.place, len(node.workers)) if parallel_plan.shared_by > 1 else (0, 1),
            one_at_a_time=parallel_plan.one_at_a_time,
        )
        if node.optimizer.needs_decay_mask:
            node.setup.decay_mask = stage.decay_mask()
        stage.width = self.experiment.numbers.itemsize
        if known:
            stage.learn_from(known)
        self.experiment.stages[place] = stage
        count = stage.shares[-1].stop + Layout.of(stage.modules).buffers
        return stage, as_meta(torch.empty(count, device="meta", dtype=self.experiment.numbers))

    def sampler_of(self, rank: int) -> Sampler | None:
        sampler = super().sampler_of(rank)
        if sampler is None or sampler.actor:
            return sampler
        return _Unshuffled(sampler.samples, sampler.batch_size, sampler.seed, rank, sampler.config)


class _Unshuffled(Sampler):
    """Batches of the right sizes, always in the same order."""

    def _current_pass(self) -> np.ndarray:
        length = self.config.length
        return self.samples if length == len(self.samples) else np.resize(self.samples, length)


class _DryStage(Stage):
    """Layers of which only the shapes are known. Each is computed once for each shape of its inputs."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self.width = 4
        """bytes of a weight"""
        self._known: dict[Any, tuple[Tensor, int]] = {}
        super().__init__(*arguments, **options)
        sizes = [own.stop - own.start for own in self.frozen.shards] if any(self.frozen.sizes) else []
        self.frozen.shares = [as_meta(torch.empty(size, dtype=torch.uint8, device="meta")) for size in sizes]

    def learn_from(self, other: "_DryStage") -> None:
        """Know the shapes and costs that another stage with the same layers has found out, and tell it what is new."""
        self._known, self._costs, self._examples = other._known, other._costs, other._examples

    def bind(self, number: int, weights: Tensor) -> None:
        pass

    def bind_buffers(self, buffers: Tensor) -> None:
        pass

    def collect(self, number: int, gradient: Tensor) -> None:
        pass

    def set_weights(self, number: int, shares: Sequence[Tensor], frozen: Sequence[Tensor] = ()) -> None:
        self._here.add(number)

    def free_weights(self, number: int) -> None:
        self._here.discard(number)

    @property
    def weights_held(self) -> int:
        return self.bytes_of(self._here, self.width)

    def forward(
        self, layer: nn.Module, part: Batch, inputs: Tensor, seed: Callable[[str], int], *more: Tensor
    ) -> Tensor:
        key = layer, len(part), inputs.shape, inputs.dtype
        if key not in self._known:
            self._known[key] = self._try(layer, len(part), inputs)
        outputs, size = self._known[key]
        self._keep(layer, part.part, inputs, None, size)
        return outputs

    def _try(self, layer: nn.Module, samples: int, inputs: Tensor) -> tuple[Tensor, int]:
        """The outputs of a layer without values, and the bytes that it keeps."""
        plain = self._typed(layer, torch.zeros(inputs.shape, dtype=inputs.dtype, device=self.device))
        if layer not in self._data and plain.is_floating_point():
            plain.requires_grad_()
        one = try_pass(layer, plain, self.precision)
        self._costs[layer] = self.cost_of(layer, one.flops)
        return as_meta(one.outputs), sum(one.saved.values())

    def backward(self, layer: nn.Module, part: int, gradient: Tensor | None, of: Of) -> Tensor | None:
        if of == "weights":
            self.held -= self._later.pop((layer, part))[1]
            return None
        inputs, _, size = self._under_way.pop((layer, part))
        if of == "inputs":
            self._later[layer, part] = [], size
        else:
            self.held -= size
        return None if layer in self._data else inputs

    def compare(
        self, outputs: Tensor, targets: Tensor, seed: Callable[[str], int]
    ) -> tuple[StepOutput | None, Callable[[float], Tensor]]:
        return None, lambda share: outputs


class _DryTracedStage(_DryStage):
    """A dry stage for the chunks of a `TracedParallelPlan`: a traced step of the whole model shows their shapes."""

    def __init__(self, *arguments: Any, recomputed: Mapping[str, BlockCost], **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._recomputed = recomputed
        self._data = {self._first} if self.place == 0 else set()
        self._nothing = as_meta(torch.empty(0, dtype=torch.float32, device="meta"))

    def _lends(self, first: set[nn.Parameter]) -> bool:
        return cut_of(self._first).outer

    def data(self, part: Batch) -> tuple[Tensor, Tensor]:
        return self._nothing, self._nothing

    def _try(self, layer: nn.Module, samples: int, inputs: Tensor) -> tuple[Tensor, int]:
        cut = cut_of(layer)
        self._costs[layer] = cut.cost
        following = cut.tracer.route_for(samples).sections[cut.sections.stop :]
        hidden = following[0].hidden if following else None
        size = cut.tracer.saved(cut.sections, samples, pauses=self.gathers and len(self.chunks) > 1)
        size -= samples * sum(block.freed for block in self._recomputed_in(layer))
        return self._nothing if hidden is None else as_meta(hidden), max(0, size)

    def _recomputed_flops(self, layer: nn.Module) -> int:
        return sum(block.flops for block in self._recomputed_in(layer))

    def _recomputed_in(self, layer: nn.Module) -> list[BlockCost]:
        inside = tuple(f"{name}." for name in cut_of(layer).blocks)
        return [cost for name, cost in self._recomputed.items() if f"{name}.".startswith(inside)]
