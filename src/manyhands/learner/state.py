"""The state of a model as one vector, which nodes train, send, average and save.

The vector is float32 [P]: the T trainable parameters, then the statistics (`tensors.statistics_of`). Everything else in
the model is constant, and the same in each of its copies.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import accumulate, chain

import torch
from torch import Tensor, nn

from manyhands.tasks.profile import Feature, Traits
from manyhands.utils.errors import LateChange, RunError
from manyhands.utils.pytorch.device import CPU, is_gpu
from manyhands.utils.pytorch.spill import release_pages
from manyhands.utils.pytorch.tensors import (
    CALLED,
    MARKS,
    acts_as,
    bytes_of,
    cut,
    statistics_buffers,
    statistics_of,
    trainable,
)

EXACT = 2**24
"""float32 has all whole numbers up to here"""
CHECKED_EVERY = 256
"""steps between two looks at the content of all constants; the first ones are closer together"""


class ModelState:
    """Lets a module compute with any such vector.

    Its float32 tensors become views of the vector, if `can_be_views`. Others are copies: `refresh` them before the
    module computes. Afterwards, `store` writes into the vector what the module has changed in a copy, or by assignment.
    On a GPU, the tensors of `_apart_on_gpu` are copies too.
    """

    def __init__(self, module: nn.Module, traits: Traits | None = None) -> None:
        self._own_gradients = bool(traits and traits.touches_gradients)
        """whether the step uses ``.grad`` itself, so that it cannot be a view"""
        self._viewed = torch.float32 if can_be_views(traits) else None
        """the type of the tensors that become views"""
        self._changes_weights = bool(traits and Feature.CHANGES_WEIGHTS in traits.features)
        self.module, self.parameters = module, trainable(module)
        self._statistics = list(statistics_of(module))
        self._pieces = [*self.parameters, *(tensor for _, _, tensor in self._statistics)]
        self.trained = sum(parameter.numel() for parameter in self.parameters)
        """T"""
        self.weights: Tensor | None = None
        """the vector that is bound now"""
        self._parts: list[Tensor] = []
        self._copied = {place for place, piece in enumerate(self._pieces) if piece.dtype != self._viewed}
        self._apart: list[int] = []
        """the places of the float32 tensors that are copies only because the vector is on a GPU"""
        self._device = CPU
        self._gradient: Tensor | None = None
        self._other_gradients: list[tuple[Tensor, Tensor]] = []

    def read(self) -> Tensor:
        """A new vector with the values that the module has now."""
        return as_vector(self._pieces)

    def bind(self, weights: Tensor, *, protect: bool = False) -> None:
        """Compute with this vector from now on. With ``protect``, the module cannot change its statistics in it."""
        if weights is not self.weights or protect:
            self._parts = [part for _, part in cut(weights, self._pieces)]
            if protect:
                self._parts[len(self.parameters) :] = map(torch.clone, self._parts[len(self.parameters) :])
            if weights.device != self._device:
                self._move_to(weights.device)
            for place, (piece, part) in enumerate(zip(self._pieces, self._parts, strict=True)):
                if place not in self._copied:
                    piece.data = part
            for layer, name, tensor in self._statistics:
                if getattr(layer, name) is not tensor:
                    setattr(layer, name, tensor)
            self.weights = None if protect else weights
        self.refresh()

    def _move_to(self, device: torch.device) -> None:
        self._copied.difference_update(self._apart)
        self._device, self._apart = device, self._apart_on_gpu() if is_gpu(device) else []
        self._copied.update(self._apart)
        for place in self._apart:
            self._pieces[place].data = self._parts[place].clone()

    def _apart_on_gpu(self) -> list[int]:
        """Return the places of the statistics, and of the parameters of batch norms that would not be aligned.

        Before macOS 15, MPS updates a copy of statistics that do not begin their storage. cuDNN's batch norm reads 16
        bytes at once, and torch does not check the addresses for it.
        """
        norms = [layer for layer in self.module.modules() if isinstance(layer, nn.modules.batchnorm._NormBase)]
        of_norms = {id(parameter) for layer in norms for parameter in layer.parameters(recurse=False)}
        starts = accumulate(map(Tensor.numel, self._pieces), initial=0)
        return [
            place
            for place, (piece, start) in enumerate(zip(self._pieces, starts, strict=False))
            if place not in self._copied and (place >= len(self.parameters) or (id(piece) in of_norms and start % 4))
        ]

    @property
    def has_tensors_apart(self) -> bool:
        """Whether even a model of standard layers needs `store` after each pass."""
        return bool(self._apart)

    def release(self) -> None:
        """Let go of the weights and the gradient. Until the next `bind`, the trainable parameters are NaN."""
        for place, piece in enumerate(self._pieces):
            if place not in self._copied:
                is_trained = place < len(self.parameters)
                piece.data = piece.new_full((), torch.nan).expand(piece.shape) if is_trained else piece.data.clone()
        self.stop_collecting()
        self.weights, self._parts = None, []

    def stop_collecting(self) -> None:
        """Let go of the gradient."""
        for parameter in self.parameters:
            parameter.grad = None
        self._gradient, self._other_gradients = None, []

    def frozen(self) -> list[Tensor]:
        """The parameters that are not in the vector."""
        changing = {id(piece) for piece in self._pieces}
        return [one for one in self.module.parameters() if id(one) not in changing and one.layout == torch.strided]

    def refresh(self) -> None:
        """Give the copies the values that the vector has now. Means of whole numbers are rounded."""
        for place in self._copied:
            piece, part = self._pieces[place], self._parts[place]
            piece.data.copy_(part if piece.is_floating_point() else part.round())
            release_pages()

    def store(self, *, stepped: bool = False) -> None:
        """Write into the vector what is not in it yet. Call it after the backward pass, which needs the old values.

        ``stepped``: whether an optimizer has changed the module's parameters, also those that are copies.
        """
        count = len(self.parameters)
        for place, (parameter, part) in enumerate(zip(self.parameters, self._parts, strict=False)):
            if place not in self._copied:
                if parameter.data_ptr() != part.data_ptr():
                    parameter.data = part.copy_(parameter.data)
            elif stepped or (parameter.dtype == torch.float32 and self._changes_weights):
                part.copy_(parameter.data)
        for place, (layer, name, tensor) in enumerate(self._statistics, count):
            now, part = getattr(layer, name), self._parts[place]
            if now is tensor and now.data_ptr() == part.data_ptr():
                continue
            check_statistic(self.module, layer, name, part)
            part.copy_(now.detach())
            setattr(layer, name, tensor)
            if place not in self._copied:
                tensor.data = part
            elif now is not tensor:
                tensor.data.copy_(now.detach())

    def collect(self, gradient: Tensor) -> None:
        """Let backward passes add to ``gradient``, float32 [T]; for parameters of other types, with `gather`."""
        if gradient is self._gradient:
            return
        self._other_gradients = []
        for parameter, part in cut(gradient, self.parameters):
            if parameter.dtype == torch.float32 and not self._own_gradients:
                parameter.grad = part
            else:
                self._other_gradients.append((parameter, part))
        self._gradient = gradient

    def gather(self) -> None:
        """After a backward pass: add the gradients that are not float32 to the collected one."""
        for parameter, part in self._other_gradients:
            if parameter.grad is not None:
                part += parameter.grad
                parameter.grad = None

    @property
    def gradient(self) -> Tensor:
        """The vector that collects the gradients."""
        assert self._gradient is not None
        return self._gradient


def can_be_views(traits: Traits | None) -> bool:
    """Whether a model's tensors can lie anywhere in a vector. Complex numbers need an even position."""
    return not (traits and Feature.COMPLEX_VIEWS in traits.features)


def is_unfrozen(layer: nn.Module, name: str) -> bool:
    """Whether a tensor that was among the `untrained` ones is a trainable parameter."""
    parameter = layer._parameters.get(name)
    return parameter is not None and parameter.requires_grad


def unfrozen(path: str) -> str:
    """The error message for a model that has unfrozen this parameter."""
    return (
        f"the model unfreezes '{path}' during the training, but a run trains only what has requires_grad=True at its "
        "start: do not freeze it, and detach the outputs of its layer until it should learn"
    )


def check_statistic(model: nn.Module, layer: nn.Module, name: str, part: Tensor) -> None:
    """Raise RunError if a statistic of a layer does not fit into its part of the vector any more."""
    now = getattr(layer, name)
    if now is None or now.shape != part.shape:
        shape = None if now is None else list(now.shape)
        problem = f"has changed its shape from {list(part.shape)} to {shape}, so workers cannot average it"
    elif not now.is_floating_point() and now.numel() and now.long().abs().max() > EXACT:
        problem = f"has passed {EXACT:,}, the largest whole number that workers exchange exactly"
    else:
        return
    path = next(path for path, other in model.named_modules() if other is layer)
    raise RunError(f"the buffer '{f'{path}.{name}'.lstrip('.')}' {problem}")


def counts_batches(layer: nn.Module, name: str) -> bool:
    """Whether a buffer is a norm layer's count of batches, and has no effect. It is neither sent nor saved."""
    return name == "num_batches_tracked" and getattr(layer, "momentum", None) is not None


def untrained(module: nn.Module) -> dict[str, tuple[nn.Module, str]]:
    """The buffers and frozen parameters of a model by their names in it: the layer of each, and its name there."""
    found = {}
    for path, layer in module.named_modules():
        frozen = {name: one for name, one in layer._parameters.items() if one is not None and not one.requires_grad}
        for name, tensor in (*layer._buffers.items(), *frozen.items()):
            if tensor is not None and not counts_batches(layer, name):
                found[f"{path}.{name}".lstrip(".")] = layer, name
    return found


def checksum(tensor: Tensor | None) -> object:
    """A value that changes with the content of a tensor. Whole numbers are added, so their order does not matter."""
    if tensor is None or tensor.is_meta:
        return None
    content = bytes_of(tensor)
    words = content.view(torch.int32) if len(content) % 4 == content.storage_offset() % 4 == 0 else content.int()
    few = words if len(words) <= 4096 else words[:0]
    return tensor.shape, int(words.sum(dtype=torch.int32)), few.cpu().numpy().tobytes()


def _glance(tensor: Tensor) -> object:
    """The `checksum` of a few thousand numbers from all over a tensor; None if reading them would wait for a GPU."""
    is_cheap = tensor.is_cpu and tensor.layout == torch.strided
    return checksum(tensor.detach().flatten()[:: tensor.numel() // 4096 | 1].clone()) if is_cheap else None


class Constants:
    """Watches the tensors that are saved with a model, and not in its vector: all workers would share a change."""

    def __init__(self, module: nn.Module, ignored: Container[Tensor] = frozenset()) -> None:
        self._watched = [
            (path, layer, name, tensor := getattr(layer, name), tensor._version, checksum(tensor), _glance(tensor))
            for path, (layer, name) in untrained(module).items()
            if vars(layer).get(MARKS, {}).get(name) is False and name not in layer._non_persistent_buffers_set
            if getattr(layer, name) not in ignored
        ]
        self._steps = 0

    def check(self) -> None:
        """After a step: raise LateChange if any has changed. A change through ``.data`` shows only in the content.

        Raises RunError if the model has unfrozen one.
        """
        for path, layer, name, *_ in self._watched:
            if is_unfrozen(layer, name):
                raise RunError(unfrozen(path))
        self._steps += 1
        thorough = self._steps % CHECKED_EVERY == 0 or self._steps.bit_count() == 1
        changed = [
            path
            for path, layer, name, tensor, version, content, glance in self._watched
            if thorough or getattr(layer, name) is not tensor or (tensor._version, _glance(tensor)) != (version, glance)
            if checksum(getattr(layer, name)) != content
        ]
        if changed:
            raise LateChange(*changed)


def mark(module: nn.Module, marks: Mapping[str, bool], called: Sequence[str] = ()) -> nn.Module:
    """Note in a model which tensors it changes itself, and the order in which its `last_layers_of` compute."""
    dense = [name for name, layer in module.named_modules() if acts_as(layer, nn.Linear)]
    if called and dense[-1:] != [called[-1]]:  # the last layer is not the one that was made last
        for place, name in enumerate(called, 1):
            vars(module.get_submodule(name))[CALLED] = place
    for path, (layer, name) in untrained(module).items():
        if path in marks:
            vars(layer).setdefault(MARKS, {})[name] = marks[path]
    return module


def marks_of(module: nn.Module) -> tuple[dict[str, bool], list[str]]:
    """What `mark` has noted in a model."""
    marks = {path: vars(layer).get(MARKS, {}).get(name) for path, (layer, name) in untrained(module).items()}
    places = {name: vars(layer)[CALLED] for name, layer in module.named_modules() if CALLED in vars(layer)}
    return {path: one for path, one in marks.items() if one is not None}, sorted(places, key=places.__getitem__)


def tensors_by_name(module: nn.Module) -> dict[str, Tensor]:
    """Return the parameters of a model and then its buffers, each once."""
    return dict(chain(module.named_parameters(), module.named_buffers()))


def tensors_in_vector(module: nn.Module) -> list[Tensor]:
    """Return the trainable parameters of a model and then its statistics, in the order of the vector."""
    return [*trainable(module), *statistics_buffers(module)]


def starts_of(tensors: Sequence[Tensor]) -> dict[Tensor, int]:
    """Return where each tensor starts in a vector of all."""
    return dict(zip(tensors, accumulate(map(Tensor.numel, tensors), initial=0), strict=False))


def as_vector(tensors: Iterable[Tensor]) -> Tensor:
    """Return a new vector in float32 with the values of some tensors."""
    return torch.cat([tensor.detach().flatten().float() for tensor in tensors])


def names_of_tensors(module: nn.Module) -> dict[Tensor, str]:
    """Return the name of each parameter and buffer of a model."""
    return {tensor: name for name, tensor in tensors_by_name(module).items()}


def device_of(module: nn.Module) -> torch.device:
    """Return the device on which a module computes."""
    return next((parameter.device for parameter in module.parameters()), torch.device("cpu"))
