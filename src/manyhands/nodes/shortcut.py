"""An attribute of a node that one of its parts holds."""

from operator import attrgetter
from typing import TYPE_CHECKING, Any, Generic, TypeVar

T = TypeVar("T")


class Shortcut(property, Generic[T]):
    """A property that reads and assigns the attribute at a ``path``, such as ``storage.weights``."""

    def __init__(self, path: str) -> None:
        part, name = path.split(".")
        super().__init__(attrgetter(path), lambda owner, value: setattr(getattr(owner, part), name, value))

    if TYPE_CHECKING:

        def __get__(self, owner: Any, kind: type | None = None) -> T: ...  # type: ignore[override]
        def __set__(self, owner: Any, value: T) -> None: ...
