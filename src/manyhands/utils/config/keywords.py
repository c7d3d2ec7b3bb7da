"""Constructors that take more than their fields hold: text for a value, or keywords that stand for other options."""

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias, TypeVar

T = TypeVar("T")
K = TypeVar("K", bound=type[Any])

# The type of a field that holds a T, and also takes its text. A dataclass has one type for an argument and for its
# attribute. With `T | Any`, type checkers let text in, and still check each use of the attribute as a T. A descriptor
# would be more exact, but mypy gives the attribute the argument's type in the subclasses of a frozen dataclass.
if TYPE_CHECKING:
    OrText: TypeAlias = T | Any
else:
    OrText = Annotated[T, None]


def translating(translate: Callable[[dict[str, Any]], dict[str, Any]]) -> Callable[[K], K]:
    """Let a dataclass take more keywords than it has fields. ``translate`` turns all keywords into those of fields."""

    def decorate(kind: K) -> K:
        initialise = kind.__init__

        @wraps(initialise)
        def init(self: object, **options: Any) -> None:
            initialise(self, **translate(options))

        kind.__init__ = init
        return kind

    return decorate
