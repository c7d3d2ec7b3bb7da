"""A whole gradient, forwards and backwards, as one function that ``torch.compile`` turns into C++.

The step is first traced into a graph of torch's operators, which knows no module. So all threads share one compiled
function, and so do all runs of a process that have the same step.
"""

import warnings
from collections.abc import Callable, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.fx import GraphModule

from manyhands.kernels.gate import probe
from manyhands.kernels.pure_step import PureStep, Results, shapes_of
from manyhands.learner.fallback import trying
from manyhands.learner.learner import Learner
from manyhands.learner.state import checksum
from manyhands.tasks.task import Task

FIXED_SECONDS, SECONDS_PER_OPERATOR = 20.0, 0.07
"""what compiling takes on one core"""
SAVED_PER_OPERATOR = 7e-6
"""seconds by which each step is then faster"""
MARGIN = 2
"""``auto`` wants to save so many times as long as it compiles, because all these are rough"""
MOST_COMPILED_WEIGHTS = 1_000_000
"""``auto`` compiles no larger model: its time goes into products of matrices, which get no faster"""
FEWEST_STEPS = round(MARGIN * SECONDS_PER_OPERATOR / SAVED_PER_OPERATOR)
"""with fewer, it pays for no model"""

_GRAPHS: WeakKeyDictionary[Task, tuple[object, GraphModule]] = WeakKeyDictionary()
"""the last one of each task, and what it was traced for; all learners of a run need the same"""
_COMPILED: dict[object, Callable[..., Results]] = {}
"""by all that a graph consists of"""


class CompiledGradient:
    """Computes the gradients of a learner's full batches. It compiles in the first call that a process makes.

    Tracing and compiling change global settings of torch, so no other thread may compute meanwhile. Raises Unsupported
    if the step cannot be traced.
    """

    def __init__(self, learner: Learner) -> None:
        self.step = step = PureStep(learner)
        purpose = learner.loss, step.shapes, learner.seed  # a graph has the constants that its model has drawn
        traced_for, graph = _GRAPHS.get(learner.task, (None, None))
        if graph is None or traced_for != purpose:
            graph = _trace(step, learner)
            _GRAPHS[learner.task] = purpose, graph
        self._operators: int = sum(node.op == "call_function" for node in graph.graph.nodes)
        given = shapes_of([learner.initial_weights, *step.constants]), step.shapes
        key = graph.code, given, *(checksum(tensor) for tensor in (*graph.buffers(), *graph.parameters()))
        if key not in _COMPILED:  # with more threads, the order of sums would depend on chance
            options: dict[str, Any] = {"cpp.threads": 1, "compile_threads": 1}
            _COMPILED[key] = torch.compile(graph, fullgraph=True, dynamic=False, options=options)
        self._compiled = _COMPILED[key]

    def pays_in(self, steps: int) -> bool:
        """Whether so many steps probably save much more time than compiling takes."""
        compiling = FIXED_SECONDS + SECONDS_PER_OPERATOR * self._operators
        return steps * self._operators * SAVED_PER_OPERATOR >= MARGIN * compiling

    def __call__(self, weights: Tensor, data: Sequence[Tensor]) -> Results:
        """The gradient, the loss and the new statistics, for a batch that `PureStep.takes` accepts."""
        with torch.no_grad():
            return self._compiled(weights, self.step.constants, _copies(data))


def _trace(step: PureStep, learner: Learner) -> GraphModule:
    from torch.fx.experimental.proxy_tensor import make_fx

    def compute(weights: Tensor, constants: list[Tensor], data: list[Tensor]) -> Results:
        return step(weights, constants, data)

    weights, batch, rank = probe(learner, step.samples)
    with trying(), warnings.catch_warnings(action="ignore"):
        graph: GraphModule = make_fx(compute)(weights, step.constants, _copies(learner.loader.tensors(batch, rank)))
    return graph


def _copies(tensors: Sequence[Tensor]) -> list[Tensor]:
    """With the usual strides: others would be compiled again."""
    return [tensor.clone(memory_format=torch.contiguous_format) for tensor in tensors]
