"""Functions whose work for a GPU is recorded once and then started in a single call."""

import warnings
from collections import Counter
from collections.abc import Callable

import torch
from torch import Tensor

from manyhands.config.own_code import in_one_line

WARM_UP = 2
"""calls that are not recorded: libraries choose their kernels in them, and rare shapes are not worth it"""
MOST = 4
"""shapes to record, because each recording has its own memory on the GPU"""

TOLERANCE = 1e-3
"""relative difference between a recorded step and the step itself; they should be equal"""

Shape = tuple[torch.Size, ...]


class CudaGraph:
    """A function of tensors on a GPU that is recorded for each shape of its inputs.

    On CUDA, the recordings are graphs (https://pytorch.org/blog/accelerating-pytorch-with-cuda-graphs/). Results are
    then only valid until the next call.

    changes: which of its inputs the function changes in place.
    """

    def __init__(self, compute: Callable[..., tuple[Tensor, ...]], changes: slice = slice(0)) -> None:
        self._compute, self._changes = compute, changes
        self._calls = Counter[Shape]()
        self._recordings: dict[Shape, Recording] = {}
        self._fails = False

    def __call__(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        shape = tuple([one.shape for one in inputs])
        if not (recording := self._recordings.get(shape)):
            self._calls[shape] += 1
            if self._calls[shape] <= WARM_UP or len(self._recordings) == MOST or self._fails or not inputs[0].is_cuda:
                return self._compute(*inputs)
            try:
                recording = self._recordings[shape] = Recording(self._compute, inputs)
            except RuntimeError as error:
                if isinstance(error, torch.OutOfMemoryError):
                    raise
                self._fails = True
                warnings.warn(f"training steps cannot be recorded for the GPU: {in_one_line(error)}", stacklevel=2)
                return self._compute(*inputs)
        return recording.replay(inputs, self._changes)

    def clear(self) -> None:
        """Free the memory of all recordings."""
        self._recordings.clear()
        self._calls.clear()


class Recording:
    """What a function does on the GPU for inputs of one shape.

    Raises RuntimeError if it cannot be recorded, or gives other results when it is repeated.
    """

    def __init__(self, compute: Callable[..., tuple[Tensor, ...]], inputs: tuple[Tensor, ...]) -> None:
        self._inputs = tuple([given.clone() for given in inputs])
        stream, usual = torch.cuda.Stream(), torch.cuda.current_stream()  # type: ignore[no-untyped-call]
        stream.wait_stream(usual)
        with torch.cuda.stream(stream):  # torch asks for a first call outside the usual stream
            expected = [result.clone() for result in compute(*self._inputs)]
        usual.wait_stream(stream)
        self._graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(self._graph, capture_error_mode="thread_local"):  # other threads may use the GPU
            self._outputs = compute(*self._inputs)
        for result, other in zip(self.replay(inputs, slice(0)), expected, strict=True):
            if not torch.allclose(result, other, rtol=0, atol=TOLERANCE * float(other.abs().max()), equal_nan=True):
                raise RuntimeError("a recorded step gives another result than the step itself")

    def replay(self, inputs: tuple[Tensor, ...], changes: slice) -> tuple[Tensor, ...]:
        """The function's results for these inputs."""
        for own, given in zip(self._inputs, inputs, strict=True):
            own.copy_(given)
        self._graph.replay()
        for own, given in zip(self._inputs[changes], inputs[changes], strict=True):
            given.copy_(own)
        return self._outputs
