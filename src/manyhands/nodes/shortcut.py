"""An attribute of a node that one of its parts holds."""

from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar

T = TypeVar("T")


class Shortcut[T]:
    """A property that reads and assigns the attribute at a ``path``, such as ``storage.weights``."""

    if TYPE_CHECKING:

        def __init__(self, path: str) -> None: ...
        def __get__(self, owner: Any, kind: type | None = None) -> T: ...
        def __set__(self, owner: Any, value: T) -> None: ...

    else:

        def __new__(cls, path: str) -> property:
            """Return a plain property, so that a subclass of the owner can use its ``getter`` and ``setter``."""
            part, name = path.split(".")
            return property(attrgetter(path), lambda owner, value: setattr(getattr(owner, part), name, value), doc="")


class _CopiedField:
    """A field that passes each assignment on to the node's parts. Reading it needs no descriptor."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __set__(self, node: object, value: object) -> None:
        vars(node)[self.name] = value
        for part in (getattr(node, "compressor", None), getattr(node, "_model_part", None)):
            if hasattr(part, self.name):
                setattr(part, self.name, value)


def copied_to_parts(*names: str) -> Callable[[type[T]], type[T]]:
    """Decorate a dataclass whose parts have copies of the fields with these names, so that the copies stay equal."""

    def decorate(kind: type[T]) -> type[T]:
        for name in names:
            setattr(kind, name, _CopiedField(name))
        return kind

    return decorate
