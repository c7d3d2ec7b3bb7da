"""Functions whose work for a GPU is recorded once and then started in a single call."""

import threading
from collections import Counter
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from manyhands.learner.fallback import Fallbacks, Unsupported, failure, fall_back, trying

WARM_UP = 2
"""calls that are not recorded: libraries choose their kernels in them, and rare shapes are not worth it"""
MOST = 4
"""shapes to record, because each recording has its own memory on the GPU"""

TOLERANCE = 1e-3
"""relative difference between a recorded step and the step itself; they should be equal"""

Shape = tuple[torch.Size, ...]

_ONE_AT_A_TIME = threading.Lock()
"""torch allows only one recording to be under way in a process"""


class CudaGraph:
    """A function of tensors on a GPU that is recorded for each shape of its inputs.

    On CUDA, the recordings are graphs (https://pytorch.org/blog/accelerating-pytorch-with-cuda-graphs/). Results are
    then only valid until the next call. Each recording is checked against the function before it is used. If one
    fails, a line says so, and the function computes its shape and all new ones itself.

    changes: which of its inputs the function changes in place.
    fallbacks: gets that line.
    """

    def __init__(
        self, compute: Callable[..., tuple[Tensor, ...]], changes: slice = slice(0), fallbacks: Fallbacks | None = None
    ) -> None:
        self._compute, self._changes, self._fallbacks = compute, changes, fallbacks or Fallbacks()
        self._calls = Counter[Shape]()
        self._recordings: dict[Shape, Recording] = {}
        self._fails = False

    def __call__(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        shape = tuple([one.shape for one in inputs])
        if shape not in self._recordings:
            self._calls[shape] += 1
            if self._calls[shape] <= WARM_UP or len(self._recordings) == MOST or self._fails or not inputs[0].is_cuda:
                return self._compute(*inputs)
            if problem := self._record(shape, inputs):
                results = self._compute(*inputs)  # if this fails too, the recording was not the problem
                self._fallbacks.kernels = fall_back("training steps are not recorded for the GPU", problem)
                self._fails = True
                return results
        return self._recordings[shape].replay(inputs)

    def _record(self, shape: Shape, inputs: Sequence[Tensor]) -> str:
        """Record the function for a shape. Returns why that has failed, if it has."""
        try:
            with trying():
                self._recordings[shape] = Recording(self._compute, inputs, self._changes)
        except torch.OutOfMemoryError:
            return "a recording does not fit into its memory"
        except Unsupported as reason:
            return str(reason)
        return ""

    def clear(self) -> None:
        """Free the memory of all recordings."""
        self._recordings.clear()
        self._calls.clear()


class Recording:
    """What a function does on the GPU for inputs of one shape. Making it does not change the inputs.

    It is recorded with other numbers than it is checked with. So a recording fails if it ignores an input, or if it is
    empty because the work was done at once (https://github.com/pytorch/pytorch/issues/87894).

    Raises RuntimeError if it cannot be recorded, or gives other results than the function.
    """

    def __init__(self, compute: Callable[..., tuple[Tensor, ...]], inputs: Sequence[Tensor], changes: slice) -> None:
        self._device, self._changes = inputs[0].device, changes
        self._inputs = [_altered(given) for given in inputs]
        eager, replayed = ([given.clone() for given in inputs] for _ in range(2))
        with _ONE_AT_A_TIME, torch.cuda.device(self._device):  # streams and graphs belong to the current device
            self._graph = torch.cuda.CUDAGraph()
            stream, usual = torch.cuda.Stream(), torch.cuda.current_stream()  # type: ignore[no-untyped-call]
            stream.wait_stream(usual)
            try:
                with torch.cuda.stream(stream):  # `torch.cuda.graph` does not restore the stream after an error
                    expected = [result.clone() for result in compute(*eager)]  # torch asks for a call on this stream
                    # With thread_local, other threads may use the GPU meanwhile.
                    with torch.cuda.graph(self._graph, stream=stream, capture_error_mode="thread_local"):
                        self._outputs = compute(*self._inputs)
            finally:
                usual.wait_stream(stream)
        found = list(self.replay(replayed))
        for before, one, other in zip(inputs[changes], replayed[changes], eager[changes], strict=True):
            found.append(one - before)
            expected.append(other - before)
        if not all(_agree(one, other) for one, other in zip(found, expected, strict=True)):
            raise failure("a recorded step gives another result than eager PyTorch")

    def replay(self, inputs: Sequence[Tensor]) -> tuple[Tensor, ...]:
        """The function's results for these inputs."""
        for own, given in zip(self._inputs, inputs, strict=True):
            own.copy_(given)
        with torch.cuda.device(self._device):
            self._graph.replay()
        for own, given in zip(self._inputs[self._changes], inputs[self._changes], strict=True):
            given.copy_(own)
        return self._outputs


def _altered(tensor: Tensor) -> Tensor:
    """A new tensor [b, …] with other numbers that are still valid, also as variances, probabilities or classes."""
    return 0.5 * tensor + 0.001 if tensor.is_floating_point() else tensor.roll(1, 0)


def _agree(found: Tensor, expected: Tensor) -> bool:
    """Whether two tensors are equal within the tolerance, relative to the largest finite number."""
    largest = float(expected.nan_to_num(0, 0, 0).abs().max())
    return torch.allclose(found, expected, rtol=0, atol=TOLERANCE * largest, equal_nan=True)
