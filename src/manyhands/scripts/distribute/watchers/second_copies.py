"""Optimizers and scripts that keep a second copy of the weights.

A strategy exchanges only the model's own weights. If workers have different ones, their copies differ too, and stay so.
"""

import gc
from collections.abc import Sequence, Set
from math import inf

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands.learner.state import checksum
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.start.checks import is_zero_redundancy, parameters_of
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.torch_private import is_constructed, local, original_module, tree_leaves
from manyhands.scripts.distribute.watchers.watcher import RunWarnings, StepView, StepWatcher, instances

LOOKS = 32
"""the first steps, after which the optimizer's state is examined. Lookahead makes its copy only after a few"""
WITHOUT_COPIES = ("torch", "transformers", "bitsandbytes", "accelerate", "lightning", "pytorch_lightning", "manyhands")
"""the packages whose optimizers never put a copy of their own in the place of the weights"""
NEAR = 0.5
"""the largest distance of a copy from its weights, as a share of their distance from their own mean"""


def swaps_weights(optimizer: Optimizer) -> bool:
    """Whether it puts other weights into the model for evaluations, as schedule-free optimizers do."""
    return any(callable(getattr(optimizer, mode, None)) for mode in ("train", "eval"))


def why_replicas_must_be_equal(optimizer: Optimizer, grid: RankGrid) -> str:
    """Return what would go wrong if workers had their own weights, as far as the optimizer tells; empty if nothing."""
    if grid.workers == 1:
        return ""
    if swaps_weights(optimizer):
        return f"{type(optimizer).__name__}, an optimizer with train() or eval() and a second copy of the weights"
    if is_zero_redundancy(optimizer) and dist.get_process_group_ranks(vars(optimizer)["process_group"]) != [*grid.row]:
        return "ZeroRedundancyOptimizer, which gives all ranks the same weights in each step"
    return ""


def optimizers_of(parameters: Set[Tensor]) -> list[Optimizer]:
    """Search for all that have some of these parameters. A wrapper may have no groups or state of its own."""
    optimizers = (optimizer for optimizer in instances(Optimizer) if {"param_groups", "state"} <= set(vars(optimizer)))
    return [optimizer for optimizer in optimizers if not parameters.isdisjoint(parameters_of(optimizer))]


def may_keep_copy(optimizer: Optimizer) -> bool:
    """Whether it takes its steps with code that we do not know."""
    return type(optimizer).step.__module__.partition(".")[0] not in WITHOUT_COPIES


class OptimizerCopyWatcher(StepWatcher):
    """Stops the run if the optimizer keeps giving the model its own copy of the weights, as Lookahead does.

    Any other copy gets a warning, because SAM and Prodigy do no harm with theirs.
    """

    def __init__(self, node: ScriptNode, optimizer: Optimizer, warn: RunWarnings) -> None:
        self._node, self._optimizer, self._warn = node, optimizer, warn
        self._steps = 0
        """that have ended in this process with weights of this worker's own"""
        self._equal_copies: set[object] = set()
        """their checksums. A first one may only be the start of an average"""
        self._has_differed = False
        """whether the copy has ever had other values. One that merely follows the weights cannot undo anything"""

    def follow_strategy(self) -> None:
        are_equal = len(self._node.workers) == 1 or self._node.capabilities.keeps_replicas_equal
        self.is_done = bool(are_equal) or not may_keep_copy(self._optimizer)

    def after_step(self, step: StepView) -> None:
        self._steps += 1
        self.is_done = self._steps >= LOOKS
        weights, distance = _nearest_copy(self._optimizer)
        if distance == 0:
            self._equal_copies.add(checksum(weights))
        else:
            self._has_differed = True
        text = (
            f"{type(self._optimizer).__name__} keeps a second copy of the weights, which {self._node.strategy.name} "
            f"does not exchange, so it may undo the exchanges: {self._node.hints.choose_optimizer}, or use all-reduce"
        )
        if len(self._equal_copies) > 1 and self._has_differed:
            self._warn.stop(text)
        elif distance < NEAR * _spread(weights):
            self._warn.for_all(text)


def warn_of_model_copies(job: ScriptJob, node: ScriptNode, trained: Sequence[nn.Module], warn: RunWarnings) -> None:
    """Warn of copies that differ between the workers, other than the ``trained`` models. All ranks must call this."""
    model = original_module(node.shared.model)
    if own := _checksums_of_copies(model, trained):
        gc.collect()  # or the models of earlier trainings would count
        own = _checksums_of_copies(model, trained)
    told = job.gather("run.state_dict()", own, may_take_long=True)
    first, *others = (told[rank] for rank in node.workers)
    if any(len(other) == len(first) and other != first for other in others):
        warn.for_all(
            "a copy of the model, such as a moving average, differs between the ranks, and run.state_dict() lacks "
            "it: to resume exactly, save it at each rank, as run.save(folder, {'ema': ema}) does"
        )


def _nearest_copy(optimizer: Optimizer) -> tuple[Tensor, float]:
    """Return the most varied of its parameters, and the distance to the nearest other tensor that it has."""
    parameters = parameters_of(optimizer)
    trained = [local(parameter).detach() for parameter in parameters if parameter.requires_grad]
    weights = max(trained, key=_spread, default=torch.zeros(1, dtype=torch.float32, device="cpu"))
    places = {local(parameter).data_ptr() for parameter in parameters}
    distances = (
        float(tensor.reshape(weights.shape).to(weights).dist(weights))
        for tensor in _tensors_of(optimizer)
        if type(tensor) is type(weights) and tensor.layout == torch.strided and tensor.numel() == weights.numel()
        if tensor.data_ptr() not in places
    )
    return weights, min(distances, default=inf)


def _tensors_of(optimizer: Optimizer) -> list[Tensor]:
    """Return an optimizer's tensors, and those of an optimizer that it wraps, which may step on master weights."""
    leaves = tree_leaves(list(vars(optimizer).values()))
    leaves += tree_leaves([vars(leaf) for leaf in leaves if isinstance(leaf, Optimizer)])
    return [local(leaf).detach() for leaf in leaves if isinstance(leaf, Tensor)]


def _spread(weights: Tensor) -> float:
    return float((weights - weights.mean()).norm())


def _checksums_of_copies(model: nn.Module, trained: Sequence[nn.Module]) -> list[str]:
    """Return a checksum for each module of the model's class and shapes that is not ``trained``."""
    shapes = [parameter.shape for parameter in model.parameters()]
    taken = {parameter for module in trained for parameter in module.parameters()}
    candidates = [list(other.parameters()) for other in instances(type(model)) if is_constructed(other)]
    return sorted(
        str([checksum(local(parameter)) for parameter in parameters])
        for parameters in candidates
        if [parameter.shape for parameter in parameters] == shapes and taken.isdisjoint(parameters)
    )
