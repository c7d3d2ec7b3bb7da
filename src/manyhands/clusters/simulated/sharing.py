"""What simulated nodes can have in common without noticing. Your own strategies never share: they may do anything."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from weakref import ref

from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.learner.optimizers.torch_optimizer import TorchOptimizer
from manyhands.nodes.collectives import Native
from manyhands.nodes.node import Node
from manyhands.optim.optimizers import Optimizer
from manyhands.strategies.all_reduce import AllReduce
from manyhands.strategies.base import Strategy
from manyhands.strategies.diloco import DiLoCo
from manyhands.strategies.federated import Federated
from manyhands.tasks.profile import Feature
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.compression import Uncompressed
from manyhands.utils.pytorch.tensors import same_bits
from manyhands.utils.user_code.own_code import is_of_package

WORTH_SHARING = 2**22
"""bytes of the weights of all workers together; sharing also saves all their optimizers' steps but one"""
OUTER_STATE = ("anchor", "velocity")
"""what DiLoCo's workers keep for their outer steps"""


def only_reads_broadcasts(strategy: Strategy) -> bool:
    """Whether no receiver changes what it gets. Contrastive clients give it to the model, which could."""
    return isinstance(strategy, Federated) and is_of_package(type(strategy)) and not traits_of(strategy).contrastive


def stay_identical(experiment: Experiment) -> bool:
    """Whether the workers should share a `Replica`: they take the same steps, with the very same mean gradient.

    No worker gets that mean before all have computed their gradients, so nobody still needs the old weights then.
    Statistics, such as those of batch norm, differ between workers.
    """
    specification, layout = experiment.specification, experiment.layout
    strategy, options = specification.strategy, specification.cluster.require(Simulated)
    return (
        type(strategy) is AllReduce
        and strategy.combine == "mean"
        and isinstance(strategy.compression, Uncompressed)
        and (options.collectives == "rounds" or isinstance(strategy.collective, Native))
        and (specification.wire == "fp32" or isinstance(strategy.collective, Native))  # or each converts the mean
        and not (layout.buffers or experiment.placement.divided)
        and _is_deterministic(experiment.optimizer)
        and specification.size > 1
        and 4 * layout.parameters * specification.size >= WORTH_SHARING
    )


def share_outer_steps(experiment: Experiment) -> bool:
    """Whether the first worker can take the outer steps for all, so that they need only one `OUTER_STATE`.

    All workers get the same mean. If its operation is simulated as a whole, they go on in the order of their ranks.
    """
    strategy, options = experiment.specification.strategy, experiment.specification.cluster.require(Simulated)
    return (
        type(strategy) is DiLoCo
        and is_of_package(type(strategy.compression))
        and options.collectives == "rounds"
        and not experiment.placement.divided
    )


def same_tensors(first: Mapping[str, Tensor], second: Mapping[str, Tensor]) -> bool:
    """Whether both have the same names, and the same bits under each."""
    return first.keys() == second.keys() and all(same_bits(tensor, second[name]) for name, tensor in first.items())


def _is_deterministic(optimizer: Optimizer) -> bool:
    """Whether an optimizer's step depends only on its arguments. Your own could add noise, or count its calls."""
    if not isinstance(optimizer, TorchOptimizer):
        return is_of_package(type(optimizer))
    return all(map(_is_unchanged, optimizer.flat.optimizers))


def _is_unchanged(optimizer: object) -> bool:
    """Whether an optimizer is one of PyTorch's, without hooks and with its own ``step``."""
    hooked = any(hooks for name, hooks in vars(optimizer).items() if name.endswith("_hooks"))
    return type(optimizer).__module__.startswith("torch.optim.") and not hooked and "step" not in vars(optimizer)


def may_change_weights(learner: Learner) -> bool:
    """Whether the model might change its own parameters while it computes a gradient, for example by clamping them."""
    return not learner.traits.known or Feature.HOOKS in learner.traits.features


@dataclass(eq=False)
class Replica:
    """The weights and optimizer state of several workers. The first one that asks for a step takes it for all."""

    weights: Tensor
    optimizer_state: dict[str, Tensor]
    _steps: int = 0
    _gradient: Callable[[], Tensor | None] = lambda: None
    """a weak reference to the gradient of the last step"""
    _lr: float = 0.0

    def equals(self, node: Node) -> bool:
        """Whether a node has the same bits."""
        own = node.storage
        return same_bits(own.weights, self.weights) and same_tensors(own.optimizer_state, self.optimizer_state)

    def is_new_step(self, number: int, gradient: Tensor, lr: float) -> bool:
        """Whether the worker that asks for the step with this number, from 1, has to take it."""
        if number == self._steps + 1:
            self._steps, self._gradient, self._lr = number, ref(gradient), lr
            return True
        same = (number, lr) == (self._steps, self._lr) and gradient is self._gradient()
        assert same, "workers that share a replica take different steps"
        return False
