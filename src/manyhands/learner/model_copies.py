"""The task's model as a plain module, for the code of a strategy, which otherwise sees only vectors."""

from torch import Tensor, nn

from manyhands.learner.learner import Learner
from manyhands.learner.state import ModelState, as_vector, names_of_tensors, tensors_by_name, tensors_in_vector
from manyhands.tasks.shapes import copy_of
from manyhands.utils.errors import RunError


def model_with(learner: Learner, weights: Tensor) -> nn.Module:
    """A copy of the learner's module with a copy of these weights [P], in evaluation mode."""
    size = learner.parameters + learner.buffers
    if weights.is_meta:
        raise RunError("the strategy computes with its model, but a dry run has no weights: train it instead")
    if weights.shape != (size,):
        raise RunError(f"the model needs a vector of all {size:,} weights, not one of shape {list(weights.shape)}")
    model = copy_of(learner.module)
    ModelState(model, learner.traits).bind(weights.detach().clone())
    model.zero_grad()
    return model.eval()


def weights_of(learner: Learner, model: nn.Module) -> Tensor:
    """The weights [P] of such a copy. Tensors are matched by name, because some may have been frozen since."""
    names = names_of_tensors(learner.module)
    order = [names[tensor] for tensor in tensors_in_vector(learner.module)]
    tensors = tensors_by_name(model)
    if missing := [name for name in order if name not in tensors]:
        raise RunError(f"node.weights_of needs a module from node.model, but this one has no {missing[0]}")
    return as_vector(tensors[name] for name in order)
