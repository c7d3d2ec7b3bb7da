"""Checks how a federated method of your own defines its hooks, and what these return."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from inspect import iscoroutine, iscoroutinefunction, isfunction
from typing import TYPE_CHECKING, Any

from manyhands.nodes.guards.duties import OptionError
from manyhands.nodes.message import NOTHING, Tensors
from manyhands.strategies.base import Strategy
from manyhands.strategies.helpers.subclasses import overrides
from manyhands.updates.compression import Uncompressed
from manyhands.updates.privacy import Privacy
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.user_code.own_code import is_of_package
from manyhands.utils.user_code.signatures import signature

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node

_PARAMETERS = {
    "local_loss": ("self", "model", "batch", "local"),
    "local_step": ("self", "model", "optimizer", "batch", "local"),
}
_READERS = ("server", "encode", "decode", "aggregate", "combine", "update", "apply", "merge")
"""the methods that can give a meaning to a reply of another length"""


# ---- Local steps


def has_local_hook(kind: type) -> bool:
    """Whether a client's steps need the class's ``local_step``. Raises UserError if nothing can call a hook."""
    hooks = _local_hooks(kind)
    members = [member for base in kind.__mro__ if not is_of_package(base) for member in vars(base).items()]
    methods = {name for name, member in members if isfunction(member) and not name.startswith("_")}
    for name, fits in hooks.items():
        callers = methods - hooks.keys()
        if iscoroutinefunction(getattr(kind, name)):
            callers &= {"client", "client_answer", "worker"}
        if not (fits or callers):
            raise UserError(_how_to_define(kind, name))
    return any(hooks.values()) and hooks.get("local_step", True)


@cache
def _local_hooks(kind: type) -> dict[str, bool]:
    """The methods of a class that are named like hooks, and whether each is a hook or only a helper."""
    fits = {}
    for name, parameters in _PARAMETERS.items():
        if overrides(kind, name) and callable(method := getattr(kind, name)):
            fits[name] = False
            with suppress(TypeError):
                bound = signature(method).bind(*parameters)
                fits[name] = "node" not in bound.arguments and not iscoroutinefunction(method)
    return fits


def _how_to_define(kind: type, name: str) -> str:
    return f"{name} of {kind.__name__} must take ({', '.join(_PARAMETERS[name])}) and be a plain method"


def warn_of_own_loop(strategy: Strategy, node: "Node", has_kept_optimizer: bool) -> None:
    """After a client's round: say in which ways its loop makes a comparison with other methods unfair."""
    kind: type = type(strategy)
    for name, fits in _local_hooks(kind).items():
        if not fits:
            node.warn(f"{_how_to_define(kind, name)}, or the run does not call it; if only your code does, rename it")
    loaded = node.meter.loaded
    has_plain_loop, has_uncounted = bool(loaded and loaded.has_counted), bool(loaded and loaded.sizes)
    if has_uncounted and not node.account.samples:
        node.warn(uncounted_warning(strategy))
    elif has_uncounted and has_plain_loop:
        node.warn(
            f"the clients of {strategy.name} load more batches than they make backward passes. Each pass counts one "
            "batch, so if a pass trains on several, the run counts too few samples and epochs"
        )
    differences = {
        "keep their optimizer's state, such as momentum, between rounds": has_kept_optimizer,
        "count the samples of a batch again for each gradient": node.meter.repeats_batches,
        "do not stop when they are late, so a round waits for them": has_plain_loop and node.timeline.job != NOTHING,
    }
    for difference, applies in differences.items():
        if applies:
            node.warn(
                f"the clients of {strategy.name} {difference}, unlike those of the built-in methods: define local_step "
                "instead of a loop in client"
            )


# ---- What hooks return


def uncounted_warning(strategy: Strategy) -> str:
    """Return the warning for training that the run cannot see."""
    return (
        f"{strategy.name} learns from batches of node.load, but the run counts no samples and no epochs for that, and "
        "may count too little time: call backward() through a module from node.model or node.kept"
    )


def as_tensors(strategy: Strategy, hook: str, returned: Any) -> Tensors:
    """The tensors of a message. An empty message has another meaning, and a bare vector would travel in pieces."""
    from torch import Tensor

    if iscoroutine(returned):
        returned.close()
        raise RunError(f"{hook} of {type(strategy).__name__} returns a coroutine: write await after return")
    is_sequence = isinstance(returned, Iterable) and getattr(returned, "ndim", 2) >= 2
    tensors = tuple(returned) if is_sequence else ()
    if not (tensors and all(isinstance(tensor, Tensor) for tensor in tensors)):
        number = "{'name': number}" if hook == "client" else "torch.tensor([number])"
        raise RunError(
            f"{hook} of {type(strategy).__name__} must return a tuple of tensors, such as (vector,) or "
            f"(vector, {number})"
        )
    return tensors


def as_reply(
    strategy: Strategy, node: "Node", returned: Any, sizes_at: "Callable[[Node], Sequence[int]]", is_masked: bool
) -> Tensors:
    """Return what `Federated.client` has ``returned``. Raise RunError if built-in code would misread it."""
    kind = type(strategy)
    if returned is None:
        node.warn(f"client of {kind.__name__} returns None, so its work is lost: return its reply, or () to send none")
        return ()
    if isinstance(returned, Sequence) and not returned:
        return ()
    if overrides(kind, "encode"):  # it may take anything
        return returned  # type: ignore[no-any-return]
    vectors, info = split_info(returned)
    if info and not vectors and node.timeline.job != NOTHING:  # the inherited client was interrupted
        return ()
    reply = as_tensors(strategy, "client", vectors)
    states_sizes = overrides(kind, "reply_sizes") or overrides(kind, "reply_sizes_of")
    is_packed = is_masked or not isinstance(strategy.compression, Uncompressed)
    is_read_by_own_code = any(overrides(kind, name) for name in _READERS) and not is_packed
    if not (states_sizes or is_read_by_own_code or node.layout.corrected):
        sizes, expected = [vector.numel() for vector in reply], list(sizes_at(node))
        if sizes != expected:
            raise RunError(
                f"client of {kind.__name__} returns vectors of the lengths {sizes}, but the server expects {expected}: "
                "if that is intended, let reply_sizes return the length of each"
            )
    return (*reply, info) if info else reply  # type: ignore[arg-type]


def split_info(reply: Any) -> tuple[Any, Mapping[str, object]]:
    """Return the vectors of a client's ``reply``, and the dict at its end, which is empty if it has none."""
    has_info = isinstance(reply, Sequence) and reply and isinstance(reply[-1], Mapping)
    return (reply[:-1], reply[-1]) if has_info else (reply, {})


def warn_of_side_vectors(strategy: Strategy, node: "Node", reply: Tensors) -> None:
    """Say that the options for updates also change the short vectors of a ``reply``, which may be losses or counts."""
    is_attacker = any(fault.touches == "reply" for fault in node.setup.faults)
    if not (reply and overrides(type(strategy), "client")) or (node.compressor.is_exact and not is_attacker):
        return
    sizes = [vector.numel() for vector in reply]
    is_one_update = sum(sizes) in (node.layout.parameters, node.layout.trained_size)  # in parts, such as its layers
    if min(sizes) < min(max(sizes), node.layout.parameters) and not is_one_update:
        cause = "the attack" if node.compressor.is_exact else f"the compression {strategy.compression}"
        node.warn(
            f"{cause} changes every vector in a reply of {strategy.name}, also that of length {min(sizes):,}. To send "
            "it exactly, return (update, {'name': value}) from client, and read reply.info in aggregate"
        )


def version_of(tensor: object) -> int | None:
    """Return how often a ``tensor`` was changed in place; None for anything else, such as a dry run's stand-in."""
    return getattr(tensor, "_version", None)


@contextmanager
def watching_personal(strategy: Strategy, node: "Node") -> Iterator[None]:
    """Warn if a client gets the weights for its test in this block, where their journey counts as training."""
    before = node.state.get("personal")
    version = version_of(before)
    yield
    after = node.state.get("personal")
    if after is not None and (after is not before or version_of(after) != version):
        node.warn(
            f"client_answer of {type(strategy).__name__} sets the weights that are tested, and the bytes and time of "
            "ask_clients count as training. To test a model of the server for free, define tested_weights(node, client)"
        )


def as_ranks(strategy: Strategy, node: "Node", hook: str, clients: Iterable[int] | None) -> list[int]:
    """The clients in ascending order; raises RunError if one is unknown or occurs twice."""
    ranks = None if clients is None else sorted(map(int, clients))
    if ranks is None or len(set(ranks).intersection(node.workers)) < len(ranks):
        raise RunError(f"{hook} of {type(strategy).__name__} needs different ranks of node.workers, not {ranks!s:.60}")
    return ranks


def private_mean(
    kind: type, privacy: Privacy, node: "Node", replies: "Sequence[Sequence[Tensor]]", combine: Callable[[], Tensors]
) -> Tensors:
    """Call a `Federated.combine` of your own. The noise hides a client only if that does nothing but take the mean."""
    means = [sum(vectors[1:], vectors[0]) / len(vectors) for vectors in zip(*replies, strict=True)]
    before = {name: tensor.clone() for name, tensor in node.saved_tensors().items()}
    combined = combine()
    is_mean = len(combined) == len(means) and all(map(_is_close, combined, means))
    is_pure = all(name in before and tensor.equal(before[name]) for name, tensor in node.saved_tensors().items())
    if is_mean and is_pure:
        return combined
    fault = "changes the server's state without noise" if is_mean else "returns something else"
    raise OptionError(
        f"--strategy.privacy {privacy} protects only the mean of the replies, but combine of "
        f"{kind.__name__} {fault}: remove the option, or work with the noisy mean in update",
        option="--strategy.privacy",
    )


def _is_close(vector: "Tensor", mean: "Tensor") -> bool:
    return vector.shape == mean.shape and not (vector - mean).norm() > 1e-4 * mean.norm()
