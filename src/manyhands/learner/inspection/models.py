"""The models with which a run is prepared. To build one can take long, so small ones from profiling are kept."""

from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from manyhands.learner.known_layers import is_ordinary
from manyhands.tasks.next_token import next_character
from manyhands.tasks.samples.sources import Samples
from manyhands.tasks.shapes import without_weights
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.pytorch.tensors import count_parameters

SMALL = 1_000_000
"""parameters of the largest model that is kept"""
LARGE = 200_000_000
"""parameters above which a prediction does without the weights of any model"""


class _Keeping:
    """Makes new models, and has some used ones. Another process gets none of these."""

    def __init__(self, make: Callable[[], nn.Module], used: Sequence[nn.Module] = ()) -> None:
        self._make, self.used = make, list(used)

    def __call__(self) -> nn.Module:
        return self._make()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._make,)


def keeping(task: Task, used: Sequence[nn.Module]) -> Task:
    """The task with some of its models, for the functions below."""
    return task.made_by(_Keeping(task.model, used))


def _used(task: Task) -> list[nn.Module]:
    make = getattr(task.model, "func", None)
    return make.used if isinstance(make, _Keeping) else []


def borrowed(task: Task) -> nn.Module:
    """A model with any weights. You may compute with it on the processor, but not change its layers."""
    return used[0] if (used := _used(task)) else taken(task)


def taken(task: Task) -> nn.Module:
    """A model that is yours, with the parameters of seed 0."""
    if len(used := _used(task)) > 1:
        return used.pop()
    with seeds.seeded(0):
        return task.model()


def structure(task: Task) -> nn.Module:
    """A model to look at. It may have no weights."""
    return used[0] if (used := _used(task)) else without_weights(task.model)


def skeleton(task: Task, *, own: bool = False) -> nn.Module:
    """A model to find out shapes with: without weights if it is large. It is `borrowed`, unless it is your ``own``."""
    if not _used(task) and needs_no_weights(module := without_weights(task.model)):
        return module
    return taken(task) if own else borrowed(task)


def needs_no_weights(module: nn.Module) -> bool:
    """Whether the shapes of a model are best found out on the device "meta".

    There, the first operation takes a second, and later ones longer than those of a small model. Code of your own
    often fails there.
    """
    return count_parameters(module) > (SMALL if is_ordinary(module) else LARGE)


def hides_nothing(task: Task, module: nn.Module) -> bool:
    """Whether a task is one of this package's language models, whose profile is the same without weights."""
    plain = nn.Sequential, nn.Linear, nn.Embedding, nn.LayerNorm, nn.RMSNorm, nn.GELU
    is_ours = all(kind in plain or kind.__module__.startswith("manyhands.") for kind in map(type, module.modules()))
    has_own_code = task.step or task.test_step or task.update or not isinstance(task.train, Samples)
    return is_ours and is_ordinary(module) and task.loss is next_character and not has_own_code
