"""The ways to divide a model among workers: which of them fit into memory, and how long a step takes.

A layout is a mesh of workers (`manyhands.training.mesh`) and a stage of ZeRO. All layouts take the same steps with the
same samples. For each layout, one step of the real strategy is simulated, without values. One worker stands for all
workers that do the same at the same time, so simulating thousands of workers takes no longer than simulating a few.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from manyhands import lab
from manyhands.clusters.simulated.dry_run import ModelInfo, Outline, dry_run
from manyhands.clusters.simulated.profile import DeviceProfile
from manyhands.config.options import options_of
from manyhands.errors import UserError
from manyhands.experiment.cluster import Simulated
from manyhands.experiment.specification import Specification
from manyhands.optim.optimizers import Optimizer
from manyhands.strategies import AllReduce, Strategy
from manyhands.strategies.zero import Zero
from manyhands.tasks.sources import Samples
from manyhands.tasks.task import Task
from manyhands.training.mesh import Mesh

Numbers = Literal["mixed", "fp32"]
"""mixed: weights, gradients and activations in bfloat16, and float32 copies of the weights in the optimizer"""


LONGEST, WIDEST = 32, 16
"""most workers in a pipeline, and most that split each layer: larger models than today's need no more"""


@dataclass(frozen=True, kw_only=True)
class LayoutCost:
    """One step of a layout: its time, how the workers spend it on average, and the memory of the fullest worker."""

    specification: Specification
    """the run, with its mesh"""
    seconds: float
    compute: float
    communication: float
    """time in which workers only communicate"""
    idle: float
    """time in which workers wait for others"""
    memory: Mapping[str, int]
    """bytes of weights, gradients, optimizer and activations"""
    bytes_sent: int
    """by the worker that sends most"""

    @property
    def needs(self) -> int:
        """Bytes of memory."""
        return sum(self.memory.values())

    @property
    def zero(self) -> int:
        """The stage of ZeRO; 0 if each copy of the model is whole."""
        strategy = self.specification.strategy
        return strategy.stage if isinstance(strategy, Zero) else 0

    def to_json(self) -> dict[str, Any]:
        mesh = self.specification.mesh
        assert mesh
        return {
            "data": mesh.copies,
            "pipeline": mesh.pipeline,
            "tensor": mesh.tensor,
            "zero": self.zero,
            "batch_size": self.specification.batch_size,
            "accumulate": self.specification.accumulate,
            "options": f"{_flags('strategy', self.specification.strategy)} --mesh {mesh} "
            f"--batch-size {self.specification.batch_size} --accumulate {self.specification.accumulate} "
            f"{_flags('optimizer', self.specification.chosen_optimizer)}",
            "step_seconds": self.seconds,
            "seconds": {"compute": self.compute, "communication": self.communication, "idle": self.idle},
            "memory": dict(self.memory),
            "needs": self.needs,
            "bytes_sent": self.bytes_sent,
        }


def _flags(axis: str, value: Strategy | Optimizer) -> str:
    """The options of ``manyhands train`` that choose this value."""
    words = [f"--{axis} {value.name}"]
    for option in options_of(type(value), f"{axis}."):
        if (given := getattr(value, option.field.name)) != option.default:
            words.append(option.flag if isinstance(given, bool) else f"{option.flag} {given}")
    return " ".join(words)


def layouts(workers: int) -> Iterator[tuple[Strategy, Mesh]]:
    """All useful layouts of this many workers.

    Stages 2 and 3 of ZeRO do not work with pipelines or tensor parallelism.
    """
    sizes = [size for size in range(1, min(workers, LONGEST) + 1) if workers % size == 0]
    for pipeline in sizes:
        for tensor in [size for size in sizes if size <= WIDEST and workers % (pipeline * size) == 0]:
            mesh = Mesh(workers // (pipeline * tensor), pipeline, tensor)
            yield AllReduce(), mesh
            if mesh.copies > 1:
                zeros = Zero(stage=1), Zero(stage=2), Zero(stage=3)
                yield from ((zero, mesh) for zero in zeros if zero.divisible or mesh.holders == 1)


@dataclass(eq=False)
class LayoutPredictor:
    """Predicts the time and memory of the layouts of a run. It ignores the run's own strategy and mesh."""

    task: Task
    run: Specification
    memory: float
    """bytes of each worker"""
    numbers: Numbers = "mixed"

    @cached_property
    def _outline(self) -> Outline:
        """The run with a copy of the model at each worker. Raises UserError if it is impossible."""
        samples, build = self.run.size * self.run.samples_per_step, self.task.model
        first = self.task.train.first(1)
        if isinstance(first, Samples):
            first = first.each(lambda tensor: tensor.expand(samples, *tensor.shape[1:]))
        else:
            first = first.select(np.zeros(samples, np.int64))
        mixed = self.numbers == "mixed"
        task = replace(self.task, train=first, model=(lambda: _half(build())) if mixed else build)
        outline = lab.outline(replace(self.run, strategy=AllReduce(), mesh=None, epochs=1), task)
        return replace(outline, numbers=torch.bfloat16 if mixed else torch.float32)

    @cached_property
    def _model(self) -> ModelInfo:
        return ModelInfo.of(self._outline)

    @cached_property
    def _profile(self) -> DeviceProfile:
        assert isinstance(self.run.cluster, Simulated)
        return DeviceProfile.load(self.run.cluster.profile)

    @property
    def parameters(self) -> int:
        """Of the whole model."""
        return self._model.learner.parameters

    def predict(self, strategy: Strategy, mesh: Mesh) -> LayoutCost:
        """Simulate a layout. Each worker's batch is cut into as many parts as it needs to fit into memory.

        Raises UserError if the model cannot be divided like this.
        """
        parts = 1
        cost = self._step(strategy, mesh, parts)
        while self._can_halve(parts) and cost.needs - cost.memory["activations"] < self.memory < cost.needs:
            parts *= 2
            cost = self._step(strategy, mesh, parts)
        return cost

    def _can_halve(self, parts: int) -> bool:
        return self.run.batch_size % (2 * parts) == 0

    def _step(self, strategy: Strategy, mesh: Mesh, parts: int) -> LayoutCost:
        """Simulate a step in which each worker's batch is cut into this many parts."""
        run = replace(
            self._outline.specification,
            strategy=strategy,
            mesh=mesh,
            batch_size=self.run.batch_size // parts,
            accumulate=self.run.accumulate * parts,
        )
        result = dry_run(self._outline.divided_as(run), self._profile, self._model)
        ledgers = result.ledgers.values()
        compute, communication, idle = (
            sum([getattr(ledger, kind) for ledger in ledgers]) / len(ledgers) / 1e9
            for kind in ("compute", "exposed", "waiting")
        )
        return LayoutCost(
            specification=run,
            seconds=result.seconds,
            compute=compute,
            communication=communication,
            idle=idle,
            bytes_sent=max(ledger.bytes_sent for ledger in ledgers),
            memory=max((ledger.memory for ledger in ledgers), key=lambda memory: sum(memory.values())),
        )


def rank_layouts(predictor: LayoutPredictor, show: Callable[[float], object] = lambda share: None) -> dict[str, Any]:
    """All possible layouts, those that fit first, the fastest first; ``show`` gets the share that is done.

    Raises UserError if the run is impossible.
    """
    candidates, costs = list(layouts(predictor.run.size)), []
    parameters = predictor.parameters
    for number, (strategy, mesh) in enumerate(candidates):
        show(number / len(candidates))
        with suppress(UserError):  # the model cannot be divided like this
            costs.append(predictor.predict(strategy, mesh))
    fit = sorted([one for one in costs if one.needs <= predictor.memory], key=lambda one: one.seconds)
    large = sorted([one for one in costs if one.needs > predictor.memory], key=lambda one: one.needs)
    cluster = predictor.run.cluster
    assert isinstance(cluster, Simulated)
    return {
        "task": predictor.run.task,
        "profile": cluster.profile,
        "hosts": cluster.racks,
        "bandwidth": cluster.bandwidth,
        "uplink": cluster.uplink,
        "workers": predictor.run.size,
        "memory": predictor.memory,
        "parameters": parameters,
        "layouts": [one.to_json() | {"fits": one in fit} for one in (*fit, *large)],
    }


def _half(model: nn.Module) -> nn.Module:
    """The model in bfloat16, which also converts its inputs."""
    if isinstance(model, nn.Sequential):
        return nn.Sequential(_ToBfloat16(), model.bfloat16())
    model.register_forward_pre_hook(lambda _, inputs: tuple(map(_to_bfloat16, inputs)))  # several inputs, perhaps
    return model.bfloat16()


class _ToBfloat16(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return _to_bfloat16(inputs)


def _to_bfloat16(inputs: Tensor) -> Tensor:
    return inputs.to(torch.bfloat16) if inputs.is_floating_point() else inputs
