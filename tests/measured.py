"""The cost of a module, without a task."""

from manyhands.learner.inspection.measurement import measure
from manyhands.tasks.samples.batches import tensors_in


def measure_cost(module, *inputs, samples=None):
    return measure(module, lambda: module(*inputs), samples or len(tensors_in(inputs)[0])).cost
