"""What the public calls of `Node` expect. Each function has the name and the parameters of the call that it checks."""

from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from contextlib import suppress
from inspect import iscoroutine
from numbers import Real
from operator import index
from typing import Any

from torch import Tensor, nn

from manyhands.nodes.message import Message
from manyhands.nodes.node import Node
from manyhands.nodes.pending import PendingCollective
from manyhands.tasks.sampler import Batch

Check = Callable[..., None]
CHECKS: dict[str, Check] = {}
"""by the name of the call. Each raises `WrongArgument`"""
RANKS = {
    **dict.fromkeys(["send", "broadcast"], "to"),
    **dict.fromkeys(["receive", "incoming"], "source"),
    **dict.fromkeys(["gather", "ask"], "sources"),
    "mix": "mixing",
}
"""the calls whose first parameter holds ranks, and the name of that parameter"""


class WrongCall(Exception):
    """Its text completes a sentence that begins with the name of the call."""


class WrongArgument(WrongCall):
    """The call cannot use one of its arguments."""

    def __init__(self, expected: str, got: str) -> None:
        super().__init__(f"takes {expected}, but it got {got}")


class OddArgument(WrongArgument):
    """The call can go on, because PyTorch broadcasts the argument. That is often a mistake, so it gets a warning."""


def _describe(value: object) -> str:
    """Name a wrong argument, with the usual remedy."""
    if iscoroutine(value):
        value.close()
        return f"a coroutine: write await before {value.__name__}(…)"
    if value is None:
        return "None: does a function lack its return?"
    if isinstance(value, Message):
        return "a whole message: unpack it, as in (vector,) = message"
    if isinstance(value, PendingCollective):
        return "an operation that is under way: await its wait() for the result"
    if isinstance(value, Tensor):
        return f"a tensor of the shape {list(value.shape)}"
    if isinstance(value, nn.Module):
        return "a module: node.weights_of(model) gives its vector"
    return f"the number {value}" if isinstance(value, int | float) else f"a value of the type {type(value).__name__}"


def require(is_right: bool, expected: str, value: object) -> None:
    if not is_right:
        raise WrongArgument(expected, _describe(value))


def _tensor(value: object, expected: str = "a tensor") -> None:
    require(isinstance(value, Tensor), expected, value)


def _vector(node: Node, value: Any, length: int, of: str) -> None:
    is_part = bool(node.setup.groups)  # whose length the layout does not know
    is_right = isinstance(value, Tensor) and (is_part or value.shape == (length,))
    require(is_right, "a vector" if is_part else f"a vector with one number for each of the {length:,} {of}", value)


def _is_number(value: object) -> bool:
    return isinstance(value, Real) or (isinstance(value, Tensor) and value.shape in ((), (1,)))


def _broadcasts(shape: Sequence[int], to: Sequence[int]) -> bool:
    pairs = zip(reversed(shape), reversed(to), strict=False)
    return len(shape) <= len(to) and all(length in (1, wanted) for length, wanted in pairs)


def _rank(node: Node, value: Any) -> None:
    nodes = node.setup.everybody + len(node.servers)
    with suppress(TypeError):
        if 0 <= index(value) < nodes and not getattr(value, "ndim", 0):
            return
    raise WrongArgument(f"the rank of a node, from 0 to {nodes - 1}", _describe(value))


def _several(values: Any, expected: str) -> Iterable[Any]:
    """Return the ``values`` that can be checked. A check must not use up a generator."""
    require(isinstance(values, Iterable), expected, values)
    return values if hasattr(values, "__len__") else ()


def plain_ranks(ranks: Any) -> Any:
    """Turn the integers of NumPy or PyTorch into those of Python: in a rank, in several, or in the keys of a dict."""
    if isinstance(ranks, Mapping):
        return {index(rank): value for rank, value in ranks.items()}
    if isinstance(ranks, Iterable) and getattr(ranks, "ndim", 1) > 0:
        return [plain_ranks(rank) for rank in ranks]
    return None if ranks is None else index(ranks)


def _checks(*also: str) -> Callable[[Check], Check]:
    """Register a function for the call of its name, and ``also`` for others with the same first parameter."""

    def register(check: Check) -> Check:
        CHECKS.update(dict.fromkeys([check.__name__, *also], check))
        return check

    return register


def assigned_weights(node: Node, weights: object) -> None:
    size = node.layout.parameters + node.layout.buffers
    if not _is_number(weights):
        _vector(node, weights, size, "weights")
    elif isinstance(weights, Tensor) and size > 1:
        raise OddArgument(f"a vector of {size:,} weights", f"{_describe(weights)}, whose number fills all of them")


# ---- Computing


@_checks("mean_gradient", "learn", "prepare_step", "load")
def gradient(node: Node, batch: object, *_: object, **__: object) -> None:
    require(isinstance(batch, Batch), "one batch from node.batches() or node.next_batch()", batch)


@_checks()
def step(node: Node, gradient: object, scale: object = 1.0) -> None:
    if node.setup.groups:
        length = len(node.parameters)
        expected = f"a vector with one number for each of the {length:,} parameters that this worker owns"
        require(isinstance(gradient, Tensor) and gradient.shape == (length,), expected, gradient)
    _vector(node, gradient, len(range(node.layout.parameters)[node.storage.shard]), "parameters")


@_checks()
def train(
    node: Node,
    batches: Any,
    *,
    pull: Any = 0.0,
    anchor: Any = None,
    offset: Any = None,
    mean_gradient: Any = None,
    **_: object,
) -> None:
    expected = "a list of batches, such as node.local_batches(epochs=1)"
    require(isinstance(batches, Sized), expected, batches)
    for batch in _several(batches, expected):
        require(isinstance(batch, Batch), expected, batch)
    for vector in (anchor if pull else None, offset):
        if vector is not None and not _is_number(vector):
            _vector(node, vector, node.layout.parameters, "parameters")
    if mean_gradient is not None:
        _vector(node, mean_gradient, node.layout.parameters, "parameters")


def with_vectors(node: Node, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of `train`, in which an anchor or an offset that is one number fills a vector."""
    numbers = {name: options[name] for name in ("anchor", "offset") if _is_number(options.get(name))}
    return options | {name: node.parameters.new_zeros(node.layout.parameters) + one for name, one in numbers.items()}


@_checks()
def average(node: Node, tensors: Any, weights: Any = None) -> None:
    require(hasattr(tensors, "__getitem__") and not isinstance(tensors, Mapping), "a list of tensors", tensors)
    if not len(tensors):
        raise WrongArgument("at least one tensor", "none")
    shape = getattr(tensors[0], "shape", ())
    expected = f"tensors of one shape, here {list(shape)}"
    for tensor in tensors:
        require(isinstance(tensor, Tensor | Real), "a list of tensors", tensor)
        require(_broadcasts(getattr(tensor, "shape", ()), shape), expected, tensor)
    if len(tensors) > 1 and isinstance(weights, Sized) and len(weights) != len(tensors):
        raise WrongArgument(f"one weight for each of its {len(tensors)} tensors", str(len(weights)))
    for tensor in tensors:
        if getattr(tensor, "shape", ()) != shape:
            raise OddArgument(expected, f"{_describe(tensor)}, which it repeats to fit")


@_checks("loss")
def model(node: Node, weights: object = None) -> None:
    if weights is not None:
        _vector(node, weights, node.layout.parameters + node.layout.buffers, "weights")


@_checks()
def outputs(node: Node, inputs: object, weights: object = None) -> None:
    model(node, weights)


@_checks()
def weights_of(node: Node, model: object) -> None:
    require(isinstance(model, nn.Module), "a module from node.model()", model)


@_checks()
def samples_of(node: Node, worker: Any) -> None:
    if isinstance(worker, slice):
        return
    workers = node.setup.everybody
    with suppress(TypeError):
        if -workers <= index(worker) < workers:
            return
    raise WrongArgument(f"the rank of a worker, from 0 to {workers - 1}", _describe(worker))


@_checks()
def choose(node: Node, candidates: Any, size: Any, *_: object, **__: object) -> None:
    require(hasattr(candidates, "__getitem__"), "a list of candidates", candidates)
    if isinstance(size, tuple | list) and len(size) == 1:  # a shape, as NumPy takes it
        (size,) = size
    fits = hasattr(size, "__index__") and 0 <= size <= len(candidates)
    require(fits, f"a whole number of at most {len(candidates)} as its size", size)


# ---- Messages


@_checks()
def send(node: Node, to: object, *tensors: object, tag: object = 0) -> None:
    _rank(node, to)
    broadcast(node, (), *tensors)


@_checks()
def broadcast(node: Node, to: object, *tensors: object, tag: object = 0) -> None:
    gather(node, to)
    for tensor in tensors:
        _tensor(tensor, "tensors, such as vector, *chunks or torch.tensor([number])")


@_checks("incoming")
def receive(node: Node, source: object = None) -> None:
    if source is not None:
        _rank(node, source)


@_checks("ask")
def gather(node: Node, sources: object) -> None:
    for source in _several(sources, "a list of ranks"):
        receive(node, source)


@_checks()
def mix(node: Node, mixing: object, *_: object, **__: object) -> None:
    require(isinstance(mixing, Mapping), "a dict such as {node.rank: 0.5, partner: 0.5}", mixing)
    gather(node, mixing)


@_checks("all_gather", "start_all_reduce")
def all_reduce(node: Node, tensor: object, *_: object, **__: object) -> None:
    _tensor(tensor)


@_checks("reduce_scatter", "start_mean")
def mean(node: Node, vector: object, *_: object, **__: object) -> None:
    _tensor(vector)


@_checks()
def start_reduce_scatter(node: Node, vector: object) -> None:
    require(isinstance(vector, Tensor) and vector.dim() == 1, "a vector", vector)


@_checks()
def start_all_gather(node: Node, vector: Any, sizes: Any = None) -> None:
    start_reduce_scatter(node, vector)
    fits = not sizes or (len(sizes) == len(node.workers) and sizes[node.place] == len(vector))
    require(fits, f"the length of each worker's vector as its sizes, here {len(vector):,} at place {node.place}", sizes)


@_checks()
def compress(node: Node, vector: object, *_: object, **__: object) -> None:
    require(_can_be_coded(node, vector), "a tensor", vector)


@_checks()
def decompress(node: Node, payload: object, *_: object, **__: object) -> None:
    require(_can_be_coded(node, payload), "a tensor from node.compress", payload)


def _can_be_coded(node: Node, value: object) -> bool:
    """Without a compression, any value comes back as it is. Only the usual mistakes are refused then."""
    is_mistake = value is None or iscoroutine(value) or isinstance(value, Message)
    return isinstance(value, Tensor) or (node.compressor.is_exact and not is_mistake)
